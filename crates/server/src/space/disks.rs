//! Determines how much the cluster can still write to its disks. An entry needs only a quorum, so a
//! single full disk does not stop writes.

use std::time::{Duration, Instant};

use kelson_raft::Node;

/// A voter that does not reply may only be restarting. It is assumed to have room for this long and
/// for this many bytes of log. The limits ensure that the other voters still have their reserves if
/// it does not return.
const SILENCE_MAX: Duration = Duration::from_secs(10);
const SILENT_BYTES: u64 = 8 << 20;

/// The free disk space that the other voters have reported. Concurrent callers share one round of
/// requests.
#[derive(Default)]
pub(crate) struct DiskSurvey(tokio::sync::Mutex<Answers>);

#[derive(Default)]
struct Answers {
    asked: Option<Instant>,
    rooms: Vec<(u64, Option<u64>)>,
    /// The time and this member's last log index when a voter first failed to reply.
    silent_since: Option<(Instant, u64)>,
}

/// The free disk space of the voters beyond the reserves that they keep for deletions and
/// compactions. Unit: bytes.
pub(crate) struct Rooms {
    /// The largest amount of free space that a quorum of voters each have.
    pub(crate) quorum: u64,
    /// The smallest free space that any voter has reported.
    least_reported: u64,
}

impl Rooms {
    /// Whether full disks keep the cluster from writing `bytes`. Members that are merely down do
    /// not count as full.
    pub(crate) fn lack(&self, bytes: u64) -> bool {
        self.quorum < bytes && self.least_reported < bytes
    }
}

impl DiskSurvey {
    /// Asks the other voters for their free disk space. Only replies to requests that were sent
    /// after this call are used.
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
        let reported: Vec<_> =
            answers.rooms.iter().map(|(_, room)| *room).chain(own_room).collect();
        let mut all: Vec<_> = reported.iter().map(|room| room.unwrap_or(silent_room)).collect();
        all.sort_unstable();
        Rooms {
            quorum: all.get(all.len().saturating_sub(1) / 2).copied().unwrap_or(u64::MAX),
            least_reported: reported.into_iter().flatten().min().unwrap_or(u64::MAX),
        }
    }
}
