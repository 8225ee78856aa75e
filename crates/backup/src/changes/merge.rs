//! Makes a snapshot file of a recovery point: the rows of a backup, and those of the changes after
//! it.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kelson_api::Message;
use kelson_api::mvccpb::KeyValue;
use kelson_etcd_files::{Database, DatabaseMetadata, EtcdFileError, SnapshotWriter};
use kelson_storage::{AuthRows, LeaseRow, LeaseTimes, RevisionKey, Row, TableChange, TableOp};

use super::block::{Block, ChangedRow};
use super::point::RecoveryPoint;
use crate::AfterBytes;
use crate::error::BackupError;
use crate::repository::Repository;
use crate::verification::decompress;

/// TTL of a lease that was granted and ended between two blocks of format version 1, so that only its keys are known.
/// Unit: seconds.
const SHORT_TTL: i64 = 60;

impl RecoveryPoint<'_> {
    /// Writes the snapshot into a directory. Returns its path, and its SHA-256 in hexadecimal digits: it is
    /// the same on each machine. `after` is called with the number of bytes after each step. Blocking.
    ///
    /// # Errors
    /// A file is damaged or cannot be read or written, or an error of `after`.
    pub fn write(
        &self,
        repository: &Repository,
        dir: &Path,
        after: AfterBytes<'_>,
    ) -> Result<(PathBuf, String), BackupError> {
        let base = dir.join("backup.db");
        decompress(repository, self.base, &base, &mut *after)?;
        self.merge(repository, &base, after)
    }

    /// Like [`Self::write`], if the backup is decompressed already. The snapshot takes its place in its
    /// directory.
    pub(crate) fn merge(
        &self,
        repository: &Repository,
        base: &Path,
        after: AfterBytes<'_>,
    ) -> Result<(PathBuf, String), BackupError> {
        let path = base.with_file_name("snapshot.db");
        let data_file = repository.data_file(self.base);
        let failed = |error| BackupError::content(&data_file, error);
        let database = Database::open(base).map_err(failed)?;
        let mut writer = SnapshotWriter::create(&path).map_err(failed)?;
        let copied = database.for_each_row(|row| {
            after(row.kv.len() as u64).map_err(|source| EtcdFileError::Io {
                doing: "read",
                path: base.to_owned(),
                source,
            })?;
            writer.add(row)
        });
        copied.map_err(failed)?;
        let metadata = database.metadata().map_err(failed)?;
        let mut tables = Tables::new(metadata);
        let target = self.position();
        let is_rough = self.has_rough_tables();
        self.for_each_block(repository, |name, mut block, reached| {
            let new = reached.revision + 1..=target.revision;
            tables.grant(&block);
            let is_new =
                |change: &TableChange| reached < change.position() && change.position() <= target;
            for change in std::mem::take(&mut block.tables).into_iter().filter(is_new) {
                let unknown =
                    || BackupError::damaged(name, "a later version of Kelson has written it");
                tables.change(change.op.ok_or_else(unknown)?);
            }
            for row in block.rows.iter().filter(|row| new.contains(&row.revision)) {
                if is_rough {
                    tables.follow(row).map_err(|reason| BackupError::damaged(name, reason))?;
                }
                if !row.tombstone {
                    // No alarm lets a put through, so they had all ended.
                    tables.metadata.alarms.clear();
                }
                writer.add(stored(row)).map_err(|error| BackupError::content(name, error))?;
                after(row.kv.len() as u64).map_err(BackupError::io("read", name))?;
            }
            if block.to() <= target {
                tables.end(block);
            }
            Ok(())
        })?;
        let digest = writer.finish(tables.finish()).map_err(failed)?;
        fs::remove_file(base).map_err(BackupError::io("remove", base))?;
        Ok((path, hex::encode(digest)))
    }
}

fn stored(row: &ChangedRow) -> Row {
    let key = RevisionKey { main: row.revision, sub: row.sub };
    Row { key, tombstone: row.tombstone, kv: row.kv.clone() }
}

/// Adds or replaces a row in a table that is sorted by name.
fn put<T>(table: &mut Vec<T>, row: T, name: impl Fn(&T) -> &Bytes) {
    match table.binary_search_by(|other| name(other).cmp(name(&row))) {
        Ok(index) => table[index] = row,
        Err(index) => table.insert(index, row),
    }
}

/// Everything except the rows.
struct Tables {
    metadata: DatabaseMetadata,
    leases: BTreeMap<i64, LeaseRow>,
    /// Changed keys whose lease is not known, by key.
    orphans: HashMap<Bytes, i64>,
}

impl Tables {
    fn new(mut metadata: DatabaseMetadata) -> Self {
        let leases = std::mem::take(&mut metadata.leases);
        let leases = leases.into_iter().map(|lease| (lease.id, lease)).collect();
        Self { metadata, leases, orphans: HashMap::new() }
    }

    fn change(&mut self, op: TableOp) {
        let auth = &mut self.metadata.auth;
        match op {
            TableOp::LeasePut(LeaseTimes { id, ttl, remaining_ttl }) => {
                self.leases.insert(id, LeaseRow { id, ttl, remaining_ttl });
            }
            TableOp::LeaseRemove(id) => drop(self.leases.remove(&id)),
            TableOp::UserPut(user) => put(&mut auth.users, user, |user| &user.name),
            TableOp::UserRemove(name) => auth.users.retain(|user| user.name != name),
            TableOp::RolePut(role) => put(&mut auth.roles, role, |role| &role.name),
            TableOp::RoleRemove(name) => auth.roles.retain(|role| role.name != name),
            TableOp::AuthEnabled(is_enabled) => auth.enabled = Some(is_enabled),
            TableOp::AuthRevision(revision) => auth.revision = Some(revision),
        }
    }

    /// Adds the leases of a block of format version 1. They may be needed in the middle of it.
    fn grant(&mut self, block: &Block) {
        for lease in block.leases.iter().flat_map(|leases| &leases.granted) {
            let row = LeaseRow { id: lease.id, ttl: lease.ttl, remaining_ttl: 0 };
            self.leases.insert(lease.id, row);
        }
    }

    fn follow(&mut self, row: &ChangedRow) -> Result<(), &'static str> {
        let kv = KeyValue::decode(row.kv.clone()).map_err(|_| "a row is not a key-value record")?;
        if kv.lease != 0 && !row.tombstone && !self.leases.contains_key(&kv.lease) {
            self.orphans.insert(kv.key, kv.lease);
        } else {
            self.orphans.remove(&kv.key);
        }
        Ok(())
    }

    /// Brings everything to the end of a block.
    fn end(&mut self, block: Block) {
        if let Some(changes) = block.leases {
            let granted: HashSet<i64> = changes.granted.iter().map(|lease| lease.id).collect();
            let ended: HashSet<i64> = changes.ended.into_iter().collect();
            self.leases.retain(|id, _| {
                granted.contains(id) || !changes.is_complete && !ended.contains(id)
            });
        }
        if let Some(users) = block.users {
            self.metadata.auth = AuthRows {
                enabled: Some(users.is_enabled),
                revision: Some(users.revision),
                users: users.users,
                roles: users.roles,
            };
        }
        if block.compacted >= 0 {
            let scheduled = &mut self.metadata.compactions.scheduled;
            *scheduled = (*scheduled).max(Some(block.compacted));
        }
    }

    fn finish(self) -> DatabaseMetadata {
        let Self { mut metadata, mut leases, orphans } = self;
        for id in orphans.into_values() {
            leases.entry(id).or_insert(LeaseRow { id, ttl: SHORT_TTL, remaining_ttl: 0 });
        }
        metadata.leases = leases.into_values().collect();
        metadata
    }
}
