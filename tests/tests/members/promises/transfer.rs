//! Lets a paused member fall so far behind that it needs a snapshot, and reads in its log whether
//! it has received one.

use std::path::PathBuf;
use std::time::Duration;

use kelson_testkit::cluster::Cluster;
use kelson_tests::calls;
use kelson_tests::tools::last_purged;
use kelson_tests::watch::Written;

use super::requests::put;

/// Keeps so little log that a member that was away for some seconds needs a snapshot.
pub(crate) const LITTLE_LOG: [&str; 2] = ["--snapshot-count=100", "--snapshot-catchup-entries=50"];

/// What a member logs once a snapshot is in force.
pub(crate) const RECEIVED: &str = "installed a received state";

/// Writes through other members until both have purged the log entries that the paused member
/// `away` needs next, so that it must receive a snapshot. Entries already sent to `away` wait in
/// network and stream buffers of about 10 MB, so it must miss more than those hold.
pub(crate) async fn outrun(cluster: &Cluster, away: usize, written: &mut Written) {
    let others: Vec<usize> = (0..3).filter(|other| *other != away).collect();
    let before = calls::try_status(&cluster.channel(others[0])).await.expect("a status");
    let buffered = 80;
    // Counted in writes, because they take the time on a busy machine.
    for number in 0..800 {
        let value = format!("{number}.{}", "v".repeat(250_000));
        let key = format!("key/{}", number % 40);
        let revision = put(cluster, others[0], &key, &value).await;
        written.insert(revision, vec![(key, Some(value))]);
        let gone = |member| last_purged(cluster, member) > before.raft_applied_index + buffered;
        // Reading the logs is slow, and with fewer entries the members purge nothing that counts.
        if number >= 159 && number % 40 == 39 && others.iter().all(|other| gone(*other)) {
            return;
        }
        if number > 160 {
            // Enough is written. Give the members time to write checkpoints and purge their logs.
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    panic!("the log is never cut");
}

pub(crate) fn received(cluster: &Cluster, member: usize) -> usize {
    logged(cluster, member, RECEIVED)
}

pub(crate) fn logged(cluster: &Cluster, member: usize, text: &str) -> usize {
    cluster.log(member).lines().filter(|line| line.contains(text)).count()
}

/// The directories of the member's state: the one in force, and one that it is receiving.
pub(crate) fn generations(cluster: &Cluster, member: usize) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(cluster.data_dir(member).join("member/state"));
    let paths = entries.expect("a state").flatten().map(|entry| entry.path());
    paths.filter(|path| path.is_dir()).collect()
}
