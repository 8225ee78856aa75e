//! Passes the claims of other members to the admission rule, and carries out the rule's verdict.

use std::time::Instant;

use kelson_api::peer::DescribeReply;
use kelson_storage::{Fence, Identity, LogId, Reader};
use tokio::sync::watch;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::credentials::{
    APPLIED, EPOCH, INCARNATION, KNOWN_STORAGE, SERVED, SERVED_ALONE, hex, incarnation_of,
};
use super::link::lost_log_text;
use super::{DISPUTED, Peers};
use crate::admission::{Evidence, Incarnation, Own, Record, Sender, Verdict, contradict};
use crate::core::abort::abort;
use crate::core::error::StartError;
use crate::core::ids::{LogIndex, MemberId};
use crate::core::types::Vote;

/// Another member's report of its last applied entry is valid for this many election timeouts. That
/// member repeats the report in each RPC while it has no leader.
const APPLIED_ELECTION_TIMEOUTS: u32 = 5;

/// Compares the data directory that member `id` has named, if any, with the directory recorded for
/// it in the state.
pub(crate) fn record_of(reader: &Reader, id: u64, named: Option<[u8; 16]>) -> Record {
    // Read the client URLs before the directory id: one entry publishes both, and it may be applied
    // between the two reads.
    let has_served = reader.has_served(id);
    match (reader.storage_uuid(id), named) {
        (Some(known), Some(named)) if known[..] != named => Record::OtherDirectory,
        (Some(_), _) => Record::SameDirectory,
        (None, _) if has_served => Record::Served,
        (None, _) => Record::Nothing,
    }
}

/// Builds the error that refuses a member of another incarnation (one of the two clusters was
/// restored or bootstrapped again). The error carries this member's revision, which `kelson doctor`
/// shows.
pub(super) fn dispute(reader: &Reader, id: u64) -> Status {
    let mut refusal = Status::failed_precondition(format!(
        "member {id:x} or its peer has another data directory than before: one of them was emptied, \
         reverted or restored; `kelson doctor` shows both sides"
    ));
    refusal.metadata_mut().insert(DISPUTED, reader.revision().into());
    refusal
}

/// If `refusal` comes from a member of another incarnation of the cluster (such as the one before a
/// restore), returns the revision of that member.
#[must_use]
pub fn disputed_revision(refusal: &Status) -> Option<i64> {
    refusal.metadata().get(DISPUTED)?.to_str().ok()?.parse().ok()
}

impl Peers {
    /// Returns a watch that becomes true once this member is fenced (permanently barred from the
    /// cluster).
    pub(crate) fn fenced(&self) -> watch::Receiver<bool> {
        self.inner.fenced.subscribe()
    }

    /// The error that explains why this member is fenced (barred from the cluster). Meaningful only
    /// once it is fenced.
    pub(crate) fn fence_error(&self) -> StartError {
        let fence = self.inner.admission.lock().fence();
        StartError::fenced(self.inner.identity.member_id, fence.unwrap_or(Fence::Reverted))
    }

    /// Whether this member has never received entries or a snapshot from a leader.
    pub fn is_empty(&self) -> bool {
        self.inner.directory.was_empty_at_start && self.inner.progress.applied() == 0
    }

    /// Applies the admission rule to `evidence` from member `from`. Succeeds if this member may act
    /// on the message.
    pub(crate) fn admit(&self, from: u64, evidence: Evidence) -> Result<(), Status> {
        let inner = &self.inner;
        let own = Own {
            incarnation: incarnation_of(&inner.reader, inner.directory.began_empty),
            is_empty: self.is_empty(),
            has_served: inner.reader.has_served(inner.identity.member_id),
            is_sole_voter: inner.progress.is_sole_voter(),
            voters: inner.reader.voters(),
        };
        // Hold the lock until the fence, which bars this member from the cluster, is on disk. No
        // other task may act on the fence before that.
        let mut admission = inner.admission.lock();
        let fence = match admission.check(&own, evidence) {
            Verdict::Serve => return Ok(()),
            Verdict::Wait => {
                return Err(Status::unavailable("the sender has not reported its member list yet"));
            }
            Verdict::Refuse => return Err(dispute(&inner.reader, from)),
            Verdict::Fenced(fence) => fence,
        };
        let error = StartError::fenced(inner.identity.member_id, fence);
        if !*inner.fenced.borrow() {
            let data_dir = inner.directory.data_dir.upgrade();
            if let Some(Err(error)) =
                data_dir.map(|dir| dir.set_fence(inner.identity.member_id, fence))
            {
                tracing::error!(%error, "cannot record that this member is fenced: do not start it again");
            }
            // Abort immediately, because during a graceful shutdown the member could still campaign
            // or respond to clients.
            if inner.progress.leading_term() != 0 || !(own.is_empty || own.is_sole_voter) {
                abort("take part in the cluster", &error);
            }
            inner.fenced.send_replace(true);
        }
        Err(Status::failed_precondition(error.to_string()))
    }

    /// Applies the admission rule to a request that member `from` of another cluster has sent to
    /// this member's address. The caller refuses the request in any case.
    pub fn note_other_cluster(&self, from: u64) {
        let is_first_start = self.inner.directory.was_empty_at_start;
        drop(self.admit(from, Evidence::OtherCluster { is_first_start }));
    }

    pub(super) fn admit_request(&self, id: u64, metadata: &MetadataMap) -> Result<(), Status> {
        let claim = match metadata.get(KNOWN_STORAGE) {
            Some(known) if *known == hex(&self.inner.directory.uuid) => Record::SameDirectory,
            Some(_) => Record::OtherDirectory,
            None if metadata.contains_key(SERVED) => Record::Served,
            None => Record::Nothing,
        };
        let sender = Sender {
            id,
            is_unknown: !self.inner.knows_member(id),
            incarnation: metadata
                .get(INCARNATION)
                .and_then(|it| it.to_str().ok()?.parse().ok())
                .map(Incarnation),
            has_served: metadata.get(SERVED).is_some_and(|who| who == "both")
                || metadata.contains_key(SERVED_ALONE),
            record: self.named_data_dir(id, metadata).record(),
            claim: Some(claim),
        };
        self.admit(id, Evidence::Request(sender))
    }

    pub(super) fn note_applied(&self, metadata: &MetadataMap) {
        let named = metadata.get(APPLIED).and_then(|it| {
            let (term, index) = it.to_str().ok()?.split_once('.')?;
            Some(LogId { term: term.parse().ok()?, index: index.parse().ok()? })
        });
        if let Some(id) = named.filter(|id| !self.lacks_committed(*id)) {
            *self.inner.applied_elsewhere.lock() = Some((id, Instant::now()));
        }
    }

    /// Whether a log that ends at `last` lacks an entry that another member has applied. A
    /// candidate with such a log can win only with the vote of a member that has lost that entry.
    pub(crate) fn lacks_committed(&self, last: LogId) -> bool {
        let lasts = self.inner.election_timeout * APPLIED_ELECTION_TIMEOUTS;
        self.inner.applied_elsewhere.lock().is_some_and(|(id, at)| {
            at.elapsed() < lasts && (last.term, last.index) < (id.term, id.index)
        })
    }

    /// Whether this cluster was bootstrapped or restored by Kelson, and no etcd has served clients
    /// in it. An etcd that connects may then belong to the old cluster, from before the bootstrap
    /// or restore.
    pub fn doubts_etcd(&self) -> bool {
        let reader = &self.inner.reader;
        incarnation_of(reader, self.inner.directory.began_empty).is_some()
            && !reader.etcd_members().into_iter().any(|id| reader.has_served(id))
    }

    /// Like `admit_request`, but for an etcd member. `served` lists the members that have served
    /// clients according to that etcd. An etcd supplies this list only when it is queried.
    pub fn admit_etcd(
        &self,
        id: u64,
        is_doubted: bool,
        served: Option<Vec<u64>>,
    ) -> Result<(), Status> {
        let reader = &self.inner.reader;
        let own = self.inner.identity.member_id;
        let record = match record_of(reader, id, None) {
            Record::Nothing if is_doubted => Record::Nothing,
            // `kelson hand-back` waits for each member that has served clients, so this member
            // would have seen a rollback to etcd. It has not, so the etcd cannot be running on the
            // recorded data directory.
            Record::SameDirectory
                if is_doubted && reader.has_served(own) && !self.binaries().is_mixed() =>
            {
                Record::OtherDirectory
            }
            _ => Record::Served,
        };
        let sender = Sender {
            id,
            is_unknown: is_doubted && reader.members().iter().all(|member| member.id != id),
            incarnation: None,
            has_served: served.as_ref().is_none_or(|served| served.contains(&id)),
            record,
            claim: served
                .map(|served| if served.contains(&own) { Record::Served } else { Record::Nothing }),
        };
        self.admit(id, Evidence::Request(sender))
    }

    /// Checks a leader's vote and log ids for contradictions with this member's log, before they
    /// reach openraft, which would panic on a contradiction.
    pub fn admit_leader(
        &self,
        vote: &Vote,
        mut ids: impl Iterator<Item = LogId>,
        followed: impl FnOnce() -> Option<u64>,
    ) -> Result<(), Status> {
        let leader = vote.leader_id.voted_for;
        let progress = &self.inner.progress;
        self.check_term(leader, vote.leader_id.term)?;
        // Read the applied entry before the term: only a leader that is not deposed is required to
        // have every applied entry.
        let applied = self.inner.reader.applied();
        let is_current = vote.leader_id.term >= progress.voted_term();
        if progress.knows_other_leader(vote) || is_current && ids.any(|id| contradict(id, applied))
        {
            let has_other_leader = followed().is_some_and(|id| id != leader);
            return self.admit(leader, Evidence::Contradiction { has_other_leader });
        }
        Ok(())
    }

    /// Fences this member (bars it from the cluster), because it lacks the entry at `index`
    /// although it has acknowledged that entry to `leader`.
    pub fn admit_loss(&self, leader: u64, index: u64) -> Result<(), Status> {
        tracing::error!(
            "{}",
            lost_log_text(MemberId(self.inner.identity.member_id), LogIndex(index))
        );
        self.admit(leader, Evidence::LostEntries)
    }

    /// Handles a notice from member `from` that this member was removed, if the admission rule
    /// accepts the notice.
    pub fn note_removal(&self, from: Option<u64>, metadata: &MetadataMap) {
        let record = from.map_or(Record::Served, |id| self.named_data_dir(id, metadata).record());
        let progress = &self.inner.progress;
        let epoch =
            metadata.get(EPOCH).and_then(|it| u64::from_str_radix(it.to_str().ok()?, 16).ok());
        let has_leader = progress.has_leader_within(self.inner.election_timeout);
        let evidence = match has_leader && epoch > Some(progress.epoch()) {
            true => Evidence::RemovalByMinority,
            false => Evidence::Removal(record),
        };
        if self.admit(from.unwrap_or(0), evidence).is_ok() {
            self.inner.removed.send_replace(true);
        }
    }

    /// Whether another member's description proves that this sole voter's data directory is an old
    /// copy: the description lists this directory, and also a member that is unknown here.
    pub(crate) fn is_outgrown(&self, description: &DescribeReply) -> bool {
        let inner = &self.inner;
        let Identity { cluster_id, member_id } = inner.identity;
        // If the other member's epoch is earlier, or it lacks a removal that is known here, then
        // this member has left that cluster and formed a cluster of its own.
        let is_later = description.history >= inner.progress.epoch()
            && inner.reader.removed_members().iter().all(|id| description.removed.contains(id));
        description.cluster_id == cluster_id
            && is_later
            && proves_outdated(description, member_id, &inner.directory.uuid, |id| {
                inner.knows_member(id)
            })
    }
}

fn proves_outdated(
    description: &DescribeReply,
    member: u64,
    storage_uuid: &[u8],
    is_known: impl Fn(u64) -> bool,
) -> bool {
    let mut identities = description.identities.iter();
    identities.any(|known| known.id == member && known.storage_uuid == storage_uuid)
        && description.members.iter().any(|other| other.id != member && !is_known(other.id))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kelson_api::etcdserverpb::Member;
    use kelson_api::peer::KnownIdentity;

    use super::*;

    #[test]
    fn only_who_knows_this_directory_and_a_stranger_is_ahead() {
        let answer = |storage_uuid: &'static [u8], members: &[u64]| DescribeReply {
            identities: vec![KnownIdentity {
                id: 1,
                storage_uuid: Bytes::from_static(storage_uuid),
            }],
            members: members.iter().map(|id| Member { id: *id, ..Member::default() }).collect(),
            ..DescribeReply::default()
        };
        let is_known = |id| id == 3;
        assert!(proves_outdated(&answer(b"mine", &[1, 2]), 1, b"mine", is_known));
        assert!(!proves_outdated(&answer(b"mine", &[1, 3]), 1, b"mine", is_known), "nobody new");
        // A restored member has the ids of its original cluster, but a new data directory.
        assert!(!proves_outdated(&answer(b"lost", &[1, 2]), 1, b"mine", is_known));
    }
}
