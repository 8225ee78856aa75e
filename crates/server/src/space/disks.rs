//! How much the cluster can still write. An entry needs a quorum, so one full disk stops nobody.

use std::time::{Duration, Instant};

use kelson_raft::Node;

/// A voter without an answer may only restart. It counts as having room for so long, and for so many bytes:
/// the others must still have their reserves if it does not return.
const SILENCE_MAX: Duration = Duration::from_secs(10);
const SILENT_BYTES: u64 = 8 << 20;

/// What the other voters have said of their disks. Callers that come together share one round of questions.
#[derive(Default)]
pub(crate) struct DiskSurvey(tokio::sync::Mutex<Answers>);

#[derive(Default)]
struct Answers {
    asked: Option<Instant>,
    rooms: Vec<(u64, Option<u64>)>,
    /// The time and the last log index when a voter first gave no answer.
    silent_since: Option<(Instant, u64)>,
}

/// The free bytes beyond the reserves.
pub(crate) struct Rooms {
    /// What a quorum of the voters has at least.
    pub(crate) quorum: u64,
    /// The least that a voter has told.
    least_told: u64,
}

impl Rooms {
    /// Whether disks keep the cluster from writing so many bytes. Members that are only down do not.
    pub(crate) fn lack(&self, bytes: u64) -> bool {
        self.quorum < bytes && self.least_told < bytes
    }
}

impl DiskSurvey {
    /// Asks the other voters. No answer is older than this call.
    pub(crate) async fn ask(&self, node: &Node) -> Rooms {
        let called = Instant::now();
        let mut answers = self.0.lock().await;
        let own = node.ids().1;
        let voters = node.voters();
        if answers.asked.is_none_or(|asked| asked < called) {
            let asked = Instant::now();
            let others = voters.iter().filter(|id| **id != own);
            let rooms = others.map(|id| async move { (*id, node.member_disk_room(*id).await) });
            answers.rooms = futures::future::join_all(rooms).await;
            answers.asked = Some(asked);
            let is_silent = answers.rooms.iter().any(|(_, room)| room.is_none());
            let since = answers.silent_since.unwrap_or((asked, node.log().last_id().index));
            answers.silent_since = is_silent.then_some(since);
        }
        let grace = answers.silent_since.filter(|(since, _)| since.elapsed() < SILENCE_MAX);
        let is_in_grace =
            grace.is_some_and(|(_, index)| node.log().bytes_after(index) < SILENT_BYTES);
        let silent_room = if is_in_grace { SILENT_BYTES } else { 0 };
        let own_room = voters.contains(&own).then(|| Some(node.disk_room()));
        let told: Vec<_> = answers.rooms.iter().map(|(_, room)| *room).chain(own_room).collect();
        let mut all: Vec<_> = told.iter().map(|room| room.unwrap_or(silent_room)).collect();
        all.sort_unstable();
        Rooms {
            quorum: all.get(all.len().saturating_sub(1) / 2).copied().unwrap_or(u64::MAX),
            least_told: told.into_iter().flatten().min().unwrap_or(u64::MAX),
        }
    }
}
