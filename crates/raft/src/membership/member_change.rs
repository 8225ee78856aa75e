//! A change of the cluster membership as its caller requests it.

use std::time::{SystemTime, UNIX_EPOCH};

use kelson_api::Error;
use kelson_api::peer::change_members_request::Change;
use kelson_api::peer::{AddMember, ChangeMembersRequest, UpdateMember};
use kelson_storage::Reader;

use crate::core::identity::added_member_id;

/// A change of the cluster membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a member, like etcd's MemberAdd.
    Add {
        /// The peer URLs of the new member.
        peer_urls: Vec<String>,
        /// Whether the new member joins as a learner, which has no vote until it is promoted.
        is_learner: bool,
    },
    /// Makes a learner a voter.
    Promote(u64),
    /// Changes the peer URLs of a member.
    Update {
        /// Id of the member.
        id: u64,
        /// The new peer URLs.
        peer_urls: Vec<String>,
    },
    /// Removes a member permanently.
    Remove(u64),
}

impl MemberChange {
    /// Returns the id of the affected member and the request for the leader. The id of a new member
    /// is computed here from the clock of the requesting member, as in etcd.
    pub(crate) fn request(self) -> (u64, ChangeMembersRequest) {
        let (id, change) = match self {
            MemberChange::Add { peer_urls, is_learner } => {
                let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_secs());
                let id = added_member_id(&peer_urls, now);
                (id, Change::Add(AddMember { id, peer_urls, is_learner }))
            }
            MemberChange::Promote(id) => (id, Change::Promote(id)),
            MemberChange::Update { id, peer_urls } => {
                (id, Change::Update(UpdateMember { id, peer_urls }))
            }
            MemberChange::Remove(id) => (id, Change::Remove(id)),
        };
        (id, ChangeMembersRequest { change: Some(change) })
    }
}

/// Whether the members table of `reader` shows that `change` has not been made yet.
pub(crate) fn is_open(change: &ChangeMembersRequest, reader: &Reader) -> bool {
    let row = |id| reader.members().into_iter().find(|member| member.id == id);
    match &change.change {
        Some(Change::Add(added)) => row(added.id).is_none(),
        Some(Change::Promote(id)) => row(*id).is_some_and(|member| member.is_learner),
        Some(Change::Remove(id)) => row(*id).is_some(),
        _ => false,
    }
}

/// Whether `refusal` only means that an earlier attempt already made the change. A caller checks
/// this after retrying a request whose first outcome was unknown. Member ids are never reused, so
/// the change cannot be another caller's.
pub(crate) fn is_already_made(
    change: &ChangeMembersRequest,
    refusal: Error,
    reader: &Reader,
) -> bool {
    let members = reader.members();
    match (&change.change, refusal) {
        (Some(Change::Add(added)), Error::MemberExists | Error::PeerUrlExists) => {
            members.iter().any(|member| member.id == added.id)
        }
        (Some(Change::Promote(_)), Error::MemberNotLearner) => true,
        (Some(Change::Remove(_)), Error::MemberNotFound) => true,
        _ => false,
    }
}
