//! Decides when the changes between backups are saved, and retries after failures.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kelson_backup::changes::{CurrentTimeline, PinHandle, Shipper, TimeIndex};
use kelson_backup::{BackupError, Repository, UtcTime};
use kelson_raft::BlockingThrottle;
use kelson_storage::Position;
use tokio::sync::{mpsc, oneshot, watch};

use super::BackupState;
use super::leader::{
    Failures, as_member, caught_up, check_disk, is_on_duty, must_end, shares_disk, until_on_duty,
};

/// The longest pause between two checks of the store's position. The time index, which maps times
/// to positions, needs a check in every second.
const TICK_MAX: Duration = Duration::from_millis(400);
/// The longest wait for a quorum to confirm a position. After a longer wait, the position would no
/// longer match the recorded time.
const CONFIRM_MAX: Duration = Duration::from_secs(1);
/// While nothing changes, the leader saves a time index entry at this interval, which proves that
/// no change is missing.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// How long compactions are delayed while the changes that they would remove cannot be saved.
const PIN_MAX: Duration = Duration::from_secs(60);
/// How long this member waits for its successor to start saving changes to the backup repository.
const HAND_OVER: Duration = Duration::from_secs(3);
/// Longest pause after a failure.
const RETRY_MAX: Duration = Duration::from_secs(20);

/// The position in the store's history up to which changes are saved to the backup repository. A
/// new backup must leave no gap to the saved changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Saved {
    /// This member is not responsible for the backups, or has not yet determined the position.
    Unknown,
    /// Changes are not saved.
    Nothing,
    /// Changes are saved up to this position. Receivers of this value are woken only when saving
    /// restarts, and not when the position advances.
    Until(Position),
}

/// Requests to save the changes immediately. The sender of a request is dropped once the attempt
/// has finished.
pub(super) type Requests = mpsc::Receiver<oneshot::Sender<()>>;

/// Saves changes at most `lag` after they were made, while this member leads, until the future is
/// dropped. `repository` opens the repository of the backups.
pub(super) async fn run<F>(
    (state, current_timeline): (Arc<BackupState>, Arc<CurrentTimeline>),
    repository: F,
    lag: Duration,
    saved: watch::Sender<Saved>,
    requests: Requests,
) where
    F: Fn() -> Result<Repository, BackupError> + Clone + Send + 'static,
{
    // Export the metric from the start, so that an alert can detect that nothing was ever saved.
    state.change_metrics();
    let texts = (
        "saving the changes since the last backup failed",
        "the changes since the last backup are saved again",
    );
    let failures = Failures::new(&state, texts, RETRY_MAX);
    let time_index = TimeIndex::default();
    let tick = (lag / 4).min(TICK_MAX);
    let mut task = Task {
        state,
        current_timeline,
        repository,
        lag,
        tick,
        saved,
        requests,
        failures,
        time_index,
        late: None,
    };
    let mut request = None;
    while until_on_duty(&task.state).await {
        let ended = task.lead(request.take()).await;
        task.late = None;
        task.saved.send_replace(Saved::Unknown);
        match ended {
            // The next backup cycle determines whether changes are missing.
            Err(BackupError::Gap { .. }) => tokio::time::sleep(tick).await,
            Err(error) if !must_end(&task.state) => {
                // Backups must not be delayed while changes cannot be saved.
                task.saved.send_replace(Saved::Nothing);
                let until = Instant::now() + task.failures.add(error.to_string());
                while request.is_none() && Instant::now() < until {
                    request = tokio::time::timeout(tick, task.requests.recv()).await.ok().flatten();
                    task.note().await;
                }
            }
            _ => task.time_index = TimeIndex::default(),
        }
    }
}

struct Task<F> {
    state: Arc<BackupState>,
    current_timeline: Arc<CurrentTimeline>,
    repository: F,
    lag: Duration,
    tick: Duration,
    saved: watch::Sender<Saved>,
    requests: Requests,
    failures: Failures,
    time_index: TimeIndex,
    /// The start time of the first attempt that has not saved all changes, and the pin with which
    /// that attempt delays compactions.
    late: Option<(Instant, PinHandle)>,
}

impl<F> Task<F>
where
    F: Fn() -> Result<Repository, BackupError> + Clone + Send + 'static,
{
    /// Saves changes until this member is no longer responsible for the backups, or until an error
    /// requires a restart. `request` is completed after the first attempt.
    async fn lead(&mut self, mut request: Option<oneshot::Sender<()>>) -> Result<(), BackupError> {
        self.note().await;
        let state = Arc::clone(&self.state);
        let current_timeline = Arc::clone(&self.current_timeline);
        let repository = self.repository.clone();
        let begin = move || {
            as_member(&state.app, &current_timeline, |member| {
                Shipper::begin(&repository()?, member)
            })
        };
        let mut shipper = self.work(begin).await??;
        self.saved.send_replace(Saved::Until(shipper.saved()));
        let mut due = Instant::now();
        // The loop continues during shutdown, because RPCs in flight still change the member's
        // data.
        loop {
            let is_confirmed = self.note().await;
            let has_duty = is_on_duty(&self.state);
            if is_confirmed && !has_duty {
                return self.hand_over(shipper, request).await;
            }
            // Without a quorum, acknowledged changes are saved immediately and without a time index
            // entry, because there may never be another leader to save them.
            let until =
                if is_confirmed { Position::default() } else { self.state.app.reader.position() };
            if self.late.is_none() && shipper.is_behind() {
                let delays_compaction =
                    self.state.app.reader.compacted() > shipper.saved().revision;
                let is_urgent = delays_compaction || !is_confirmed;
                due =
                    due.min(Instant::now() + if is_urgent { Duration::ZERO } else { self.lag / 2 });
            }
            if Instant::now() >= due {
                let pause;
                (shipper, pause) = self.ship(shipper, until).await?;
                drop(request.take());
                due = Instant::now() + pause;
            }
            if !has_duty {
                return Ok(());
            }
            tokio::select! {
                () = tokio::time::sleep(self.tick) => {}
                Some(asked) = self.requests.recv() => (request, due) = (Some(asked), Instant::now()),
            }
        }
    }

    /// Saves the changes that this member's successor may be unable to save. A member that was just
    /// migrated or has installed a snapshot has no record of earlier lease and user changes. If
    /// that member starts saving from its current state, the second save here covers the changes up
    /// to that state.
    async fn hand_over(
        &mut self,
        mut shipper: Shipper,
        mut request: Option<oneshot::Sender<()>>,
    ) -> Result<(), BackupError> {
        // The successor writes the time index from now on. If both members indexed the same second,
        // a restore to that second would be impossible.
        self.time_index = TimeIndex::default();
        for is_last in [false, true] {
            if self.late.is_some() || is_on_duty(&self.state) {
                break;
            }
            if shipper.is_behind() {
                let until = self.state.app.reader.position();
                shipper = self.ship(shipper, until).await?.0;
                self.time_index = TimeIndex::default();
            }
            let end = Instant::now() + if is_last { Duration::ZERO } else { HAND_OVER };
            while request.is_none() && Instant::now() < end && !is_on_duty(&self.state) {
                match tokio::time::timeout(self.tick, self.requests.recv()).await {
                    Ok(None) => break,
                    received => request = received.ok().flatten(),
                }
            }
        }
        Ok(())
    }

    /// Records the store's position and the current time in the time index. Also releases the
    /// compaction pin if the repository has delayed compactions for too long. Returns whether a
    /// quorum has confirmed the position.
    async fn note(&mut self) -> bool {
        if let Some((_, pin)) = self.late.as_ref().filter(|(since, _)| since.elapsed() >= PIN_MAX) {
            pin.release();
        }
        let began = Instant::now();
        let confirmed = tokio::time::timeout(CONFIRM_MAX, caught_up(&self.state.app)).await;
        // Check the elapsed time too, because the process may have been paused.
        let Some(Ok(time)) = confirmed.ok().filter(|_| began.elapsed() <= CONFIRM_MAX) else {
            return false;
        };
        self.time_index.note(time, &self.state.app.reader);
        true
    }

    /// Makes one attempt to save the changes. Returns the [`Shipper`] for reuse, and the longest
    /// pause until the next attempt.
    async fn ship(
        &mut self,
        mut shipper: Shipper,
        until: Position,
    ) -> Result<(Shipper, Duration), BackupError> {
        let state = Arc::clone(&self.state);
        let current_timeline = Arc::clone(&self.current_timeline);
        let task = self.saved.subscribe();
        let now = UtcTime::now();
        let mut time_index = std::mem::take(&mut self.time_index);
        let repository = self.late.is_some().then(|| self.repository.clone());
        self.late.get_or_insert_with(|| (Instant::now(), shipper.pin_handle()));
        let is_final = !is_on_duty(&state);
        let ship = move || {
            let shipped =
                repository.map(|repository| repository()).transpose().and_then(|repository| {
                    repository.iter().for_each(|repository| shipper.reopen(repository));
                    let path = shipper.backend().path();
                    if shares_disk(&state.app, path) {
                        check_disk(&state.app)
                            .map_err(BackupError::io("write a backup to", path))?;
                    }
                    let mut throttle = BlockingThrottle::new(state.app.node.log());
                    shipper.ship(&current_timeline, (&mut time_index, until), &mut |bytes| {
                        throttle.after(bytes);
                        let is_wanted = task.has_changed().is_ok()
                            && (is_final
                                || is_on_duty(&state)
                                || state.app.node.status().leader.is_none());
                        is_wanted
                            .then_some(())
                            .ok_or_else(|| io::Error::other("this member stops or no longer leads"))
                    })
                });
            (shipper, time_index, shipped)
        };
        let (shipper, time_index, shipped) = self.work(ship).await?;
        let later = std::mem::replace(&mut self.time_index, time_index);
        self.time_index.append(later);
        self.saved.send_if_modified(|saved| {
            *saved = Saved::Until(shipper.saved());
            false
        });
        match shipped {
            Ok(()) => {
                self.failures.end();
                self.late = None;
                let time = i64::try_from(now.seconds()).unwrap_or(i64::MAX);
                self.state.change_metrics().saved_time.set(time);
                Ok((shipper, IDLE_INTERVAL))
            }
            Err(error) if matches!(error, BackupError::Gap { .. }) || must_end(&self.state) => {
                Err(error)
            }
            Err(error) => Ok((shipper, self.failures.add(error.to_string()))),
        }
    }

    /// Runs `work` on a blocking thread, and continues to record positions in the time index
    /// meanwhile.
    async fn work<T: Send + 'static>(
        &mut self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, BackupError> {
        let mut work = tokio::task::spawn_blocking(work);
        loop {
            tokio::select! {
                done = &mut work => return done.map_err(|error| BackupError::State(io::Error::other(error))),
                () = tokio::time::sleep(self.tick) => drop(self.note().await),
            }
        }
    }
}
