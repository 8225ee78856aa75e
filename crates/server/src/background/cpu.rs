//! Turns group commit on while this member's threads wait for a CPU. With CPU to spare, no write is delayed.

use std::time::Duration;

use kelson_raft::Node;
use procfs::process::Process;
use procfs::{CurrentSI, KernelStats};

const INTERVAL: Duration = Duration::from_secs(1);
/// Fewer entries in an interval are too far apart to share a round.
const ENTRIES_MIN: u64 = 50;
/// The time in run queues per interval above which group commit begins, and below which it ends. They are
/// far apart, because group commit itself shortens that time.
const BEGIN: Duration = Duration::from_millis(200);
const END: Duration = Duration::from_millis(40);
/// Wakeups alone can keep that time above [`END`], so it also ends if this share of the CPU time is idle.
const IDLE_PERCENT: u64 = 60;

/// Counters that are zero if the kernel lacks them.
#[derive(Clone, Copy, Default)]
struct Usage {
    /// Of all threads.
    in_run_queues: Duration,
    /// Of the machine.
    idle_ticks: u64,
    ticks: u64,
}

pub(super) async fn run(node: Node) {
    let mut ticker = node.ticker(INTERVAL);
    let mut applied = node.reader().applied().index;
    let mut before = None;
    let mut is_short = false;
    loop {
        ticker.tick().await;
        let entries = node.reader().applied().index.saturating_sub(applied);
        applied += entries;
        let now = (entries >= ENTRIES_MIN).then(Usage::read);
        is_short = now.zip(before).is_some_and(|(now, before)| now.is_short(before, is_short));
        node.set_group_commit(is_short);
        before = now;
    }
}

impl Usage {
    fn read() -> Self {
        let threads = Process::myself().and_then(|process| process.tasks()).into_iter().flatten();
        let waited = threads.flat_map(|it| it?.schedstat()).map(|it| it.run_delay).sum();
        let (idle_ticks, busy) = KernelStats::current().map_or((0, 0), |stats| {
            let cpu = stats.total;
            let interrupts = cpu.irq.unwrap_or(0) + cpu.softirq.unwrap_or(0);
            (cpu.idle + cpu.iowait.unwrap_or(0), cpu.user + cpu.nice + cpu.system + interrupts)
        });
        Self { in_run_queues: Duration::from_nanos(waited), idle_ticks, ticks: idle_ticks + busy }
    }

    fn is_short(self, before: Self, was_short: bool) -> bool {
        // The sum falls when a thread ends.
        let Some(waited) = self.in_run_queues.checked_sub(before.in_run_queues) else {
            return was_short;
        };
        let idle = self.idle_ticks.saturating_sub(before.idle_ticks);
        let is_idle = 100 * idle > IDLE_PERCENT * self.ticks.saturating_sub(before.ticks);
        waited > if was_short && !is_idle { END } else { BEGIN }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_ends_on_an_idle_machine_unless_threads_still_wait_long() {
        for (millis, idle_ticks, was_short, is_short) in [
            (100, 0, false, false),
            (300, 0, false, true),
            (100, 40, true, true),
            (30, 40, true, false),
            (100, 75, true, false),
            (300, 95, true, true),
        ] {
            let now =
                Usage { in_run_queues: Duration::from_millis(millis), idle_ticks, ticks: 100 };
            assert_eq!(
                now.is_short(Usage::default(), was_short),
                is_short,
                "{millis} {idle_ticks}"
            );
        }
    }
}
