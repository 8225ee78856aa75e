//! Exports the state as a data directory with which etcd can start. The database is a snapshot file
//! that lists the members of the new cluster. The log is empty, and begins after a Raft snapshot
//! with one entry per member, as after a restore. The directory is built under a temporary name and
//! renamed when it is complete.

use std::fs::{self, File};
use std::path::Path;

use kelson_api::etcdserverpb::Member;
use kelson_storage::hooks::{Tables, is_there, make_dir, sync_dir};
use kelson_storage::{Fatal, Identity, LogId, OpenError, Reader};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use super::hand_back::{HandedBack, write_member};
use super::raft_snapshot::describe;
use super::snapshot::{Buckets, SnapshotFile};

/// Name of the directory while it is built.
pub const EXPORT_PART_DIR: &str = "export.part";

/// Releases of etcd for which a directory can be created.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum EtcdVersion {
    /// 3.4 and 3.5, which have no storage version.
    V3_5,
    /// 3.6.
    V3_6,
    /// 3.7.
    #[default]
    V3_7,
}

impl EtcdVersion {
    /// The cluster version, and the storage version if the release has one.
    pub(crate) fn texts(self) -> (&'static str, Option<&'static str>) {
        match self {
            Self::V3_5 => ("3.5.0", None),
            Self::V3_6 => ("3.6.0", Some("3.6.0")),
            Self::V3_7 => ("3.7.0", Some("3.7.0")),
        }
    }
}

/// The member and the cluster for which a directory is created.
#[derive(Clone, Debug)]
pub struct NewClusterSpec {
    /// Ids of the member and of the cluster.
    pub identity: Identity,
    /// All members of the new cluster.
    pub members: Vec<Member>,
    /// The target release of etcd.
    pub version: EtcdVersion,
}

impl NewClusterSpec {
    /// The last log entry that the database includes.
    pub(crate) fn applied(&self) -> LogId {
        LogId { term: 1, index: self.members.len() as u64 }
    }
}

/// The database file for a member of a new etcd cluster, with everything applied so far.
/// Blocking.
///
/// # Errors
/// The store was shut down.
fn exported(reader: &Reader, new_cluster: &NewClusterSpec) -> Result<SnapshotFile, Fatal> {
    let mut view = reader.view()?;
    let (cluster, storage) = new_cluster.version.texts();
    view.tables.applied = new_cluster.applied();
    view.tables.members = new_cluster.members.clone();
    view.tables.removed.clear();
    view.tables.cluster_version = Some(cluster.to_owned());
    let mut buckets = Buckets::new(&view.tables);
    if let (None, Some(meta)) = (storage, buckets.0.get_mut("meta")) {
        meta.remove(b"storageVersion".as_slice());
    }
    SnapshotFile::new(view, &buckets)
}

/// Writes a data directory for etcd with everything that the reader sees. Removes what an
/// interrupted export has left in the target. `check` gets the size of the database in bytes before anything is
/// written, and its result is returned. Blocking.
///
/// # Errors
/// That of `check`; or the target is not empty or cannot be written, or the state cannot be read.
pub fn export<T, E: From<OpenError>>(
    reader: &Reader,
    new_cluster: &NewClusterSpec,
    target: &Path,
    check: impl FnOnce(u64) -> Result<T, E>,
) -> Result<T, E> {
    let is_free = fs::read_dir(target).is_ok_and(|mut entries| {
        entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == EXPORT_PART_DIR))
    });
    if target.exists() && !is_free {
        return Err(OpenError::NotEmpty { path: target.to_owned() }.into());
    }
    let database = exported(reader, new_cluster).map_err(OpenError::from)?;
    let checked = check(database.total_bytes)?;
    make_dir(target)?;
    let part = target.join(EXPORT_PART_DIR);
    // Held until the end, so that no other export takes this part for a leftover.
    let _lock = lock(target, &part)?;
    if is_there(&part)? {
        fs::remove_dir_all(&part).map_err(|error| OpenError::io("remove", &part, error))?;
    }
    let written = write(database, new_cluster, &part).and_then(|()| {
        let member = target.join("member");
        fs::rename(&part, &member).map_err(|error| OpenError::io("rename", &part, error))?;
        sync_dir(target)
    });
    if written.is_err()
        && part.exists()
        && let Err(error) = fs::remove_dir_all(&part)
    {
        tracing::warn!(path = %part.display(), %error, "cannot remove a part");
    }
    written?;
    Ok(checked)
}

/// Locks the target. Refuses it if another export is filling it.
fn lock(target: &Path, part: &Path) -> Result<File, OpenError> {
    let dir = File::open(target).map_err(|error| OpenError::io("open", target, error))?;
    match flock(&dir, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(dir),
        // Some file systems cannot lock a directory. There, an existing part may belong to a
        // running export.
        Err(error) if error != Errno::WOULDBLOCK && !is_there(part)? => Ok(dir),
        Err(_) => Err(OpenError::NotEmpty { path: target.to_owned() }),
    }
}

/// The snapshot makes a leader send its database to a new member. With only a log, it would send that,
/// and the new member would lack all keys.
fn write(
    database: SnapshotFile,
    new_cluster: &NewClusterSpec,
    member_dir: &Path,
) -> Result<(), OpenError> {
    let applied = new_cluster.applied();
    let members = new_cluster.members.clone();
    // Without a cluster version, because etcd 3.4 would refuse that of 3.5.
    let snapshot = describe(&Tables { applied, members, ..Tables::default() });
    let identity = new_cluster.identity;
    let term = applied.term;
    let vote = identity.member_id;
    let member = HandedBack { identity, term, vote, snapshot, database, entries: Vec::new() };
    write_member(member_dir, member, &[])?;
    sync_dir(member_dir)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_storage::log::DurableIndex;
    use kelson_storage::{Options, open};

    #[test]
    fn a_leftover_is_replaced_unless_it_is_in_use() {
        let temp = tempfile::tempdir().expect("a directory");
        let (durable, _publisher) = DurableIndex::manual(u64::MAX);
        let options = Options::new(temp.path().join("data"));
        let (store, reader) = open(&options, durable).expect("creates");
        let new_cluster = NewClusterSpec {
            identity: Identity { cluster_id: 1, member_id: 2 },
            members: vec![Member { id: 2, ..Member::default() }],
            version: EtcdVersion::default(),
        };
        let target = temp.path().join("etcd");
        let part = target.join(EXPORT_PART_DIR);
        fs::create_dir_all(part.join("snap")).expect("creates");
        fs::write(part.join("snap/db"), "half of it").expect("writes");
        let other = lock(&target, &part).expect("nobody else uses it");
        let refused = export(&reader, &new_cluster, &target, |_| Ok::<_, OpenError>(()))
            .expect_err("another export runs");
        assert!(matches!(refused, OpenError::NotEmpty { .. }), "{refused}");
        assert!(part.join("snap/db").exists(), "left alone");
        drop(other);
        export(&reader, &new_cluster, &target, |_| Ok::<_, OpenError>(())).expect("exports");
        assert!(target.join("member/snap/db").exists() && !part.exists());
        store.shutdown();
    }
}
