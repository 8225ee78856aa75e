//! Observes who leads the cluster: polls the status of every member and records each change. Faults
//! use it to find the leader, reports to count leader changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::client::Client;
use crate::history::{Clock, Recorder, Sighting};

/// Time between two status requests to a member.
const EVERY: Duration = Duration::from_millis(100);

impl Sighting {
    /// True if the member reported it within the last second.
    fn is_fresh(&self, now: u64) -> bool {
        // A report can arrive after the caller read the clock.
        now.saturating_sub(self.at) < 1_000_000_000
    }
}

/// Observes the leadership of one cluster.
pub(crate) struct Monitor {
    clock: Clock,
    sightings: Recorder<Sighting>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The last answer of each member.
    views: BTreeMap<usize, Sighting>,
    /// Maps member ids to the harness's member numbers.
    slots: BTreeMap<u64, usize>,
    version: String,
}

impl Monitor {
    pub(crate) fn new(clock: Clock, sightings: Recorder<Sighting>) -> Arc<Self> {
        Arc::new(Self { clock, sightings, state: Mutex::default() })
    }

    pub(crate) fn sightings(&self) -> &Recorder<Sighting> {
        &self.sightings
    }

    /// Flushes the recorded sightings to their file.
    pub(crate) fn flush(&self) -> std::io::Result<()> {
        self.sightings.all().map(drop)
    }

    /// Starts to poll one member, until the run ends.
    pub(crate) fn watch(self: &Arc<Self>, member: usize) -> tokio::task::JoinHandle<()> {
        let this = self.clone();
        tokio::spawn(async move {
            let mut client = Client::new(member, Duration::from_millis(400));
            loop {
                match client.status().await {
                    Ok(status) => this.note(member, &status),
                    Err(_) => client = Client::new(member, Duration::from_millis(400)),
                }
                tokio::time::sleep(EVERY).await;
            }
        })
    }

    /// Stores the id of a member from the answer that added it. etcd may promote or remove a member
    /// seconds before that member answers status requests itself.
    pub(crate) fn added(&self, member: usize, id: u64) {
        self.state.lock().slots.insert(id, member);
    }

    fn note(&self, member: usize, status: &kelson_api::etcdserverpb::StatusResponse) {
        let id = status.header.map_or(0, |header| header.member_id);
        let sighting = Sighting {
            at: self.clock.now(),
            member,
            term: status.raft_term,
            leader: status.leader,
        };
        let mut state = self.state.lock();
        // After a restore from a snapshot the member has a new id.
        state.slots.retain(|known, slot| *slot != member || *known == id);
        state.slots.insert(id, member);
        if state.version.is_empty() {
            state.version.clone_from(&status.version);
        }
        let before = state.views.insert(member, sighting.clone());
        if before.is_none_or(|old| (old.term, old.leader) != (sighting.term, sighting.leader)) {
            self.sightings.add(sighting);
        }
    }

    /// The leader of the highest term that any member reported within the last second.
    pub(crate) fn leader(&self) -> Option<usize> {
        let now = self.clock.now();
        let state = self.state.lock();
        let fresh = state.views.values().filter(|view| view.is_fresh(now));
        let newest = fresh.filter(|view| view.leader != 0).max_by_key(|view| view.term)?;
        state.slots.get(&newest.leader).copied()
    }

    /// Waits for a leader that also reports itself as leader.
    pub(crate) async fn settled(&self, within: Duration) -> Option<usize> {
        crate::wait::within(within, || async {
            self.leader().filter(|leader| self.confirms(*leader))
        })
        .await
    }

    fn confirms(&self, member: usize) -> bool {
        let now = self.clock.now();
        let state = self.state.lock();
        state.views.get(&member).is_some_and(|view| {
            view.is_fresh(now) && state.slots.get(&view.leader) == Some(&member)
        })
    }

    /// The id of a member.
    pub(crate) fn id(&self, member: usize) -> Option<u64> {
        let state = self.state.lock();
        state.slots.iter().find(|(_, slot)| **slot == member).map(|(id, _)| *id)
    }

    /// The version of the server under test.
    pub(crate) fn version(&self) -> String {
        self.state.lock().version.clone()
    }

    /// Counts the terms that gained a leader between two times. A calm cluster has 0.
    pub(crate) fn changes(&self, from: u64, to: u64) -> usize {
        self.sightings.with(|all| {
            let led = |sighting: &&Sighting| sighting.leader != 0;
            let known = all.iter().filter(led).filter(|seen| seen.at <= from);
            let known = known.map(|seen| seen.term).max().unwrap_or(0);
            let mut new: Vec<u64> = all
                .iter()
                .filter(led)
                .filter(|seen| seen.at > from && seen.at <= to && seen.term > known)
                .map(|seen| seen.term)
                .collect();
            new.sort_unstable();
            new.dedup();
            new.len()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_that_is_newer_than_the_clock_counts() {
        let dir = tempfile::tempdir().expect("a directory");
        let clock = Clock::start();
        let sightings = Recorder::create(&dir.path().join("leaders")).expect("a file");
        let monitor = Monitor::new(clock, sightings);
        {
            let mut state = monitor.state.lock();
            let at = clock.now() + 60_000_000_000;
            state.slots.insert(7, 1);
            state.views.insert(1, Sighting { at, member: 1, term: 2, leader: 7 });
        }
        assert_eq!(monitor.leader(), Some(1));
        assert!(monitor.confirms(1));
    }
}
