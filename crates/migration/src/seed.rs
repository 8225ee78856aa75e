//! Writes identity, vote and log of a member that starts with existing data, for `restore` (from a
//! snapshot) and `takeover` (from an etcd). The directory takes effect only when it gets its final
//! name.

use std::collections::{BTreeMap, BTreeSet};

use kelson_api::etcdserverpb::Member;
use kelson_etcd_files::ImportTarget;
use kelson_raft::internals::{Membership, Peer, Vote, codec, run_durably};
use kelson_storage::log::{self, Log, LogOptions};
use kelson_storage::{Identity, LogId};

use crate::error::SeedError;

/// Bytes of entries passed to the log at a time.
const BATCH_BYTES: usize = 4 << 20;

/// The Raft membership for the rows of the members table.
pub fn membership(members: &BTreeMap<u64, Member>) -> Result<Membership, SeedError> {
    let voters = members.values().filter(|member| !member.is_learner).map(|member| member.id);
    let peer =
        |member: &Member| Peer { name: member.name.clone(), peer_urls: member.peer_ur_ls.clone() };
    let nodes: BTreeMap<u64, Peer> =
        members.values().map(|member| (member.id, peer(member))).collect();
    Membership::new(vec![voters.collect::<BTreeSet<u64>>()], nodes)
        .map_err(|error| SeedError::Membership(error.into()))
}

/// Writes the log (the vote, the log id after which the log begins, the entries and the last committed one), and then the
/// identity.
pub fn write(
    target: &ImportTarget,
    identity: Identity,
    vote: &Vote,
    applied: LogId,
    commit: LogId,
    entries: Vec<log::Entry>,
) -> Result<(), SeedError> {
    let dir = target.dir()?;
    let log = Log::open(LogOptions::new(dir.wal_dir(), dir.storage_uuid()))?.log;
    run_durably(|done| log.save_vote(codec::encode_vote(vote), done))?;
    run_durably(|done| log.purge(applied, done))?;
    let mut batch = Vec::new();
    let mut bytes = 0;
    for entry in entries {
        bytes += entry.payload.len();
        batch.push(entry);
        if bytes >= BATCH_BYTES {
            bytes = 0;
            let batch = std::mem::take(&mut batch);
            run_durably(|done| log.append(batch, done))?;
        }
    }
    if !batch.is_empty() {
        run_durably(|done| log.append(batch, done))?;
    }
    if commit > applied {
        run_durably(|done| log.save_committed(commit, done))?;
    }
    log.shutdown();
    // The identity comes last: after a crash, it proves that the member is complete.
    dir.set_identity(identity)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use kelson_storage::log::LogError;

    use super::*;

    #[test]
    fn a_member_without_its_whole_log_gets_no_identity() {
        let temp = tempfile::tempdir().expect("a directory");
        let target = ImportTarget::empty(temp.path()).expect("it is empty");
        let identity = Identity { cluster_id: 1, member_id: 2 };
        let applied = LogId { term: 1, index: 1 };
        // The log refuses this entry, because entry 2 is missing.
        let id = LogId { term: 1, index: 3 };
        let entry = log::Entry { id, kind: 0, payload: bytes::Bytes::new() };
        let written = write(&target, identity, &Vote::new(1, 2), applied, applied, vec![entry]);
        assert!(matches!(written, Err(SeedError::Log(LogError::OutOfOrder { .. }))), "{written:?}");
        assert_eq!(target.dir().expect("it is not finished").identity(), None);
    }
}
