//! Decides the next step of a starting member from facts alone, without any I/O. The caller gathers
//! the facts, performs the step, and gathers the facts again. The tools for a stopped member call
//! the same function.
//!
//! The test of this module enumerates all combinations of facts, and checks these rules:
//! - An unknown fact leads to a refusal to start.
//! - A member that has lost part of its log neither votes nor repairs its state.
//! - etcd's files are removed only after Kelson's files were found to be intact.
//! - A process that has re-executed itself neither bootstraps nor forces a new cluster.
//! - With `--auto-heal`, a member does not bootstrap a cluster just because its peers do not
//!   answer.

pub(crate) mod facts;
#[cfg(test)]
mod tests;

use facts::{
    Cluster, Empty, Etcd, Facts, Fence, Flags, Id, Log, Member, Others, Own, Position, State,
};

/// The next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Plan {
    /// Completes a move of files to or from etcd.
    FinishMove,
    /// Makes a member of etcd's files. Older files of Kelson go when that is complete.
    TakeOver {
        forces: bool,
        opens_window: bool,
    },
    /// Asks the members of `--initial-cluster`.
    Ask,
    /// Asks them again after a pause.
    Wait,
    /// Takes the id that the flags give, and writes the first entry. No other step writes one.
    Found,
    /// Takes the id that the cluster has for this member's URLs.
    Join,
    /// Has the cluster replace this member, and then sets its files aside.
    Heal(Loss),
    /// Sets the state aside, because the log has all entries.
    Rebuild,
    /// Receives another member's state, and then sets the own one aside.
    Fetch,
    /// Completes that.
    PlaceFetched,
    /// Opens the files. Those of a rollback window go afterwards if it `ends_window`.
    Serve {
        forces: bool,
        ends_window: bool,
    },
    Refuse(Refusal),
}

/// Why a member does not start. Nothing is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    Unknown,
    StrayDatabase,
    Remains,
    NothingToForce,
    /// The process has restarted itself, and the files that it served are gone.
    Vanished,
    NoCluster,
    OtherCluster,
    Removed,
    Diverged,
    Recovering,
    Lost(Loss, Way),
}

/// What a member lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    /// The directory with which it has served, as the others tell.
    Directory,
    /// The same, as an earlier run has recorded.
    Fenced,
    /// Its own files are damaged or missing.
    Files,
}

/// How it gets back to service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    /// etcd starts on the files of the rollback window.
    OldBinary,
    /// A usual start fetches a state.
    Fetch,
    /// The others take it as a new member.
    Replace,
    /// A backup, or what can be read of the files.
    Salvage,
}

pub(crate) fn plan(facts: &Facts) -> Plan {
    let Facts { flags, etcd, own } = *facts;
    let forces = flags.force_new_cluster && !flags.is_restart;
    match (etcd, own) {
        (Etcd::Moving, _) => Plan::FinishMove,
        (Etcd::Unknown, _)
        | (_, Own::Unknown | Own::Member(Member { state: State::Unknown, .. })) => {
            Plan::Refuse(Refusal::Unknown)
        }
        (Etcd::Newest, _) => Plan::TakeOver { forces, opens_window: flags.wants_window && !forces },
        (Etcd::Stray, _) | (Etcd::Window | Etcd::BrokenWindow | Etcd::Ended, Own::Empty(_)) => {
            Plan::Refuse(Refusal::StrayDatabase)
        }
        (_, Own::Empty(_)) if forces => Plan::Refuse(Refusal::NothingToForce),
        (_, Own::Empty(empty)) => first_start(flags, etcd == Etcd::Remains, empty),
        (_, Own::Member(member)) => later_start(flags, forces, etcd, member),
    }
}

fn first_start(flags: Flags, has_remains: bool, empty: Empty) -> Plan {
    let Flags { auto_heal, is_existing, is_restart, .. } = flags;
    if has_remains && !is_existing && !auto_heal {
        return Plan::Refuse(Refusal::Remains);
    }
    let Some(answers) = empty.answers else { return Plan::Ask };
    let lost = |loss| match auto_heal {
        true => Plan::Heal(loss),
        false => Plan::Refuse(Refusal::Lost(loss, Way::Replace)),
    };
    let unless_fenced = |plan| if empty.is_fenced { lost(Loss::Fenced) } else { plan };
    let found = if is_restart { Plan::Refuse(Refusal::Vanished) } else { Plan::Found };
    if auto_heal {
        return match answers.cluster {
            Cluster::None if is_existing || answers.id != Id::Unseen => Plan::Wait,
            Cluster::None if has_remains => Plan::Refuse(Refusal::Remains),
            Cluster::None => unless_fenced(found),
            Cluster::Omits if empty.is_healing => Plan::Heal(Loss::Directory),
            Cluster::Unknown | Cluster::Omits => Plan::Wait,
            Cluster::Awaits => unless_fenced(Plan::Join),
            Cluster::HasServed => lost(Loss::Directory),
        };
    }
    if is_existing {
        return match (answers.cluster, answers.fits_flags) {
            (Cluster::Unknown | Cluster::None, _) => Plan::Refuse(Refusal::NoCluster),
            (Cluster::Omits, _) | (_, false) => Plan::Refuse(Refusal::OtherCluster),
            (Cluster::Awaits, true) => unless_fenced(Plan::Join),
            (Cluster::HasServed, true) => lost(Loss::Directory),
        };
    }
    // As in etcd, the flags found a cluster unless a member objects.
    match answers.id {
        _ if answers.prove_loss() => lost(Loss::Directory),
        Id::Removed => Plan::Refuse(Refusal::Removed),
        // Two empty founders could elect each other, and shut out the member that has the data.
        Id::Awaited if answers.cluster == Cluster::Awaits => unless_fenced(Plan::Join),
        Id::Unseen | Id::Awaited | Id::HasServed => unless_fenced(found),
    }
}

fn later_start(flags: Flags, forces: bool, etcd: Etcd, member: Member) -> Plan {
    let Member { log, state, others, .. } = member;
    if log == Log::Unknown {
        return Plan::Refuse(Refusal::Unknown);
    }
    let lost = |loss| match loss {
        // A replacement would set the way back aside. The other losses are those of etcd's files, too.
        Loss::Files if etcd == Etcd::Window => Plan::Refuse(Refusal::Lost(loss, Way::OldBinary)),
        _ if flags.auto_heal && !forces => Plan::Heal(loss),
        Loss::Files if others == Others::None => Plan::Refuse(Refusal::Lost(loss, Way::Salvage)),
        _ => Plan::Refuse(Refusal::Lost(loss, Way::Replace)),
    };
    match member.fence.filter(|_| !forces) {
        Some(Fence::Outdated) => return lost(Loss::Fenced),
        Some(Fence::Diverged) => return Plan::Refuse(Refusal::Diverged),
        None => {}
    }
    let position = match state {
        State::Sound(position) => Some(position),
        State::Damaged(position) => position,
        State::Unknown | State::Absent => None,
    };
    // This comes before any repair, which would remove the evidence.
    if !member.has_identity || log == Log::Lost || position == Some(Position::AfterLog) {
        return lost(Loss::Files);
    }
    let log_has_all = log != Log::Purged && position != Some(Position::Installed);
    let is_usable = match state {
        State::Sound(position) => position != Position::BeforeLog,
        State::Absent => log_has_all && !member.is_fetched,
        State::Unknown | State::Damaged(_) => false,
    };
    if !is_usable {
        return match others {
            _ if member.is_fetched => Plan::PlaceFetched,
            _ if log_has_all => Plan::Rebuild,
            // The others do not know the directory of a member within its window.
            _ if etcd == Etcd::Window => lost(Loss::Files),
            Others::MayGive if forces => Plan::Refuse(Refusal::Lost(Loss::Files, Way::Fetch)),
            Others::MayGive => Plan::Fetch,
            _ => lost(Loss::Files),
        };
    }
    match log {
        _ if forces => Plan::Serve { forces, ends_window: true },
        // A survivor whose revision was not bumped would repeat revisions that clients have seen.
        _ if member.is_recovering && others == Others::None => Plan::Refuse(Refusal::Recovering),
        // Nobody may have answered at the first start.
        Log::Empty(None) => Plan::Ask,
        Log::Empty(Some(true)) => lost(Loss::Directory),
        _ => Plan::Serve { forces, ends_window: !flags.wants_window },
    }
}
