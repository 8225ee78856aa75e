//! The state as a Raft snapshot of etcd: a database, and a description of the log position and the
//! members. A leader sends both to a member that is far behind, and `hand_back` writes them to
//! disk.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use kelson_api::etcdserverpb::Member;
use kelson_storage::hooks::{Tables, has_room_to_copy};
use kelson_storage::{Fatal, LogId, Reader, TransferError};
use serde_json::{Value, json};

use super::database::Database;
use super::record::{ConfState, RaftSnapshot, SnapshotMetadata};
use super::snapshot::{Buckets, SnapshotFile};

impl RaftSnapshot {
    /// Everything applied so far, for a member of this cluster that runs etcd. Also returns the raft
    /// membership in it, so that the caller can check that it is the one of the members table.
    /// Blocking.
    ///
    /// # Errors
    /// The store was shut down, or cannot be read.
    pub fn with_database(reader: &Reader) -> Result<(Self, bytes::Bytes, SnapshotFile), Fatal> {
        let view = reader.view_with_marker()?;
        let tables = &view.tables;
        let mut buckets = Buckets::new(tables);
        let version = tables.cluster_version.as_deref().unwrap_or_default();
        if let (true, Some(meta)) = (version.starts_with("3.5"), buckets.0.get_mut("meta")) {
            // It came with etcd 3.6.
            meta.remove(b"storageVersion".as_slice());
        }
        let snapshot = describe(tables);
        let membership = tables.membership.clone().unwrap_or_default().1;
        Ok((snapshot, membership, SnapshotFile::new(view, &buckets)?))
    }

    /// As [`Self::with_database`] without the database, and with the entry of the membership. Blocking.
    ///
    /// # Errors
    /// The store was shut down, or cannot be read.
    pub fn of(reader: &Reader) -> Result<(Self, (LogId, bytes::Bytes)), Fatal> {
        let tables = reader.tables()?;
        Ok((describe(&tables), tables.membership.unwrap_or_default()))
    }
}

fn unusable(error: impl ToString) -> TransferError {
    TransferError::Storage(error.to_string())
}

/// The database of an arriving snapshot. It disappears with the process.
pub struct ScratchFile {
    dir: PathBuf,
    file: File,
}

impl ScratchFile {
    /// A file without a name on the disk of a state.
    ///
    /// # Errors
    /// It cannot be made.
    pub fn beside(reader: &Reader) -> Result<Self, TransferError> {
        let dir = reader.state_dir().to_owned();
        let file = tempfile::tempfile_in(&dir).map_err(unusable)?;
        Ok(Self { dir, file })
    }

    /// Adds bytes. Blocking.
    ///
    /// # Errors
    /// The disk is nearly full, or fails.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), TransferError> {
        if !has_room_to_copy(&self.dir) {
            return Err(TransferError::NoSpace);
        }
        self.file.write_all(bytes).map_err(unusable)
    }

    /// Opens what was written.
    ///
    /// # Errors
    /// It is no database.
    pub fn into_database(self) -> Result<Database, TransferError> {
        Database::read(Path::new("the snapshot from etcd"), self.file).map_err(unusable)
    }
}

impl ConfState {
    /// The voters and the learners among these members, by ascending id.
    #[must_use]
    pub fn of(members: &[Member]) -> Self {
        let ids = |is_learner| {
            let chosen = members.iter().filter(|member| member.is_learner == is_learner);
            let mut ids: Vec<u64> = chosen.map(|member| member.id).collect();
            ids.sort_unstable();
            ids
        };
        Self { voters: ids(false), learners: ids(true) }
    }
}

/// The log position and the members of a state.
pub(super) fn describe(tables: &Tables) -> RaftSnapshot {
    let index = tables.applied.index;
    let term = tables.applied.term;
    let metadata = SnapshotMetadata { conf_state: ConfState::of(&tables.members), index, term };
    RaftSnapshot { data: v2_store(tables), metadata }
}

/// The JSON of etcd's old store, from which etcd 3.5 and 3.6 read the members and the cluster version.
fn v2_store(tables: &Tables) -> Vec<u8> {
    let members = tables.members.iter().map(|member| {
        let path = format!("/0/members/{:x}", member.id);
        let raft = json!({ "peerURLs": member.peer_ur_ls, "isLearner": member.is_learner });
        let published = json!({ "name": member.name, "clientURLs": member.client_ur_ls });
        let fields = [("raftAttributes", raft), ("attributes", published)];
        let fields = fields.map(|(name, json)| file(&format!("{path}/{name}"), &json.to_string()));
        folder(&path, fields)
    });
    let removed = tables.removed.iter().map(|id| file(&format!("/0/removed_members/{id:x}"), ""));
    let version = tables.cluster_version.iter().map(|version| file("/0/version", version));
    let lists = [folder("/0/members", members), folder("/0/removed_members", removed)];
    let root = folder("/", [folder("/0", lists.into_iter().chain(version)), folder("/1", [])]);
    json!({ "Root": root, "CurrentVersion": 2 }).to_string().into_bytes()
}

fn file(path: &str, value: &str) -> Value {
    json!({ "Path": path, "Value": value })
}

fn folder(path: &str, children: impl IntoIterator<Item = Value>) -> Value {
    let named = children.into_iter().map(|child| {
        let name = child["Path"].as_str().and_then(|path| path.rsplit('/').next());
        (name.unwrap_or_default().to_owned(), child)
    });
    json!({ "Path": path, "Children": named.collect::<serde_json::Map<_, _>>() })
}
