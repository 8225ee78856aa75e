//! Helpers for the tests of the state: a store in a temporary directory, short functions to build
//! commands, and a simple model of the store.

pub(crate) mod model;

use std::path::{Path, PathBuf};
use std::process::Command as Process;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kelson_api::Error;
use kelson_api::command::command::Op;
use kelson_api::command::{AuthInfo, Command};
use kelson_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, TxnRequest,
};
use kelson_storage::log::{DurableIndex, DurableIndexPublisher};
use kelson_storage::{LogId, Options, Outcome, Reader, Reply, Store};
use tempfile::TempDir;

/// A store with its directory and its durable index.
pub(crate) struct Fixture {
    pub(crate) store: Option<Store>,
    pub(crate) reader: Reader,
    pub(crate) index: u64,
    options: Options,
    /// Keeps the durable index open. The durable index is above all entries, so checkpoints never
    /// wait for the log.
    _log: DurableIndexPublisher,
    durable: DurableIndex,
    _dir: TempDir,
}

impl Fixture {
    pub(crate) fn new() -> Self {
        Self::with(|_| {})
    }

    /// A store with changed settings.
    pub(crate) fn with(change: impl FnOnce(&mut Options)) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        std::fs::create_dir(dir.path().join("member")).expect("a member directory");
        let mut options = Options::new(dir.path());
        change(&mut options);
        let (durable, log) = DurableIndex::manual(u64::MAX);
        let (store, reader) =
            kelson_storage::open(&options, durable.clone()).expect("an empty store opens");
        Self { store: Some(store), reader, index: 0, options, _log: log, durable, _dir: dir }
    }

    /// Opens the store in a copied data directory, in which `index` entries are applied.
    pub(crate) fn at(data_dir: &Path, index: u64) -> Self {
        let options = Options::new(data_dir);
        let (durable, log) = DurableIndex::manual(u64::MAX);
        let (store, reader) =
            kelson_storage::open(&options, durable.clone()).expect("what was copied opens");
        assert_eq!(reader.applied().index, index);
        let dir = tempfile::tempdir().expect("a temporary directory");
        Self { store: Some(store), reader, index, options, _log: log, durable, _dir: dir }
    }

    pub(crate) fn data_dir(&self) -> &Path {
        &self.options.data_dir
    }

    pub(crate) fn stop(&mut self) {
        if let Some(store) = self.store.take() {
            store.shutdown();
        }
    }

    /// Closes the store and opens it again from disk.
    pub(crate) fn reopen(&mut self) {
        self.stop();
        let deadline = Instant::now() + Duration::from_secs(60);
        let (store, reader) = loop {
            match kelson_storage::open(&self.options, self.durable.clone()) {
                Ok(opened) => break opened,
                // sled's helper threads release the lock of the directory a little after the
                // shutdown.
                Err(error) if error.to_string().contains("unavailable") => {
                    assert!(Instant::now() < deadline, "{error}");
                    std::thread::sleep(Duration::from_millis(5));
                }
                Err(error) => panic!("what was written cannot be read: {error}"),
            }
        };
        self.store = Some(store);
        self.reader = reader;
        assert_eq!(self.reader.applied().index, self.index);
    }

    /// Applies commands as one log entry.
    pub(crate) fn entry(&mut self, ops: Vec<Op>) -> Vec<Outcome> {
        self.index += 1;
        let command = |op| Command { op: Some(op), ..Command::default() };
        let commands: Vec<_> = ops.into_iter().map(command).collect();
        let id = LogId { term: 1, index: self.index };
        self.store.as_mut().expect("open").apply(id, &commands).expect("the disk works")
    }

    /// Applies a command on behalf of a client.
    pub(crate) fn apply_for(&mut self, auth_info: &AuthInfo, op: Op) -> Outcome {
        self.index += 1;
        let command =
            Command { op: Some(op), auth_info: Some(auth_info.clone()), ..Command::default() };
        let id = LogId { term: 1, index: self.index };
        let store = self.store.as_mut().expect("open");
        let mut outcomes = store.apply(id, &[command]).expect("the disk works");
        outcomes.pop().expect("one outcome")
    }

    pub(crate) fn apply(&mut self, op: Op) -> Outcome {
        self.entry(vec![op]).pop().expect("one outcome")
    }

    /// Applies a command that must succeed, and returns the revision.
    pub(crate) fn ok(&mut self, op: Op) -> i64 {
        let outcome = self.apply(op);
        outcome.result.expect("accepted");
        outcome.revision
    }

    pub(crate) fn refused(&mut self, op: Op) -> Error {
        self.apply(op).result.expect_err("refused")
    }

    pub(crate) fn reply(&mut self, op: Op) -> Reply {
        self.apply(op).result.expect("accepted")
    }

    pub(crate) fn txn(&mut self, request: TxnRequest) -> kelson_api::etcdserverpb::TxnResponse {
        match self.reply(Op::Txn(request)) {
            Reply::Txn(response) => response,
            other => panic!("no txn answer: {other:?}"),
        }
    }

    pub(crate) fn range(&self, request: RangeRequest) -> kelson_api::etcdserverpb::RangeResponse {
        self.reader.range(&request).expect("readable").0
    }

    /// Number of values read from disk since the start.
    pub(crate) fn disk_reads(&self) -> u64 {
        self.reader.stats().disk_reads
    }

    /// Waits until the last compaction has removed its rows.
    pub(crate) fn wait_for_compaction(&self) {
        let ticket = self.reader.compaction_ticket();
        let deadline = Instant::now() + Duration::from_secs(60);
        while !ticket.is_finished() {
            assert!(Instant::now() < deadline, "the compaction does not end");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Compiles the `LD_PRELOAD` library that makes system calls fail, or kills the process before a
/// system call.
pub(crate) fn shim(dir: &Path) -> PathBuf {
    let library = dir.join("shim.so");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/storage/support/shim.c");
    let built = Process::new("cc")
        .args(["-shared", "-fPIC", "-O1", "-o"])
        .args([&library, &source])
        .arg("-ldl")
        .status();
    assert!(built.expect("a C compiler").success());
    library
}

pub(crate) fn bytes(text: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(text.as_ref())
}

pub(crate) fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: bytes(key), value: bytes(value), ..PutRequest::default() }
}

pub(crate) fn put_op(key: &str, value: &str) -> Op {
    Op::Put(put(key, value))
}

pub(crate) fn delete(key: &str, range_end: &str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: bytes(key), range_end: bytes(range_end), prev_kv: true }
}

pub(crate) fn delete_op(key: &str, range_end: &str) -> Op {
    Op::DeleteRange(delete(key, range_end))
}

pub(crate) fn compact_op(revision: i64) -> Op {
    Op::Compaction(CompactionRequest { revision, physical: true })
}

pub(crate) fn grant_op(id: i64) -> Op {
    Op::LeaseGrant(LeaseGrantRequest { ttl: 60, id })
}

pub(crate) fn revoke_op(id: i64) -> Op {
    Op::LeaseRevoke(LeaseRevokeRequest { id })
}

pub(crate) fn get(key: &str, range_end: &str) -> RangeRequest {
    RangeRequest { key: bytes(key), range_end: bytes(range_end), ..RangeRequest::default() }
}

/// Returns the last applied entry of the state in a data directory that is not open.
pub(crate) fn applied_in(data_dir: &Path) -> LogId {
    let options = Options::new(data_dir);
    let found = kelson_storage::FoundState::read(
        &data_dir.join("member"),
        &options,
        kelson_storage::Depth::Values,
    );
    found.expect("it reads").checkpoint().expect("it has one").applied
}
