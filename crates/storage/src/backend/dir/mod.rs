//! The data directory: its lock, its identity file, and helpers that replace small files
//! atomically.
//!
//! The data directory is opened before the log and the state, and stays locked until the `DataDir`
//! is dropped. This module reads no records of the log or the state, and deletes no file that
//! Kelson did not create.

mod etcd;
mod files;
mod identity;

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::fs::flock;

use super::pin::{mount_root, names_file, pin};
use crate::base::access::Access;
use crate::base::error::{OpenError, is_bad_block};
pub use crate::base::foreign::is_foreign;
use crate::base::timeout::Timeout;
use etcd::move_log_into_place;
pub use etcd::{
    KELSON_LOG_DIR, NOTE_FILE, PLACEHOLDER, RECORD_FILE, has_etcd_log, has_etcd_snap,
    has_placeholder, log_dir, refuse_etcd,
};
use files::is_absent;
pub use files::{is_there, make_dir, names, replace_file, sync_dir};
pub use identity::{Identity, Owner, storage_uuid_in};
use identity::{IdentityFile, create, identity_path, read_identity, write_identity};

/// How long to wait for another process to release the lock. A forked child process also holds the
/// lock until it calls `exec`.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(1);
/// Pause between two attempts to get the lock.
const LOCK_RETRY: Duration = Duration::from_millis(10);

/// A locked data directory. No other process can use it until this is dropped.
#[derive(Debug)]
pub struct DataDir {
    member_dir: PathBuf,
    /// The path of the lock file, based on the path with which the directory was opened.
    lock_path: PathBuf,
    /// The open lock file. The kernel releases the lock whenever the process exits. The cell is
    /// empty for a copied directory that has no lock file. No member runs in such a directory, and
    /// only [`Self::claim`] creates the missing file.
    lock: OnceLock<File>,
    access: Access,
    /// The source path of the mount that contains the directory. Only `pinned` sets this field.
    mount_root: Option<String>,
    /// True if the log was in `wal.kelson`, not in `wal`, when the directory was locked or claimed.
    has_log_beside: AtomicBool,
    storage_uuid: [u8; 16],
    identity: parking_lot::Mutex<Option<Identity>>,
}

impl DataDir {
    /// Locks `data_dir` and reads its identity. Creates the directory with mode 0700 if it is
    /// missing. A new directory gets a random storage UUID.
    ///
    /// # Errors
    /// - `Locked` if another process uses the directory and does not release it within a second.
    /// - `ForeignData` if the directory has files of etcd.
    /// - `NewerVersion` or `Damaged` if the identity file cannot be used.
    ///
    /// Existing files stay unchanged in these cases.
    pub fn open(data_dir: &Path) -> Result<Self, OpenError> {
        refuse_etcd(&data_dir.join("member"))?;
        Self::lock(data_dir)
    }

    /// Like [`Self::open`], but does not refuse a directory with etcd's files. The caller must
    /// already have decided how to treat such files.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::open`], except `ForeignData`.
    pub fn lock(data_dir: &Path) -> Result<Self, OpenError> {
        let member_dir = data_dir.join("member");
        make_dir(data_dir)?;
        make_dir(&member_dir)?;
        let lock = lock(data_dir, create_lock(&member_dir, false)?, Access::Write)?;
        let identity = match read_identity(&member_dir)? {
            Some(read) => read,
            None => create(&member_dir)?,
        };
        let dir = Self::new(member_dir, lock.into(), identity, Access::Write)?;
        dir.claim()?;
        Ok(dir)
    }

    /// Locks a directory that has an identity file, and changes nothing in it. With
    /// [`Access::Write`], call [`Self::claim`] before the first write.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::open`], and `NoMember` if the directory has no member.
    pub fn inspect(data_dir: &Path, access: Access) -> Result<Self, OpenError> {
        let member_dir = data_dir.join("member");
        let path = member_dir.join("lock");
        let lock = match access.open(&path) {
            Ok(file) => lock(data_dir, file, access)?.into(),
            Err(error) if is_absent(&error) => OnceLock::new(),
            Err(error) => return Err(OpenError::io("open", &path, error)),
        };
        match (read_identity(&member_dir)?, Owner::of(data_dir)?) {
            (Some(identity), _) => Self::new(member_dir, lock, identity, access),
            (None, Owner::Lost(error)) => Err(error),
            (None, _) => Err(OpenError::NoMember { path: data_dir.to_owned() }),
        }
    }

    fn new(
        member_dir: PathBuf,
        lock: OnceLock<File>,
        (storage_uuid, identity): IdentityFile,
        access: Access,
    ) -> Result<Self, OpenError> {
        Ok(Self {
            lock_path: member_dir.join("lock"),
            has_log_beside: is_there(&member_dir.join(KELSON_LOG_DIR))?.into(),
            member_dir,
            lock,
            access,
            mount_root: None,
            storage_uuid,
            identity: identity.into(),
        })
    }

    /// Prepares the directory for writing. This may rename the directory of the log.
    ///
    /// # Errors
    /// The directory cannot be written, or another process has claimed it first.
    pub fn claim(&self) -> Result<(), OpenError> {
        assert_eq!(self.access, Access::Write, "the directory was locked for reading");
        if self.lock.get().is_none() {
            let file = lock(&self.member_dir, create_lock(&self.member_dir, true)?, Access::Write)?;
            self.lock.get_or_init(|| file);
        }
        move_log_into_place(&self.member_dir)?;
        let has_log_beside = is_there(&self.member_dir.join(KELSON_LOG_DIR))?;
        self.has_log_beside.store(has_log_beside, Ordering::Relaxed);
        // Sync the directory, because an earlier process may have exited after it renamed the
        // identity file but before it synced the directory.
        sync_dir(&self.member_dir)
    }

    /// Whether the directory was locked for reading or for writing.
    pub fn access(&self) -> Access {
        self.access
    }

    /// Pins the directory, so that all paths returned by this `DataDir` keep referring to it even
    /// if it is moved. The directory stays open until the process exits. Pinned paths go through
    /// `/proc/self/fd`, so messages that contain them must be passed through
    /// [`crate::with_real_paths`].
    ///
    /// # Errors
    /// The directory was replaced after it was locked.
    pub fn pinned(self) -> Result<Self, OpenError> {
        let pinned = pin(&self.member_dir).and_then(|dir| {
            match self.lock.get().map_or(Ok(true), |lock| names_file(&dir.join("lock"), lock))? {
                true => Ok(dir),
                false => Err(io::Error::other("it was replaced during the start")),
            }
        });
        let member_dir = pinned.map_err(|error| OpenError::io("open", &self.member_dir, error))?;
        Ok(Self { mount_root: mount_root(&member_dir), member_dir, ..self })
    }

    /// Returns true if the directory has been moved, replaced or emptied, so that the next start
    /// would find a different directory at the original path, or no log. Returns false if that
    /// cannot be proven.
    pub fn is_displaced(&self) -> bool {
        let is_named = self.lock.get().map(|lock| names_file(&self.lock_path, lock));
        // A bind mount follows its source, so inside a container only the mount table shows a move
        // on the host.
        let has_moved = |before: &String| {
            before != "/" && mount_root(&self.member_dir).is_some_and(|now| now != *before)
        };
        // Check for removed files explicitly, because writes to files that are already open would
        // still succeed.
        let is_removed = |path: &PathBuf| matches!(is_there(path), Ok(false));
        let is_emptied = [identity_path(&self.member_dir), self.wal_dir()].iter().any(is_removed);
        is_emptied
            || matches!(is_named, Some(Ok(false)))
            || self.mount_root.as_ref().is_some_and(has_moved)
    }

    /// Writes the placeholder `snap/db`, unless that file exists. Installers look for this file to
    /// distinguish an initialized member from an empty volume. The placeholder is not a valid
    /// database, so neither etcd nor a restore accepts it.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write_placeholder(&self) -> Result<(), OpenError> {
        let snap = self.member_dir.join("snap");
        if is_there(&snap.join("db"))? {
            return Ok(());
        }
        make_dir(&snap)?;
        replace_file(&snap.join("db"), PLACEHOLDER)
    }

    /// Returns the random UUID of this data directory. The UUID stays the same as long as the
    /// member retains its votes and the entries that it has acknowledged.
    pub fn storage_uuid(&self) -> [u8; 16] {
        self.storage_uuid
    }

    /// Replaces the UUID of a directory that has no log yet.
    pub fn set_storage_uuid(&mut self, storage_uuid: [u8; 16]) -> Result<(), OpenError> {
        write_identity(&self.member_dir, storage_uuid, self.identity())?;
        self.storage_uuid = storage_uuid;
        Ok(())
    }

    /// Directory of the Raft log.
    pub fn wal_dir(&self) -> PathBuf {
        let beside = self.member_dir.join(KELSON_LOG_DIR);
        // If the check fails, use the last known location. A guess could name a missing directory,
        // and opening the log would then create an empty log there.
        match beside.try_exists().unwrap_or(self.has_log_beside.load(Ordering::Relaxed)) {
            true => beside,
            false => self.member_dir.join("wal"),
        }
    }

    /// The directory that has all files of the member.
    pub fn member_dir(&self) -> &Path {
        &self.member_dir
    }

    /// Directory of the state.
    pub(crate) fn state_dir(&self) -> PathBuf {
        self.member_dir.join("state")
    }

    /// Like [`DataDir::lock`], but only for a directory that already has a member.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::inspect`].
    pub fn lock_existing(data_dir: &Path) -> Result<Self, OpenError> {
        let dir = Self::inspect(data_dir, Access::Write)?;
        dir.claim()?;
        Ok(dir)
    }

    /// The cluster and member that own the directory. `None` until `set_identity` was called once.
    pub fn identity(&self) -> Option<Identity> {
        *self.identity.lock()
    }

    /// Records the cluster and member that own the directory. The identity is durable when this
    /// returns.
    ///
    /// # Errors
    /// `Io` if the file cannot be written.
    pub fn set_identity(&self, identity: Identity) -> Result<(), OpenError> {
        let mut held = self.identity.lock();
        write_identity(&self.member_dir, self.storage_uuid, Some(identity))?;
        *held = Some(identity);
        Ok(())
    }
}

/// Locks a data directory without reading its identity file, which may be damaged or unreadable.
/// The lock is held until the returned file is dropped. Returns `None` if the lock file is missing
/// or on a bad block, because no member can run without that file.
///
/// # Errors
/// Another process uses the directory, or the lock file cannot be opened for another reason.
pub fn lock_unread(data_dir: &Path) -> Result<Option<File>, OpenError> {
    let path = data_dir.join("member/lock");
    match Access::Write.open(&path) {
        Ok(file) => lock(data_dir, file, Access::Write).map(Some),
        Err(error) if is_absent(&error) || is_bad_block(&error) => Ok(None),
        Err(error) => Err(OpenError::io("open", &path, error)),
    }
}

fn create_lock(member_dir: &Path, must_be_new: bool) -> Result<File, OpenError> {
    let path = member_dir.join("lock");
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).create_new(must_be_new).truncate(false).mode(0o600);
    options.open(&path).map_err(|error| OpenError::io("open", &path, error))
}

fn lock(data_dir: &Path, file: File, access: Access) -> Result<File, OpenError> {
    let mut timeout = Timeout::new(LOCK_WAIT_MAX, LOCK_RETRY);
    loop {
        match flock(&file, access.lock()) {
            Ok(()) => return Ok(file),
            Err(rustix::io::Errno::WOULDBLOCK) if !timeout.is_over() => {
                std::thread::sleep(LOCK_RETRY);
            }
            Err(rustix::io::Errno::WOULDBLOCK) => {
                return Err(OpenError::Locked { path: data_dir.to_owned() });
            }
            Err(error) => return Err(OpenError::io("lock", data_dir, error.into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const IDENTITY: Identity = Identity { cluster_id: 0xcdf8_181e_3258_6a7c, member_id: 7 };

    fn refusal(data_dir: &Path) -> String {
        DataDir::open(data_dir).expect_err("must refuse").to_string()
    }

    #[test]
    fn a_new_directory_keeps_its_uuid_and_identity() {
        let temp = tempfile::tempdir().expect("temporary directory");
        let data_dir = temp.path().join("default.etcd");
        let first = DataDir::open(&data_dir).expect("creates");
        assert_eq!(first.identity(), None);
        let uuid = first.storage_uuid();
        assert_ne!(uuid, [0; 16]);
        first.set_identity(IDENTITY).expect("writes");
        assert_eq!(first.identity(), Some(IDENTITY));
        drop(first);
        let second = DataDir::open(&data_dir).expect("opens again");
        assert_eq!((second.storage_uuid(), second.identity()), (uuid, Some(IDENTITY)));
        use std::os::unix::fs::PermissionsExt;
        let mode = fs::metadata(&data_dir).expect("exists").permissions().mode();
        assert_eq!(mode & 0o777, 0o700);
    }

    #[test]
    fn the_error_for_a_locked_directory_names_it() {
        let temp = tempfile::tempdir().expect("temporary directory");
        let _first = DataDir::open(temp.path()).expect("opens");
        let refusal = refusal(temp.path());
        assert!(refusal.contains(&temp.path().display().to_string()), "{refusal}");
        assert!(refusal.contains("another process"), "{refusal}");
    }

    /// A member that restarts at once may find its directory still locked by its former process.
    #[test]
    fn a_user_that_leaves_is_waited_for() {
        let temp = tempfile::tempdir().expect("temporary directory");
        let first = DataDir::open(temp.path()).expect("opens");
        std::thread::scope(|scope| {
            scope.spawn(move || {
                std::thread::sleep(LOCK_WAIT_MAX / 5);
                drop(first);
            });
            DataDir::open(temp.path()).expect("opens in time");
        });
    }

    #[test]
    fn etcd_data_is_refused_and_left_alone() {
        for file in ["snap/db", "wal/0000000000000000-0000000000000000.wal"] {
            let temp = tempfile::tempdir().expect("temporary directory");
            let file = temp.path().join("member").join(file);
            fs::create_dir_all(file.parent().expect("has one")).expect("creates");
            fs::write(&file, b"etcd").expect("writes");
            assert!(refusal(temp.path()).contains("etcd"));
            assert_eq!(fs::read(&file).expect("still there"), b"etcd");
            let left: Vec<_> = fs::read_dir(temp.path().join("member")).expect("lists").collect();
            assert_eq!(left.len(), 1, "nothing was added");
        }
    }

    #[test]
    fn newer_and_damaged_identities_are_refused() {
        let temp = tempfile::tempdir().expect("temporary directory");
        drop(DataDir::open(temp.path()).expect("creates"));
        let path = temp.path().join("member/identity");
        let good = fs::read_to_string(&path).expect("reads");
        fs::write(&path, good.replace("format 1", "format 2")).expect("writes");
        assert!(refusal(temp.path()).contains("checksum"), "a flipped bit");
        fs::write(&path, "kelson member\nformat 2\nanything\n").expect("writes");
        assert!(refusal(temp.path()).contains("newer"));
        for at in 0..good.len() {
            let mut bytes = good.clone().into_bytes();
            bytes[at] ^= 1;
            fs::write(&path, &bytes).expect("writes");
            refusal(temp.path());
        }
        for len in 0..good.len() {
            fs::write(&path, &good[..len]).expect("writes");
            refusal(temp.path());
        }
    }

    #[test]
    fn data_without_an_identity_is_refused() {
        let temp = tempfile::tempdir().expect("temporary directory");
        drop(DataDir::open(temp.path()).expect("creates"));
        fs::create_dir_all(temp.path().join("member/wal")).expect("creates");
        fs::write(temp.path().join("member/wal/1.wal"), b"x").expect("writes");
        fs::remove_file(temp.path().join("member/identity")).expect("removes");
        assert!(refusal(temp.path()).contains("identity"));
    }
}
