//! The state as a Raft snapshot of etcd: a database, and a description of the log position and the
//! members. A leader sends both to a member that is far behind, and `hand_back` writes them to disk.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use kelson_api::etcdserverpb::Member;
use serde_json::{Value, json};

use super::EtcdFileError;
use super::database::Database;
use super::import::{ImportPlan, Imported, pair_of, tables};
use super::record::{ConfState, RaftSnapshot, SnapshotMetadata};
use super::snapshot::{Buckets, SnapshotFile};
use crate::backend::disk_space;
use crate::backend::keys::{self, Tables, Tally};
use crate::base::types::{Fatal, HashChain, LogId};
use crate::mvcc::maintenance::StoreMaintenance;
use crate::mvcc::reader::Reader;
use crate::mvcc::view::StateView;
use crate::transfer::{ReceivedState, TransferError};

impl Reader {
    /// Everything applied so far, for a member of this cluster that runs etcd. Also returns the raft
    /// membership in it, so that the caller can check that it is the one of the members table.
    /// Blocking.
    ///
    /// # Errors
    /// The store was shut down, or cannot be read.
    pub fn raft_snapshot(&self) -> Result<(RaftSnapshot, bytes::Bytes, SnapshotFile), Fatal> {
        let mut view = StateView::for_etcd(&self.state)?;
        view.rows.marker = super::marker::load(&self.state.storage.state_dir.path)?;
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

    /// As [`Self::raft_snapshot`] without the database, and with the entry of the membership. Blocking.
    ///
    /// # Errors
    /// The store was shut down, or cannot be read.
    pub fn describe_for_etcd(&self) -> Result<(RaftSnapshot, (LogId, bytes::Bytes)), Fatal> {
        let tables = StateView::of(&self.state)?.tables;
        Ok((describe(&tables), tables.membership.unwrap_or_default()))
    }
}

impl StoreMaintenance {
    /// A file without a name on the disk of the state, for the database of an arriving snapshot.
    ///
    /// # Errors
    /// It cannot be made.
    pub fn scratch_file(&self) -> Result<ScratchFile, TransferError> {
        let dir = self.state.storage.state_dir.path.clone();
        let file = tempfile::tempfile_in(&dir).map_err(unusable)?;
        Ok(ScratchFile { dir, file })
    }

    /// Makes a state of the database that a leading etcd has sent. The database names no data
    /// directories, so only that of `own` is taken from the present state. Blocking.
    ///
    /// # Errors
    /// The database is damaged, or the state cannot be written.
    pub fn receive_database(
        &self,
        database: &Database,
        plan: &ImportPlan,
        own: u64,
    ) -> Result<ReceivedState, TransferError> {
        let metadata = database.metadata().map_err(unusable)?;
        let mut receiver = self.receive()?;
        let mut tally = Tally::default();
        let mut done = Imported::default();
        let mut marker = 0;
        let mut written = Ok(());
        let read = database.rows(|row| {
            let Some(pair) = pair_of(database, &row)? else {
                marker = row.key.main;
                return Ok(());
            };
            tally.add(&pair.0, &pair.1);
            done.revision = row.key.main;
            written = receiver.put(pair);
            written.clone().map_err(|_| EtcdFileError::Unanswerable("the state cannot be written"))
        });
        written.and(read.map_err(unusable))?;
        let tables = tables(database.path(), metadata, plan, marker, &mut done);
        let mut tables = tables.map_err(unusable)?;
        tables.uuids.extend(self.reader().storage_uuid(own).map(|uuid| (own, uuid)));
        keys::encode_tables(&tables).into_iter().try_for_each(|pair| receiver.put(pair))?;
        super::marker::save(&self.state.storage.state_dir.path, marker).map_err(unusable)?;
        let chain = HashChain::beginning(plan.applied.index);
        receiver.complete(plan.applied, chain, tally, done.revision, |_| ())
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
    /// Adds bytes. Blocking.
    ///
    /// # Errors
    /// The disk is nearly full, or fails.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), TransferError> {
        if !disk_space::has_room_to_copy(&self.dir) {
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
