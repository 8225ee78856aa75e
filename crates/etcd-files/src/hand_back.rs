//! Converts the data directory of a stopped member into an etcd data directory for the same member
//! of the same cluster, including its vote and its whole log.
//!
//! etcd's files are built in `member/export.part`. The member remains a Kelson member until the
//! file `moving` is written there. The two logs are swapped last, so that etcd cannot start on a
//! mixture of both sets of files. If the move is interrupted, the next start of Kelson or another
//! export completes it.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use kelson_api::Message;
use kelson_storage::hooks::{
    KELSON_LOG_DIR, exchange, has_etcd_log, is_there, make_dir, replace_file, storage_uuid_in,
    sync_dir,
};
use kelson_storage::{Identity, OpenError};

use super::notes::Note;
use super::record::{CRC, ENTRY, METADATA, SNAPSHOT, STATE, file_of};
use super::record::{HardState, Metadata, RaftEntry, RaftSnapshot, SnapshotMark};
use super::snapshot::SnapshotFile;
use super::target::{EXPORTED_FILE, gather_kept};
use super::window::close_window;

/// Directory in `member` in which etcd's files are built.
const PART_DIR: &str = "export.part";
/// File in that directory with the name of the directory to which Kelson's files go.
const MOVING_FILE: &str = "moving";
const ASIDE_DIR: &str = "member.kelson";

/// What a member has promised.
pub struct HandedBack {
    /// Ids of the member and of the cluster.
    pub identity: Identity,
    /// Its current term.
    pub term: u64,
    /// The member that has its vote in this term.
    pub vote: u64,
    /// The description of the state.
    pub snapshot: RaftSnapshot,
    /// The state.
    pub database: SnapshotFile,
    /// The log after the state.
    pub entries: Vec<RaftEntry>,
}

impl HandedBack {
    /// The size of etcd's database when it has applied the entries. A page may stay half empty.
    #[must_use]
    pub fn database_bytes(&self) -> u64 {
        let entries: usize = self.entries.iter().map(Message::encoded_len).sum();
        self.database.total_bytes + 2 * entries as u64
    }
}

/// Writes etcd's files beside Kelson's, and decides that they take their place. The caller holds the
/// lock of the directory, and calls [`finish_hand_back`] when it has closed all files. Blocking.
///
/// # Errors
/// A file cannot be written. The member is unchanged.
pub fn prepare_hand_back(data_dir: &Path, member: HandedBack) -> Result<(), OpenError> {
    let member_dir = data_dir.join("member");
    let storage_uuid = storage_uuid_in(&member_dir)?;
    let part = member_dir.join(PART_DIR);
    let remove = || fs::remove_dir_all(&part).map_err(|e| OpenError::io("remove", &part, e));
    if is_there(&part)? {
        remove()?;
    }
    let written = write_member(&part, member, &storage_uuid);
    if let Err(error) = written.and_then(|()| close_window(&member_dir)) {
        // On a full disk, the member needs the space.
        remove().ok();
        return Err(error);
    }
    let mut name = ASIDE_DIR.to_owned();
    for number in 2.. {
        if !is_there(&member_dir.join(&name))? {
            break;
        }
        name = format!("{ASIDE_DIR}.{number}");
    }
    replace_file(&member_dir.join(EXPORTED_FILE), b"")?;
    replace_file(&part.join(MOVING_FILE), name.as_bytes())
}

/// Writes etcd's directories `snap` and `wal` in `part`. `storage_uuid` is empty for a new member.
pub(super) fn write_member(
    part: &Path,
    member: HandedBack,
    storage_uuid: &[u8],
) -> Result<(), OpenError> {
    let HandedBack { identity, term, vote, snapshot, database, entries } = member;
    let snap = part.join("snap");
    let wal = part.join("wal");
    make_dir(part)?;
    // Without their parents: an interrupted command removes `part`, which must then stay away.
    for dir in [&snap, &wal] {
        let made = DirBuilder::new().mode(0o700).create(dir);
        made.map_err(|error| OpenError::io("create directory", dir, error))?;
    }
    write_file(&snap.join("db"), database.chunks)?;
    let whole = |bytes: Vec<u8>| std::iter::once(Ok(bytes.into()));
    let (name, file) = snapshot.file();
    write_file(&snap.join(name), whole(file))?;
    let Identity { cluster_id, member_id } = identity;
    let head = [
        (CRC, Vec::new()),
        (
            METADATA,
            Metadata { member_id, cluster_id, storage_uuid: storage_uuid.to_vec() }.encode_to_vec(),
        ),
        (SNAPSHOT, SnapshotMark::default().encode_to_vec()),
        snapshot.mark(),
    ];
    let entries = entries.into_iter().map(|entry| (ENTRY, entry.encode_to_vec()));
    let state = (STATE, HardState { term, vote, commit: snapshot.metadata.index }.encode_to_vec());
    let log = file_of(head.into_iter().chain(entries).chain([state]));
    write_file(&wal.join("0000000000000000-0000000000000000.wal"), whole(log))?;
    [&snap, &wal, part].into_iter().try_for_each(sync_dir)
}

fn write_file(
    path: &Path,
    chunks: impl Iterator<Item = std::io::Result<bytes::Bytes>>,
) -> Result<(), OpenError> {
    let failed = |error| OpenError::io("write", path, error);
    let mut options = OpenOptions::new();
    let file = options.write(true).create_new(true).mode(0o600).open(PathBuf::from(path));
    let mut file = file.map_err(failed)?;
    for chunk in chunks {
        file.write_all(&chunk.map_err(failed)?).map_err(failed)?;
    }
    file.sync_all().map_err(failed)
}

/// Whether [`finish_hand_back`] has work to do.
pub(super) fn is_handing_back(data_dir: &Path) -> Result<bool, OpenError> {
    is_there(&data_dir.join("member").join(PART_DIR).join(MOVING_FILE))
}

/// Puts prepared files of etcd in place, if there are any. Each step is skipped if an earlier attempt
/// has done it. Returns the directory that has Kelson's files now.
///
/// # Errors
/// A file cannot be moved. The next call goes on there.
pub fn finish_hand_back(data_dir: &Path) -> Result<Option<PathBuf>, OpenError> {
    let member = data_dir.join("member");
    let part = member.join(PART_DIR);
    let moving = part.join(MOVING_FILE);
    if !is_there(&moving)? {
        return Ok(None);
    }
    let name = fs::read_to_string(&moving).map_err(|e| OpenError::unread("read", &moving, e))?;
    let aside = member.join(name);
    make_dir(&aside)?;
    let rename = |from: PathBuf, to: PathBuf| {
        fs::rename(&from, to).map_err(|error| OpenError::io("rename", &from, error))?;
        [&aside, &part, &member].into_iter().try_for_each(|dir| sync_dir(dir))
    };
    let set_aside = |name: &str| match is_there(&member.join(name))? {
        true => rename(member.join(name), aside.join(name)),
        false => Ok(()),
    };
    if is_there(&part.join("snap"))? {
        ["snap", Note::Compared.file(), Note::Quota.file(), "state", KELSON_LOG_DIR, "identity"]
            .into_iter()
            .try_for_each(set_aside)?;
        rename(part.join("snap"), member.join("snap"))?;
    }
    let wal = member.join("wal");
    let new_wal = part.join("wal");
    // etcd refuses a `wal` with Kelson's files. Without any, it would start as a new member.
    if has_etcd_log(&new_wal)? && !(is_there(&wal)? && exchange(&new_wal, &wal)?) {
        set_aside("wal")?;
        rename(new_wal.clone(), wal)?;
    }
    if is_there(&new_wal)? {
        rename(new_wal, aside.join("wal"))?;
    }
    gather_kept(data_dir, &aside);
    fs::remove_dir_all(&part).map_err(|error| OpenError::io("remove", &part, error))?;
    sync_dir(&member)?;
    Ok(Some(aside))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The files after each step of the move. Kelson's contain "k", and etcd's "e".
    #[test]
    fn a_move_goes_on_after_each_step() {
        const LOG: &str = "0000000000000000-0000000000000000.wal";
        let steps = [
            ("state", "member.kelson/state"),
            ("identity", "member.kelson/identity"),
            ("export.part/snap", "snap"),
            ("wal", "member.kelson/wal"),
            ("export.part/wal", "wal"),
        ];
        for (done, is_exchanged) in (0..=steps.len()).map(|done| (done, false)).chain([(3, true)]) {
            let temp = tempfile::tempdir().expect("a directory");
            let member = temp.path().join("member");
            let etcds_log = format!("export.part/wal/{LOG}");
            for (file, text) in [
                ("identity", "k"),
                ("state/db", "k"),
                ("wal/1.log", "k"),
                ("export.part/snap/db", "e"),
                (&etcds_log, "e"),
                ("export.part/moving", ASIDE_DIR),
            ] {
                let path = member.join(file);
                fs::create_dir_all(path.parent().expect("in a folder")).expect("creates");
                fs::write(path, text).expect("writes");
            }
            fs::create_dir(member.join(ASIDE_DIR)).expect("creates");
            for (from, to) in &steps[..done] {
                fs::rename(member.join(from), member.join(to)).expect("renames");
            }
            if is_exchanged {
                exchange(&member.join("wal"), &member.join("export.part/wal")).expect("works");
            }
            let aside = finish_hand_back(temp.path()).expect("goes on").expect("was prepared");
            let read = |path: PathBuf| fs::read_to_string(path).expect("is there");
            assert_eq!(read(member.join("snap/db")) + &read(member.join("wal").join(LOG)), "ee");
            let kelsons = ["identity", "state/db", "wal/1.log"].map(|file| read(aside.join(file)));
            assert_eq!(kelsons.concat(), "kkk", "after {done} steps");
            assert_eq!(finish_hand_back(temp.path()).expect("is done"), None);
        }
    }
}
