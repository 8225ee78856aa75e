//! Turns group commit (delaying writes briefly to replicate them together) on while the machine is
//! short of CPU. With CPU to spare, no write is delayed.

use std::time::Duration;

use kelson_raft::Node;
use procfs::{CurrentSI, KernelStats};

const INTERVAL: Duration = Duration::from_secs(1);
/// With fewer entries per interval than this, writes are too far apart to share a replication
/// round.
const ENTRIES_MIN: u64 = 50;
/// Group commit is enabled when the idle share of the CPU time falls below `BEGIN`, and disabled
/// when it rises above `END`. The thresholds differ because group commit itself saves CPU time.
/// Unit: percent.
const BEGIN: u64 = 15;
const END: u64 = 35;

/// The cumulative CPU time of the machine. Unit: kernel clock ticks.
#[derive(Clone, Copy, Default)]
struct Usage {
    idle: u64,
    all: u64,
}

pub(crate) async fn run(node: Node) {
    let mut ticker = node.ticker(INTERVAL);
    let mut applied = node.reader().applied().index;
    let mut before = None;
    let mut is_short = false;
    loop {
        ticker.tick().await;
        let entries = node.reader().applied().index.saturating_sub(applied);
        applied += entries;
        let now = (entries >= ENTRIES_MIN).then(Usage::read).flatten();
        is_short = now.zip(before).is_some_and(|(now, before)| now.is_short(before, is_short));
        node.set_group_commit(is_short);
        before = now;
    }
}

impl Usage {
    fn read() -> Option<Self> {
        let cpu = KernelStats::current().ok()?.total;
        let idle = cpu.idle + cpu.iowait.unwrap_or(0);
        let interrupts = cpu.irq.unwrap_or(0) + cpu.softirq.unwrap_or(0);
        Some(Self { idle, all: idle + cpu.user + cpu.nice + cpu.system + interrupts })
    }

    fn is_short(self, before: Self, was_short: bool) -> bool {
        let idle = self.idle.saturating_sub(before.idle);
        100 * idle < self.all.saturating_sub(before.all) * if was_short { END } else { BEGIN }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_begins_on_a_full_machine_and_ends_with_cpu_to_spare() {
        for (idle, was_short, is_short) in
            [(10, false, true), (25, false, false), (25, true, true), (40, true, false)]
        {
            let now = Usage { idle, all: 100 };
            assert_eq!(now.is_short(Usage::default(), was_short), is_short, "{idle} %");
        }
    }
}
