//! The state that one process keeps about the timeline that its member is in.

use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::timeline::Timeline;

/// The timeline of one process. Its backups and its changes share it, so that they begin no two.
pub struct CurrentTimeline {
    pub(super) data_dir: PathBuf,
    pub(super) last: Mutex<Option<Timeline>>,
    has_followed: AtomicBool,
    requests: Box<dyn Fn(u64) -> Option<u64> + Send + Sync>,
}

impl CurrentTimeline {
    /// The timeline is not known yet.
    #[must_use]
    pub fn new(data_dir: PathBuf) -> Self {
        Self {
            data_dir,
            last: Mutex::default(),
            has_followed: AtomicBool::new(false),
            requests: Box::new(|_| None),
        }
    }

    /// Proves continuity across restarts. `requests` identifies the last request up to a log index.
    #[must_use]
    pub fn with_log(self, requests: impl Fn(u64) -> Option<u64> + Send + Sync + 'static) -> Self {
        Self { requests: Box::new(requests), ..self }
    }

    pub(super) fn request_at(&self, index: u64) -> Option<u64> {
        (self.requests)(index)
    }

    /// Notes that the cluster has served under another leader while this process ran.
    pub fn note_other_leader(&self) {
        self.has_followed.store(true, Ordering::Relaxed);
    }

    /// Whether that was noted. If not, this member is the first to lead since its start, and all members may
    /// have been rolled back.
    pub fn has_followed(&self) -> bool {
        self.has_followed.load(Ordering::Relaxed)
    }

    /// Whether the member is known to have left a timeline.
    pub(super) fn has_left(&self, id: &str) -> bool {
        self.last.try_lock().is_ok_and(|last| last.as_ref().is_some_and(|last| last.id != id))
    }
}
