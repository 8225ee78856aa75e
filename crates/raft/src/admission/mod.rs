//! The admission rule. From this member's stored state and the claims of another member, it decides
//! whether this member serves the other one, waits, refuses it, or is permanently fenced (barred
//! from the cluster). The rule does no I/O.
//!
//! Raft is safe only while members retain their votes and log entries. To detect a loss of data,
//! each member publishes the random id of its data directory, and each request carries the sender's
//! record of the receiver's directory. The ids also distinguish the incarnations of a cluster: a
//! restore keeps the member ids, but creates new directory ids.

#[cfg(test)]
mod model_tests;

use std::collections::BTreeSet;

use kelson_storage::{Fence, LogId};

/// Identifies an incarnation of a cluster by the revision at which the cluster was restored. The
/// members are restored one by one and cannot agree on a random number, so only the ids of their
/// data directories distinguish two restores of the same snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Incarnation(pub(crate) i64);

impl Incarnation {
    /// The incarnation of a cluster that was bootstrapped from empty data directories.
    pub(crate) const FOUNDED: Self = Self(0);
}

/// The facts about this member that the admission rule uses.
pub(crate) struct Own {
    pub(crate) incarnation: Option<Incarnation>,
    /// Whether this member has never received entries or a snapshot from a leader.
    pub(crate) is_empty: bool,
    pub(crate) has_served: bool,
    pub(crate) is_sole_voter: bool,
    pub(crate) voters: Vec<u64>,
}

/// The result of comparing a member's current data directory with the directory that another member
/// has on record for it. A member "has served" once it has published its client URLs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Record {
    /// The state has no record of the member, because the member has never served clients.
    Nothing,
    SameDirectory,
    OtherDirectory,
    /// The member has served clients, but the id of its directory is unknown, as it is for an etcd.
    Served,
}

/// The sender of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sender {
    pub(crate) id: u64,
    /// Whether the sender's id is unknown to this member.
    pub(crate) is_unknown: bool,
    pub(crate) incarnation: Option<Incarnation>,
    /// Whether the sender has served clients, according to the sender itself.
    pub(crate) has_served: bool,
    /// This member's record of the sender's data directory.
    pub(crate) record: Record,
    /// The sender's record of this member's data directory; `None` if the sender has not reported
    /// it.
    pub(crate) claim: Option<Record>,
}

/// The input of the admission rule: a message from another member, or a conclusion drawn from one.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Evidence {
    Request(Sender),
    /// A notice that this member was removed, with this member's record of the notice's sender.
    Removal(Record),
    /// A removal notice whose sender was recovered into a cluster of its own, while this member
    /// still belongs to a cluster with a quorum.
    RemovalByMinority,
    /// A request from a member of another cluster, which expects one of its own members at this
    /// member's address. `is_first_start` is true if this process found the data directory empty.
    OtherCluster {
        is_first_start: bool,
    },
    /// This member's log lacks an entry, although the member acknowledged that entry while it used
    /// the same data directory.
    LostEntries,
    /// A leader's log or term contradicts this member's. `has_other_leader` is true if this member
    /// follows a different leader, which shows that a quorum agrees with this member.
    Contradiction {
        has_other_leader: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Serve,
    /// The request cannot be served until the sender reports its record of this member.
    Wait,
    /// The two members belong to different incarnations of the cluster (a restore begins a new
    /// one), and neither can determine which one the operator intends to keep.
    Refuse,
    Fenced(Fence),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Admission {
    /// Set once this member is fenced (barred from the cluster). The caller must persist the fence
    /// before acting on it.
    fence: Option<Fence>,
    /// The members that have recorded a different data directory for this member.
    witnesses: BTreeSet<u64>,
}

impl Admission {
    pub(crate) fn fence(&self) -> Option<Fence> {
        self.fence
    }

    pub(crate) fn check(&mut self, own: &Own, evidence: Evidence) -> Verdict {
        let verdict = match (self.fence, evidence) {
            (Some(fence), _) => Verdict::Fenced(fence),
            (_, Evidence::Request(sender)) => self.check_request(own, sender),
            // The cluster from before the restore may have removed a member id that the restored
            // cluster uses again.
            (_, Evidence::Removal(Record::Nothing)) if is_restored(own.incarnation) => {
                Verdict::Refuse
            }
            (_, Evidence::Removal(Record::OtherDirectory) | Evidence::RemovalByMinority) => {
                Verdict::Refuse
            }
            (_, Evidence::Removal(_)) => Verdict::Serve,
            // The flags of a member that joined later may list only that member, as kubeadm writes
            // them. If such a member is emptied, it bootstraps a cluster with another id.
            (_, Evidence::OtherCluster { is_first_start: true })
                if own.is_sole_voter
                    && !own.has_served
                    && own.incarnation == Some(Incarnation::FOUNDED) =>
            {
                Verdict::Fenced(Fence::Emptied)
            }
            (_, Evidence::OtherCluster { .. }) => Verdict::Refuse,
            (_, Evidence::LostEntries) => Verdict::Fenced(Fence::Reverted),
            (_, Evidence::Contradiction { has_other_leader: true }) => Verdict::Refuse,
            (_, Evidence::Contradiction { .. }) => Verdict::Fenced(Fence::Diverged),
        };
        if let Verdict::Fenced(fence) = verdict {
            self.fence = Some(fence);
        }
        verdict
    }

    fn check_request(&mut self, own: &Own, sender: Sender) -> Verdict {
        use Record::{Nothing, OtherDirectory, SameDirectory, Served};
        // An unknown sender may have joined a bootstrapped cluster later, with data that it took
        // over from an etcd.
        let began_empty =
            is_restored(own.incarnation) || own.incarnation.is_some() && !sender.is_unknown;
        match (sender.record, sender.claim) {
            // The sender may have lost its data, so its claims about this member are ignored.
            (OtherDirectory, _) => Verdict::Refuse,
            (_, None) if own.is_empty => Verdict::Wait,
            (_, Some(OtherDirectory | Served)) if own.is_empty => Verdict::Fenced(Fence::Emptied),
            (_, Some(OtherDirectory)) => self.add_witness(own, sender.id),
            _ if own
                .incarnation
                .zip(sender.incarnation)
                .is_some_and(|(own, other)| own != other) =>
            {
                Verdict::Refuse
            }
            // A sole voter has added every other member itself. So if an unknown member has this
            // data directory on record, the directory is an old copy from before that member was
            // added.
            (_, Some(SameDirectory)) if own.is_sole_voter && sender.is_unknown => {
                Verdict::Fenced(Fence::Reverted)
            }
            (_, Some(Served)) if own.is_sole_voter && sender.is_unknown => {
                self.add_witness(own, sender.id)
            }
            // One of the two members has the other on record as an etcd. The other was restored or
            // emptied since, and has no record of the first.
            (Nothing, Some(Served)) if began_empty && sender.has_served => Verdict::Refuse,
            (Served, Some(Nothing)) if sender.incarnation.is_some() && own.has_served => {
                Verdict::Refuse
            }
            // If two members have served clients in the same cluster, the later one has a record of
            // the earlier one. Neither has a record here, so they belong to two different restores
            // of the same snapshot.
            (Nothing, Some(Nothing))
                if is_restored(own.incarnation)
                    && own.has_served
                    && sender.has_served
                    && !sender.is_unknown =>
            {
                Verdict::Refuse
            }
            _ => Verdict::Serve,
        }
    }

    /// Counts `witness` as a member that has recorded a different data directory for this member.
    /// This member may have been emptied and bootstrapped its cluster a second time. It is fenced
    /// once the witnesses outnumber the voters on its own side, or immediately if it is the sole
    /// voter. A restore is deliberate, so a restored member is never fenced here.
    fn add_witness(&mut self, own: &Own, witness: u64) -> Verdict {
        if own.incarnation != Some(Incarnation::FOUNDED) {
            return Verdict::Refuse;
        }
        self.witnesses.insert(witness);
        let own_side = own.voters.iter().filter(|id| !self.witnesses.contains(id)).count();
        if own.is_sole_voter || self.witnesses.len() > own_side {
            Verdict::Fenced(Fence::Emptied)
        } else {
            Verdict::Refuse
        }
    }
}

fn is_restored(incarnation: Option<Incarnation>) -> bool {
    incarnation.is_some_and(|it| it != Incarnation::FOUNDED)
}

/// Decides whether a member may copy the state of another member, the donor, after losing its own
/// state but not its vote and log. `record` is the donor's record of the damaged member, and
/// `applied` is the donor's last applied entry. The damaged member's log continues after `needed`.
///
/// Applied entries are committed, so any state from the same incarnation is correct. Only the id of
/// the data directory proves that the incarnation is the same.
pub(crate) fn check_donor(record: Record, applied: LogId, needed: LogId) -> Verdict {
    if record == Record::OtherDirectory || contradict(applied, needed) {
        Verdict::Refuse
    } else if applied.index < needed.index {
        Verdict::Wait
    } else if record == Record::SameDirectory {
        Verdict::Serve
    } else {
        Verdict::Refuse
    }
}

/// Whether the two entries cannot be in the same log, because terms never decrease along a log.
pub fn contradict(one: LogId, other: LogId) -> bool {
    one.index <= other.index && one.term > other.term
        || one.index >= other.index && one.term < other.term
}
