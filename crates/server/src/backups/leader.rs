//! Which member makes the backups, what it knows about its cluster, and how it reports that they fail.
//! The other modules call it the leader.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::LeaseCheckpointRequest;
use kelson_backup::changes::{CurrentTimeline, Member};
use kelson_backup::{Cluster, UtcTime};
use kelson_raft::ProposeError;
use kelson_storage::{BACKUPS_OFF, BACKUPS_ON};
use tokio::runtime::Handle;

use super::BackupState;
use super::health::{BackupAbility, BackupHealth};
use crate::app::App;
use crate::events::tell;

/// Pause after the first failure. It doubles with each further one.
const RETRY_MIN: Duration = Duration::from_secs(5);

/// Longer than the retries of the member on duty, so that it mostly keeps the duty after an outage of the repository.
const STAND_BY_RETRY: Duration = Duration::from_secs(120);

/// How often a member checks whether its duty or its cluster has changed.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The voters that run Kelson and answer, by id.
fn candidates(state: &BackupState) -> BTreeMap<u64, BackupAbility> {
    let app = &state.app;
    let own = app.node.status().member_id;
    let ability = |id| match id == own {
        true => Some(state.health.ability()),
        false => BackupAbility::of_peer(&state.probes, id),
    };
    let kelsons = app.reader.voters().into_iter().filter(|id| state.migration.runs_kelson(*id));
    kelsons.filter_map(|id| Some((id, ability(id)?))).collect()
}

/// Whether this member makes the backups. That is the leader's duty, or while an etcd leads, that of
/// the first candidate. If that member fails, the first one that can read the repository stands in.
pub(super) fn is_on_duty(state: &BackupState) -> bool {
    let app = &state.app;
    let status = app.node.status();
    let candidates = candidates(state);
    let first = match status.leader {
        _ if status.is_leader => Some(status.member_id),
        Some(id) if app.node.runs_etcd(id) => candidates.keys().next().copied(),
        leader => leader.filter(|id| *id != status.member_id),
    };
    let fails = first.and_then(|id| candidates.get(&id)) == Some(&BackupAbility::Failing);
    let substitute =
        candidates.iter().find(|(_, ability)| fails && **ability == BackupAbility::Ready);
    substitute.map(|(id, _)| *id).or(first) == Some(status.member_id)
}

/// While some member fails, finds out whether this one could take over. `reads_repository` blocks.
pub(super) async fn stand_by(
    state: Arc<BackupState>,
    reads_repository: impl Fn() -> bool + Clone + Send + 'static,
) {
    let mut is_ready = false;
    loop {
        let is_needed = candidates(&state).values().any(|it| *it == BackupAbility::Failing);
        is_ready = is_needed
            && (is_ready
                || tokio::task::spawn_blocking(reads_repository.clone()).await.unwrap_or(false));
        state.health.set_reads_repository(is_ready);
        tokio::time::sleep(if is_needed { STAND_BY_RETRY } else { POLL_INTERVAL }).await;
    }
}

/// Waits until this member makes the backups. Returns false if it stops instead.
pub(super) async fn until_on_duty(state: &BackupState) -> bool {
    let app = &state.app;
    let mut status = app.node.watch_status();
    state.restore.has_checked_data.wait().await;
    while !is_on_duty(state) {
        let leads =
            tokio::time::timeout(POLL_INTERVAL, status.wait_for(|status| status.is_leader)).await;
        if matches!(leads, Ok(Err(_))) {
            return false;
        }
    }
    !*app.stopping.borrow()
}

/// Whether this member stops, or is not on duty.
pub(super) fn must_end(state: &BackupState) -> bool {
    *state.app.stopping.borrow() || !is_on_duty(state)
}

/// Whether a directory is on the disk of the member's data.
pub(super) fn shares_disk(app: &App, dir: &Path) -> bool {
    let disk = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
    let data = app.reader.disk_space().and_then(|space| disk(&space.dir));
    data.is_some() && data == disk(dir)
}

/// The error of work that needs room on the disk of the member's data, if that has none to spare.
pub(super) fn check_disk(app: &App) -> io::Result<()> {
    match app.node.is_short_of_disk() {
        true => Err(io::Error::other("it is on the disk of this member, which is nearly full")),
        false => Ok(()),
    }
}

pub(super) fn cluster(app: &App) -> Cluster {
    let own = hex::encode(app.node.storage_uuid());
    let status = app.node.status();
    let mut members = app.reader.members();
    // A member publishes its client URLs when it starts. The first backup may be faster.
    members.retain(|member| !member.client_ur_ls.is_empty() || member.id == status.member_id);
    let others = members.iter().filter_map(|member| app.reader.storage_uuid(member.id));
    let others = others.map(hex::encode).filter(|id| *id != own);
    Cluster {
        id: format!("{:x}", status.cluster_id),
        data_dirs: std::iter::once(own.clone()).chain(others).collect(),
        member_ids: members.iter().map(|member| format!("{:x}", member.id)).collect(),
        members: members.into_iter().map(|member| member.name).collect(),
        epoch: kelson_raft::epoch_of(status.term),
    }
}

/// Returns a time once this member has everything that was acknowledged before it.
pub(super) async fn caught_up(app: &App) -> io::Result<UtcTime> {
    let now = UtcTime::now();
    app.node.read_barrier().await.map(|_| now).map_err(|error| io::Error::other(error.text()))
}

/// Like [`caught_up`], and tells `current_timeline` if another member leads.
async fn confirm(app: &App, current_timeline: &CurrentTimeline) -> io::Result<UtcTime> {
    let term = app.node.status().term;
    let now = caught_up(app).await?;
    let status = app.node.status();
    if !status.is_leader && status.term == term {
        current_timeline.note_other_leader();
    }
    Ok(now)
}

/// Ends once `current_timeline` knows of another leader.
pub(super) async fn await_other_leader(app: App, current_timeline: Arc<CurrentTimeline>) {
    let mut status = app.node.watch_status();
    while !current_timeline.has_followed()
        && status.wait_for(|status| !status.is_leader && status.leader.is_some()).await.is_ok()
    {
        if confirm(&app, &current_timeline).await.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Records in the state whether the cluster makes backups, so that any member can report their end.
pub(super) async fn set_expected(app: &App, is_expected: bool) -> Result<(), ProposeError> {
    let checkpoints = vec![if is_expected { BACKUPS_ON } else { BACKUPS_OFF }];
    app.node.propose(Op::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints })).await.map(drop)
}

/// Does blocking work as this member.
pub(super) fn as_member<T>(
    app: &App,
    current_timeline: &CurrentTimeline,
    work: impl FnOnce(&Member<'_>) -> T,
) -> T {
    let now = || Handle::current().block_on(confirm(app, current_timeline));
    work(&Member {
        reader: &app.reader,
        cluster: cluster(app),
        lineage: current_timeline,
        now: &now,
    })
}

/// The failures since the last success. Each is logged once, however often it repeats.
pub(super) struct Failures {
    /// What failed, and what works again.
    texts: (&'static str, &'static str),
    health: Arc<BackupHealth>,
    last: String,
    pause: Duration,
    longest: Duration,
}

impl Failures {
    /// No pause is longer than `longest`.
    pub(super) fn new(
        state: &BackupState,
        texts: (&'static str, &'static str),
        longest: Duration,
    ) -> Self {
        let health = Arc::clone(&state.health);
        Self { texts, health, last: String::new(), pause: Duration::ZERO, longest }
    }

    /// Returns the pause until the next attempt.
    pub(super) fn add(&mut self, error: String) -> Duration {
        self.health.record_failure(self.texts.0);
        if self.last != error {
            let event = "backup-trouble";
            let detail = self.texts.0;
            tracing::error!(error, event, detail, "{}; trying again until it works", self.texts.0);
            self.last = error;
        }
        self.pause = (self.pause * 2).max(RETRY_MIN).min(self.longest);
        self.pause
    }

    pub(super) fn end(&mut self) {
        if !self.last.is_empty() {
            tell("backup-trouble", None, self.texts.1, self.texts.1);
        }
        self.health.record_success(self.texts.0);
        self.last.clear();
        self.pause = Duration::ZERO;
    }
}
