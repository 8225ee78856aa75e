//! The rollback window: after a takeover, etcd's files stay in place and current, so that etcd can start on
//! them at any moment. docs/internals/MIGRATION.md has the design.
//!
//! Invariants while the window is open:
//! - etcd's log has each vote and entry before Kelson's log calls it durable.
//! - etcd's database and log together have the whole state, after each step and after a power cut.
//! - Kelson holds etcd's locks.
//!
//! The window ends with one rename, which makes etcd fail. Only then may its files fall behind.

mod files;
mod log;

use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};

use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::LeaseCheckpointRequest;
use parking_lot::Mutex;

pub use self::files::{close_window, finish_received_snapshot, follow_moved_log};
pub(super) use self::files::{discard_superseded, inode, open_window};
pub use self::log::LogChange;
use self::log::{EtcdLogWriter, SEGMENT_BYTES};
use super::database::Database;
use super::outside_log::OutsideLog;
use super::quota::{QuotaNeed, QuotaRule};
use super::record::RaftSnapshot;
use super::snapshot::SnapshotFile;
use super::{EtcdFileError, wal};
use crate::backend::dir::{DataDir, has_etcd_snap, replace_file};
use crate::backend::disk_space::DiskSpace;
use crate::backend::rollback::{
    RECORD_FILE, WindowRecord, check_etcd_has_not_written, has_etcd_written,
};
use crate::base::error::OpenError;
use crate::base::types::{WINDOW_END, WINDOW_END_MARK};
use crate::mvcc::reader::Reader;
use crate::wal::LogCopy;

/// etcd applies the log after its database at each start. A renewal is due when that log exceeds both a
/// fixed size and a share of the database, so renewals cost a constant amount for each write.
const LOG_BYTES_MIN: u64 = 32 << 20;
const DATABASE_PER_LOG_BYTE: u64 = 12;
/// An entry counts at least this much, because applying a small one is not much faster. Unit: bytes.
const ENTRY_BYTES_MIN: u64 = 2 << 10;
/// The data outgrow etcd's quota when less than their size divided by this is left of it.
const QUOTA_MARGIN_PART: u64 = 20;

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
    database: Database,
    log: EtcdLogWriter,
}

/// The rollback window of a running member.
pub struct RollbackWindow {
    member_dir: PathBuf,
    record: Mutex<WindowRecord>,
    /// Held while the file of the record is written or removed.
    changing_record: Mutex<()>,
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

impl Reader {
    /// The index of the last entry that has ended the rollback windows; 0 = none.
    pub fn rollback_windows_ended_at(&self) -> u64 {
        let row = self.storage_uuid(WINDOW_END_MARK);
        row.and_then(|row| row[..].try_into().ok()).map_or(0, u64::from_be_bytes)
    }
}

impl RollbackWindow {
    /// The command that ends the windows of all members.
    #[must_use]
    pub fn end_command() -> Op {
        Op::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints: vec![WINDOW_END] })
    }

    /// Locks etcd's files if the member has a window, and otherwise removes what one has left. If the files
    /// cannot be used, the window has ended on return. Call [`Self::resume`] next. Blocking.
    ///
    /// # Errors
    /// etcd runs or has just run, or it cannot be kept from starting.
    pub fn find(
        data_dir: &DataDir,
        outside: Option<&OutsideLog>,
        fsync: bool,
    ) -> Result<Option<Self>, OpenError> {
        let member_dir = data_dir.member_dir();
        let record = WindowRecord::read(member_dir)?;
        let Some(record) = record.filter(|_| has_etcd_snap(member_dir).unwrap_or(true)) else {
            match close_window(member_dir) {
                Err(error) if has_etcd_snap(member_dir)? => return Err(error),
                Err(error) => tracing::warn!(%error, "files of etcd are left until the next start"),
                Ok(()) => {}
            }
            return Ok(None);
        };
        let database = Database::open_locked(&member_dir.join("snap/db"));
        if let Err(EtcdFileError::InUse { .. }) = database {
            return Err(OpenError::Locked { path: member_dir.to_owned() });
        }
        if has_etcd_written(member_dir)? {
            return Err(OpenError::ForeignData { path: member_dir.to_owned() });
        }
        let named = files::named_log_dir(outside);
        let misplaced = (!files::is_same_dir(member_dir, &record.log_dir, &named)).then(|| {
            format!("etcd's log is in {}, which --wal-dir does not name", record.log_dir.display())
        });
        let window = Self {
            member_dir: member_dir.to_owned(),
            record: Mutex::new(record),
            changing_record: Mutex::default(),
            changes: Mutex::default(),
            files: Mutex::default(),
            end: OnceLock::new(),
            database_index: AtomicU64::new(0),
            database_bytes: AtomicU64::new(0),
            log_bytes: AtomicU64::new(0),
            row_bytes: AtomicI64::new(i64::MAX),
        };
        if let Some(reason) = misplaced {
            window.bar_etcd(WindowEnd::GivenUp(reason));
            return Ok(Some(window));
        }
        match database.and_then(|database| window.open_files(database, fsync)) {
            Ok(files) => *window.files.lock() = Some(files),
            Err(error) => {
                check_etcd_has_not_written(member_dir)?;
                window.bar_etcd(WindowEnd::GivenUp(error.to_string()));
            }
        }
        window.check_room(DiskSpace::of(member_dir), 0);
        Ok(Some(window))
    }

    fn open_files(&self, database: Database, fsync: bool) -> Result<EtcdFiles, EtcdFileError> {
        let log_dir = self.member_dir.join(&self.record.lock().log_dir);
        let database = finish_received_snapshot(database, &log_dir)?;
        let index = database.metadata()?.applied.index;
        let log = EtcdLogWriter::open(&log_dir, wal::end(&log_dir)?, index, fsync)?;
        files::prepare_placeholder(&self.member_dir)?;
        self.database_index.store(index, Relaxed);
        self.database_bytes.store(log::len(database.path())?, Relaxed);
        self.log_bytes.store(log.bytes_after(index)?, Relaxed);
        Ok(EtcdFiles { database, log })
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
        self.record.lock().opened_at
    }

    /// When this member last knew of a running etcd, if only its own. Unit: milliseconds since 1970.
    pub fn etcd_seen_ms(&self) -> u64 {
        self.record.lock().etcd_seen_ms
    }

    /// Keeps a later such time for the next start. Blocking.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn keep_etcd_seen(&self, etcd_seen_ms: u64) -> Result<(), OpenError> {
        // A record that came back after the end would outlive etcd's files.
        let _changing = self.changing_record.lock();
        if !self.is_open() {
            return Ok(());
        }
        let record = WindowRecord { etcd_seen_ms, ..self.record.lock().clone() };
        replace_file(&self.member_dir.join(RECORD_FILE), &record.encode())?;
        *self.record.lock() = record;
        Ok(())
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
        entries > 0 && (may_outgrow || log.max(entries * ENTRY_BYTES_MIN) > limit)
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
            files::place_database(&database)?;
            Ok(std::mem::replace(&mut files.database, database))
        });
        if replaced.is_some() {
            self.database_index.store(index, Relaxed);
            self.database_bytes.store(total_bytes, Relaxed);
            self.log_bytes.fetch_sub(log_bytes, Relaxed);
            self.row_bytes.store(row_bytes, Relaxed);
            let log_dir = self.member_dir.join(&self.record.lock().log_dir);
            if let Err(error) = files::remove_before(&self.member_dir, &log_dir, &snapshot) {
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
            why
        });
    }

    /// After the end, removes etcd's files. Blocking.
    ///
    /// # Errors
    /// Some are left. The next start removes them.
    pub fn free_files(&self) -> Result<(), OpenError> {
        assert!(!self.is_open(), "etcd needs its files");
        self.release();
        *self.changes.lock() = Vec::new();
        let _changing = self.changing_record.lock();
        close_window(&self.member_dir)
    }

    /// Unlocks etcd's files. Call this once Kelson's log is closed.
    pub fn release(&self) {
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
