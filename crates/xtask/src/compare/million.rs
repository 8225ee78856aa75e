//! A million keys: memory, disk, and the time from the start of the process to the first linearizable
//! read.

use std::time::{Duration, Instant};

use super::table::{Table, Value};
use super::{Cluster, Options, Peer, work};
use crate::servers;

/// Selects this measurement on the command line.
pub(super) const NAME: &str = super::table::MILLION;

const KEYS: u64 = 1_000_000;

/// Until the memory of a server is that of its data, and no longer that of its start.
const CALM: Duration = Duration::from_secs(3);

pub(super) fn measure(
    options: &Options,
    order: [&Peer; 2],
    table: &mut Table,
) -> Result<(), String> {
    for peer in order {
        let mut cluster = Cluster::start(peer, 1);
        work::fill(options, &cluster, KEYS)?;
        std::thread::sleep(CALM);
        let mut add = |value, figure| {
            eprintln!("{NAME}, {}: {value:?} {figure:.2}", peer.name);
            table.add_value(NAME, peer.name, value, figure);
        };
        let member = &mut cluster.running.members[0];
        add(Value::Memory, servers::rss_mib(member.pid()) as f64);
        add(Value::Disk, servers::disk_mib(&member.data_dir) as f64);
        for (is_killed, value) in [(false, Value::Restart), (true, Value::RestartAfterKill)] {
            if is_killed {
                member.kill()
            } else {
                member.stop()
            }
            let begin = Instant::now();
            member.try_spawn()?;
            add(value, begin.elapsed().as_secs_f64());
            std::thread::sleep(CALM);
            if !is_killed {
                add(Value::MemoryAfterRestart, servers::rss_mib(member.pid()) as f64);
            }
        }
    }
    Ok(())
}
