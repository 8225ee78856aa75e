//! Restarts a member whose log says that it is the only voter. It could become leader at once, but
//! its data directory may be an old copy (a restored volume or machine) while the cluster now has
//! other voters. So it first listens for a while and asks the members it knows. If a member that it
//! never added knows this data directory, or one of its learners is a voter for the others, the
//! directory is an old copy. This cannot be detected while no other member is reachable.

use std::time::Duration;

use kelson_api::etcdserverpb::Member;

use crate::admission::Evidence;
use crate::core::config::NodeConfig;
use crate::core::error::StartError;
use crate::hooks::PeerAdapter;
use crate::membership::campaign::Campaign;
use crate::peers::Peers;
use crate::peers::describe::describe_or;

/// The listening time consists of this many waits.
const STEPS: u32 = 10;

/// Makes the only voter leader, unless its data directory proves to be an old copy. In that case
/// this returns early. `rows` is the members table.
///
/// # Errors
/// Consensus has stopped.
pub(crate) async fn lead_unless_outdated(
    campaign: &Campaign,
    peers: &Peers,
    adapter: &dyn PeerAdapter,
    config: &NodeConfig,
    mut rows: Vec<Member>,
) -> Result<(), StartError> {
    let learners = campaign.raft.with_raft_state(|state| {
        Vec::from_iter(state.membership_state.effective().membership().non_write_voter_ids())
    });
    // The table may be older than the log. And Raft counts a new voter only once it has caught up.
    let learners = learners.await.map_err(StartError::consensus)?;
    rows.retain(|row| row.is_learner && learners.contains(&row.id));
    let mut outdated = peers.fenced();
    let asking = ask_known_members(peers, adapter, config, &rows);
    tokio::select! {
        // The sender lives as long as `peers`.
        _ = outdated.wait_for(|outdated| *outdated) => return Ok(()),
        () = listen(config.sole_voter_wait, asking) => {}
    }
    if *outdated.borrow() {
        return Ok(());
    }
    campaign.start();
    campaign.raft.trigger().elect(false).await.map_err(StartError::consensus)
}

/// Always waits for the whole time: a member that calls later may know more than one that answers.
/// While the process is paused, no member can reach it, so a pause counts for one step at most.
async fn listen(time: Duration, asking: impl Future<Output = ()>) {
    let listening = async {
        for _ in 0..STEPS {
            tokio::time::sleep(time / STEPS).await;
        }
    };
    tokio::join!(listening, asking);
}

/// Asks all members named in the flags and the members table for their view of the cluster. A
/// member that has left long ago does not answer, so each one has a time limit.
async fn ask_known_members(
    peers: &Peers,
    adapter: &dyn PeerAdapter,
    config: &NodeConfig,
    learners: &[Member],
) {
    let urls = config.other_member_urls().into_iter().chain(peers.urls_of_others());
    let questions = urls.map(|url| async move {
        let otherwise = adapter.describe(&config.connect, &url);
        if let Ok(description) = describe_or(&config.connect, &url, otherwise).await {
            // Only a learner counts: a member that has left may belong to the cluster that was lost.
            let is_learner = |id| learners.iter().any(|row| row.id == id);
            let is_promoted = learners.iter().any(|row| row.peer_ur_ls.contains(&url))
                && description.members.iter().any(|row| !row.is_learner && is_learner(row.id));
            if is_promoted || peers.is_outgrown(&description) {
                tracing::error!(url, "this member is the only voter by its files, but not there");
                drop(peers.admit(description.member_id, Evidence::LostEntries));
            }
        }
    });
    futures::future::join_all(questions).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_process_that_stands_still_has_not_listened() {
        let time = Duration::from_secs(1);
        let listening = tokio::spawn(listen(time, async {}));
        tokio::task::yield_now().await;
        tokio::time::advance(Duration::from_secs(60)).await;
        let went_on = tokio::time::Instant::now();
        listening.await.expect("no panic");
        assert!(went_on.elapsed() >= time * 8 / 10, "{:?}", went_on.elapsed());
    }
}
