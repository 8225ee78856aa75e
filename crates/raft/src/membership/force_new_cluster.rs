//! `--force-new-cluster`: makes this member the only member of its cluster, for use when the other
//! members are permanently lost. Before consensus starts, one membership entry is appended to the
//! log. No entry is removed, so all acknowledged writes in this log survive; writes that only the
//! lost members had are lost. The entry begins a new epoch, and is applied before any message from
//! another member is handled.

use std::collections::{BTreeMap, BTreeSet};

use kelson_api::Message;
use kelson_api::command::{Batch, Command, MembersChange, command::Op};
use kelson_api::etcdserverpb::Member;
use kelson_storage::log::Log;
use kelson_storage::{Addresses, Identity, LogId, Reader};

use crate::core::codec;
use crate::core::epoch::next_epoch;
use crate::core::error::StartError;
use crate::core::types::{Commands, Entry, Membership, Payload, Peer, Vote, raft_log_id};
use crate::storage::log_store::{memberships, run_durably};

/// Appends the membership entry that makes this member the only one, and raises `vote` to the
/// entry's term. The entry is needed even if the member is already alone, because its files may be
/// an old copy. Blocks until the entry is durable, and returns its index.
///
/// # Errors
/// The directory contains no member yet, or the log cannot be read or written.
pub fn make_sole_member(
    log: &Log,
    reader: &Reader,
    identity: Identity,
    peer: Peer,
    addresses: Option<&Addresses>,
    vote: &mut Vote,
) -> Result<u64, StartError> {
    let own = identity.member_id;
    // Consensus uses the newest membership, committed or not.
    let Some((newest, membership)) = memberships(log, reader)?.pop() else {
        return Err(StartError::NothingToForce);
    };
    let others: Vec<u64> = membership.nodes().map(|(id, _)| *id).filter(|id| *id != own).collect();
    let rows = reader.members();
    let remove: BTreeSet<u64> = others
        .iter()
        .copied()
        .chain(rows.iter().map(|row| row.id))
        .filter(|id| *id != own)
        .collect();
    tracing::warn!(
        "member-id" = format!("{own:x}"),
        removed = ?remove.iter().map(|id| format!("{id:x}")).collect::<Vec<_>>(),
        event = "new-cluster",
        detail = format!("{} continues as the only member; all other members are removed", peer.name),
        "forcing a new cluster of this member alone; discard the data of the others"
    );
    // This member's row may be missing or outdated in the state, because the entry with the new row
    // may not be applied yet. So take the URLs from the Raft membership, and from the flags only if
    // the membership has none.
    let moved = addresses.filter(|addresses| addresses.count_after(Some(newest)));
    let moved = moved.and_then(|addresses| addresses.peer_urls.get(&own)).cloned();
    let known = moved.or_else(|| Some(membership.get_node(&own)?.peer_urls.clone()));
    let peer_urls = known.filter(|urls| !urls.is_empty()).unwrap_or(peer.peer_urls);
    let peer = Peer { name: peer.name, peer_urls };
    let row = rows.into_iter().find(|row| row.id == own).unwrap_or_default();
    let name = peer.name.clone();
    let peer_ur_ls = peer.peer_urls.clone();
    let row = Member { id: own, name, peer_ur_ls, is_learner: false, ..row };
    let change = MembersChange { put: vec![row], remove: remove.into_iter().collect() };
    let command = Command { op: Some(Op::MembersChange(change)), ..Command::default() };
    let change = Commands(Batch { commands: vec![command] }.encode_to_vec().into());
    let sole = Membership::new(vec![BTreeSet::from([own])], BTreeMap::from([(own, peer)]))
        .map_err(StartError::consensus)?;
    let last = log.last_id().max(log.purged()).max(reader.applied());
    let next =
        LogId { term: next_epoch(vote.leader_id.term.max(last.term)), index: last.index + 1 };
    let log_id = raft_log_id(next).expect("the index is above 0");
    let entry = codec::encode_entry(&Entry { log_id, payload: Payload::Membership(sole, change) });
    *vote = Vote::new(next.term, own);
    // Save the vote first, because a log must never contain an entry of a term above its vote.
    run_durably(|done| log.save_vote(codec::encode_vote(vote), done))?;
    run_durably(|done| log.append(vec![entry], done))?;
    run_durably(|done| log.save_committed(next, done))?;
    Ok(next.index)
}
