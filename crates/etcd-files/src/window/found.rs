//! The etcd files of a rollback window that a starting member finds. The files are locked, but not
//! modified.

use std::fs::File;
use std::path::{Path, PathBuf};

use kelson_storage::hooks::{has_etcd_log, is_there};
use kelson_storage::{Access, OpenError};
use rustix::fs::{FallocateFlags, fallocate};

use super::log::SEGMENT_BYTES;
use crate::EtcdFileError;
use crate::database::Database;
use crate::last_writer::{WindowRecord, check_etcd_has_not_written, unknown_writer};
use crate::outside_log::OutsideLog;
use crate::wal::{self, LogEnd};

/// The files, whose log has no record of etcd after Kelson's.
pub struct WindowFiles {
    member_dir: PathBuf,
    /// `None` if it is missing or damaged.
    pub(super) record: Option<WindowRecord>,
    /// The directory of etcd's log, as a record names it.
    pub(super) log_dir: PathBuf,
    /// `snap/db`, unless it is missing or damaged.
    pub(super) front: Option<Database>,
    /// The last entry of `snap/db`, if that has data.
    front_index: Option<u64>,
    /// The last entry of the log; 0 if that is damaged.
    log_index: u64,
    /// The error says why etcd cannot start on the files.
    pub(super) usable: Result<Usable, EtcdFileError>,
}

/// What etcd would start on.
pub(super) struct Usable {
    /// The database of the newest snapshot, if etcd would take that in the place of `snap/db`.
    pub(super) behind: Option<Database>,
    /// The last entry of the database that etcd would take.
    pub(super) index: u64,
    /// The index of the newest snapshot in the log; 0 = none.
    pub(super) snapshot: u64,
    pub(super) end: LogEnd,
}

impl WindowFiles {
    pub(crate) fn read(
        member_dir: &Path,
        record: Option<WindowRecord>,
        log_dir: PathBuf,
        front: Result<Database, EtcdFileError>,
        access: Access,
    ) -> Result<Self, OpenError> {
        let dir = member_dir.join(&log_dir);
        let end = known(wal::end(&dir))?;
        if end.is_err() && !front.as_ref().is_ok_and(Database::is_stand_in) {
            check_etcd_has_not_written(&dir)?;
        }
        let log_index = end.as_ref().map_or(0, |end| end.last_entry.max(end.state.commit));
        let with_data = front.as_ref().ok().filter(|front| !front.is_stand_in());
        let front_index = with_data.and_then(|front| Some(front.metadata().ok()?.applied.index));
        let read = |front: &Database| {
            let end = end?;
            let snapshot = wal::newest_snapshot(&dir)?;
            let behind = database_of(snapshot, front, access)?;
            let index = behind.as_ref().unwrap_or(front).metadata()?.applied.index;
            Ok(Usable { behind, index, snapshot, end })
        };
        let (usable, front) = match front {
            Ok(front) => (known(read(&front))?, Some(front)),
            Err(error) => (Err(error), None),
        };
        let member_dir = member_dir.to_owned();
        Ok(Self { member_dir, record, log_dir, front, front_index, log_index, usable })
    }

    /// Whether somebody has put a database in the place of `snap/db` that ends before the log begins.
    pub(crate) fn has_other_database(&self) -> bool {
        self.usable
            .as_ref()
            .is_ok_and(|usable| usable.behind.is_none() && usable.index < usable.snapshot)
    }

    /// Reads the whole database that etcd would take. It has no checksums, so this finds only broken pages.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn check_database(&mut self) -> Result<(), OpenError> {
        let Ok(usable) = &self.usable else { return Ok(()) };
        let database = usable.behind.as_ref().or(self.front.as_ref());
        if let Err(damage) = known(database.map_or(Ok(()), Database::check_pages))? {
            self.usable = Err(damage);
        }
        Ok(())
    }

    /// Whether etcd can start on the files, and finds this entry of Kelson's there.
    #[must_use]
    pub fn reaches(&self, index: u64) -> bool {
        self.usable.as_ref().is_ok_and(|usable| usable.index.max(self.log_index) >= index)
    }

    /// A log that has lost its end has no record of etcd either. `applied` is the last entry of Kelson's
    /// state, and `last` that of its log.
    ///
    /// # Errors
    /// etcd may have run.
    pub fn check_etcd_has_not_run(&self, applied: u64, last: u64) -> Result<(), OpenError> {
        let why = match self.front_index {
            Some(index) if index > last.max(self.log_index) => "it ends before etcd's database",
            None if self.log_index < applied.max(1)
                && !self.front.as_ref().is_some_and(Database::is_stand_in) =>
            {
                "it has lost its end, and etcd's database cannot be read"
            }
            _ => return Ok(()),
        };
        Err(unknown_writer(&self.member_dir.join(&self.log_dir), why))
    }

    /// Frees the blocks after the end of the log, which hold no data. On a full disk, opening Kelson's state
    /// needs their room.
    pub fn free_reserve(&self) {
        if let Ok(Usable { end, .. }) = &self.usable
            && let Ok(file) = File::options().write(true).open(&end.path)
        {
            let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            let _only_helps = fallocate(file, hole, end.offset, SEGMENT_BYTES);
        }
    }
}

/// Tells an error that proves damage from one that leaves the files unknown.
fn known<T>(read: Result<T, EtcdFileError>) -> Result<Result<T, EtcdFileError>, OpenError> {
    read.map(Ok).or_else(|error| error.proves_damage().map(Err))
}

/// The database that a start of etcd would put in the place of `snap/db`, which is `front`. It is locked.
///
/// # Errors
/// The log or that database cannot be read.
pub fn current_database(
    front: &Database,
    log_dir: &Path,
) -> Result<Option<Database>, EtcdFileError> {
    let names = super::log::list(front.path().parent().unwrap_or(Path::new(".")))?;
    if !front.is_stand_in() && !names.iter().any(|name| name.ends_with(".snap.db")) {
        return Ok(None);
    }
    database_of(wal::newest_snapshot(log_dir)?, front, Access::Write)
}

fn database_of(
    snapshot: u64,
    front: &Database,
    access: Access,
) -> Result<Option<Database>, EtcdFileError> {
    let path = front.path().with_file_name(super::files::database_name(snapshot));
    let is_needed = front.is_stand_in()
        || snapshot > front.metadata()?.applied.index && is_there(&path).unwrap_or(true);
    is_needed.then(|| Database::open_locked_for(&path, access)).transpose()
}

/// The directory that has etcd's log, as a record names it: the one in the flags, or else the one in the
/// record. `None` if neither has a log.
pub(crate) fn find_log(
    member_dir: &Path,
    record: Option<&WindowRecord>,
    outside: Option<&OutsideLog>,
) -> Result<Option<PathBuf>, OpenError> {
    let named = named_log_dir(outside);
    let recorded = record.map_or(Path::new("wal"), |record| &record.log_dir);
    let has_log = |dir: &Path| has_etcd_log(&member_dir.join(dir));
    match (has_log(&named)?, has_log(recorded)?) {
        (true, true) if !is_same_dir(member_dir, recorded, &named) => Err(OpenError::Damaged {
            path: member_dir.join(recorded),
            reason: format!("{} has a log of etcd as well", member_dir.join(named).display()),
            advice: "move the older of the two logs away, and let --wal-dir name the other",
        }),
        (true, _) => Ok(Some(named)),
        (false, has_recorded) => Ok(has_recorded.then(|| recorded.to_owned())),
    }
}

/// Where an etcd with these flags looks for its log, as a record names it.
pub(super) fn named_log_dir(outside: Option<&OutsideLog>) -> PathBuf {
    outside.map_or(Path::new("wal"), OutsideLog::dir).to_owned()
}

pub(super) fn is_same_dir(member_dir: &Path, one: &Path, other: &Path) -> bool {
    let real = |dir| member_dir.join(dir).canonicalize().ok();
    one == other || real(one).is_some_and(|one| Some(one) == real(other))
}
