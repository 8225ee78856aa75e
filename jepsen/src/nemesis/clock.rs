//! Wall clock faults, made by the fault library. The monotonic clock of a member is never changed,
//! because it belongs to the machine.

use std::io;
use std::time::Duration;

use kelson_testkit::page::{Count, Order, Page};

use super::{Fault, FaultTargets, InstalledFault, Repeat, cancel_orders, order};
use crate::client::Client;
use crate::run::Run;

const HOUR_NS: i64 = 3_600_000_000_000;
/// Interval at which a strobed clock switches between right and wrong.
const STROBE: Duration = Duration::from_millis(200);

pub(super) async fn install(
    fault: Fault,
    run: &Run,
    targets: &FaultTargets,
) -> io::Result<InstalledFault> {
    let shift = |members, value| shift(run, members, value);
    let leader = std::slice::from_ref(&targets.leader);
    match fault {
        Fault::ClockBack => shift(leader, -HOUR_NS).await,
        Fault::ClockForward => shift(leader, HOUR_NS).await,
        Fault::ClockStrobe => {
            let mut installed = shift(&targets.members, HOUR_NS).await?;
            let cluster = run.cluster.lock();
            let pages = installed.members.iter().filter_map(|member| cluster.page(*member));
            let pages =
                pages.map(|page| Page::open(page.path())).collect::<io::Result<Vec<_>>>()?;
            let mut ahead = false;
            let toggle = move |on: bool| {
                ahead ^= on;
                let off = if ahead { HOUR_NS } else { -HOUR_NS };
                let value = if on { off } else { 0 };
                // The file stays open, and a write of eight bytes does not fail.
                pages.iter().for_each(|page| page.set(Order::ShiftClock, value).unwrap_or(()));
            };
            installed.repeat = Some(Repeat::start(STROBE, toggle));
            Ok(installed)
        }
        other => unreachable!("{} is no fault of the clock", other.name()),
    }
}

async fn shift(run: &Run, members: &[usize], nanos: i64) -> io::Result<InstalledFault> {
    let installed = order(run, members, Order::ShiftClock, nanos, Count::ClockReads)?;
    // Reads and writes never look at the wall clock. A report does, which shows that the fault is in force.
    Client::new(members[0], Duration::from_secs(1)).report().await.ok();
    Ok(installed)
}

pub(super) fn undo(run: &Run, installed: &mut InstalledFault) -> io::Result<()> {
    cancel_orders(run, installed, Count::ClockReads)
}
