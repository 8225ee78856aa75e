//! The admission rule: from what a data directory knows and what another member says, it decides
//! whether this member serves that one, waits, refuses it, or is fenced for good. It does no I/O.
//!
//! Raft is safe only while members remember their votes and entries. Each member publishes the random
//! id of its data directory, and each request says what its sender knows of the receiver. The ids
//! also tell the incarnations of a cluster apart: a restore keeps the member ids, but not these.

#[cfg(test)]
mod model_tests;

use std::collections::BTreeSet;

use kelson_storage::{Fence, LogId};

/// The revision at which a cluster was restored. Its members are restored one by one and cannot agree
/// on a random number, so only the ids of their directories tell two restores of one snapshot apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Incarnation(pub(crate) i64);

impl Incarnation {
    /// Of a cluster that empty members have founded.
    pub(crate) const FOUNDED: Self = Self(0);
}

/// What this member knows of itself.
pub(crate) struct Own {
    pub(crate) incarnation: Option<Incarnation>,
    /// It has nothing from any leader.
    pub(crate) is_empty: bool,
    pub(crate) has_served: bool,
    pub(crate) is_sole_voter: bool,
    pub(crate) voters: Vec<u64>,
}

/// What the state of one member has about the data directory with which another one runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Record {
    /// The member has never served.
    Nothing,
    SameDirectory,
    OtherDirectory,
    /// It has served with an unknown directory, as an etcd does.
    Served,
}

/// The sender of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sender {
    pub(crate) id: u64,
    /// This member has never heard of it.
    pub(crate) is_stranger: bool,
    pub(crate) incarnation: Option<Incarnation>,
    /// By its own word.
    pub(crate) has_served: bool,
    /// This member's record of it.
    pub(crate) record: Record,
    /// Its record of this member; `None` if it has not told.
    pub(crate) claim: Option<Record>,
}

/// What another member has shown.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Evidence {
    Request(Sender),
    /// The notice that this member was removed, from a member of which it has this record.
    Removal(Record),
    /// The same from a member that has gone on alone by a recovery, while a quorum is on this side.
    RemovalByMinority,
    /// This very directory has acknowledged an entry that it lacks.
    LostEntries,
    /// A leader's log or term contradicts this member's. `has_other_leader`: a quorum is on this side.
    Contradiction {
        has_other_leader: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Serve,
    /// Until the sender has told its record.
    Wait,
    /// The two belong to different incarnations, and neither can tell which one is wanted.
    Refuse,
    Fenced(Fence),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Admission {
    /// The caller has it on disk before it acts on it.
    fence: Option<Fence>,
    /// Who knows this member with another directory.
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
            // The former incarnation may have removed an id that the restore has brought back.
            (_, Evidence::Removal(Record::Nothing)) if is_restored(own.incarnation) => {
                Verdict::Refuse
            }
            (_, Evidence::Removal(Record::OtherDirectory) | Evidence::RemovalByMinority) => {
                Verdict::Refuse
            }
            (_, Evidence::Removal(_)) => Verdict::Serve,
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
        // A stranger may have joined a founder's cluster later, with the state of an etcd.
        let began_empty =
            is_restored(own.incarnation) || own.incarnation.is_some() && !sender.is_stranger;
        match (sender.record, sender.claim) {
            // The word of a member that may have lost its data counts for nothing.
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
            // The only voter has itself added all other members.
            (_, Some(SameDirectory)) if own.is_sole_voter && sender.is_stranger => {
                Verdict::Fenced(Fence::Reverted)
            }
            (_, Some(Served)) if own.is_sole_voter && sender.is_stranger => {
                self.add_witness(own, sender.id)
            }
            // One side remembers an etcd in the place of a restored or emptied member that has never met it.
            (Nothing, Some(Served)) if began_empty && sender.has_served => Verdict::Refuse,
            (Served, Some(Nothing)) if sender.incarnation.is_some() && own.has_served => {
                Verdict::Refuse
            }
            // Of two members that have served in one log, the later one knows the earlier one. So these
            // belong to two restores of the same snapshot.
            (Nothing, Some(Nothing))
                if is_restored(own.incarnation)
                    && own.has_served
                    && sender.has_served
                    && !sender.is_stranger =>
            {
                Verdict::Refuse
            }
            _ => Verdict::Serve,
        }
    }

    /// A member that was emptied may have founded its cluster again. It gives up once the former
    /// cluster outnumbers its own, or at once if it is alone.
    /// A restore is deliberate, so a restored member never does.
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

/// Whether a member that has lost its state, but not its vote and log, may take that of another member. That
/// one has this `record` of it, and has `applied` so much. The own log goes on after `needed`.
///
/// Applied entries are committed, so any state of the same incarnation is right. Only the id of the directory
/// proves that incarnation.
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

/// Whether no log can have both entries: terms never fall along a log.
pub fn contradict(one: LogId, other: LogId) -> bool {
    one.index <= other.index && one.term > other.term
        || one.index >= other.index && one.term < other.term
}
