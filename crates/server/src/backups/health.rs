//! Tracks whether this member can write backups and, while it is on duty (responsible for the
//! backups), which backup is the newest. The member reports both in the headers of each probe
//! reply.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::peers::probes::Probes;

const HEADER: &str = "kelson-backups";
const NEWEST_HEADER: &str = "kelson-newest-backup";
/// How long a backup job must keep failing before another member takes over the backups.
const TAKEOVER_AFTER: Duration = Duration::from_secs(15);
/// A failure is forgotten after this time without an attempt, so that the member can become
/// responsible for the backups and try again. This is longer than the pause between retries.
const FAILURE_LIFETIME: Duration = Duration::from_secs(660);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum BackupAbility {
    /// The member has reported nothing. Earlier versions of Kelson never report an ability.
    #[default]
    Unknown,
    /// The member can read the repository. This is reported only while the backups of another
    /// member fail.
    Ready,
    /// The member's backups fail, or the member has no `--backup-to`.
    Failing,
}

impl BackupAbility {
    /// Reads the last probe reply of another member. `None` if the member is down.
    pub(super) fn of_peer(probes: &Probes, member: u64) -> Option<Self> {
        if probes.active_since(member).is_none() {
            return probes.is_unknown(member, Instant::now()).then_some(Self::Unknown);
        }
        Some(match probes.header(member, HEADER).as_ref().map(MetadataValue::as_bytes) {
            Some(b"ready") => Self::Ready,
            Some(b"failing") => Self::Failing,
            _ => Self::Unknown,
        })
    }

    fn write(self, metadata: &mut MetadataMap) {
        let word = match self {
            Self::Unknown => return,
            Self::Ready => "ready",
            Self::Failing => "failing",
        };
        metadata.insert(HEADER, MetadataValue::from_static(word));
    }
}

#[derive(Default)]
pub(super) struct BackupHealth {
    /// The first and the last failure of each job since its last success.
    failures: Mutex<BTreeMap<&'static str, (Instant, Instant)>>,
    reads_repository: Mutex<bool>,
    lacks_schedule: Mutex<bool>,
    /// The name of the newest verified backup, while this member is responsible for the backups.
    newest: Mutex<Option<String>>,
    /// The name of the newest verified backup, as another member last reported it.
    reported_newest: Mutex<Option<String>>,
    /// The reason why this member's repository lacks the newest backup that another member has
    /// made.
    unshared: Mutex<Option<String>>,
    /// The retention policy that this member applied last, if that policy keeps more backups than
    /// the member's own flags would.
    held_retention: Mutex<Option<String>>,
}

impl BackupHealth {
    pub(super) fn record_failure(&self, job: &'static str) {
        let now = Instant::now();
        self.failures.lock().entry(job).or_insert((now, now)).1 = now;
    }

    pub(super) fn record_success(&self, job: &'static str) {
        self.failures.lock().remove(job);
    }

    pub(super) fn set_reads_repository(&self, reads_repository: bool) {
        *self.reads_repository.lock() = reads_repository;
    }

    pub(super) fn set_newest(&self, name: Option<String>) {
        *self.newest.lock() = name;
    }

    pub(super) fn write_headers(&self, metadata: &mut MetadataMap) {
        self.ability().write(metadata);
        if let Some(name) = self.newest.lock().as_deref().and_then(|name| name.parse().ok()) {
            metadata.insert(NEWEST_HEADER, name);
        }
    }

    pub(super) fn observe_reply(&self, metadata: &MetadataMap) {
        if let Some(name) = metadata.get(NEWEST_HEADER).and_then(|name| name.to_str().ok()) {
            *self.reported_newest.lock() = Some(name.to_owned());
        }
    }

    /// Takes the name of the newest backup, if another member has reported one since the previous
    /// call of this method.
    pub(super) fn take_reported_newest(&self) -> Option<String> {
        self.reported_newest.lock().take()
    }

    pub(super) fn set_unshared(&self, reason: Option<String>) {
        *self.unshared.lock() = reason;
    }

    pub(super) fn unshared(&self) -> Option<String> {
        self.unshared.lock().clone()
    }

    pub(super) fn set_held_retention(&self, retention: Option<String>) {
        *self.held_retention.lock() = retention;
    }

    pub(super) fn held_retention(&self) -> Option<String> {
        self.held_retention.lock().clone()
    }

    pub(super) fn note_no_schedule(&self) {
        *self.lacks_schedule.lock() = true;
    }

    /// Returns how long a backup job has been failing, or `None` if no job has failed for at least
    /// [`TAKEOVER_AFTER`].
    pub(super) fn failing_for(&self) -> Option<Duration> {
        let failures = self.failures.lock();
        let lasting = failures.values().filter(|(first, last)| {
            *last - *first >= TAKEOVER_AFTER && last.elapsed() < FAILURE_LIFETIME
        });
        lasting.map(|(first, _)| first.elapsed()).max()
    }

    pub(super) fn ability(&self) -> BackupAbility {
        match self.failing_for() {
            Some(_) => BackupAbility::Failing,
            None if *self.lacks_schedule.lock() => BackupAbility::Failing,
            None if *self.reads_repository.lock() => BackupAbility::Ready,
            None => BackupAbility::Unknown,
        }
    }
}
