//! Opens a rollback window in the directory `member`, replaces etcd's database in it, and closes
//! it. Each function can be interrupted at any step.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use bytes::Bytes;
use kelson_storage::OpenError;
use kelson_storage::hooks::{
    KELSON_LOG_DIR, PLACEHOLDER, RECORD_FILE, has_placeholder, is_there, make_dir, names,
    replace_file, sync_dir,
};

use super::log::{EtcdLogWriter, list, lock, segments};
use super::notes::{GIVEN_UP_FILE, TIME_FILE};
use crate::database::Database;
use crate::last_writer::{WindowRecord, parse_log_name};
use crate::outside_log::write_note;
use crate::record::RaftSnapshot;
use crate::{EtcdFileError, stand_in, wal};

/// etcd removes the files in `snap` whose names begin with `tmp`.
const DRAFT_FILE: &str = "snap/tmp.db";
/// Ready to take the place of the database, also on a full disk.
const PLACEHOLDER_FILE: &str = "snap/tmp.placeholder";
const STAND_IN_FILE: &str = "snap/tmp.stand-in";
/// A database is synced in steps of this size, so that no sync of a log waits for all of it. Unit: bytes.
const SYNC_BYTES: usize = 2 << 20;

/// What Kelson keeps in `member` about its state and its log. Without the identity, the others are no member.
const KELSONS: [&str; 8] = [
    "identity",
    "state",
    "state.new",
    KELSON_LOG_DIR,
    "addresses",
    "compared",
    "peers",
    "recovering",
];

/// Moves a member that was made of etcd's files from `new_member` into the directory of those files. The
/// caller holds the lock of the database.
pub(crate) fn open_window(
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
    [TIME_FILE, GIVEN_UP_FILE].iter().try_for_each(|name| remove(&member_dir.join(name)))?;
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
/// made a whole new member of etcd's files, and holds their lock.
pub(crate) fn discard_superseded(member_dir: &Path) -> Result<(), OpenError> {
    let traces = [RECORD_FILE, "identity", "state", KELSON_LOG_DIR];
    if !names(member_dir)?.iter().any(|name| traces.contains(&name.as_str())) {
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

/// Ends the window of a member that writes no log now, if it has one, and removes etcd's files. The caller
/// has read all of Kelson's files, and found them sound and current. Blocking.
///
/// # Errors
/// etcd runs, or a file cannot be removed.
pub fn close_window(member_dir: &Path) -> Result<(), OpenError> {
    let record = WindowRecord::read(member_dir)?;
    if !is_there(&member_dir.join(RECORD_FILE))? && !is_there(&member_dir.join(KELSON_LOG_DIR))? {
        return Ok(());
    }
    let snap = member_dir.join("snap");
    if !has_placeholder(member_dir)? {
        let locked = Database::open_locked(&snap.join("db"));
        if let Err(EtcdFileError::InUse { .. }) = locked {
            return Err(OpenError::Locked { path: member_dir.to_owned() });
        }
        place_placeholder(member_dir)?;
    }
    for name in names(&snap)? {
        if is_snapshot(&name) || is_draft(&name) {
            remove(&snap.join(name))?;
        }
    }
    let inode = inode(member_dir)?;
    let own = record.filter(|record| record.inode == inode);
    let log_dir = member_dir.join(own.map_or("wal".into(), |record| record.log_dir));
    let last = segments(&log_dir).unwrap_or_default().pop();
    if !matches!(last.map(|(path, _)| lock(&path)), Some(Err(EtcdFileError::InUse { .. }))) {
        for name in names(&log_dir)? {
            let is_segment = parse_log_name(name.trim_end_matches(".broken")).is_some();
            if is_segment || ["0.tmp", "1.tmp", super::log::DRAFT_FILE].contains(&name.as_str()) {
                remove(&log_dir.join(name))?;
            }
        }
        write_note(&log_dir)?;
    }
    for name in [crate::target::EXPORTED_FILE, TIME_FILE, RECORD_FILE] {
        remove(&member_dir.join(name))?;
    }
    sync_dir(member_dir)
}

pub(crate) fn inode(dir: &Path) -> Result<u64, OpenError> {
    Ok(fs::metadata(dir).map_err(|error| OpenError::unread("read", dir, error))?.ino())
}

/// Puts the stand-in in the place of `snap/db`, and locks it. The log must have a snapshot whose database is
/// on disk.
pub(super) fn place_stand_in(member_dir: &Path) -> Result<Database, EtcdFileError> {
    let draft = member_dir.join(STAND_IN_FILE);
    write_synced(&draft, &stand_in::bytes())?;
    let locked = Database::open_locked(&draft)?;
    rename(&draft, &member_dir.join("snap/db")).map(|()| locked)
}

/// Makes `snap/db` the database of the snapshot at its last entry, too.
pub(super) fn link_database(member_dir: &Path, index: u64) -> Result<(), EtcdFileError> {
    let snap = member_dir.join("snap");
    let draft = member_dir.join(DRAFT_FILE);
    let _may_be_missing = fs::remove_file(&draft);
    fs::hard_link(snap.join("db"), &draft)
        .map_err(|error| EtcdFileError::io("link", &draft, error))?;
    rename(&draft, &snap.join(database_name(index)))?;
    // The rename leaves it if an interrupted attempt has made the same link.
    let _may_be_missing = fs::remove_file(&draft);
    Ok(())
}

/// Writes the file that describes a snapshot. The next rename makes its name durable.
pub(super) fn write_description(
    member_dir: &Path,
    snapshot: &RaftSnapshot,
) -> Result<(), EtcdFileError> {
    let (name, description) = snapshot.file();
    write_synced(&member_dir.join("snap").join(name), &description)
}

pub(super) fn database_name(index: u64) -> String {
    format!("{index:016x}.snap.db")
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
    // An interrupted `link_database` may have left the database under this name.
    let _may_be_missing = fs::remove_file(&draft);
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
    write_description(member_dir, snapshot)?;
    let path = member_dir.join("snap").join(database_name(snapshot.metadata.index));
    rename(&draft, &path)?;
    Database::open_locked(&path).map(Some)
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
    let current = [snapshot.file().0, database_name(snapshot.metadata.index)];
    let names = list(&snap)?;
    let mut old = names.iter().filter(|name| is_snapshot(name) && !current.contains(name));
    old.try_for_each(|name| unlink(&snap.join(name)))
}

/// Whether etcd gives such a name to a file of a snapshot. An operator's copy has another.
fn is_snapshot(name: &str) -> bool {
    let (numbers, ending) = name.split_once('.').unwrap_or_default();
    let is_number = |text: &str| text.len() == 16 && u64::from_str_radix(text, 16).is_ok();
    numbers.split('-').all(is_number) && ["snap", "snap.db", "snap.broken"].contains(&ending)
}

/// The same for an unfinished file of etcd or Kelson.
fn is_draft(name: &str) -> bool {
    let number = name.strip_prefix("db.tmp.").or(name.strip_prefix("tmp"));
    let own = [DRAFT_FILE, PLACEHOLDER_FILE, STAND_IN_FILE].map(|path| path.strip_prefix("snap/"));
    number.is_some_and(|number| number.parse::<u64>().is_ok()) || own.contains(&Some(name))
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
