//! Whether a member can write backups, and on duty, which one is the newest. It tells both with each answer to a probe.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::peers::probes::Probes;

const HEADER: &str = "kelson-backups";
const NEWEST_HEADER: &str = "kelson-newest-backup";
/// How long a job must have failed before another member takes over.
const GIVE_UP: Duration = Duration::from_secs(15);
/// After this time without an attempt, the member tries again. Longer than the pause between retries.
const FORGET: Duration = Duration::from_secs(660);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum BackupAbility {
    /// Also of earlier versions.
    #[default]
    Unknown,
    /// It can read the repository, while another member fails.
    Ready,
    /// Also of members without `--backup-to`.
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
    /// The name of the newest verified backup, while this member is on duty.
    newest: Mutex<Option<String>>,
    /// The last such name that another member has told.
    heard: Mutex<Option<String>>,
    /// Why the repository of this member lacks that backup.
    unshared: Mutex<Option<String>>,
    /// The retention that this member has followed last, if its own flags keep less.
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

    pub(super) fn tell(&self, metadata: &mut MetadataMap) {
        self.ability().write(metadata);
        if let Some(name) = self.newest.lock().as_deref().and_then(|name| name.parse().ok()) {
            metadata.insert(NEWEST_HEADER, name);
        }
    }

    pub(super) fn hear(&self, metadata: &MetadataMap) {
        if let Some(name) = metadata.get(NEWEST_HEADER).and_then(|name| name.to_str().ok()) {
            *self.heard.lock() = Some(name.to_owned());
        }
    }

    /// What was heard since the last call.
    pub(super) fn take_heard(&self) -> Option<String> {
        self.heard.lock().take()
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

    /// For how long a job has failed, if that is more than a hiccup.
    pub(super) fn failing_for(&self) -> Option<Duration> {
        let failures = self.failures.lock();
        let lasting = failures
            .values()
            .filter(|(first, last)| *last - *first >= GIVE_UP && last.elapsed() < FORGET);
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
