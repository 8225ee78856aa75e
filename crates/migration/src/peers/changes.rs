//! Forwards membership changes to a leader that runs etcd.

use std::collections::BTreeMap;

use http::{Method, StatusCode};
use kelson_api::Error;
use kelson_api::etcdserverpb::{HashKvRequest, Member};
use kelson_api::peer::ChainRequest;
use kelson_api::peer::change_members_request::Change;
use kelson_api::peer::side_client::SideClient;
use kelson_etcd_files::{ConfChange, ConfChangeKind};
use openraft::async_runtime::watch::WatchReceiver;

use super::link::EtcdLink;
use super::message::{Kind, Message};
use crate::entry::{MembersAt, conf_change};

const PROGRESS_POLLS: u32 = 5;

/// Returns once this member has applied the change, or has removed itself.
pub(super) async fn change(link: &EtcdLink, change: Change) -> Result<(), Error> {
    let local = &link.local;
    let change = conf_change(change);
    let id = change.member_id;
    let before = row(link, id);
    let members: BTreeMap<_, _> =
        local.reader.members().into_iter().map(|member| (member.id, member)).collect();
    let removed = local.reader.removed_members().into_iter().collect();
    let mut at = MembersAt { members, removed, max_learners: local.max_learners };
    if at.change(change.clone()).is_none() {
        return Err(refusal(&change, before.as_ref()));
    }
    let wanted = at.members.remove(&id);
    let mut status = local.status.clone();
    let term = status.borrow().term;
    // The leader checks that the learner has caught up, but with users it wants the client's token.
    if change.is_promote && !local.reader.is_auth_enabled() {
        promote(link, id).await?;
    } else if change.is_promote && !has_caught_up(link, before).await {
        return Err(Error::LearnerNotReady);
    } else if !link
        .send(Message { entries: vec![change.entry()], ..Message::new(Kind::Propose, 0) })
    {
        return Err(Error::NotLeader);
    }
    let key = |row: Option<Member>| row.map(|row| (row.peer_ur_ls, row.is_learner));
    let mut applied = local.raft.data_metrics();
    let mut removed = local.peers.removed().subscribe();
    let removes_itself = id == local.identity.member_id && wanted.is_none();
    // etcd drops a change without a word while another one is under way. The caller then asks again.
    let mut timeout = std::pin::pin!(tokio::time::sleep(2 * local.election_timeout));
    while key(row(link, id)) != key(wanted.clone()) {
        tokio::select! {
            biased;
            _ = removed.wait_for(|removed| *removed), if removes_itself => break,
            changed = applied.changed() => changed.map_err(|_| Error::Stopped)?,
            _ = status.wait_for(|status| status.term != term) => return Err(Error::TimeoutLeaderFailure),
            () = &mut timeout => return Err(Error::Timeout),
        }
    }
    Ok(())
}

fn row(link: &EtcdLink, id: u64) -> Option<Member> {
    link.local.reader.members().into_iter().find(|member| member.id == id)
}

/// Why etcd would reject a change. The server has made the finer checks before.
fn refusal(change: &ConfChange, known: Option<&Member>) -> Error {
    let is_addition = !change.is_promote
        && matches!(change.kind, ConfChangeKind::AddVoter | ConfChangeKind::AddLearner);
    match known {
        Some(_) if is_addition => Error::MemberExists,
        Some(_) if change.is_promote => Error::MemberNotLearner,
        None if !is_addition => Error::MemberNotFound,
        _ => Error::PeerUrlExists,
    }
}

/// Whether the learner applies within an election timeout what this member has applied by now.
async fn has_caught_up(link: &EtcdLink, learner: Option<Member>) -> bool {
    let Some(learner) = learner.filter(|row| !row.client_ur_ls.is_empty()) else { return false };
    let local = &link.local;
    let index = local.reader.applied().index;
    let revision = local.reader.revision();
    if local.peers.link(learner.id).describe(local.election_timeout / 2).await.is_none() {
        return false;
    }
    let mut client = SideClient::new(local.peers.channel(learner.id));
    for _ in 0..PROGRESS_POLLS {
        let is_level = match client.chain(ChainRequest::default()).await {
            Ok(reply) => reply.get_ref().applied_index >= index,
            // An etcd tells its position on the peer port only by refusing to hash a future revision.
            Err(_) => client
                .hash_kv(HashKvRequest { revision })
                .await
                .map_or_else(|status| status.message().contains("has been compacted"), |_| true),
        };
        if is_level {
            return true;
        }
        tokio::time::sleep(local.election_timeout / PROGRESS_POLLS).await;
    }
    false
}

async fn promote(link: &EtcdLink, id: u64) -> Result<(), Error> {
    let path = format!("/members/promote/{id}");
    let answer = link.call(Method::POST, &path, "", link.local.request_timeout).await;
    let answer = answer.map_err(|_| Error::Timeout)?;
    match answer.status {
        StatusCode::OK => Ok(()),
        StatusCode::NOT_FOUND => Err(Error::MemberNotFound),
        StatusCode::PRECONDITION_FAILED if answer.text().contains("in sync") => {
            Err(Error::LearnerNotReady)
        }
        StatusCode::PRECONDITION_FAILED => Err(Error::MemberNotLearner),
        _ => Err(Error::Timeout),
    }
}
