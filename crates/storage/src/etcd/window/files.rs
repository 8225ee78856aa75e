//! Opens a rollback window in the directory `member`, replaces etcd's database in it, and closes it. Each
//! function can be interrupted at any step.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::log::{EtcdLogWriter, list, lock, segments};
use crate::backend::dir::{PLACEHOLDER, has_etcd_log, has_etcd_snap, is_there, make_dir, names};
use crate::backend::dir::{replace_file, sync_dir};
use crate::backend::rollback::{KELSON_LOG_DIR, RECORD_FILE, WindowRecord, parse_log_name};
use crate::base::error::OpenError;
use crate::etcd::database::Database;
use crate::etcd::outside_log::{OutsideLog, write_note};
use crate::etcd::record::RaftSnapshot;
use crate::etcd::{EtcdFileError, wal};

/// etcd removes the files in `snap` whose names begin with `tmp`.
const DRAFT_FILE: &str = "snap/tmp.db";
/// Ready to take the place of the database, also on a full disk.
const PLACEHOLDER_FILE: &str = "snap/tmp.placeholder";
/// A database is synced in steps of this size, so that no sync of a log waits for all of it. Unit: bytes.
const SYNC_BYTES: usize = 2 << 20;

/// What Kelson keeps in `member` about its state and its log. Without the identity, the others are no member.
const KELSONS: [&str; 10] = [
    "identity",
    "state",
    "state.new",
    "state.superseded",
    KELSON_LOG_DIR,
    "addresses",
    "compared",
    "peers",
    "recovering",
    "wants-state",
];

/// Moves a member that was made of etcd's files from `new_member` into the directory of those files. The
/// caller holds the lock of the database.
pub(in crate::etcd) fn open_window(
    member_dir: &Path,
    new_member: &Path,
    record: &WindowRecord,
) -> Result<(), OpenError> {
    let take = |from: &str, to: &str| {
        let from = new_member.join(from);
        let moved = fs::rename(&from, member_dir.join(to));
        moved.map_err(|error| OpenError::io("rename", &from, error))?;
        sync_dir(member_dir)
    };
    replace_file(&member_dir.join(RECORD_FILE), &record.encode())?;
    take("wal", KELSON_LOG_DIR)?;
    take("state", "state")?;
    let log_dir = member_dir.join(&record.log_dir);
    wal::end(&log_dir)
        .and_then(|end| EtcdLogWriter::open(&log_dir, end, 0, true))
        .and_then(|mut log| log.begin_segment(record.opened_at + 1, Vec::new()))
        .map_err(|error| OpenError::io("go on with", &log_dir, io::Error::other(error)))?;
    take("identity", "identity")
}

/// Removes Kelson's files from a window in which etcd has run, or which was never complete. The caller has
/// read etcd's files, and holds their lock.
pub(in crate::etcd) fn discard_superseded(member_dir: &Path) -> Result<(), OpenError> {
    if !is_there(&member_dir.join(RECORD_FILE))? {
        return Ok(());
    }
    let mut fences = names(member_dir)?;
    fences.retain(|name| name.starts_with("fenced-"));
    for name in KELSONS.into_iter().chain(fences.iter().map(String::as_str)).chain([RECORD_FILE]) {
        remove(&member_dir.join(name))?;
        sync_dir(member_dir)?;
    }
    Ok(())
}

/// Ends the window of a member that writes no log now, if it has one, and removes etcd's files. Blocking.
///
/// # Errors
/// etcd runs, or a file cannot be removed.
pub fn close_window(member_dir: &Path) -> Result<(), OpenError> {
    let record = WindowRecord::read(member_dir)?;
    if record.is_none() && !is_there(&member_dir.join(KELSON_LOG_DIR))? {
        return Ok(());
    }
    let snap = member_dir.join("snap");
    if has_etcd_snap(member_dir)? || !is_there(&snap)? {
        let locked = Database::open_locked(&snap.join("db"));
        if let Err(EtcdFileError::InUse { .. }) = locked {
            return Err(OpenError::Locked { path: member_dir.to_owned() });
        }
        place_placeholder(member_dir)?;
    }
    for name in names(&snap)? {
        if is_snapshot(&name) || name.starts_with("tmp") || name.starts_with("db.tmp") {
            remove(&snap.join(name))?;
        }
    }
    let inode = inode(member_dir)?;
    let own = record.filter(|record| record.inode == inode);
    let log_dir = member_dir.join(own.map_or("wal".into(), |record| record.log_dir));
    let last = segments(&log_dir).unwrap_or_default().pop();
    if !matches!(last.map(|(path, _)| lock(&path)), Some(Err(EtcdFileError::InUse { .. }))) {
        for name in names(&log_dir)? {
            if parse_log_name(&name).is_some()
                || name.ends_with(".tmp")
                || name.ends_with(".broken")
            {
                remove(&log_dir.join(name))?;
            }
        }
        write_note(&log_dir)?;
    }
    for name in [crate::etcd::target::EXPORTED_FILE, RECORD_FILE] {
        remove(&member_dir.join(name))?;
    }
    sync_dir(member_dir)
}

pub(in crate::etcd) fn inode(dir: &Path) -> Result<u64, OpenError> {
    Ok(fs::metadata(dir).map_err(|error| OpenError::unread("read", dir, error))?.ino())
}

/// Where an etcd with these flags looks for its log, as a record names it.
pub(super) fn named_log_dir(outside: Option<&OutsideLog>) -> PathBuf {
    outside.map_or(Path::new("wal"), OutsideLog::dir).to_owned()
}

pub(super) fn is_same_dir(member_dir: &Path, one: &Path, other: &Path) -> bool {
    let real = |dir| member_dir.join(dir).canonicalize().ok();
    one == other || real(one).is_some_and(|one| Some(one) == real(other))
}

/// Lets an open window follow etcd's log, or the member, to another directory. Call this at a start, before
/// anything asks whether etcd has run. Blocking.
///
/// # Errors
/// The former directory and the one in the flags both have a log, or one cannot be read.
pub fn follow_moved_log(data_dir: &Path, outside: Option<&OutsideLog>) -> Result<(), OpenError> {
    let member_dir = data_dir.join("member");
    // The next step of the start says what is wrong with the path.
    if !member_dir.is_dir() {
        return Ok(());
    }
    let Some(record) = WindowRecord::read(&member_dir)? else { return Ok(()) };
    let named = named_log_dir(outside);
    if !has_etcd_log(&member_dir.join(&named))? {
        return Ok(());
    }
    let is_same = is_same_dir(&member_dir, &record.log_dir, &named);
    if !is_same && has_etcd_log(&member_dir.join(&record.log_dir))? {
        return Err(OpenError::Damaged {
            path: member_dir.join(record.log_dir),
            reason: format!("{} has a log of etcd as well", member_dir.join(named).display()),
            advice: "move the older of the two logs away, and let --wal-dir name the other",
        });
    }
    let inode = inode(&member_dir)?;
    // If a process holds the lock, the next step of the start reports that.
    if (!is_same || inode != record.inode)
        && let Ok(_locked) = Database::open_locked(&member_dir.join("snap/db"))
    {
        let moved = WindowRecord { inode, log_dir: named, ..record };
        replace_file(&member_dir.join(RECORD_FILE), &moved.encode())?;
    }
    Ok(())
}

pub(super) fn prepare_placeholder(member_dir: &Path) -> Result<(), EtcdFileError> {
    write_synced(&member_dir.join(PLACEHOLDER_FILE), PLACEHOLDER)
}

/// etcd opens its database before any other file, and fails on this one.
pub(super) fn place_placeholder(member_dir: &Path) -> Result<(), OpenError> {
    let prepared = member_dir.join(PLACEHOLDER_FILE);
    let snap = member_dir.join("snap");
    if fs::read(&prepared).is_ok_and(|bytes| bytes == PLACEHOLDER) {
        let placed = fs::rename(&prepared, snap.join("db"));
        placed.map_err(|error| OpenError::io("rename", &prepared, error))?;
        return sync_dir(&snap);
    }
    make_dir(&snap)?;
    replace_file(&snap.join("db"), PLACEHOLDER).or_else(|error| {
        // On a full disk, the database has to make the room.
        let overwrite = |file: File| {
            file.set_len(PLACEHOLDER.len() as u64)?;
            file.write_all_at(PLACEHOLDER, 0).and_then(|()| file.sync_all())
        };
        OpenOptions::new().write(true).open(snap.join("db")).and_then(overwrite).map_err(|_| error)
    })
}

/// Writes the files of a snapshot as etcd does when it receives one, and locks its database. Returns `None`
/// if the chunks end early or `goes_on` says no.
pub(super) fn write_snapshot(
    member_dir: &Path,
    snapshot: &RaftSnapshot,
    chunks: impl Iterator<Item = Bytes>,
    total_bytes: u64,
    goes_on: impl Fn() -> bool,
) -> Result<Option<Database>, EtcdFileError> {
    let draft = member_dir.join(DRAFT_FILE);
    if !goes_on() {
        return Ok(None);
    }
    let write = || {
        let mut file = create(&draft)?;
        let mut unsynced = 0;
        for chunk in chunks {
            file.write_all(&chunk)?;
            unsynced += chunk.len();
            if unsynced >= SYNC_BYTES {
                unsynced = 0;
                file.sync_data()?;
                if !goes_on() {
                    return Ok(false);
                }
            }
        }
        file.sync_all()?;
        Ok(file.metadata()?.len() == total_bytes && goes_on())
    };
    let is_whole = write().map_err(|error| EtcdFileError::io("write", &draft, error));
    if !matches!(is_whole, Ok(true)) {
        let _removed_at_the_end_otherwise = fs::remove_file(&draft);
        return is_whole.map(|_| None);
    }
    let snap = member_dir.join("snap");
    let (name, description) = snapshot.file();
    write_synced(&snap.join(name), &description)?;
    let path = snap.join(format!("{:016x}.snap.db", snapshot.metadata.index));
    rename(&draft, &path)?;
    Database::open_locked(&path).map(Some)
}

/// Makes the database of a snapshot the current one. The log must have that snapshot.
pub(super) fn place_database(database: &Database) -> Result<(), EtcdFileError> {
    rename(database.path(), &database.path().with_file_name("db"))
}

/// If the log has a snapshot whose database is not in place yet, puts it there, as a start of etcd would.
/// Returns the current database, locked.
///
/// # Errors
/// A file cannot be read or renamed.
pub fn finish_received_snapshot(
    database: Database,
    log_dir: &Path,
) -> Result<Database, EtcdFileError> {
    let path = database.path().to_owned();
    let snap = path.parent().unwrap_or(Path::new("."));
    let received = list(snap)?;
    if !received.iter().any(|name| name.ends_with(".snap.db")) {
        return Ok(database);
    }
    let index = wal::end(log_dir)?.snapshot;
    let name = format!("{index:016x}.snap.db");
    if !received.contains(&name) || index <= database.metadata()?.applied.index {
        return Ok(database);
    }
    rename(&snap.join(name), &path)?;
    Database::open_locked(&path)
}

/// Removes what etcd no longer reads with this snapshot.
pub(super) fn remove_before(
    member_dir: &Path,
    log_dir: &Path,
    snapshot: &RaftSnapshot,
) -> Result<(), EtcdFileError> {
    let unlink = |path: &Path| {
        fs::remove_file(path).map_err(|error| EtcdFileError::io("remove", path, error))
    };
    let segments = segments(log_dir)?;
    let needed = segments.iter().rposition(|(_, first)| *first <= snapshot.metadata.index);
    for (path, _) in &segments[..needed.unwrap_or(0)] {
        unlink(path)?;
        // The numbers of the files must have no gap after a power cut.
        sync_parent(path)?;
    }
    let snap = member_dir.join("snap");
    let (current, _) = snapshot.file();
    let names = list(&snap)?;
    let mut old = names.iter().filter(|name| is_snapshot(name) && **name != current);
    old.try_for_each(|name| unlink(&snap.join(name)))
}

fn is_snapshot(name: &str) -> bool {
    [".snap", ".snap.db", ".snap.broken"].iter().any(|ending| name.ends_with(ending))
}

fn create(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)
}

fn write_synced(path: &Path, bytes: &[u8]) -> Result<(), EtcdFileError> {
    let written =
        create(path).and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()));
    written.map_err(|error| EtcdFileError::io("write", path, error))
}

fn rename(from: &Path, to: &Path) -> Result<(), EtcdFileError> {
    fs::rename(from, to).map_err(|error| EtcdFileError::io("rename", from, error))?;
    sync_parent(to)
}

fn sync_parent(path: &Path) -> Result<(), EtcdFileError> {
    let dir = path.parent().unwrap_or(Path::new("."));
    File::open(dir)
        .and_then(|it| it.sync_all())
        .map_err(|error| EtcdFileError::io("sync", dir, error))
}

/// Removes a file or a directory, if it is there.
fn remove(path: &Path) -> Result<(), OpenError> {
    match if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(OpenError::io("remove", path, error))
        }
        _ => Ok(()),
    }
}
