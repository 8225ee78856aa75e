//! Decides when changes are saved, and goes on after failures.

use std::time::{Duration, Instant};

use kelson_backup::changes::Marks;
use kelson_backup::{BackupError, Folder, UtcTime};
use tokio::sync::{mpsc, oneshot, watch};

use super::leader::{Failures, is_on_duty, must_end, until_on_duty};
use super::ship::Shipper;
use crate::app::App;

/// Longest pause between two looks at the newest revision. A moment can be chosen as exactly as this.
const TICK_MAX: Duration = Duration::from_secs(1);
/// While nothing changes, the leader saves a mark at this interval, which proves that no change is missing.
const QUIET: Duration = Duration::from_secs(60);

/// The chain of changes that follows the next backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Chain {
    /// This member does not lead, or has not yet found out.
    Unknown,
    /// Changes are not saved.
    Missing,
    /// Its name.
    Open(String),
}

impl Chain {
    pub(super) fn name(&self) -> Option<String> {
        match self {
            Self::Open(name) => Some(name.clone()),
            Self::Unknown | Self::Missing => None,
        }
    }
}

/// Requests to save the changes at once. Each is dropped when that has been tried.
pub(super) type Requests = mpsc::Receiver<oneshot::Sender<()>>;

/// Saves changes at most `lag` after they were made, while this member leads, until the future is
/// dropped. `folder` opens the place of the backups.
pub(super) async fn run<F>(
    app: App,
    folder: F,
    lag: Duration,
    chain: watch::Sender<Chain>,
    requests: Requests,
) where
    F: Fn() -> Result<Folder, BackupError> + Clone + Send + 'static,
{
    // An alert has to see that nothing was ever saved.
    app.metrics.backup_changes();
    let failures = Failures::new(
        "saving the changes since the last backup failed",
        "the changes since the last backup are saved again",
    );
    let tick = (lag / 4).min(TICK_MAX);
    let mut task =
        Task { app, folder, lag, tick, chain, requests, failures, marks: Marks::default() };
    while until_on_duty(&task.app).await {
        match task.lead().await {
            Err(error) if !must_end(&task.app) => {
                let pause = task.failed(&error);
                tokio::time::sleep(pause).await;
            }
            _ => {
                task.chain.send_replace(Chain::Unknown);
            }
        }
    }
}

struct Task<F> {
    app: App,
    folder: F,
    lag: Duration,
    tick: Duration,
    chain: watch::Sender<Chain>,
    requests: Requests,
    failures: Failures,
    marks: Marks,
}

impl<F> Task<F>
where
    F: Fn() -> Result<Folder, BackupError> + Clone + Send + 'static,
{
    /// Runs until this member leads no more.
    async fn lead(&mut self) -> Result<(), BackupError> {
        if self.app.node.read_barrier().await.is_err() {
            tokio::time::sleep(TICK_MAX).await;
            return Ok(());
        }
        self.marks = Marks::default();
        self.marks.note(&self.app.reader);
        let (app, folder) = (self.app.clone(), self.folder.clone());
        let mut shipper = self.work(move || Shipper::begin(app, &folder()?)).await??;
        let mut due = Instant::now();
        let mut is_retry = false;
        let mut request = None;
        // A member that stops goes on, because calls on their way still change its data.
        while is_on_duty(&self.app) {
            if Instant::now() >= due {
                let (now, marks) = (UtcTime::now(), self.marks.all());
                let folder = is_retry.then(|| self.folder.clone());
                let task = self.chain.subscribe();
                let ship = move || {
                    let opened = folder.map(|folder| folder()).transpose();
                    let shipped = opened.and_then(|folder| {
                        folder.iter().for_each(|folder| shipper.reopen(folder));
                        shipper.ship(&marks, || task.has_changed().is_ok())
                    });
                    (shipper, shipped)
                };
                let shipped;
                (shipper, shipped) = self.work(ship).await?;
                drop(request.take());
                is_retry = shipped.is_err();
                due = Instant::now()
                    + match shipped {
                        Ok(()) => self.shipped(&shipper, now),
                        // Another chain begins.
                        Err(error @ BackupError::Gap { .. }) => return Err(error),
                        Err(_) if must_end(&self.app) => return Ok(()),
                        Err(error) => self.failed(&error),
                    };
            }
            tokio::select! {
                () = tokio::time::sleep(self.tick) => {}
                Some(asked) = self.requests.recv() => (request, due) = (Some(asked), Instant::now()),
            }
            self.marks.note(&self.app.reader);
            if !is_retry && shipper.is_behind() {
                let pause = if shipper.delays_compaction() { Duration::ZERO } else { self.lag / 2 };
                due = due.min(Instant::now() + pause);
            }
        }
        Ok(())
    }

    /// Does blocking work, and notes the newest revisions meanwhile.
    async fn work<T: Send + 'static>(
        &mut self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, BackupError> {
        let mut work = tokio::task::spawn_blocking(work);
        loop {
            tokio::select! {
                done = &mut work => {
                    return done.map_err(|error| BackupError::State(std::io::Error::other(error)));
                }
                () = tokio::time::sleep(self.tick) => self.marks.note(&self.app.reader),
            }
        }
    }

    /// Returns the longest pause.
    fn shipped(&mut self, shipper: &Shipper, now: UtcTime) -> Duration {
        self.failures.end();
        self.marks.saved(shipper.saved());
        let time = i64::try_from(now.seconds()).unwrap_or(i64::MAX);
        self.app.metrics.backup_changes().saved_time.set(time);
        self.chain.send_if_modified(|chain| {
            let open = Chain::Open(shipper.chain().to_owned());
            let is_new = *chain != open;
            *chain = open;
            is_new
        });
        QUIET
    }

    /// Returns the pause until the next attempt.
    fn failed(&mut self, error: &BackupError) -> Duration {
        // Backups do not wait for changes.
        self.chain.send_if_modified(|chain| {
            let is_unknown = *chain == Chain::Unknown;
            if is_unknown {
                *chain = Chain::Missing;
            }
            is_unknown
        });
        self.failures.add(error.to_string())
    }
}
