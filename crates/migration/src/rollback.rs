//! Maintains the rollback window of this member: copies the changes of the log to etcd's log in
//! etcd's format, refreshes etcd's database, and ends the window when the cluster has decided to
//! end it or when keeping it would reduce availability.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use kelson_etcd_files::{
    GivenUp, LogChange, RaftSnapshot, RollbackWindow, WindowEnd, WindowFiles, close_window,
};
use kelson_raft::hooks::SecondLog;
use kelson_raft::internals::{Entry, Payload, Vote, codec, storage_log_id};
use kelson_raft::{NodeConfig, OpenedFiles, StartError, member_name};
use kelson_storage::Reader;
use kelson_storage::log::{Log, LogCopy};
use parking_lot::Mutex;

use crate::entry::{fits, for_etcd};
use crate::outside::{keep_etcd_out, outside_log};

/// Time between two checks of the disk and of the cluster's decision.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// After a renewal, the next one waits so many times its duration.
const REST_FACTOR: u32 = 2;
/// Bytes of entries that are read at a time.
const READ_BYTES: usize = 4 << 20;

/// The rollback window of a running member, if it has one. Clones share it.
#[derive(Clone, Default)]
pub struct RollbackState {
    /// Only if the member had a window at its start.
    rollback: Option<Arc<Rollback>>,
    /// A window that an earlier run has given up.
    given_up: Option<GivenUp>,
}

impl RollbackState {
    /// The state of a member that starts without files of etcd. Blocks.
    pub fn without_window(files: &OpenedFiles) -> Self {
        Self { rollback: None, given_up: GivenUp::read(files.data_dir.member_dir()) }
    }

    /// Goes on with the files of a window, `etcds`, or removes those of one that `has_ended`. Blocks.
    ///
    /// # Errors
    /// The files of the window or the log cannot be read.
    pub fn resume(
        config: &NodeConfig,
        files: &OpenedFiles,
        etcds: Option<Box<WindowFiles>>,
        has_ended: bool,
        ends_window: bool,
    ) -> Result<Self, StartError> {
        let OpenedFiles { data_dir, log, reader, vote, identity, .. } = files;
        let outside = outside_log(config);
        let open = |etcds: Box<_>| {
            RollbackWindow::open(
                data_dir,
                *etcds,
                outside.as_ref(),
                reader,
                !config.unsafe_no_fsync,
            )
        };
        let window = etcds.map(open).transpose()?;
        if ends_window {
            window.iter().for_each(|window| window.end(WindowEnd::TurnedOff));
        }
        match &window {
            Some(window) if window.is_open() => {}
            Some(window) => {
                let _repeated_when_the_member_runs = window.free_files();
                keep_etcd_out(config, files);
            }
            None => {
                if has_ended && let Err(error) = close_window(data_dir.member_dir()) {
                    tracing::warn!(%error, "cannot delete etcd's files; the next start tries again");
                }
                keep_etcd_out(config, files);
            }
        }
        let resume = |window| {
            Rollback::resume(window, identity.member_id, log, reader, vote, config.quota_flag)
        };
        let rollback = window.map(resume).transpose()?;
        Ok(Self { rollback, ..Self::without_window(files) })
    }

    /// The window, if the member had one at its start.
    pub fn window(&self) -> Option<&Arc<RollbackWindow>> {
        self.rollback.as_ref().map(|rollback| &rollback.window)
    }

    /// Why this member has given its window up, in this run or an earlier one. `None` once the cluster has
    /// ended the windows of all members.
    pub fn given_up(&self, reader: &Reader) -> Option<String> {
        let given_up = self.window().map_or(self.given_up.clone(), |it| it.given_up())?;
        (reader.rollback_windows_ended_at() <= given_up.opened_at).then_some(given_up.reason)
    }

    pub(crate) fn second_log(&self) -> Option<Arc<dyn SecondLog>> {
        Some(self.rollback.clone()?)
    }
}

struct Rollback {
    window: Arc<RollbackWindow>,
    log: Log,
    reader: Reader,
    member_id: u64,
    quota_flag: i64,
    /// The last change of members in the log since this start; 0 = none.
    last_change: Mutex<u64>,
    /// Held during a renewal.
    renewal: Mutex<()>,
}

impl Rollback {
    /// Brings etcd's files up to date, and makes the log wait for them. Blocks.
    fn resume(
        window: RollbackWindow,
        member_id: u64,
        log: &Log,
        reader: &Reader,
        vote: &Vote,
        quota_flag: i64,
    ) -> Result<Arc<Self>, StartError> {
        let rollback = Self {
            window: Arc::new(window),
            log: log.clone(),
            reader: reader.clone(),
            member_id,
            quota_flag,
            last_change: Mutex::new(0),
            renewal: Mutex::default(),
        };
        let window = &rollback.window;
        // The process has ended between a received snapshot and its copy for etcd, or that copy has lost
        // entries which Kelson's log no longer has.
        if reader.installed().index > window.committed()
            || log.purged().index > window.last_at_start()
        {
            window.resume(0, vec![vote_change(vote)]);
            rollback.renew_after_snapshot();
        }
        let agreed = window.committed().max(log.purged().index);
        let mut changes = vec![vote_change(vote)];
        let mut next = agreed + 1;
        while window.is_open() && next <= log.last_id().index {
            for entry in log.read(next, log.last_id().index + 1, READ_BYTES)? {
                rollback.convert(&codec::decode_entry(entry)?, &mut changes);
                next += 1;
            }
        }
        changes.push(LogChange::Commit(reader.applied().index));
        window.resume(agreed, changes);
        window.place_stand_in(|index| rollback.describe_at(index));
        log.keep_copy(window.clone())?;
        Ok(Arc::new(rollback))
    }

    /// etcd's description of the state at an entry, if the members have not changed since.
    fn describe_at(&self, index: u64) -> Option<RaftSnapshot> {
        let (mut snapshot, (since, membership)) = RaftSnapshot::of(&self.reader).ok()?;
        let at = self.log.id_at(index).unwrap_or(self.log.purged());
        let is_same = at.index == index && (since.index..=snapshot.metadata.index).contains(&index);
        snapshot.metadata.index = index;
        snapshot.metadata.term = at.term;
        let fits = fits(&snapshot.metadata, &codec::decode_membership(membership).ok()?);
        (is_same && fits).then_some(snapshot)
    }

    /// Tells etcd's log what is committed, which it otherwise learns with the next entry. `etcd
    /// --force-new-cluster` drops all later entries. Blocks.
    fn record_commit(&self) {
        let applied = self.reader.applied();
        // The log lacks the entries of a snapshot that is being installed.
        if applied.index > self.window.committed() && self.log.id_at(applied.index) == Some(applied)
        {
            self.commit(applied.index);
            self.window.sync();
        }
    }

    fn convert(&self, entry: &Entry, changes: &mut Vec<LogChange>) {
        let index = storage_log_id(&entry.log_id).index;
        let Some(converted) = for_etcd(entry) else {
            return changes.push(LogChange::Unreadable(index));
        };
        // etcd relies on knowing that all but the last change of members are committed.
        if matches!(entry.payload, Payload::Membership(..)) {
            changes.push(LogChange::Commit(std::mem::replace(&mut self.last_change.lock(), index)));
        }
        changes.push(LogChange::Entry(converted));
    }

    fn renew(&self) -> Result<(), String> {
        let _renewal = self.renewal.lock();
        if !self.window.is_open() {
            return Ok(());
        }
        self.window.renew(&self.reader, self.quota_flag, || {
            let (snapshot, membership, database) =
                RaftSnapshot::with_database(&self.reader).map_err(|error| error.to_string())?;
            let membership = codec::decode_membership(membership);
            match fits(&snapshot.metadata, &membership.map_err(|error| error.to_string())?) {
                true => Ok((snapshot, database)),
                false => Err("etcd cannot take part in this change of members".to_owned()),
            }
        })
    }

    /// Runs until the window has ended and etcd's files are removed.
    async fn run(self: Arc<Self>) {
        let mut renewing: Option<tokio::task::JoinHandle<Instant>> = None;
        let mut rest_until = Instant::now();
        while self.window.is_open() {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let this = Arc::clone(&self);
            drop(tokio::task::spawn_blocking(move || this.check()).await);
            if let Some(renewal) = renewing.take_if(|renewal| renewal.is_finished()) {
                rest_until = renewal.await.unwrap_or(rest_until);
            }
            let is_due = self.window.is_renewal_due(&self.reader, self.quota_flag);
            if is_due && renewing.is_none() && Instant::now() >= rest_until {
                let this = Arc::clone(&self);
                renewing = Some(tokio::task::spawn_blocking(move || this.renew_in_background()));
            }
        }
        drop(tokio::task::spawn_blocking(move || self.finish()).await);
    }

    fn check(&self) {
        if self.reader.rollback_windows_ended_at() > self.window.opened_at()
            && self.is_state_sound()
        {
            self.window.end(WindowEnd::Decided);
        }
        self.window.check_room(self.reader.disk_space(), 0);
        self.record_commit();
        self.window.note_time();
    }

    /// Reads each row, because etcd's files may have the only sound copy of one. Damage starts the process
    /// again, and that start keeps them. Blocks.
    fn is_state_sound(&self) -> bool {
        self.reader.hash_kv(0).is_ok()
    }

    /// Returns when the next renewal may begin.
    fn renew_in_background(&self) -> Instant {
        let begun = Instant::now();
        match self.renew() {
            Ok(()) if self.window.is_open() => {
                tracing::info!(took = ?begun.elapsed(), "renewed etcd's database for a rollback");
            }
            Ok(()) => {}
            // A received snapshot may have replaced the state. The log has everything meanwhile.
            Err(error) => tracing::warn!(error, "cannot renew etcd's database now"),
        }
        Instant::now() + begun.elapsed() * REST_FACTOR
    }

    fn finish(&self) {
        let name = member_name(&self.reader, self.member_id);
        let advice = "a rollback needs `kelson export --in-place`";
        if let Some(WindowEnd::GivenUp(reason)) = self.window.ended() {
            let detail = format!("{name} gives up its rollback window, so {advice}: {reason}");
            tracing::warn!(event = "rollback-given-up", detail, "gave up the rollback window");
        } else {
            let detail = format!("The rollback window of {name} has ended, so {advice}");
            tracing::info!(event = "rollback-ended", detail, "ended the rollback window");
        }
        let _renewal = self.renewal.lock();
        // Giving up could not wait for this.
        if self.window.given_up().is_some() && !self.is_state_sound() {
            return;
        }
        if let Err(error) = self.window.free_files() {
            tracing::warn!(%error, "cannot delete etcd's files; the next start tries again");
        }
    }
}

impl SecondLog for Rollback {
    fn append(&self, entry: &Entry) {
        if self.window.is_open() {
            let mut changes = Vec::new();
            self.convert(entry, &mut changes);
            self.window.record(changes);
        }
    }

    fn vote(&self, vote: &Vote) {
        self.window.record([vote_change(vote)]);
    }

    fn commit(&self, index: u64) {
        self.window.record([LogChange::Commit(index)]);
    }

    fn truncate_after(&self, index: u64) {
        let mut last_change = self.last_change.lock();
        if *last_change > index {
            *last_change = 0;
        }
        self.window.record([LogChange::TruncateAfter(index)]);
    }

    /// Gives etcd the state that this member has received, or gives the window up. Blocks.
    fn renew_after_snapshot(&self) {
        if let Err(reason) = self.renew() {
            self.window.end(WindowEnd::GivenUp(reason));
        }
    }

    fn keep(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(self.run())
    }

    fn close(&self) {
        self.record_commit();
        self.window.release();
    }
}

fn vote_change(vote: &Vote) -> LogChange {
    LogChange::Vote(vote.leader_id.term, vote.leader_id.voted_for)
}
