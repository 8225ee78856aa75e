//! Decides which member is on duty, that is, responsible for making the backups. Also collects the
//! facts about the cluster that a backup records, and reports failures. The other backup modules
//! call the member on duty the leader, because it usually is the Raft leader.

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
use crate::events::emit;

/// The pause after the first failure. The pause doubles with each further failure.
const RETRY_MIN: Duration = Duration::from_secs(5);

/// How often a member checks whether it could take over the failing backups of another member. This
/// is longer than the other member's retry pauses, so that member usually remains responsible for
/// the backups after an outage of the repository.
const STAND_BY_RETRY: Duration = Duration::from_secs(120);

/// How often a member checks for a change in the membership, or in its responsibility for the
/// backups.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the backup ability of each reachable voter that runs Kelson, by member id.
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

/// Whether this member makes the backups. The Raft leader makes them or, while an etcd member
/// leads, the candidate with the lowest id. If the backups of that member fail, the first candidate
/// that can read the repository takes over.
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

/// While the backups of some member fail, checks whether this member could take over.
/// `reads_repository` may block.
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

/// Waits until this member is responsible for the backups. Returns false if the member shuts down
/// first.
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

/// Whether backup work must end, because this member is shutting down or is not responsible for the
/// backups.
pub(super) fn must_end(state: &BackupState) -> bool {
    *state.app.stopping.borrow() || !is_on_duty(state)
}

/// Whether a directory is on the disk of the member's data.
pub(super) fn shares_disk(app: &App, dir: &Path) -> bool {
    let disk = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
    let data = app.reader.disk_space().and_then(|space| disk(&space.dir));
    data.is_some() && data == disk(dir)
}

/// Returns an error if the disk with the member's data is nearly full. Call it before work that
/// needs space on that disk.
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
    // A member publishes its client URLs when it starts. The first backup may run before this
    // member has done so, so this member is always included.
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

/// Returns the time of the call, once this member has applied every write that was acknowledged
/// before that time.
pub(super) async fn caught_up(app: &App) -> io::Result<UtcTime> {
    let now = UtcTime::now();
    app.node.read_barrier().await.map(|_| now).map_err(|error| io::Error::other(error.text()))
}

/// Like [`caught_up`], but also records in `current_timeline` when another member is the leader.
async fn confirm(app: &App, current_timeline: &CurrentTimeline) -> io::Result<UtcTime> {
    let term = app.node.status().term;
    let now = caught_up(app).await?;
    let status = app.node.status();
    if !status.is_leader && status.term == term {
        current_timeline.note_other_leader();
    }
    Ok(now)
}

/// Waits until another member is confirmed as the leader and `current_timeline` has recorded that.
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

/// Records in the replicated state whether the cluster is expected to make backups, so that any
/// member can report that backups have stopped.
pub(super) async fn set_expected(app: &App, is_expected: bool) -> Result<(), ProposeError> {
    let checkpoints = vec![if is_expected { BACKUPS_ON } else { BACKUPS_OFF }];
    app.node.propose(Op::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints })).await.map(drop)
}

/// Runs the blocking `work` with a [`Member`] that describes this member.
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

/// Tracks the failures of a job since its last success. An error that repeats is logged only once.
pub(super) struct Failures {
    /// The log messages for a failure and for the recovery from it.
    texts: (&'static str, &'static str),
    health: Arc<BackupHealth>,
    last: String,
    pause: Duration,
    longest: Duration,
}

impl Failures {
    /// `longest` is the upper limit of the pause between retries.
    pub(super) fn new(
        state: &BackupState,
        texts: (&'static str, &'static str),
        longest: Duration,
    ) -> Self {
        let health = Arc::clone(&state.health);
        Self { texts, health, last: String::new(), pause: Duration::ZERO, longest }
    }

    /// Records a failure, and returns the pause until the next attempt.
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
            emit("backup-trouble", None, self.texts.1, self.texts.1);
        }
        self.health.record_success(self.texts.0);
        self.last.clear();
        self.pause = Duration::ZERO;
    }
}
