//! Decides when a backup is due. The time of the last backup is read from the repository, so that a
//! new leader does not make the next backup too early.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use kelson_backup::changes::{Catalog, CurrentTimeline};
use kelson_backup::{
    BackupCycle, BackupError, BucketSettings, Cluster, CycleOutcome, Keep, Repository, UtcTime,
};
use kelson_config::{Config, Interval};
use kelson_raft::BlockingThrottle;
use kelson_storage::{Position, StoreMaintenance};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};

use super::BackupState;
use super::leader::{
    Failures, POLL_INTERVAL, as_member, await_other_leader, check_disk, cluster, is_on_duty,
    must_end, set_expected, shares_disk, stand_by, until_on_duty,
};
use super::sharing;
use super::task::{self, Saved};

/// By how much the clocks of the members may differ without a warning.
const CLOCKS_DIFFER: Duration = Duration::from_secs(60);
/// How long a member that is shutting down waits for the latest changes to be saved to the backup
/// repository.
const STOP_WAIT: Duration = Duration::from_secs(3);
/// How long a restored member waits for the backup repository to report its highest revision.
const CATALOG_WAIT: Duration = Duration::from_secs(10);
/// The number of bytes that a backup processes between two calls of the throttle.
const STEP: u64 = 256 << 10;
/// Longest pause after a failure.
const RETRY_MAX: Duration = Duration::from_secs(600);
/// How often the leader checks a repository in a directory for missing files.
const DIR_CHECK: Duration = Duration::from_secs(30);
/// How often the leader checks a repository in a bucket for missing files. Requests to a bucket
/// cost money.
const BUCKET_CHECK: Duration = Duration::from_secs(300);
/// When retention computes the age of backups, the time between two consecutive backups is capped
/// at this duration, or at two backup intervals if that is longer.
const AGE_STEP: Duration = Duration::from_secs(3600);
/// The size of the in-memory journal of lease and user changes, which a leader may have to save to
/// the backup repository. The journal holds about 100,000 changes. Unit: bytes.
const JOURNAL_BYTES: usize = 16 << 20;

/// Where backups go, and how often.
#[derive(Clone, Debug)]
pub(crate) struct Schedule {
    /// A directory or the URL of a bucket.
    to: String,
    bucket: BucketSettings,
    key_file: String,
    /// An encrypted backup, or a backup in a bucket, is decompressed in this directory to be
    /// verified.
    data_dir: PathBuf,
    interval: Interval,
    keep: Keep,
    /// The maximum delay between a change to the store and its saving to the backup repository.
    /// Zero means that changes are not saved between backups.
    lag: Duration,
}

impl Schedule {
    /// Reads the schedule from the flags. Returns `None` without `--backup-to`.
    #[must_use]
    pub(crate) fn from_flags(config: &Config) -> Option<Self> {
        let is_wanted = !config.backup_to.is_empty();
        is_wanted.then(|| Self {
            to: config.backup_to.clone(),
            bucket: BucketSettings {
                endpoint: config.backup_s3_endpoint.clone(),
                region: config.backup_s3_region.clone(),
                ca_file: config.backup_s3_ca_file.clone(),
                cloud_credentials: config.backup_s3_cloud_credentials,
                is_patient: false,
                ..BucketSettings::default()
            },
            key_file: config.backup_key_file.clone(),
            data_dir: config.data_dir.clone().into(),
            interval: config.backup_interval.clone(),
            keep: Keep {
                count: config.backup_keep,
                time: config.backup_keep_for.max(span(&config.backup_interval, config.backup_keep)),
                step: config
                    .backup_interval
                    .longest(UtcTime::now().seconds())
                    .saturating_mul(2)
                    .max(AGE_STEP),
                hourly: config.backup_keep_hourly,
                daily: config.backup_keep_daily,
                weekly: config.backup_keep_weekly,
            },
            lag: config.backup_lag,
        })
    }

    /// How often a member checks the repository for missing files.
    fn check(&self) -> Duration {
        if self.to.starts_with("s3://") { BUCKET_CHECK } else { DIR_CHECK }
    }

    /// Opens the repository. It is reopened for each use, so that new credentials, certificates and
    /// keys take effect.
    fn repository(&self) -> Result<Repository, BackupError> {
        Repository::open(&self.to, &self.bucket, &self.key_file, &Handle::current())
    }
}

/// Returns the time from the oldest to the newest of `count` scheduled backups. Retention covers at
/// least this time, so that additional backups in between do not shorten the history. For a cron
/// expression with uneven intervals, the result is an average.
fn span(interval: &Interval, count: usize) -> Duration {
    const RUNS: u32 = 1000;
    let now = UtcTime::now().seconds();
    let pause = |since: u64| interval.rest(Duration::ZERO, now.saturating_add(since));
    let first = pause(0);
    let last = (0..RUNS).fold(first, |time, _| time.saturating_add(pause(time.as_secs())));
    ((last - first) / RUNS)
        .saturating_mul(u32::try_from(count.saturating_sub(1)).unwrap_or(u32::MAX))
}

/// A request for an immediate backup, from `kelson backup now`.
struct ImmediateBackup {
    lowers_protection: bool,
    /// Receives the name and the timeline of the new backup, or the error.
    answer: oneshot::Sender<Result<(String, String), String>>,
}

/// The tasks that make the backups.
pub(crate) struct BackupTasks {
    /// Makes each backup that is due while this member is responsible for the backups.
    pub(crate) schedule: BoxFuture<'static, ()>,
    /// Checks whether this member can take over while the backups of another one fail.
    pub(crate) stand_by: BoxFuture<'static, ()>,
    /// Checks that this member uses the same repository as the member that makes the backups.
    pub(crate) sharing: BoxFuture<'static, ()>,
    /// `None` if `--backup-lag` is 0.
    pub(crate) changes: Option<ChangeTasks>,
}

/// The tasks that save the changes between two backups.
pub(crate) struct ChangeTasks {
    /// Records in the current timeline that this member has followed another leader.
    pub(crate) timeline: BoxFuture<'static, ()>,
    /// Writes the changes to the repository.
    pub(crate) saving: BoxFuture<'static, ()>,
}

/// The running backups of a member.
#[derive(Clone)]
pub(crate) struct Backups {
    state: Arc<BackupState>,
    schedule: Schedule,
    saved: watch::Receiver<Saved>,
    requests: mpsc::Sender<oneshot::Sender<()>>,
    orders: mpsc::Sender<ImmediateBackup>,
}

impl Backups {
    /// Returns the handle and the tasks behind it. Backups are made only while these tasks run.
    pub(crate) fn new(state: &Arc<BackupState>, schedule: Schedule) -> (Self, BackupTasks) {
        let app = &state.app;
        let log = app.node.log().clone();
        let current_timeline = CurrentTimeline::new(schedule.data_dir.clone())
            .with_log(move |index| kelson_raft::last_request(&log, index));
        let lag = schedule.lag;
        let current_timeline = Arc::new(current_timeline);
        let (sender, saved) =
            watch::channel(if lag.is_zero() { Saved::Nothing } else { Saved::Unknown });
        let (requests, asked) = mpsc::channel(1);
        let (orders, ordered) = mpsc::channel(1);
        let scheduler = Scheduler {
            state: Arc::clone(state),
            schedule: schedule.clone(),
            current_timeline: Arc::clone(&current_timeline),
        };
        let own = schedule.clone();
        let reads_repository =
            move || own.repository().and_then(|repository| repository.backend().names()).is_ok();
        let own = schedule.clone();
        let tasks = BackupTasks {
            schedule: scheduler.run(saved.clone(), ordered).boxed(),
            stand_by: stand_by(Arc::clone(state), reads_repository).boxed(),
            sharing: sharing::run(Arc::clone(state), move || own.repository(), schedule.check())
                .boxed(),
            changes: (!lag.is_zero()).then(|| {
                StoreMaintenance::of(&app.reader).keep_table_changes(JOURNAL_BYTES);
                let timeline =
                    await_other_leader(app.clone(), Arc::clone(&current_timeline)).boxed();
                let context = (Arc::clone(state), current_timeline);
                let schedule = schedule.clone();
                let repository = move || schedule.repository();
                ChangeTasks {
                    timeline,
                    saving: task::run(context, repository, lag, sender, asked).boxed(),
                }
            }),
        };
        (Self { state: Arc::clone(state), schedule, saved, requests, orders }, tasks)
    }

    /// The highest revision in the repository. Returns 0 if the repository cannot be read in time,
    /// because an unreachable repository must not keep a restored cluster from serving.
    pub(crate) async fn highest_revision(&self) -> i64 {
        let schedule = self.schedule.clone();
        let read = tokio::task::spawn_blocking(move || Catalog::read(&schedule.repository()?));
        let error = match tokio::time::timeout(CATALOG_WAIT, read).await {
            Ok(Ok(Ok(catalog))) => return catalog.highest_revision(),
            Ok(Ok(Err(error))) => error.to_string(),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        tracing::warn!(
            error,
            "cannot read the backup repository, so the new revision is derived from the clock \
             alone"
        );
        0
    }

    /// Makes a backup, and returns its name and its timeline. Returns `None` if another member
    /// makes the backups.
    pub(crate) async fn make_now(
        &self,
        lowers_protection: bool,
    ) -> Option<Result<(String, String), String>> {
        let (order, answer) = oneshot::channel();
        let made = async {
            self.orders.send(ImmediateBackup { lowers_protection, answer: order }).await.ok()?;
            let made = answer.await.ok()?;
            Some(if made.is_ok() { self.save_all().await.and(made) } else { made })
        };
        let duty = async {
            while !must_end(&self.state) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = duty => None,
            made = made => made,
        }
    }

    /// Saves all changes up to the current revision, so that the saved changes have no gap before
    /// the newest backup.
    async fn save_all(&self) -> Result<(), String> {
        let revision = self.state.app.reader.revision();
        let is_saved =
            || matches!(*self.saved.borrow(), Saved::Until(saved) if saved.revision >= revision);
        let (request, is_done) = oneshot::channel();
        // If changes are not saved between backups, the request channel has no receiver and the
        // send fails.
        let has_worked =
            self.requests.send(request).await.is_err() || is_done.await.is_err() && is_saved();
        let failure = "the backup is verified, but the changes before it are not saved: the \
            member's log shows the cause";
        has_worked.then_some(()).ok_or(failure.to_owned())
    }

    /// Saves the pending changes immediately, if this member is responsible for saving them.
    pub(crate) async fn save_changes(&self) {
        let is_needless = |saved: &Saved| match saved {
            Saved::Unknown => !is_on_duty(&self.state),
            Saved::Nothing => true,
            // A leader that has just lost its quorum may still be saving.
            Saved::Until(_) => false,
        };
        let mut saved = self.saved.clone();
        let (request, is_done) = oneshot::channel();
        let asked = async {
            drop(self.requests.send(request).await);
            drop(is_done.await);
        };
        let saving = async {
            tokio::select! {
                biased;
                () = async { drop(saved.wait_for(is_needless).await) } => {}
                () = asked => {}
            }
        };
        if tokio::time::timeout(STOP_WAIT, saving).await.is_err() {
            tracing::warn!(
                "the last changes were not saved within {STOP_WAIT:?}; the next leader will save \
                 them"
            );
        }
    }
}

/// The task that makes each scheduled or requested backup while this member is responsible for the
/// backups.
#[derive(Clone)]
struct Scheduler {
    state: Arc<BackupState>,
    schedule: Schedule,
    current_timeline: Arc<CurrentTimeline>,
}

impl Scheduler {
    async fn run(
        self,
        mut saved: watch::Receiver<Saved>,
        mut orders: mpsc::Receiver<ImmediateBackup>,
    ) {
        let metrics = self.state.metrics();
        let interval = &self.schedule.interval;
        let longest = interval.longest(UtcTime::now().seconds());
        metrics.interval.set(i64::try_from(longest.as_secs()).unwrap_or(i64::MAX));
        let texts = ("the scheduled backup failed", "scheduled backups work again");
        let mut failures = Failures::new(&self.state, texts, RETRY_MAX.min(longest));
        let check = self.schedule.check();
        let mut order = None::<ImmediateBackup>;
        let mut logged = BTreeSet::new();
        while until_on_duty(&self.state).await {
            // Wait until the task that saves changes between backups has started saving. An earlier
            // backup would leave a gap before the first saved change.
            let until = match saved.wait_for(|saved| *saved != Saved::Unknown).await.as_deref() {
                Ok(Saved::Until(position)) => Some(*position),
                _ => None,
            };
            if must_end(&self.state) {
                continue;
            }
            let scheduler = self.clone();
            let is_ordered = order.is_some();
            let lowers = order.as_ref().is_some_and(|order| order.lowers_protection);
            let members = cluster(&self.state.app);
            let cycle = move || {
                scheduler.cycle(until, is_ordered, lowers).map_err(|error| error.to_string())
            };
            let seen = tokio::task::spawn_blocking(cycle)
                .await
                .unwrap_or_else(|error| Err(error.to_string()));
            if seen.is_err() && must_end(&self.state) {
                // Another member takes over the backups.
                order = None;
                continue;
            }
            if seen.is_ok() && !self.state.app.reader.expects_backups() {
                let _next_cycle_tries_again = set_expected(&self.state.app, true).await;
            }
            if let Some(order) = order.take() {
                let made = seen.as_ref().map(|seen| (seen.newest.name(), seen.history.clone()));
                let _nobody_waits = order.answer.send(made.map_err(String::clone));
            }
            let rest = seen.and_then(|seen| {
                self.report(&seen, &mut logged);
                seen.removal
                    .map(|()| self.rest(seen.newest.time))
                    .map_err(|error| error.to_string())
            });
            let pause = match rest {
                Ok(rest) => {
                    failures.end();
                    // A backup that takes longer than the interval must not be followed by the next
                    // at once.
                    if rest.is_zero() {
                        interval.rest(rest, UtcTime::now().seconds())
                    } else {
                        rest
                    }
                    .min(check)
                }
                Err(error) => {
                    metrics.failures.inc();
                    failures.add(error)
                }
            };
            tokio::select! {
                () = self.pause(pause, &members) => {}
                Ok(()) = saved.changed() => {}
                Some(new) = orders.recv() => order = Some(new),
            }
            if !is_on_duty(&self.state) {
                // A member that no longer makes the backups would not notice when the gaps
                // disappear.
                metrics.gaps.set(0);
            }
        }
    }

    /// Sleeps for `pause`. Returns early if the membership changes, because the record of the
    /// newest backup must list the current members.
    async fn pause(&self, pause: Duration, members: &Cluster) {
        let until = Instant::now() + pause;
        while Instant::now() < until && cluster(&self.state.app) == *members {
            tokio::time::sleep(until.saturating_duration_since(Instant::now()).min(POLL_INTERVAL))
                .await;
        }
    }

    /// Returns the time until the next backup is due. A clock jump in either direction makes a
    /// backup due, because the distance from `last`, the time of the previous backup, is then
    /// large.
    fn rest(&self, last: UtcTime) -> Duration {
        let now = UtcTime::now();
        self.schedule.interval.rest(last.distance(now), now.seconds())
    }

    /// Runs one backup cycle on the repository, which makes a backup if one is due. This function
    /// blocks.
    fn cycle(
        &self,
        saved: Option<Position>,
        is_ordered: bool,
        lowers_protection: bool,
    ) -> Result<CycleOutcome, BackupError> {
        let repository = &self.schedule.repository()?;
        let is_recent = &|time: UtcTime| {
            let is_recent = !is_ordered && !self.rest(time).is_zero();
            if !is_recent && time.since(UtcTime::now()) > CLOCKS_DIFFER {
                tracing::warn!(%time, "a backup is from the future: check the members' clocks");
            }
            is_recent
        };
        let mut pacer = Pacer::new(&self.state, repository.backend().path());
        let keep = self.schedule.keep;
        as_member(&self.state.app, &self.current_timeline, |member| {
            BackupCycle {
                folder: repository,
                member,
                keep,
                saves_changes: !self.schedule.lag.is_zero(),
                lowers_protection,
                saved,
                is_recent,
            }
            .run(&mut |bytes| pacer.after(bytes))
        })
    }

    /// Publishes the outcome of a cycle in the metrics, the health state and the log. `logged`
    /// holds the gaps that have already been logged.
    fn report(&self, seen: &CycleOutcome, logged: &mut BTreeSet<i64>) {
        let metrics = self.state.metrics();
        metrics.verified_time.set(i64::try_from(seen.newest.time.seconds()).unwrap_or(i64::MAX));
        metrics.verified_revision.set(seen.newest.revision);
        self.state.health.set_newest(Some(seen.newest.name()));
        // The span of a cron expression is an average that varies a little with the member's start
        // time, so allow 1% more.
        let own = Keep {
            time: self.schedule.keep.time.saturating_add(self.schedule.keep.time / 100),
            ..self.schedule.keep
        };
        let is_stronger = Keep { time: seen.keep.time.max(own.time), ..seen.keep } != own;
        self.state.health.set_held_retention(is_stronger.then(|| seen.keep.to_string()));
        metrics.gaps.set(i64::try_from(seen.gaps.len()).unwrap_or(i64::MAX));
        for revision in seen.gaps.difference(logged) {
            tracing::warn!(
                "not all changes after revision {revision} are saved, and those that are missing cannot be \
                 restored; a later backup has closed the gap"
            );
        }
        logged.clone_from(&seen.gaps);
    }
}

/// Throttles a backup, and aborts it if this member shuts down, is no longer responsible for the
/// backups, or runs short of disk space.
struct Pacer<'a> {
    state: &'a BackupState,
    throttle: BlockingThrottle,
    bytes: u64,
    /// Whether the backup writes to the disk that holds the member's data.
    shares_disk: bool,
}

impl<'a> Pacer<'a> {
    fn new(state: &'a BackupState, repository: &Path) -> Self {
        let app = &state.app;
        let shares_disk = shares_disk(app, repository);
        Self { state, throttle: BlockingThrottle::new(app.node.log()), bytes: 0, shares_disk }
    }

    fn after(&mut self, bytes: u64) -> io::Result<()> {
        self.bytes += bytes;
        if self.bytes < STEP {
            return Ok(());
        }
        if must_end(self.state) {
            return Err(io::Error::other("this member stops or no longer leads"));
        }
        if self.shares_disk {
            check_disk(&self.state.app)?;
        }
        self.throttle.after(std::mem::take(&mut self.bytes));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kelson_config::FlagValue;

    use super::*;

    #[test]
    fn the_span_of_retention_follows_from_the_count_and_the_schedule() {
        let hours =
            |text, count| span(&Interval::parse(text).expect("valid"), count).as_secs() / 3600;
        assert_eq!([hours("1h", 24), hours("1h", 1), hours("@daily", 8)], [23, 0, 7 * 24]);
        assert_eq!(hours("0 2 * * MON-FRI", 6), 7 * 24);
    }
}
