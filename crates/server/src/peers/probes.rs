//! The state of this member's connections to the other members: which members reply to probes,
//! since when and with which version, and which members send probes. `probe` sends the probes and
//! records the replies here.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use super::leader_quality::LeaderQuality;

/// The grace period before a member that has never answered counts as down. After a start, the
/// first connection may need several attempts.
const UNKNOWN_TIME: Duration = Duration::from_secs(1);

/// A running member sends probes at shorter intervals than this.
const CALL_GAP: Duration = Duration::from_secs(2);

/// The state of this member's connections to the other members.
#[derive(Default)]
pub(crate) struct Probes {
    members: Mutex<BTreeMap<u64, PeerState>>,
    /// Notified when a probe arrives from a member that is not known to be connected.
    pub(super) unexpected_call: Notify,
    /// Whether this member has published its name and client URLs through Raft since it started.
    /// Probe replies report this.
    pub(crate) has_published: AtomicBool,
    pub(super) leader_quality: Mutex<LeaderQuality>,
}

#[derive(Clone, Debug, Default)]
struct PeerState {
    /// When the peer was first probed.
    first_asked: Option<Instant>,
    /// Since when the peer has replied to every probe.
    active_since: Option<Instant>,
    /// When the last probe from the peer arrived.
    last_call: Option<Instant>,
    /// Since when the peer has been sending probes without replying to this member's probes.
    only_calls_since: Option<Instant>,
    /// The version in the peer's last reply.
    version: Option<String>,
    /// The headers of the peer's last reply. Other features interpret them.
    headers: MetadataMap,
    round_trip: Duration,
    /// The reason with which the peer refuses this member's requests.
    refusal: Option<String>,
}

impl Probes {
    /// Since when a member has answered every request; `None` if it did not answer the last one.
    #[must_use]
    pub(crate) fn active_since(&self, member: u64) -> Option<Instant> {
        self.members.lock().get(&member)?.active_since
    }

    /// Whether a member that has never answered may still do so: it was first asked less than a
    /// second ago.
    #[must_use]
    pub(crate) fn is_unknown(&self, member: u64, now: Instant) -> bool {
        let members = self.members.lock();
        let Some(peer) = members.get(&member) else { return true };
        let asked = peer.first_asked.map_or(Duration::ZERO, |asked| now.duration_since(asked));
        peer.version.is_none() && asked < UNKNOWN_TIME
    }

    /// The version in the last answer of a member.
    #[must_use]
    pub(crate) fn version(&self, member: u64) -> Option<String> {
        self.members.lock().get(&member)?.version.clone()
    }

    /// The last round trip to each member that answers.
    pub(crate) fn round_trips(&self) -> Vec<(u64, Duration)> {
        let members = self.members.lock();
        members
            .iter()
            .filter_map(|(id, peer)| peer.active_since.map(|_| (*id, peer.round_trip)))
            .collect()
    }

    pub(super) fn record_headers(&self, member: u64, headers: MetadataMap) {
        self.members.lock().entry(member).or_default().headers = headers;
    }

    /// Returns a header of the member's last reply, even if the member has been disconnected since.
    pub(crate) fn header(&self, member: u64, name: &str) -> Option<AsciiMetadataValue> {
        self.members.lock().get(&member)?.headers.get(name).cloned()
    }

    pub(crate) fn record_round_trip(&self, member: u64, time: Duration) {
        self.members.lock().entry(member).or_default().round_trip = time;
    }

    /// Records a probe from a member. The member is evidently running, so it is probed immediately
    /// if it is not connected.
    pub(crate) fn record_call(&self, member: u64, now: Instant) {
        let is_active = {
            let mut members = self.members.lock();
            let peer = members.entry(member).or_default();
            let has_paused = peer.last_call.replace(now).is_none_or(|last| now - last >= CALL_GAP);
            let since = peer.only_calls_since.filter(|_| !has_paused).unwrap_or(now);
            peer.only_calls_since = peer.active_since.is_none().then_some(since);
            peer.active_since.is_some()
        };
        if !is_active {
            self.unexpected_call.notify_one();
        }
    }

    /// Whether a member replies to probes but has sent none since `since`, although it should send
    /// one every second.
    pub(crate) fn only_answers(&self, member: u64, since: Instant) -> bool {
        let members = self.members.lock();
        let Some(peer) = members.get(&member) else { return false };
        peer.active_since.is_some() && peer.last_call.is_none_or(|call| call < since)
    }

    /// Returns the members that keep sending probes, but neither reply to this member's probes nor
    /// refuse them.
    pub(crate) fn only_calling(&self, now: Instant) -> Vec<u64> {
        let only_calls = |peer: &PeerState| {
            let Some((first, last)) = peer.only_calls_since.zip(peer.last_call) else {
                return false;
            };
            peer.refusal.is_none() && last - first >= CALL_GAP && now - last < CALL_GAP
        };
        let members = self.members.lock();
        members.iter().filter(|(_, peer)| only_calls(peer)).map(|(id, _)| *id).collect()
    }

    /// Removes all members that are not in `known`, and returns the ids of the removed members.
    pub(crate) fn retain(&self, known: &[u64]) -> Vec<u64> {
        let mut members = self.members.lock();
        let gone = members.keys().copied().filter(|id| !known.contains(id)).collect();
        members.retain(|id, _| known.contains(id));
        gone
    }

    pub(crate) fn record_request(&self, member: u64, now: Instant) {
        self.members.lock().entry(member).or_default().first_asked.get_or_insert(now);
    }

    pub(crate) fn record_answer(&self, member: u64, version: String, now: Instant) {
        let mut members = self.members.lock();
        let peer = members.entry(member).or_default();
        peer.active_since.get_or_insert(now);
        peer.only_calls_since = None;
        peer.version = Some(version);
        peer.refusal = None;
    }

    /// Records that a member refuses this member's requests. Returns whether the refusal is new.
    pub(crate) fn record_refusal(&self, member: u64, reason: &str) -> bool {
        let mut members = self.members.lock();
        members.entry(member).or_default().refusal.replace(reason.to_owned()).is_none()
    }

    /// Returns the members that refuse this member's requests, each with its reason.
    pub(crate) fn refusals(&self) -> Vec<(u64, String)> {
        let members = self.members.lock();
        members.iter().filter_map(|(id, peer)| Some((*id, peer.refusal.clone()?))).collect()
    }

    /// Records a failed probe. Returns whether the member was connected until now.
    pub(crate) fn record_failure(&self, member: u64) -> bool {
        let mut members = self.members.lock();
        members.entry(member).or_default().active_since.take().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_failure_restarts_the_time() {
        let probes = Probes::default();
        let start = Instant::now();
        assert_eq!(probes.active_since(7), None);
        assert!(!probes.record_failure(7), "it never was connected");
        probes.record_answer(7, "3.7.1".to_owned(), start);
        probes.record_answer(7, "3.7.3".to_owned(), start + Duration::from_secs(1));
        assert_eq!(probes.active_since(7), Some(start));
        assert!(probes.record_failure(7));
        assert_eq!((probes.active_since(7), probes.version(7)), (None, Some("3.7.3".to_owned())));
        probes.record_answer(8, "3.7.3".to_owned(), start);
        assert_eq!(probes.retain(&[8, 9]), [7]);
        assert_eq!(probes.retain(&[8, 9]), [0_u64; 0], "once");
        assert_eq!(probes.version(7), None);
    }

    /// Right after this member starts, another member that has not answered yet must not count as
    /// down: a member change could then remove a healthy member without the quorum check.
    #[test]
    fn one_that_never_answered_is_unknown_for_a_second() {
        let probes = Probes::default();
        let start = Instant::now();
        assert!(probes.is_unknown(7, start), "it was not asked yet");
        probes.record_request(7, start);
        assert!(!probes.record_failure(7));
        probes.record_request(7, start + Duration::from_millis(900));
        assert!(probes.is_unknown(7, start + Duration::from_millis(999)));
        assert!(!probes.is_unknown(7, start + UNKNOWN_TIME), "asked for a second");
        probes.record_request(8, start);
        probes.record_answer(8, "3.7.3".to_owned(), start);
        assert!(probes.record_failure(8));
        assert!(!probes.is_unknown(8, start), "it answered, and does no more");
    }

    #[test]
    fn one_that_answers_and_does_not_call_is_told_from_one_that_is_away() {
        let probes = Probes::default();
        let start = Instant::now();
        let second = Duration::from_secs(1);
        assert!(!probes.only_answers(7, start), "nothing is known");
        probes.record_call(7, start);
        assert!(!probes.only_answers(7, start + second), "it calls and does not answer");
        probes.record_answer(7, "3.7.3".to_owned(), start);
        assert!(!probes.only_answers(7, start), "it called just then");
        assert!(probes.only_answers(7, start + second));
        probes.record_answer(8, "3.7.3".to_owned(), start);
        assert!(probes.only_answers(8, start), "it never called");
        assert!(probes.record_failure(8));
        assert!(!probes.only_answers(8, start), "it is away");
    }

    #[test]
    fn one_that_keeps_calling_without_answering_is_told_from_one_that_starts_or_ends() {
        let probes = Probes::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        probes.record_answer(7, "3.7.3".to_owned(), at(0));
        (0..5).for_each(|second| probes.record_call(7, at(second)));
        probes.record_failure(7);
        assert_eq!(probes.only_calling(at(5)), [0_u64; 0], "it has just ended");
        probes.record_call(7, at(9));
        assert_eq!(probes.only_calling(at(9)), [0_u64; 0], "it starts");
        (10..12).for_each(|second| probes.record_call(7, at(second)));
        assert_eq!(probes.only_calling(at(12)), [7]);
        assert_eq!(probes.only_calling(at(13)), [0_u64; 0]);
    }

    #[tokio::test]
    async fn a_call_of_one_that_is_not_connected_wakes_who_asks() {
        let probes = Probes::default();
        let woken =
            || tokio::time::timeout(Duration::from_millis(10), probes.unexpected_call.notified());
        let now = Instant::now();
        probes.record_answer(7, "3.7.3".to_owned(), now);
        probes.record_call(7, now);
        assert!(woken().await.is_err(), "it is known to be connected");
        probes.record_call(8, now);
        assert!(woken().await.is_ok(), "never asked");
        assert!(probes.record_failure(7));
        probes.record_call(7, now);
        assert!(woken().await.is_ok(), "silent before, and now it calls");
    }
}
