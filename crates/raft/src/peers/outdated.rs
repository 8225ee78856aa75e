//! Finds out from the other members that this member's data directory has less than the member once had.

use kelson_api::peer::DescribeReply;
use kelson_storage::Identity;
use tokio::sync::watch;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::{KNOWN_STORAGE, Peers, hex};
use crate::core::abort::abort;
use crate::core::error::StartError;

impl Peers {
    /// What is wrong once [`Self::outdated`] is true.
    pub(crate) fn outdated_error(&self) -> StartError {
        match self.inner.began_empty {
            true => StartError::AlreadyBootstrapped(self.inner.identity.member_id),
            false => StartError::Outdated(self.inner.identity.member_id),
        }
    }

    /// True once this member knows that its data directory is an old copy, or has been emptied.
    pub(crate) fn outdated(&self) -> &watch::Sender<bool> {
        &self.inner.outdated
    }

    /// Checks another member's description of the cluster for proof that this data directory is an
    /// old copy.
    pub(crate) fn check_description(&self, description: &DescribeReply) {
        let inner = &self.inner;
        let Identity { cluster_id, member_id } = inner.identity;
        // Otherwise, this member has left that cluster and gone on alone.
        let is_later = description.history >= inner.progress.history()
            && inner.reader.removed_members().iter().all(|id| description.removed.contains(id));
        if description.cluster_id == cluster_id
            && is_later
            && proves_outdated(description, member_id, &inner.storage_uuid, |id| {
                inner.knows_member(id)
            })
        {
            inner.outdated.send_replace(true);
        }
    }

    /// Checks whether this member's data directory is an old copy. The only voter of a cluster has
    /// itself added all other members. If an unknown member calls and knows this data directory,
    /// the cluster has continued after this copy was made. A directory that began empty has been emptied
    /// if the caller knows another one: nobody may have answered at its first start.
    pub(super) fn check_not_outdated(
        &self,
        from: u64,
        metadata: &MetadataMap,
    ) -> Result<(), Status> {
        let inner = &self.inner;
        let is_stranger = inner.progress.is_sole_voter() && !inner.knows_member(from);
        // Once it has a cluster, a member of an earlier one with the same flags must not end it.
        let is_empty = inner.began_empty && inner.reader.members().is_empty();
        if let Some(known) = metadata.get(KNOWN_STORAGE).filter(|_| is_stranger || is_empty) {
            let is_own = *known == hex(&inner.storage_uuid);
            if (is_own && is_stranger) || (!is_own && is_empty) {
                inner.outdated.send_replace(true);
            }
        }
        if !*inner.outdated.borrow() {
            return Ok(());
        }
        let text = self.outdated_error().to_string();
        if inner.progress.leading_term() != 0 {
            // A leader may be answering clients right now, so stop at once.
            abort("lead alone", &text);
        }
        Err(Status::failed_precondition(text))
    }
}

/// Whether a description proves that the cluster has continued without this copy of the directory:
/// it lists this directory and also a member that the copy does not know.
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
