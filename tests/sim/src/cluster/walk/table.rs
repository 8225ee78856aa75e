//! The transitions that a walk can take: the required number of voters, the steps, and the possible
//! faults. Extend this table when a promise turns out to break between two states of a cluster.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A transition from one state of a cluster to another.
#[derive(Debug, PartialEq, Eq)]
pub struct Transition {
    /// The name on the command line and in the trace.
    pub name: &'static str,
    /// The smallest and the largest number of voters with which the transition can begin.
    pub voters: (usize, usize),
    /// The steps in order.
    pub steps: &'static [Step],
    /// The possible faults during each step.
    pub faults: &'static [FaultKind],
}

/// One step, carried out by an operator or by the members themselves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Adds a member that gets a vote as soon as it has caught up.
    AddVoter,
    /// Adds a learner.
    AddLearner,
    /// A request to add the newest member, which the operator has given up, arrives after a delay.
    AddLate,
    /// The newest member starts for the first time.
    Join,
    /// Waits until all members that should have a vote have it.
    Vote,
    /// Promotes the newest member, which is a learner.
    Promote,
    /// Changes the peer URL of the newest member.
    Readdress,
    /// Removes a member for good.
    Remove(Who),
    /// Moves leadership to another voter.
    Lead,
    /// Kills a member and starts it again.
    Restart(Who),
    /// Keeps a member down until the log no longer contains the entries that it needs.
    FallBehind(Who),
    /// Copies the data of a running member.
    Keep(Who),
    /// Lets the clients work for a while.
    Work,
    /// Stops the member that was copied, or any voter, damages its data and starts it again.
    Lose(Loss),
    /// Does the same while the leader, the only other member with the newest entries, is down.
    LoseLast(Loss),
    /// Waits until the member that lost data has recovered, or replaces it.
    Replace,
    /// Removes all members but one for good, and makes that one a cluster of its own.
    Force(Who),
}

/// Selects members for a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Who {
    /// A random voter.
    Any,
    /// The leader.
    Leader,
    /// A random voter that does not lead.
    Follower,
    /// The member that was added last.
    Newest,
    /// All voters, one after the other.
    Each,
}

/// How the data of a member is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// Log, state and identity are replaced by the copy.
    Back,
    /// The log is replaced by the copy.
    LogBack,
    /// The state is replaced by the copy.
    StateBack,
    /// The log is missing.
    Log,
    /// The state is missing.
    State,
    /// Log and state are missing; the identity remains.
    LogAndState,
    /// Everything is missing.
    All,
}

/// A fault during a step. The acting member is the one that handles the operator's request, or that
/// is starting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// The acting member is killed.
    Kill,
    /// Another member is killed, the leader if possible.
    KillOther,
    /// The acting member loses power.
    Power,
    /// Another member loses power, the leader if possible.
    PowerOther,
    /// The acting member is paused and then continues.
    Pause,
    /// Another member is paused, the leader if possible.
    PauseOther,
    /// No messages pass between the acting member and another one.
    Link,
    /// All messages are slow.
    Slow,
    /// Leadership moves to another voter.
    Lead,
    /// The answer to the operator is lost, and the operator sends the request again, to any member.
    Repeat,
}

/// Faults that a cluster must survive during most steps.
const ANY: &[FaultKind] = &[
    FaultKind::Kill,
    FaultKind::KillOther,
    FaultKind::Power,
    FaultKind::PowerOther,
    FaultKind::Pause,
    FaultKind::PauseOther,
    FaultKind::Link,
    FaultKind::Slow,
    // Listed three times to make it more likely: if a change of two log entries was left halfway,
    // the next leader has to finish it.
    FaultKind::Lead,
    FaultKind::Lead,
    FaultKind::Lead,
    FaultKind::Repeat,
];

/// While one member has lost data, no other member may fail.
const CALM: &[FaultKind] = &[FaultKind::Slow, FaultKind::Repeat];

const fn row(
    name: &'static str,
    voters: (usize, usize),
    steps: &'static [Step],
    faults: &'static [FaultKind],
) -> Transition {
    Transition { name, voters, steps, faults }
}

use Loss::{All, Back, Log, LogAndState, LogBack, State, StateBack};
use Step::{
    AddLearner, AddVoter, FallBehind, Force, Join, Keep, Lead, Lose, LoseLast, Promote, Readdress,
    Remove, Replace, Restart, Vote, Work,
};
use Who::{Any, Each, Follower, Leader, Newest};

/// All transitions.
pub const TABLE: &[Transition] = &[
    // Adding members.
    row("add-voter", (1, 2), &[AddVoter, Join, Vote], ANY),
    row("add-two-voters", (1, 1), &[AddVoter, Join, AddVoter, Join, Vote], ANY),
    row("add-learner", (1, 2), &[AddLearner, Join, Promote, Vote], ANY),
    row("add-and-readdress", (1, 2), &[AddVoter, Join, Readdress, Vote], ANY),
    // Removing members.
    row("remove-leader", (2, 3), &[Remove(Leader)], ANY),
    row("remove-follower", (2, 3), &[Remove(Follower)], ANY),
    row("remove-learner", (1, 3), &[AddLearner, Join, Remove(Newest)], ANY),
    row("remove-joining", (1, 3), &[AddVoter, Join, Remove(Newest)], ANY),
    row("remove-unstarted", (1, 3), &[AddVoter, Remove(Newest)], ANY),
    // The same members.
    row("restart", (1, 3), &[Restart(Any)], ANY),
    row("restart-each", (2, 3), &[Restart(Each)], ANY),
    row("move-leader", (2, 3), &[Lead], ANY),
    row("whole-state", (3, 3), &[FallBehind(Follower), Work], ANY),
    // All other members are lost.
    row("force-new-cluster", (2, 3), &[Force(Any), Work], &[FaultKind::Kill, FaultKind::Power]),
    row("force-learner", (1, 2), &[AddLearner, Join, Force(Newest), Work], &[]),
    // A member has lost data.
    row("older-copy", (3, 3), &[Keep(Any), Work, Lose(Back), Replace], CALM),
    row("older-log", (3, 3), &[Keep(Any), Work, Lose(LogBack), Replace], CALM),
    row("older-state", (3, 3), &[Keep(Any), Work, Lose(StateBack), Replace], CALM),
    row("no-log", (3, 3), &[Lose(Log), Replace], CALM),
    row("no-state", (3, 3), &[Lose(State), Replace], CALM),
    row("no-log-no-state", (3, 3), &[Lose(LogAndState), Replace], CALM),
    row("nothing-left", (3, 3), &[Lose(All), Replace], CALM),
    row(
        "copy-of-one",
        (1, 1),
        &[Keep(Leader), AddVoter, Join, Vote, AddVoter, Join, Vote, Lose(Back), Replace],
        CALM,
    ),
    // The same, but the member also had one of the two copies of the last acknowledged writes.
    row("last-with-no-log", (3, 3), &[LoseLast(LogAndState), Replace], CALM),
    row("last-with-received-state", (3, 3), &[FallBehind(Follower), LoseLast(Log), Replace], CALM),
];

/// Only `--path` selects this. Another row in [`TABLE`] would change the walk of every seed that a test names.
const LATE: Transition = row("add-late", (1, 3), &[AddLearner, Remove(Newest), Step::AddLate], &[]);

impl FaultKind {
    /// The name for statistics.
    pub fn name(self) -> &'static str {
        match self {
            FaultKind::Kill | FaultKind::KillOther => "kill",
            FaultKind::Power | FaultKind::PowerOther => "power",
            FaultKind::Pause | FaultKind::PauseOther => "pause",
            FaultKind::Link => "link",
            FaultKind::Slow => "slow",
            FaultKind::Lead => "lead",
            FaultKind::Repeat => "repeat",
        }
    }
}

impl Serialize for Transition {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        self.name.serialize(out)
    }
}

impl<'de> Deserialize<'de> for &'static Transition {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let found = Transition::named(&String::deserialize(from)?);
        found.ok_or_else(|| serde::de::Error::custom("an unknown transition"))
    }
}

impl Transition {
    /// Finds a transition by its name.
    pub fn named(name: &str) -> Option<&'static Transition> {
        TABLE.iter().chain([&LATE]).find(|row| row.name == name)
    }

    /// The number of voters after this transition, if there are `before` voters at its beginning.
    pub fn voters_after(&self, before: usize) -> usize {
        let mut voters = before;
        let mut newest_votes = false;
        for step in self.steps {
            match step {
                AddVoter | Promote => (voters, newest_votes) = (voters + 1, true),
                AddLearner => newest_votes = false,
                Remove(Newest) if !newest_votes => {}
                Remove(_) => voters -= 1,
                Force(_) => voters = 1,
                _ => {}
            }
        }
        voters
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_state_leads_on_and_each_name_is_one_row() {
        let names: BTreeSet<_> = TABLE.iter().map(|row| row.name).collect();
        assert_eq!(names.len(), TABLE.len());
        for row in TABLE {
            for voters in row.voters.0..=row.voters.1 {
                let after = row.voters_after(voters);
                assert!((1..=3).contains(&after), "{} leads from {voters} to {after}", row.name);
            }
        }
    }
}
