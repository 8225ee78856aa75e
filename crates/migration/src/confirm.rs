//! Compares the voters that are recorded in etcd's files with the voters that the running members
//! report. A member with a different set of voters could commit entries that the other members
//! never receive.
//!
//! The other members may be ahead of this member or behind it, so only a difference that
//! replication lag cannot explain counts as a contradiction. A member that does not answer is not a
//! contradiction, because a cluster must be able to start without that member.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kelson_api::etcdserverpb::Member;
use kelson_etcd_files::Release;
use kelson_raft::PeerConnector;
use kelson_raft::internals::ANSWER_TIMEOUT;
use kelson_storage::Identity;
use tokio::time::{Instant, timeout, timeout_at};

use crate::etcd_http::{ask_etcd, describe};

/// Time for the remaining answers once a majority has agreed.
const GRACE: Duration = Duration::from_millis(200);

/// The members at the end of a member's log.
pub(crate) struct View {
    pub(crate) identity: Identity,
    pub(crate) members: BTreeMap<u64, Member>,
    pub(crate) removed: BTreeSet<u64>,
}

impl View {
    /// Asks all other members.
    ///
    /// # Errors
    /// Why this member must not take part, and the fix.
    pub(crate) async fn confirm(&self, connect: &PeerConnector) -> Result<(), String> {
        let own = self.identity.member_id;
        let others = self.members.values().filter(|member| member.id != own);
        let urls = others.flat_map(|member| member.peer_ur_ls.iter().map(|url| (member.id, url)));
        let mut answers = FuturesUnordered::new();
        for (id, url) in urls {
            answers.push(async move {
                (id, url, tokio::join!(describe(connect, url), release_at(connect, url)))
            });
        }
        let ours = voters(self.members.values());
        let mut agreed = BTreeSet::from([own]);
        let mut deadline = Instant::now() + 2 * ANSWER_TIMEOUT;
        while let Ok(Some((id, url, answer))) = timeout_at(deadline, answers.next()).await {
            let (Ok(description), release) = answer else { continue };
            if description.cluster_id != self.identity.cluster_id {
                continue;
            }
            if let Some(reason) = release.and_then(Release::refusal) {
                return Err(format!("the member {id:x} at {url} runs another release; {reason}"));
            }
            let theirs = voters(&description.members);
            if self.is_contradicted_by(&description.members) {
                return Err(format!(
                    "according to etcd's files, the voters are {ours:x?}, but the member {id:x} \
                     at {url} counts {theirs:x?}: start etcd here again and compare `etcdctl \
                     member list` on all members; remove a member whose list is wrong, and add \
                     it again"
                ));
            }
            if theirs == ours && ours.contains(&id) {
                agreed.insert(id);
                if agreed.intersection(&ours).count() > ours.len() / 2 {
                    deadline = deadline.min(Instant::now() + GRACE);
                }
            }
        }
        Ok(())
    }

    /// A member only ever goes from unknown to learner, to voter, to removed.
    fn is_contradicted_by(&self, theirs: &[Member]) -> bool {
        let ours = voters(self.members.values());
        let is_removed = |row: &Member| self.removed.contains(&row.id);
        let is_ahead =
            theirs.iter().any(|row| !row.is_learner && !ours.contains(&row.id) && !is_removed(row));
        let is_behind =
            theirs.iter().any(|row| is_removed(row) || row.is_learner && ours.contains(&row.id));
        // Then each committed change is in this member's log.
        let is_in_each_majority = ours.len() <= 2 && ours.contains(&self.identity.member_id);
        is_ahead && (is_behind || is_in_each_majority)
    }
}

fn voters<'a>(members: impl IntoIterator<Item = &'a Member>) -> BTreeSet<u64> {
    members.into_iter().filter(|member| !member.is_learner).map(|member| member.id).collect()
}

/// The release of the etcd at a peer URL, if one answers.
async fn release_at(connect: &PeerConnector, url: &str) -> Option<Release> {
    let answer = timeout(ANSWER_TIMEOUT, ask_etcd(connect, url, "/version")).await.ok()??;
    let versions: serde_json::Value = serde_json::from_slice(&answer.body).ok()?;
    Release::of(versions["etcdserver"].as_str()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(voters: &[u64], learners: &[u64]) -> Vec<Member> {
        let row =
            |id: &u64| Member { id: *id, is_learner: learners.contains(id), ..Member::default() };
        voters.iter().chain(learners).map(row).collect()
    }

    /// Member 1, which knows that member 9 has been removed.
    fn view(voters: &[u64], learners: &[u64]) -> View {
        View {
            identity: Identity { cluster_id: 7, member_id: 1 },
            members: rows(voters, learners).into_iter().map(|row| (row.id, row)).collect(),
            removed: BTreeSet::from([9]),
        }
    }

    #[test]
    fn only_what_no_lag_explains_is_a_contradiction() {
        let alone = view(&[1], &[2]);
        let of_three = view(&[1, 2, 3], &[4]);
        assert!(alone.is_contradicted_by(&rows(&[1, 2], &[])));
        assert!(alone.is_contradicted_by(&rows(&[1, 3], &[2])));
        assert!(!alone.is_contradicted_by(&rows(&[1, 9], &[2])), "it lags");
        assert!(!alone.is_contradicted_by(&[]), "it has just joined");
        assert!(!view(&[2], &[1]).is_contradicted_by(&rows(&[1, 2], &[])), "a learner may lag");
        assert!(!of_three.is_contradicted_by(&rows(&[1, 2, 4, 5], &[])), "this member lags");
        assert!(!of_three.is_contradicted_by(&rows(&[1, 2, 9], &[3])), "it lags");
        assert!(of_three.is_contradicted_by(&rows(&[1, 2, 4], &[3])));
        assert!(of_three.is_contradicted_by(&rows(&[1, 2, 3, 4, 9], &[])));
    }
}
