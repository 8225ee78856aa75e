//! Restarts a member that is the sole voter according to its log. The member could become leader
//! immediately, but its data directory may be an old copy (a restored volume or machine) while the
//! cluster now has other voters. So the member first waits for incoming requests, and queries the
//! members that it has on record. The directory is an old copy if a member that this one never
//! added has a record of it, or if other members list one of this member's learners as a voter. An
//! old copy cannot be detected while no other member is reachable.

use std::time::Duration;

use kelson_api::etcdserverpb::Member;

use crate::admission::Evidence;
use crate::core::config::NodeConfig;
use crate::core::error::StartError;
use crate::hooks::PeerAdapter;
use crate::membership::campaign::Campaign;
use crate::peers::Peers;
use crate::peers::describe::describe_or;

/// The wait for other members is divided into this many sleeps.
const STEPS: u32 = 10;

/// Makes the sole voter leader, unless its data directory proves to be an old copy, in which case
/// this function returns early. `rows` is the members table.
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
    // Keep only the members that are learners in both the members table and the Raft membership.
    // The members table may be older than the log, and Raft treats a new voter as a learner until
    // it has caught up.
    let learners = learners.await.map_err(StartError::consensus)?;
    rows.retain(|row| row.is_learner && learners.contains(&row.id));
    let mut outdated = peers.fenced();
    let asking = ask_known_members(peers, adapter, config, &rows);
    tokio::select! {
        // The wait cannot fail, because the channel's sender lives as long as `peers`.
        _ = outdated.wait_for(|outdated| *outdated) => return Ok(()),
        () = listen(config.sole_voter_wait, asking) => {}
    }
    if *outdated.borrow() {
        return Ok(());
    }
    campaign.start();
    campaign.raft.trigger().elect(false).await.map_err(StartError::consensus)
}

/// Runs `asking`, and always waits for the whole `time`, because a later incoming request may
/// reveal more than the responses do. The wait consists of `STEPS` sleeps. No member can reach a
/// paused process, so a pause of the process counts as one sleep at most.
async fn listen(time: Duration, asking: impl Future<Output = ()>) {
    let listening = async {
        for _ in 0..STEPS {
            tokio::time::sleep(time / STEPS).await;
        }
    };
    tokio::join!(listening, asking);
}

/// Asks all members named in the flags and the members table for their view of the cluster. Each
/// request has a timeout, because a member that left long ago does not respond.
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
            // Trust only the response of a learner: a member that has been removed may still belong
            // to the old cluster, from before a recovery.
            let is_learner = |id| learners.iter().any(|row| row.id == id);
            let is_promoted = learners.iter().any(|row| row.peer_ur_ls.contains(&url))
                && description.members.iter().any(|row| !row.is_learner && is_learner(row.id));
            if is_promoted || peers.is_outgrown(&description) {
                tracing::error!(
                    url,
                    "this member's files list no other voter, but the member at \
                    this URL reports a larger cluster"
                );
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
