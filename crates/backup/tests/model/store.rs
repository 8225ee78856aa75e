//! A real store without Raft, and a simple model of what it holds.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kelson_api::Message;
use kelson_api::command::Command;
use kelson_api::command::command::Op;
use kelson_api::mvccpb::KeyValue;
use kelson_etcd_files::{Database, EtcdFileError, ImportPlan, SnapshotFile, import};
use kelson_storage::log::{DurableIndex, DurableIndexPublisher};
use kelson_storage::{DataDir, LogId, Options, Reader, Store};

/// What a client could find.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct State {
    /// A checksum of each value, and its lease.
    pub(crate) keys: BTreeMap<Bytes, (u64, i64)>,
    /// The TTL of each lease.
    pub(crate) leases: BTreeMap<i64, i64>,
    pub(crate) users: BTreeSet<Bytes>,
    pub(crate) roles: BTreeSet<Bytes>,
}

fn checksum(value: &[u8]) -> u64 {
    value
        .iter()
        .take(16)
        .fold(value.len() as u64, |sum, byte| sum.wrapping_mul(257) ^ u64::from(*byte))
}

impl State {
    /// Returns whether the command makes a revision.
    pub(crate) fn apply(&mut self, op: &Op) -> bool {
        let count = self.keys.len();
        let name = |name: &String| Bytes::from(name.clone());
        match op {
            Op::Put(put) => {
                _ = self.keys.insert(put.key.clone(), (checksum(&put.value), put.lease))
            }
            Op::DeleteRange(delete) => _ = self.keys.remove(&delete.key),
            Op::LeaseGrant(grant) => _ = self.leases.insert(grant.id, grant.ttl),
            Op::LeaseRevoke(revoke) => {
                self.leases.remove(&revoke.id);
                self.keys.retain(|_, (_, lease)| *lease != revoke.id);
            }
            Op::UserAdd(user) => _ = self.users.insert(name(&user.name)),
            Op::UserDelete(user) => _ = self.users.remove(&name(&user.name)),
            Op::RoleAdd(role) => _ = self.roles.insert(name(&role.name)),
            Op::RoleDelete(role) => _ = self.roles.remove(&name(&role.role)),
            _ => {}
        }
        matches!(op, Op::Put(_)) || self.keys.len() != count
    }

    /// Reads a snapshot file.
    pub(crate) fn read(path: &Path) -> Self {
        let database = Database::open(path).expect("a snapshot");
        let metadata = database.metadata().expect("its tables");
        let mut keys = BTreeMap::new();
        let read = database.for_each_row::<EtcdFileError>(|row| {
            let kv = KeyValue::decode(row.kv).expect("a row");
            match row.tombstone {
                true => keys.remove(&kv.key),
                false => keys.insert(kv.key, (checksum(&kv.value), kv.lease)),
            };
            Ok(())
        });
        read.expect("its rows");
        Self {
            keys,
            leases: metadata.leases.iter().map(|lease| (lease.id, lease.ttl)).collect(),
            users: metadata.auth.users.into_iter().map(|user| user.name).collect(),
            roles: metadata.auth.roles.into_iter().map(|role| role.name).collect(),
        }
    }
}

/// An open store.
pub(crate) struct Disk {
    pub(crate) dir: PathBuf,
    pub(crate) reader: Reader,
    store: Store,
    _log: DurableIndexPublisher,
}

impl Disk {
    pub(crate) fn open(dir: PathBuf) -> Self {
        fs::create_dir_all(dir.join("member")).expect("a directory");
        let (durable, log) = DurableIndex::manual(u64::MAX);
        let options = Options { compaction_sleep: Duration::ZERO, ..Options::new(&dir) };
        let until = Instant::now() + Duration::from_secs(60);
        loop {
            match kelson_storage::open(&options, durable.clone()) {
                Ok((store, reader)) => return Self { dir, reader, store, _log: log },
                // The threads of sled give up its lock a little after the shutdown.
                Err(error) => assert!(Instant::now() < until, "{error}"),
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Fills a new directory from a snapshot file.
    pub(crate) fn restore(snapshot: &Path, dir: PathBuf, floor: i64, now: u64) -> Self {
        let plan = ImportPlan { applied: LogId { term: 1, index: 1 }, ..ImportPlan::default() };
        let mut disk = Self::import(snapshot, dir, plan);
        let now = std::time::UNIX_EPOCH + Duration::from_secs(now);
        disk.apply(vec![Op::RaiseRevision(
            kelson_storage::PendingRaise { after: 1, floor }.command(now),
        )]);
        disk
    }

    /// The same state in a new directory, without the log that has led to it.
    pub(crate) fn transfer(&self, dir: PathBuf) -> Self {
        let (snapshot, ..) = SnapshotFile::hashed(&self.reader, |_| Ok(())).expect("a snapshot");
        let chunks = snapshot.chunks.collect::<Result<Vec<_>, _>>().expect("its content");
        let path = dir.with_extension("db");
        fs::write(&path, chunks.concat()).expect("writes");
        Self::import(
            &path,
            dir,
            ImportPlan { applied: self.reader.applied(), ..ImportPlan::default() },
        )
    }

    fn import(snapshot: &Path, dir: PathBuf, plan: ImportPlan) -> Self {
        let target = DataDir::open(&dir).expect("a directory");
        import(&Database::open(snapshot).expect("a snapshot"), &target, plan, &mut |_| {})
            .expect("imports");
        drop(target);
        Self::open(dir)
    }

    /// Applies commands as one entry.
    pub(crate) fn apply(&mut self, ops: Vec<Op>) {
        let id = LogId { term: 1, index: self.reader.applied().index + 1 };
        let commands = Vec::from_iter(
            ops.into_iter().map(|op| Command { op: Some(op), ..Command::default() }),
        );
        for outcome in self.store.apply(id, &commands).expect("the disk works") {
            outcome.result.expect("the command is valid");
        }
    }

    pub(crate) fn close(self) -> PathBuf {
        self.store.shutdown();
        self.dir
    }
}
