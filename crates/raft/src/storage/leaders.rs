//! Logs each leader change and its cause, as an event for the server's event history. The messages
//! match those of etcd's Raft library, because scripts wait for them.

use std::time::{Duration, Instant};

use kelson_api::EventCause;

/// Tracks the leaders that this member has seen since it started.
pub(super) struct Leaders {
    own: u64,
    /// The term of the last leader, or this member's term at startup if it has seen no leader yet.
    term: u64,
    /// A leader that is silent for longer than this counts as failed. A leadership transfer takes
    /// less time.
    timeout: Duration,
    last: Option<Last>,
    /// The last term whose leader has crashed.
    pub(super) crashed_term: u64,
    /// The term of a leader whose host does not answer.
    pub(super) vanished_term: u64,
}

struct Last {
    id: u64,
    name: String,
    contact: Instant,
    is_lost: bool,
}

/// The current leader, as observed by this member.
pub(super) struct ObservedLeader {
    pub(super) id: u64,
    pub(super) term: u64,
    /// When this member last heard from the leader or, if this member is the leader, from a quorum.
    pub(super) contact: Instant,
}

#[derive(Debug, PartialEq, Eq)]
enum Change {
    /// The leader has been silent for too long.
    Lost,
    /// Contact with the leader of an already known term was established or restored.
    Same,
    First,
    HandOver,
    /// The previous leader was removed from the cluster.
    Removal,
    /// A new leader was elected after the previous one had been silent for this long.
    Election(Duration),
}

impl Leaders {
    pub(super) fn new(own: u64, term: u64, election_timeout: Duration) -> Self {
        let timeout = election_timeout * 4 / 5;
        Self { own, term, timeout, last: None, crashed_term: 0, vanished_term: 0 }
    }

    /// Records the current leader, and logs an event if it has changed. Call this several times per
    /// election timeout.
    pub(super) fn note(
        &mut self,
        seen: Option<ObservedLeader>,
        name_of: impl Fn(u64) -> String,
        is_member: impl Fn(u64) -> bool,
    ) {
        let change = match (self.change(seen.as_ref(), Instant::now()), &self.last) {
            (Some(Change::Election(_) | Change::HandOver), Some(last)) if !is_member(last.id) => {
                Some(Change::Removal)
            }
            (change, _) => change,
        };
        match (seen, change, &mut self.last) {
            (Some(seen), Some(change), _) => {
                let name = name_of(seen.id);
                self.log_change(&change, &seen, &name, &name_of(self.own));
                self.term = seen.term;
                self.last = Some(Last { id: seen.id, name, contact: seen.contact, is_lost: false });
            }
            (Some(seen), None, Some(last)) => {
                last.contact = seen.contact;
                // Refresh the name, because a new member sees its leader before it has applied the
                // names of the members.
                if is_member(last.id) {
                    last.name = name_of(last.id);
                }
            }
            (None, Some(_), Some(last)) => {
                last.is_lost = true;
                let own = self.own;
                let id = last.id;
                let term = self.term;
                let detail = match own == id {
                    true => format!("{} stepped down: it lost contact with a quorum", last.name),
                    false => format!("{} lost contact with leader {}", name_of(own), last.name),
                };
                tracing::warn!(
                    event = "leader-lost",
                    detail,
                    "raft.node: {own:x} lost leader {id:x} at term {term}"
                );
            }
            _ => {}
        }
    }

    fn change(&self, seen: Option<&ObservedLeader>, now: Instant) -> Option<Change> {
        let Some(last) = &self.last else {
            return seen
                .map(|seen| if seen.term > self.term { Change::First } else { Change::Same });
        };
        let silence = now.saturating_duration_since(last.contact);
        let is_silent = silence >= self.timeout;
        match seen {
            None => (is_silent && !last.is_lost).then_some(Change::Lost),
            Some(seen) if seen.term == self.term => last.is_lost.then_some(Change::Same),
            Some(_)
                if is_silent || [self.crashed_term, self.vanished_term].contains(&self.term) =>
            {
                Some(Change::Election(silence))
            }
            Some(_) => Some(Change::HandOver),
        }
    }

    fn log_change(&self, change: &Change, seen: &ObservedLeader, name: &str, own_name: &str) {
        let own = self.own;
        let ObservedLeader { id, term, .. } = seen;
        let former = self.last.as_ref().map_or("", |last| &last.name);
        let words = match own == *id {
            true => format!("{own:x} became leader at term {term}"),
            false => format!("raft.node: {own:x} elected leader {id:x} at term {term}"),
        };
        let mut cause = None;
        let (event, detail) = match change {
            Change::Election(silence) => {
                let seconds = silence.as_secs_f64();
                let when = match self.last.as_ref().is_some_and(|last| last.id == own) {
                    true => format!("after {former} lost contact with a quorum for {seconds:.1} s"),
                    false if self.vanished_term == self.term && self.crashed_term != self.term => {
                        cause = Some(EventCause::HostVanished.name());
                        format!("after the host of leader {former} stopped answering")
                    }
                    false if *silence < self.timeout => {
                        format!("after the process of leader {former} ended")
                    }
                    false => {
                        format!(
                            "after {own_name} lost contact with leader {former} for {seconds:.1} s"
                        )
                    }
                };
                ("election", format!("{name} is elected for term {term}, {when}"))
            }
            Change::HandOver => {
                ("leader", format!("{name} leads in term {term}, after a transfer from {former}"))
            }
            Change::Removal => {
                ("leader", format!("{name} leads in term {term}, as {former} was removed"))
            }
            Change::First => ("leader", format!("{name} leads in term {term}")),
            Change::Same | Change::Lost => {
                let detail = match own == *id {
                    true => format!("{name} leads again: a majority answers it"),
                    false => format!("{own_name} follows {name}, which still leads in term {term}"),
                };
                return tracing::info!(event = "leader-found", detail, "{words}");
            }
        };
        tracing::info!(event, "member-id" = format!("{id:x}"), term, cause, detail, "{words}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_silence_of_the_last_leader_is_the_cause() {
        let contact = Instant::now();
        let second = Duration::from_secs(1);
        let seen = |id, term| Some(ObservedLeader { id, term, contact });
        let mut leaders = Leaders::new(1, 4, second);
        assert_eq!(leaders.change(None, contact + second), None);
        assert_eq!(leaders.change(seen(2, 4).as_ref(), contact), Some(Change::Same));
        assert_eq!(leaders.change(seen(2, 5).as_ref(), contact), Some(Change::First));
        leaders.note(seen(2, 5), |id| id.to_string(), |_| true);
        let after = |tenths, seen: Option<ObservedLeader>| {
            leaders.change(seen.as_ref(), contact + second * tenths / 10)
        };
        assert_eq!(after(1, seen(2, 5)), None);
        assert_eq!(after(1, None), None, "in the middle of a hand-over");
        assert_eq!(after(1, seen(3, 6)), Some(Change::HandOver));
        assert_eq!(after(10, None), Some(Change::Lost));
        assert_eq!(after(10, seen(3, 6)), Some(Change::Election(second)));
    }
}
