//! The rollback window: after a takeover, etcd's files stay in place and are kept up to date, so
//! that etcd can start on them at any moment. docs/internals/MIGRATION.md describes the design.
//!
//! Invariants while the window is open:
//! - Each vote and entry is in etcd's log before Kelson's log reports it as durable.
//! - etcd's database and log together have the whole state, after each step and after a power cut.
//! - Kelson holds etcd's locks.
//! - `snap/db` is a placeholder, because the database lags behind the log.
//!
//! The window ends with a single rename, after which etcd fails to start. Only then may etcd's
//! files become outdated.

mod files;
mod found;
mod log;
mod notes;

use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::LeaseCheckpointRequest;
use kelson_storage::hooks::{RECORD_FILE, WINDOW_END, replace_file};
use kelson_storage::log::LogCopy;
use kelson_storage::{DataDir, DiskSpace, OpenError, Reader};
use parking_lot::Mutex;

pub use self::files::close_window;
pub(super) use self::files::{discard_superseded, inode, open_window};
use self::found::Usable;
pub(super) use self::found::find_log;
pub use self::found::{WindowFiles, current_database};
pub use self::log::LogChange;
use self::log::{EtcdLogWriter, SEGMENT_BYTES};
pub use self::notes::GivenUp;
use super::EtcdFileError;
use super::database::Database;
use super::outside_log::OutsideLog;
use super::quota::{QuotaNeed, QuotaRule};
use super::record::RaftSnapshot;
use super::snapshot::SnapshotFile;
use crate::last_writer::WindowRecord;

/// etcd applies the log after its database at each start. A renewal is due when that log exceeds both a
/// fixed size and a share of the database, so renewals cost a constant amount for each write.
const LOG_BYTES_MIN: u64 = 32 << 20;
const DATABASE_PER_LOG_BYTE: u64 = 12;
/// An entry counts at least this much, because applying a small one is not much faster. Unit: bytes.
const ENTRY_BYTES_MIN: u64 = 2 << 10;
/// The data outgrow etcd's quota when less than their size divided by this is left of it.
const QUOTA_MARGIN_PART: u64 = 20;
/// A kill prolongs a window by at most this.
const TIME_NOTED_EVERY: Duration = Duration::from_secs(60);

/// Why a window has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WindowEnd {
    /// The cluster has decided that.
    Decided,
    /// The settings of this member ask for no window.
    TurnedOff,
    /// This member cannot keep it, for this reason.
    GivenUp(String),
}

/// The files that etcd would start on. Dropping this unlocks them.
struct EtcdFiles {
    /// `snap/db`.
    front: Database,
    /// The database of the newest snapshot, unless `front` has the data.
    behind: Option<Database>,
    /// The index of the newest snapshot when the member started.
    snapshot_at_start: u64,
    log: EtcdLogWriter,
}

/// The rollback window of a running member.
pub struct RollbackWindow {
    member_dir: PathBuf,
    record: WindowRecord,
    /// When this member last knew of a running etcd, if it had run without a break since. No step of the
    /// clock moves that.
    etcd_seen: Mutex<Instant>,
    /// The time since then, as its file has it. Held while that is written or removed.
    noted_time: Mutex<Duration>,
    has_stand_in: AtomicBool,
    /// What etcd's log has yet to get.
    changes: Mutex<Vec<LogChange>>,
    /// `None` after the end, or after the member has stopped.
    files: Mutex<Option<EtcdFiles>>,
    end: OnceLock<WindowEnd>,
    /// The last entry that the database has.
    database_index: AtomicU64,
    database_bytes: AtomicU64,
    /// The size of the log after the database.
    log_bytes: AtomicU64,
    /// The least size of the rows since the database was written. A deletion adds far more to it than to the log.
    row_bytes: AtomicI64,
}

impl RollbackWindow {
    /// The command that ends the windows of all members.
    #[must_use]
    pub fn end_command() -> Op {
        Op::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints: vec![WINDOW_END] })
    }

    /// Goes on with the window that a start has found, once Kelson's own files have proven sound. If etcd's
    /// cannot be used, it has ended on return. Call [`Self::resume`] next. Blocking.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn open(
        data_dir: &DataDir,
        found: WindowFiles,
        outside: Option<&OutsideLog>,
        reader: &Reader,
        fsync: bool,
    ) -> Result<Self, OpenError> {
        let member_dir = data_dir.member_dir();
        let WindowFiles { record: stored, log_dir, front, usable, .. } = found;
        let is_named = found::is_same_dir(member_dir, &log_dir, &found::named_log_dir(outside));
        let (opened_at, etcd_seen_ms) = match &stored {
            Some(stored) => (stored.opened_at, stored.etcd_seen_ms),
            // Only a later end counts then.
            None => (reader.rollback_windows_ended_at(), 0),
        };
        // The log belongs to a copy of the directory only if the flags of that copy name it.
        let inode = match &stored {
            Some(stored) if !is_named => stored.inode,
            _ => inode(member_dir)?,
        };
        let noted_time = notes::read_time(member_dir);
        let now = Instant::now();
        let window = Self {
            member_dir: member_dir.to_owned(),
            record: WindowRecord { opened_at, etcd_seen_ms, inode, log_dir },
            etcd_seen: Mutex::new(now.checked_sub(noted_time).unwrap_or(now)),
            noted_time: Mutex::new(noted_time),
            has_stand_in: AtomicBool::new(front.as_ref().is_some_and(Database::is_stand_in)),
            changes: Mutex::default(),
            files: Mutex::default(),
            end: OnceLock::new(),
            database_index: AtomicU64::new(0),
            database_bytes: AtomicU64::new(0),
            log_bytes: AtomicU64::new(0),
            row_bytes: AtomicI64::new(i64::MAX),
        };
        if stored.as_ref() != Some(&window.record) {
            replace_file(&member_dir.join(RECORD_FILE), &window.record.encode())?;
        }
        let opened = match usable {
            _ if !is_named => {
                let dir = window.record.log_dir.display();
                Err(format!("etcd's log is in {dir}, which --wal-dir does not name"))
            }
            usable => usable
                .and_then(|usable| window.open_files(front.expect("it was read"), usable, fsync))
                .map_err(|error| error.to_string()),
        };
        match opened {
            Ok(files) => *window.files.lock() = Some(files),
            Err(reason) => window.bar_etcd(WindowEnd::GivenUp(reason)),
        }
        window.check_room(DiskSpace::of(member_dir), 0);
        Ok(window)
    }

    fn open_files(
        &self,
        front: Database,
        Usable { behind, index, snapshot, end }: Usable,
        fsync: bool,
    ) -> Result<EtcdFiles, EtcdFileError> {
        let log = EtcdLogWriter::open(&self.log_dir(), end, index, fsync)?;
        files::prepare_placeholder(&self.member_dir)?;
        // The process may have ended between that note and the end.
        let _may_be_missing = std::fs::remove_file(self.member_dir.join(notes::GIVEN_UP_FILE));
        self.database_index.store(index, Relaxed);
        self.database_bytes.store(log::len(behind.as_ref().unwrap_or(&front).path())?, Relaxed);
        self.log_bytes.store(log.bytes_after(index)?, Relaxed);
        Ok(EtcdFiles { front, behind, snapshot_at_start: snapshot, log })
    }

    fn log_dir(&self) -> PathBuf {
        self.member_dir.join(&self.record.log_dir)
    }

    /// Moves the data out of `snap/db` if they are still there, without copying them. `describe` gives the
    /// snapshot at an entry; without that, the next renewal does this. Call it after [`Self::resume`]. Blocking.
    pub fn place_stand_in(&self, describe: impl FnOnce(u64) -> Option<RaftSnapshot>) {
        if self.has_stand_in.load(Relaxed) {
            return;
        }
        let index = self.database_index.load(Relaxed);
        let snapshot = describe(index);
        self.with_files(|files| {
            if files.behind.is_none() && files.snapshot_at_start == index {
                files::link_database(&self.member_dir, index)?;
            } else if files.behind.is_none() {
                let Some(snapshot) = snapshot else { return Ok(()) };
                files::write_description(&self.member_dir, &snapshot)?;
                files::link_database(&self.member_dir, index)?;
                files.log.mark(&snapshot)?;
            }
            let former =
                std::mem::replace(&mut files.front, files::place_stand_in(&self.member_dir)?);
            files.behind.get_or_insert(former);
            self.has_stand_in.store(true, Relaxed);
            Ok(())
        });
    }

    /// The entry up to which etcd's log is known to be committed, and so to agree with any other.
    pub fn committed(&self) -> u64 {
        self.files.lock().as_ref().map_or(0, |files| files.log.committed())
    }

    /// The last entry that etcd's files had when this member started.
    pub fn last_at_start(&self) -> u64 {
        self.files.lock().as_ref().map_or(0, |files| files.log.last_at_start())
    }

    /// Makes etcd's log agree with Kelson's, whose end may differ after a crash. `agreed` is a committed entry
    /// that both have, and `changes` bring the vote and all after it. Blocking.
    pub fn resume(&self, agreed: u64, changes: Vec<LogChange>) {
        self.with_files(|files| files.log.resume(agreed, changes));
    }

    /// Queues changes for etcd's log. Call this before Kelson's log gets them.
    pub fn record(&self, changes: impl IntoIterator<Item = LogChange>) {
        if self.is_open() {
            self.changes.lock().extend(changes);
        }
    }

    /// Whether etcd can start on the member's directory.
    pub fn is_open(&self) -> bool {
        self.end.get().is_none()
    }

    /// Why it cannot.
    pub fn ended(&self) -> Option<&WindowEnd> {
        self.end.get()
    }

    /// The last entry of etcd's log at the takeover.
    pub fn opened_at(&self) -> u64 {
        self.record.opened_at
    }

    /// Why this member has given the window up, if it has.
    pub fn given_up(&self) -> Option<GivenUp> {
        self.given_up_by(self.end.get()?)
    }

    fn given_up_by(&self, end: &WindowEnd) -> Option<GivenUp> {
        let WindowEnd::GivenUp(reason) = end else { return None };
        let reason = kelson_storage::with_real_paths(reason).into_owned();
        Some(GivenUp { opened_at: self.opened_at(), reason })
    }

    /// When this member last knew of a running etcd, if only its own. The time in which it did not run is
    /// left out, because only the clock could tell that.
    pub fn etcd_seen(&self) -> Instant {
        *self.etcd_seen.lock()
    }

    /// Notes that an etcd runs now.
    pub fn see_etcd(&self) {
        *self.etcd_seen.lock() = Instant::now();
    }

    /// Keeps the time since then for the next start, if its file is more than `tolerance` off. Blocking.
    fn note_time_within(&self, tolerance: Duration) {
        let mut noted = self.noted_time.lock();
        let time = self.etcd_seen().elapsed();
        if self.is_open() && (time < *noted || time > *noted + tolerance) {
            match notes::write_time(&self.member_dir, time) {
                Ok(()) => *noted = time,
                Err(error) => {
                    tracing::debug!(%error, "cannot note the time of the rollback window")
                }
            }
        }
    }

    /// Keeps the time of the window for the next start, now and then. Blocking.
    pub fn note_time(&self) {
        self.note_time_within(TIME_NOTED_EVERY);
    }

    /// Whether the database should be renewed. `quota_flag` is etcd's `--quota-backend-bytes`.
    pub fn is_renewal_due(&self, reader: &Reader, quota_flag: i64) -> bool {
        let rows = reader.sizes().in_use;
        let new_rows = (rows - self.row_bytes.fetch_min(rows, Relaxed).min(rows)).unsigned_abs();
        let entries = reader.applied().index.saturating_sub(self.database_index.load(Relaxed));
        let database = self.database_bytes.load(Relaxed);
        let log = self.log_bytes.load(Relaxed);
        let limit = LOG_BYTES_MIN.max(database / DATABASE_PER_LOG_BYTE);
        // etcd's pages may stay half empty.
        let may_outgrow = over_quota(quota_flag, database + 2 * log.max(new_rows)).is_some();
        let is_long = log.max(entries * ENTRY_BYTES_MIN) > limit;
        entries > 0 && (may_outgrow || is_long || !self.has_stand_in.load(Relaxed))
    }

    /// The free space below which a member gives its window up, because clients would soon be refused.
    /// `reserve_bytes` is what their writes must leave free.
    #[must_use]
    pub fn free_bytes_min(reserve_bytes: u64) -> u64 {
        2 * reserve_bytes + SEGMENT_BYTES
    }

    /// Gives the window up unless the disk has room for so many more bytes.
    pub fn check_room(&self, disk: Option<DiskSpace>, bytes: u64) {
        let Some(DiskSpace { free_bytes, wanted_bytes, .. }) = disk else { return };
        let needed = Self::free_bytes_min(wanted_bytes) + bytes;
        if free_bytes < needed {
            let [free, needed] = [free_bytes, needed].map(|bytes| bytes >> 20);
            let reason =
                format!("its disk has {free} MiB free, and etcd's files need {needed} MiB");
            self.end(WindowEnd::GivenUp(reason));
        }
    }

    /// Replaces the database by the one that `read` gives, and frees the log before it. Gives the window up if
    /// that does not fit or fails. One call at a time. Blocking.
    ///
    /// # Errors
    /// Those of `read` and of the database's chunks. The files are unchanged.
    pub fn renew(
        &self,
        reader: &Reader,
        quota_flag: i64,
        read: impl FnOnce() -> Result<(RaftSnapshot, SnapshotFile), String>,
    ) -> Result<(), String> {
        let log_bytes = self.log_bytes.load(Relaxed);
        let row_bytes = reader.sizes().in_use;
        let (snapshot, SnapshotFile { total_bytes, chunks, .. }) = read()?;
        let index = snapshot.metadata.index;
        if index <= self.database_index.load(Relaxed) {
            return Ok(());
        }
        if let Some(need) = over_quota(quota_flag, total_bytes + total_bytes / QUOTA_MARGIN_PART) {
            self.end(WindowEnd::GivenUp(need.to_string()));
        }
        self.check_room(reader.disk_space(), total_bytes);
        let mut unread = Ok(());
        let chunks =
            chunks.map_while(|chunk| chunk.map_err(|it| unread = Err(it.to_string())).ok());
        let goes_on = || {
            self.check_room(reader.disk_space(), 0);
            self.is_open() && self.files.lock().is_some()
        };
        let written =
            files::write_snapshot(&self.member_dir, &snapshot, chunks, total_bytes, goes_on);
        let database = match written {
            Ok(Some(database)) => database,
            Ok(None) => return unread,
            Err(error) => {
                self.end(WindowEnd::GivenUp(error.to_string()));
                return Ok(());
            }
        };
        let replaced = self.with_files(|files| {
            files.log.mark(&snapshot)?;
            if !self.has_stand_in.swap(true, Relaxed) {
                files.front = files::place_stand_in(&self.member_dir)?;
            }
            Ok(files.behind.replace(database))
        });
        if replaced.is_some() {
            self.database_index.store(index, Relaxed);
            self.database_bytes.store(total_bytes, Relaxed);
            self.log_bytes.fetch_sub(log_bytes, Relaxed);
            self.row_bytes.store(row_bytes, Relaxed);
            if let Err(error) = files::remove_before(&self.member_dir, &self.log_dir(), &snapshot) {
                self.end(WindowEnd::GivenUp(error.to_string()));
            }
        }
        Ok(())
    }

    /// Writes the queued changes, and then does more. Any failure ends the window before somebody can rely on
    /// those changes.
    fn with_files<T>(
        &self,
        more: impl FnOnce(&mut EtcdFiles) -> Result<T, EtcdFileError>,
    ) -> Option<T> {
        let mut held = self.files.lock();
        let files = held.as_mut().filter(|_| self.is_open())?;
        let changes = std::mem::take(&mut *self.changes.lock());
        let done = files.log.write(changes).and_then(|bytes| {
            self.log_bytes.fetch_add(bytes, Relaxed);
            more(files)
        });
        done.map_err(|error| self.bar_etcd(WindowEnd::GivenUp(error.to_string()))).ok()
    }

    /// Keeps etcd from starting, unless the member has stopped. Ends the process if it cannot. Blocking.
    pub fn end(&self, why: WindowEnd) {
        if let Some(_locked) = &*self.files.lock() {
            self.bar_etcd(why);
        }
    }

    fn bar_etcd(&self, why: WindowEnd) {
        self.end.get_or_init(|| {
            if let Err(error) = files::place_placeholder(&self.member_dir) {
                tracing::error!(%error, "fatal: cannot keep etcd from starting on outdated files");
                std::process::abort();
            }
            self.note_end(&why);
            why
        });
    }

    /// Lets later starts say that the window was given up. Blocking.
    fn note_end(&self, end: &WindowEnd) {
        if let Some(Err(error)) = self.given_up_by(end).map(|it| it.write(&self.member_dir)) {
            tracing::debug!(%error, "cannot note that the rollback window was given up");
        }
    }

    /// After the end, removes etcd's files. Blocking.
    ///
    /// # Errors
    /// Some are left. The next start removes them.
    pub fn free_files(&self) -> Result<(), OpenError> {
        assert!(!self.is_open(), "etcd needs its files");
        self.release();
        *self.changes.lock() = Vec::new();
        let _no_time_is_noted = self.noted_time.lock();
        close_window(&self.member_dir)?;
        // A full disk has room for it only now.
        self.ended().into_iter().for_each(|end| self.note_end(end));
        Ok(())
    }

    /// Unlocks etcd's files. Call this once Kelson's log is closed.
    pub fn release(&self) {
        self.note_time_within(Duration::from_secs(1));
        let files = self.files.lock().take();
        // Outside the lock, because closing a large file that has no name takes long.
        drop(files);
    }
}

impl LogCopy for RollbackWindow {
    fn is_kept(&self) -> bool {
        self.is_open()
    }

    fn sync(&self) {
        self.with_files(|_| Ok(()));
    }
}

fn over_quota(quota_flag: i64, bytes: u64) -> Option<QuotaNeed> {
    QuotaRule::IGNORE.check(Some(quota_flag), bytes).ok().filter(|need| !need.fits())
}
