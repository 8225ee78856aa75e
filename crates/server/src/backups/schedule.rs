//! Decides when a backup is due. The folder itself tells when the last one was made, so that a new
//! leader makes none too early.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kelson_backup::{
    BackupError, BucketSettings, Cluster, Folder, Found, Keep, PART, Record, UtcTime, changes,
    remove_file, save, superseded, verify,
};
use kelson_config::{Config, Interval};
use kelson_raft::Pace;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use super::leader::{
    Failures, RETRY_MIN, check_disk, cluster, is_on_duty, must_end, shares_disk, until_on_duty,
};
use super::task::{self, Chain};
use crate::app::App;

/// By how much the clocks of the members may differ without a warning.
const CLOCKS_DIFFER: Duration = Duration::from_secs(60);
/// How long a member that stops waits for its changes to be saved.
const STOP_WAIT: Duration = Duration::from_secs(3);
/// Bytes between two pauses of the work.
const STEP: u64 = 256 << 10;
/// Begins the name of the file that a backup is unpacked to for its trial.
const SCRATCH: &str = "backup-trial";

/// Where backups go, and how often.
#[derive(Clone, Debug)]
pub struct Schedule {
    /// A folder or the URL of a bucket.
    to: String,
    bucket: BucketSettings,
    key_file: String,
    /// Where a backup is unpacked for its trial, if it is encrypted or in a bucket.
    work_dir: PathBuf,
    interval: Interval,
    keep: Keep,
    /// How old a change may be before it is saved; zero: changes are not saved between backups.
    lag: Duration,
}

impl Schedule {
    /// Reads the flags. `None`: no backups are wanted.
    #[must_use]
    pub fn from_flags(config: &Config) -> Option<Self> {
        let is_wanted = !config.backup_to.is_empty();
        is_wanted.then(|| Self {
            to: config.backup_to.clone(),
            bucket: BucketSettings {
                endpoint: config.backup_s3_endpoint.clone(),
                region: config.backup_s3_region.clone(),
                ca_file: config.backup_s3_ca_file.clone(),
                cloud_credentials: config.backup_s3_cloud_credentials,
            },
            key_file: config.backup_key_file.clone(),
            work_dir: config.data_dir.clone().into(),
            interval: config.backup_interval.clone(),
            keep: Keep { count: config.backup_keep, time: config.backup_keep_for },
            lag: config.backup_lag,
        })
    }

    /// Opened anew each time, so that new credentials, certificates and keys count.
    fn folder(&self) -> Result<Folder, BackupError> {
        Folder::open(&self.to, &self.bucket, &self.key_file, &Handle::current())
    }
}

/// The running backups of a member.
pub(crate) struct Backups {
    app: App,
    chain: watch::Receiver<Chain>,
    requests: mpsc::Sender<oneshot::Sender<()>>,
}

impl Backups {
    /// Makes backups, and saves the changes between them, while this member leads, until `tasks` end.
    pub(crate) fn start(app: &App, schedule: Schedule, tasks: &mut JoinSet<()>) -> Self {
        let lag = schedule.lag;
        let (sender, chain) =
            watch::channel(if lag.is_zero() { Chain::Missing } else { Chain::Unknown });
        let (requests, asked) = mpsc::channel(1);
        tasks.spawn(make_backups(app.clone(), schedule.clone(), chain.clone()));
        if !lag.is_zero() {
            tasks.spawn(task::run(app.clone(), move || schedule.folder(), lag, sender, asked));
        }
        Self { app: app.clone(), chain, requests }
    }

    /// Saves the changes at once, if this member is the one to do so.
    pub(crate) async fn save_changes(&self) {
        if !is_on_duty(&self.app) || *self.chain.borrow() == Chain::Missing {
            return;
        }
        let (request, is_done) = oneshot::channel();
        let saving = async {
            drop(self.requests.send(request).await);
            drop(is_done.await);
        };
        if tokio::time::timeout(STOP_WAIT, saving).await.is_err() {
            tracing::warn!(
                "the last changes are not saved within {STOP_WAIT:?}; the next leader does that"
            );
        }
    }
}

async fn make_backups(app: App, schedule: Schedule, mut chains: watch::Receiver<Chain>) {
    let metrics = app.metrics.backups();
    let longest = schedule.interval.longest(UtcTime::now().seconds());
    metrics.interval.set(i64::try_from(longest.as_secs()).unwrap_or(i64::MAX));
    let mut failures = Failures::new("the scheduled backup failed", "scheduled backups work again");
    while until_on_duty(&app).await {
        // The backup has to say which changes follow it.
        let known = chains.wait_for(|chain| *chain != Chain::Unknown).await;
        let chain = known.ok().and_then(|chain| chain.name());
        if must_end(&app) {
            continue;
        }
        // The backup has everything that was acknowledged before this time.
        let now = UtcTime::now();
        if app.node.read_barrier().await.is_err() {
            tokio::time::sleep(RETRY_MIN).await;
            continue;
        }
        let attempt = Attempt { app: app.clone(), schedule: schedule.clone(), now, chain };
        let outcome = tokio::task::spawn_blocking(move || attempt.run()).await;
        let pause = match outcome {
            Ok(Ok(pause)) => {
                failures.end();
                pause
            }
            // Another leader goes on with the backups.
            Ok(Err(_)) if must_end(&app) => continue,
            Ok(Err(error)) => {
                metrics.failures.inc();
                failures.add(error.to_string())
            }
            Err(error) => {
                metrics.failures.inc();
                failures.add(error.to_string())
            }
        };
        tokio::select! {
            () = tokio::time::sleep(pause.min(longest)) => {}
            () = changed(&mut chains) => {}
        }
    }
}

/// Waits for another chain.
async fn changed(chains: &mut watch::Receiver<Chain>) {
    if chains.changed().await.is_err() {
        std::future::pending().await
    }
}

/// One look at the folder, with a backup if one is due.
struct Attempt {
    app: App,
    schedule: Schedule,
    now: UtcTime,
    /// The changes that are saved between backups; `None`: none are.
    chain: Option<String>,
}

impl Attempt {
    /// Returns the time until the next backup is due. Blocking.
    fn run(&self) -> Result<Duration, BackupError> {
        let interval = &self.schedule.interval;
        let folder = &self.schedule.folder()?;
        let cluster = cluster(&self.app);
        let mut own = folder.list()?;
        let is_own =
            |found: &Found| found.record.as_ref().is_some_and(|record| cluster.has_made(record));
        own.retain(is_own);
        // The changes of a chain cannot be restored without a backup that belongs to them.
        let is_base = |found: &&Found| {
            let chain = found.record.as_ref().and_then(|record| record.chain.as_ref());
            self.chain.is_none() || chain == self.chain.as_ref()
        };
        // A clock that jumps makes a backup due, because its distance is then large.
        let age = |found: &Found| found.time.distance(self.now);
        let rest = |age| interval.rest(age, self.now.seconds());
        let good = own.iter().filter(is_base).filter(|found| found.good().is_some());
        let recent = good.map(age).min();
        let rest = match recent.map(rest).filter(|rest| !rest.is_zero()) {
            Some(rest) => rest,
            None => {
                let latest = own.iter().map(|found| found.time).max();
                if let Some(time) = latest.filter(|time| time.since(self.now) > CLOCKS_DIFFER) {
                    tracing::warn!(%time, "a backup is from the future: check the members' clocks");
                }
                // An earlier attempt, perhaps of another leader, may have ended before the trial.
                let is_untested = |found: &&Found| {
                    found.good().is_none() && !found.is_unfinished() && !rest(age(found)).is_zero()
                };
                let untested = own.iter().filter(is_base).rfind(is_untested);
                let untested = untested.and_then(|found| found.record.clone());
                // The place may have room only without them. A failure is reported after the backup.
                let _is_tried_again = self.remove_old(folder, &cluster, &own);
                self.make(folder, &cluster, untested)?;
                own = folder.list()?;
                own.retain(is_own);
                rest(Duration::ZERO)
            }
        };
        self.report(&own);
        self.remove_old(folder, &cluster, &own)?;
        Ok(rest)
    }

    fn remove_old(
        &self,
        folder: &Folder,
        cluster: &Cluster,
        own: &[Found],
    ) -> Result<(), BackupError> {
        for record in superseded(own, self.schedule.keep, self.now) {
            folder.remove(record)?;
        }
        changes::remove_superseded(folder, cluster)
    }

    /// Makes a backup and verifies it. `untested` is one that an earlier attempt has written.
    fn make(
        &self,
        folder: &Folder,
        cluster: &Cluster,
        untested: Option<Record>,
    ) -> Result<(), BackupError> {
        let work_dir = folder.place().plain_folder().unwrap_or(&self.schedule.work_dir);
        let mut steps = Steps::new(&self.app, work_dir);
        let mut after = |bytes| steps.after(bytes);
        if let Err(error) = folder.remove_parts(cluster) {
            tracing::warn!(
                %error,
                "what an interrupted backup has left stays; a bucket needs s3:AbortMultipartUpload"
            );
        }
        let mut record = match untested {
            Some(record) => record,
            None => {
                let name = (self.now, self.chain.as_ref());
                save(folder, cluster, name, &self.app.reader, &mut after)?
            }
        };
        // Named like an unfinished file of this member, so that it is removed as one.
        let scratch = format!("{SCRATCH}.{}{PART}", cluster.data_dirs[0]);
        let scratch = work_dir.join(scratch);
        remove_file(&scratch)?;
        match verify(folder, &record, &scratch, &mut after) {
            Ok(()) => {}
            // This member still has the data, so the file is of no use.
            Err(error @ BackupError::Damaged { .. }) => {
                folder.remove(&record)?;
                return Err(error);
            }
            Err(error) => return Err(error),
        }
        record.verified = true;
        folder.write_record(&record)?;
        let (revision, size) = (record.revision, record.size);
        tracing::info!(name = record.name(), revision, size, "made and verified a backup");
        Ok(())
    }

    fn report(&self, own: &[Found]) {
        let good = own.iter().filter_map(Found::good);
        let Some(newest) = good.max_by_key(|record| record.position()) else { return };
        let metrics = self.app.metrics.backups();
        metrics.verified_time.set(i64::try_from(newest.time.seconds()).unwrap_or(i64::MAX));
        metrics.verified_revision.set(newest.revision);
    }
}

/// Slows the work down, and ends it if this member stops, leads no more or needs its disk.
struct Steps<'a> {
    app: &'a App,
    pace: Pace,
    bytes: u64,
    /// The work needs room on the disk of the member's data.
    shares_disk: bool,
}

impl<'a> Steps<'a> {
    fn new(app: &'a App, work_dir: &Path) -> Self {
        let shares_disk = shares_disk(app, work_dir);
        Self { app, pace: Pace::new(app.node.log()), bytes: 0, shares_disk }
    }

    fn after(&mut self, bytes: u64) -> io::Result<()> {
        self.bytes += bytes;
        if self.bytes < STEP {
            return Ok(());
        }
        if must_end(self.app) {
            return Err(io::Error::other("this member stops or no longer leads"));
        }
        if self.shares_disk {
            check_disk(self.app)?;
        }
        self.pace.after(std::mem::take(&mut self.bytes));
        Ok(())
    }
}
