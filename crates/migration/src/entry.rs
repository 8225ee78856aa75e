//! Log entries in a cluster in which some members run etcd. Such an entry has two forms: etcd's
//! original bytes, and their translation into commands. The log keeps both forms, the original as
//! field 2 of the `Batch`. Kelson therefore applies what etcd applies, and replicates to an etcd
//! member exactly the bytes that another etcd member has written.

use std::collections::{BTreeMap, BTreeSet};

use kelson_api::Message;
use kelson_api::command::command::Op;
use kelson_api::command::{Batch, Command, MembersChange};
use kelson_api::etcdserverpb::Member;
use kelson_api::peer::change_members_request::Change;
use kelson_etcd_files::{ConfChange, ConfChangeKind, EtcdPayload, RaftEntry, SnapshotMetadata};
use kelson_raft::internals::{Commands, Entry, Membership, Payload, Peer, storage_log_id};

/// The part of a `Batch` that applying skips.
#[derive(Clone, PartialEq, prost::Message)]
struct Original {
    /// Without term and index.
    #[prost(message, optional, tag = "2")]
    entry: Option<RaftEntry>,
}

/// The original in an encoded batch.
pub(crate) fn original_in(commands: &Commands) -> Option<RaftEntry> {
    Original::decode(commands.0.clone()).ok()?.entry
}

/// An entry as etcd reads it; `None` if it was written for Kelson alone.
pub(crate) fn for_etcd(entry: &Entry) -> Option<RaftEntry> {
    let original = match &entry.payload {
        Payload::Blank => RaftEntry::default(),
        Payload::Commands(commands) | Payload::Membership(_, commands) => original_in(commands)?,
    };
    let id = storage_log_id(&entry.log_id);
    Some(RaftEntry { term: id.term, index: id.index, ..original })
}

/// Adds the original to an encoded batch.
pub(crate) fn with_original(batch: &[u8], original: Option<RaftEntry>) -> Commands {
    let entry = original.map(|entry| RaftEntry { term: 0, index: 0, ..entry });
    Commands([batch, &Original { entry }.encode_to_vec()].concat().into())
}

/// Whether etcd would count the voters that openraft counts.
pub(crate) fn fits(metadata: &SnapshotMetadata, membership: &Membership) -> bool {
    let mut voters = metadata.conf_state.voters.clone();
    voters.sort_unstable();
    matches!(&membership.get_joint_config()[..], [ours] if ours.iter().eq(&voters))
}

/// A change of members in etcd's form.
pub(crate) fn conf_change(change: Change) -> ConfChange {
    let member = |id, peer_ur_ls, is_learner| {
        Some(Member { id, peer_ur_ls, is_learner, ..Member::default() })
    };
    let is_promote = matches!(change, Change::Promote(_));
    let (kind, member_id, member) = match change {
        Change::Add(add) if add.is_learner => {
            (ConfChangeKind::AddLearner, add.id, member(add.id, add.peer_urls, true))
        }
        Change::Add(add) => {
            (ConfChangeKind::AddVoter, add.id, member(add.id, add.peer_urls, false))
        }
        Change::Promote(id) => (ConfChangeKind::AddVoter, id, None),
        Change::Update(update) => {
            (ConfChangeKind::Update, update.id, member(update.id, update.peer_urls, false))
        }
        Change::Remove(id) => (ConfChangeKind::Remove, id, None),
    };
    ConfChange { kind, member_id, member, is_promote }
}

/// The members at one position of the log. etcd decides only when it applies a change whether the
/// change is valid. Kelson needs to know that when the change enters the log, and follows the same rules.
#[derive(Clone, Debug, Default)]
pub(crate) struct MembersAt {
    pub(crate) members: BTreeMap<u64, Member>,
    pub(crate) removed: BTreeSet<u64>,
    pub(crate) max_learners: usize,
}

impl MembersAt {
    /// Goes on to a later membership.
    pub(crate) fn follow(&mut self, membership: &Membership) {
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let row = |(&id, peer): (&u64, &Peer)| {
            let peer_ur_ls = peer.peer_urls.clone();
            let is_learner = !voters.contains(&id);
            (id, Member { id, peer_ur_ls, is_learner, ..Member::default() })
        };
        let before = std::mem::replace(&mut self.members, membership.nodes().map(row).collect());
        self.removed.extend(before.into_keys().filter(|id| !self.members.contains_key(id)));
    }

    /// The payload for the next entry of etcd's log.
    pub(crate) fn payload(
        &mut self,
        translated: EtcdPayload,
        original: Option<RaftEntry>,
    ) -> Payload {
        let change = match translated {
            EtcdPayload::Commands(batch) => {
                return Payload::Commands(with_original(&batch, original));
            }
            EtcdPayload::Members(change) => self.change(change),
            EtcdPayload::Blank => None,
        };
        let Some((membership, change)) = change else {
            // It changes nothing here, but the etcd that has proposed it waits for it.
            return match original.filter(|original| !original.data.is_empty()) {
                None => Payload::Blank,
                original => Payload::Commands(with_original(&[], original)),
            };
        };
        let command = Command { op: Some(Op::MembersChange(change)), ..Command::default() };
        let batch = Batch { commands: vec![command] }.encode_to_vec();
        Payload::Membership(membership, with_original(&batch, original))
    }

    /// Makes a change; `None` if etcd rejects it.
    pub(crate) fn change(&mut self, change: ConfChange) -> Option<(Membership, MembersChange)> {
        let id = change.member_id;
        let mut members = self.members.clone();
        let is_taken = |urls: &[String]| {
            let mut others = self.members.values().filter(|member| member.id != id);
            others.any(|member| member.peer_ur_ls.iter().any(|url| urls.contains(url)))
        };
        let is_learner = change.kind == ConfChangeKind::AddLearner;
        let learners = members.values().filter(|member| member.is_learner).count();
        let may_join = !self.removed.contains(&id) && (!is_learner || learners < self.max_learners);
        let put = match (change.kind, members.remove(&id), change.member) {
            (ConfChangeKind::Remove, Some(_), _) => None,
            (ConfChangeKind::AddVoter, Some(known), _) if change.is_promote && known.is_learner => {
                Some(Member { is_learner: false, ..known })
            }
            (ConfChangeKind::AddVoter | ConfChangeKind::AddLearner, None, Some(new))
                if may_join && !change.is_promote && !is_taken(&new.peer_ur_ls) =>
            {
                Some(Member { is_learner, ..new })
            }
            (ConfChangeKind::Update, Some(known), Some(new)) if !is_taken(&new.peer_ur_ls) => {
                Some(Member { peer_ur_ls: new.peer_ur_ls, ..known })
            }
            _ => return None,
        };
        let remove = Vec::from_iter(put.is_none().then_some(id));
        members.extend(put.clone().map(|member| (id, member)));
        let voters = members.values().filter(|member| !member.is_learner).map(|member| member.id);
        // Without names, because all members must get the same bytes, whenever they came.
        let peer =
            |member: &Member| Peer { name: String::new(), peer_urls: member.peer_ur_ls.clone() };
        let nodes: BTreeMap<_, _> =
            members.iter().map(|(id, member)| (*id, peer(member))).collect();
        let membership = Membership::new(vec![voters.collect()], nodes).ok()?;
        self.members = members;
        self.removed.extend(&remove);
        Some((membership, MembersChange { put: put.into_iter().collect(), remove }))
    }
}

#[cfg(test)]
mod tests {
    use kelson_raft::internals::RaftLogId;

    use super::*;

    fn member(id: u64, is_learner: bool) -> Member {
        let peer_ur_ls = vec![format!("http://127.0.0.1:{id}")];
        Member { id, peer_ur_ls, is_learner, ..Member::default() }
    }

    fn change(kind: ConfChangeKind, about: Member, is_promote: bool) -> ConfChange {
        ConfChange { kind, member_id: about.id, member: Some(about), is_promote }
    }

    fn one_member() -> MembersAt {
        let members = BTreeMap::from([(1, member(1, false))]);
        MembersAt { members, max_learners: 1, ..MembersAt::default() }
    }

    #[test]
    fn changes_of_members_follow_etcds_rules() {
        let mut at = one_member();
        let added = change(ConfChangeKind::AddLearner, member(2, true), false);
        assert!(at.change(added.clone()).is_some());
        assert!(at.members[&2].is_learner);
        assert_eq!(at.change(added.clone()), None, "it is there already");
        let second = change(ConfChangeKind::AddLearner, member(3, true), false);
        assert_eq!(at.change(second), None, "one learner is the limit");
        let promoted = change(ConfChangeKind::AddVoter, member(2, false), true);
        assert!(at.change(promoted.clone()).is_some());
        assert!(!at.members[&2].is_learner);
        assert_eq!(at.change(promoted), None, "it is a voter already");
        let twin = Member { id: 3, ..member(2, false) };
        let twin = change(ConfChangeKind::AddVoter, twin, false);
        assert_eq!(at.change(twin), None, "its URL is taken");
        let moved = Member { peer_ur_ls: vec!["http://new:1".to_owned()], ..member(2, false) };
        assert!(at.change(change(ConfChangeKind::Update, moved, false)).is_some());
        assert_eq!(at.members[&2].peer_ur_ls, ["http://new:1"]);
        let removed = change(ConfChangeKind::Remove, member(2, false), false);
        assert_eq!(at.change(removed.clone()).expect("it is there").1.remove, [2]);
        assert_eq!(at.change(removed), None, "it is gone already");
        assert_eq!(at.change(added), None, "an id is not used again");
        assert_eq!(at.members.keys().copied().collect::<Vec<_>>(), [1]);
    }

    #[test]
    fn etcd_gets_back_what_it_has_written() {
        let added = change(ConfChangeKind::AddVoter, member(2, false), false);
        let mut at = one_member();
        let entry = |payload| Entry { log_id: RaftLogId::new_term_index(3, 8), payload };
        // The second time, the change is rejected.
        for is_made in [true, false] {
            let original = RaftEntry { term: 3, index: 9, ..added.entry() };
            let payload = at.payload(EtcdPayload::Members(added.clone()), Some(original.clone()));
            assert_eq!(matches!(payload, Payload::Membership(..)), is_made);
            assert_eq!(for_etcd(&entry(payload)), Some(original));
        }
        assert_eq!(for_etcd(&entry(Payload::Commands(Commands::default()))), None);
    }
}
