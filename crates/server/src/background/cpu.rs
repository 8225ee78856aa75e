//! Turns group commit on while this member's threads wait for a CPU. With CPU to spare, no write is delayed.

use std::time::Duration;

use kelson_raft::Node;
use procfs::process::Process;

const INTERVAL: Duration = Duration::from_secs(1);
/// The time in run queues per interval above which group commit begins, and below which it ends. They are
/// far apart, because group commit itself shortens that time.
const BEGIN: Duration = Duration::from_millis(200);
const END: Duration = Duration::from_millis(40);

pub(super) async fn run(node: Node) {
    let (mut before, mut is_short) = (run_queue_time(), false);
    loop {
        tokio::time::sleep(INTERVAL).await;
        let now = run_queue_time();
        // The sum falls when a thread ends.
        if let Some(waited) = now.checked_sub(before) {
            is_short = waited > if is_short { END } else { BEGIN };
            node.set_group_commit(is_short);
        }
        before = now;
    }
}

/// Of all threads. Zero if the kernel does not count it.
fn run_queue_time() -> Duration {
    let threads = Process::myself().and_then(|process| process.tasks()).into_iter().flatten();
    Duration::from_nanos(threads.flat_map(|it| it?.schedstat()).map(|it| it.run_delay).sum())
}
