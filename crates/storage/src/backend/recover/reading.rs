//! Reads a whole generation and verifies each pair, without modifying any file. A dedicated thread
//! reads the pairs, so that the caller can time out if the disk hangs. Worker threads verify the
//! rows and prepare them for the caller.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use parking_lot::Mutex;

use crate::backend::engine::read_only::{OnDamage, ReadOnlyTree};
use crate::backend::engine::{Backend, EngineError, Stored, Values};
use crate::backend::keys::{self, RowRef, SCHEMA_WITHIN_ENTRY, Tables, Tally};
use crate::backend::state_error::StateError;
use crate::backend::values::Database;
use crate::base::access::Access;
use crate::base::timeout::Timeout;
use crate::base::types::{Fatal, LogId};

/// The reading thread sends a chunk of rows after it has read this many pairs.
const CHUNK_PAIRS: usize = 1024;
/// The reading thread also sends a chunk once the chunk's rows reach this many bytes, so that large
/// rows do not fill the memory.
const CHUNK_BYTES: usize = 256 << 10;
/// The capacity of the channel between the reading thread and the threads that prepare rows, in
/// chunks.
const CHUNKS_AHEAD: usize = 8;
/// The capacity of the channel that carries prepared chunks to the caller. The capacity is large,
/// so that reading continues while the caller processes earlier chunks.
const PARTS_AHEAD: usize = 48;
/// Loading a state skips the values in value files only if their total size is at least this
/// multiple of sled's cache size. A smaller amount is read in a fraction of a second.
const SKIPPED_CACHES: u64 = 4;
/// The maximum number of threads that prepare rows. The single reading thread cannot keep more
/// threads busy.
const PREPARING_MAX: usize = 4;
/// Reading fails if the caller receives no message from the threads for this long, because the disk
/// may hang.
const SILENCE_MAX: Duration = Duration::from_secs(120);
/// The interval at which the caller checks whether `SILENCE_MAX` has passed.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The directory of a generation, its database, and its tables.
pub(crate) type OpenedGeneration = (PathBuf, Box<dyn Backend>, Tables);

/// A function that converts a chunk of consecutive rows, given in revision order, into the form
/// that the caller needs. Several threads call the function concurrently.
pub(crate) type Prepare<P> = fn(&[RowRef<'_>]) -> Result<P, Fatal>;

/// The log position of a state on disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Checkpoint {
    /// The last applied entry.
    pub applied: LogId,
    /// The last entry in the most recently installed snapshot. Its index is 0 if no snapshot was
    /// ever installed.
    pub installed: LogId,
}

/// The progress that one chunk of rows represents: its number of rows, their size, and the last
/// revision.
#[derive(Clone, Copy, Default)]
pub(crate) struct Advance {
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    /// The revision of the last row in the chunk, or 0 if the chunk has no rows.
    pub(crate) revision: i64,
}

/// A batch of consecutive rows from the reading thread. A chunk may be empty, in which case it only
/// shows that reading is making progress.
struct Chunk {
    number: usize,
    rows: Vec<(Stored, Stored)>,
}

/// A message from the reading thread or a preparing thread to the calling thread.
enum Message<P> {
    /// The state's last checkpoint. It is sent first, because a starting member needs the
    /// checkpoint even if the state turns out to be damaged.
    Checkpoint(Checkpoint),
    Part(usize, Part<P>),
    /// The reading thread has finished. Holds the open database, the tables, and the total number
    /// of chunks that were sent.
    Read(Box<dyn Backend>, Box<Tables>, usize),
    Failed(StateError),
}

/// The result of preparing one chunk: the tally of its rows, and either the prepared data or a
/// description of the damage.
struct Part<P> {
    tally: Tally,
    made: Result<(Advance, P), String>,
}

/// Returns true if `value_bytes` of values in value files are few enough to be read along with the
/// keys, instead of being skipped.
pub(crate) fn are_few(value_bytes: u64, cache_bytes: u64) -> bool {
    value_bytes < cache_bytes.saturating_mul(SKIPPED_CACHES)
}

/// Like [`read_back`], but for a generation (a complete copy of the database) that will replace the
/// current one. Only one thread prepares rows.
pub(crate) fn load<P: Send + 'static>(
    dir: &Path,
    cache_bytes: u64,
    prepare: Prepare<P>,
    take: impl FnMut(Advance, P) -> Result<(), Fatal>,
) -> Result<OpenedGeneration, EngineError> {
    let failed = |error: StateError| EngineError { doing: "read back", cause: error.to_string() };
    read_with(1, dir, cache_bytes, Values::Skip, prepare, take, &mut None).map_err(failed)
}

/// Reads and verifies a whole generation on separate threads, and returns it as a read-only
/// database. The threads are abandoned if they hang. `take` receives the results of `prepare` in
/// revision order. `checkpoint` is set as soon as the checkpoint has been read.
///
/// Even with `Values::Skip`, values are read if there are few of them or if an earlier read of a
/// value has failed. The caller must verify any values that were skipped.
pub(super) fn read_back<P: Send + 'static>(
    dir: &Path,
    cache_bytes: u64,
    values: Values,
    prepare: Prepare<P>,
    take: impl FnMut(Advance, P) -> Result<(), Fatal>,
    checkpoint: &mut Option<Checkpoint>,
) -> Result<OpenedGeneration, StateError> {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    read_with(processors.min(PREPARING_MAX), dir, cache_bytes, values, prepare, take, checkpoint)
}

fn read_with<P: Send + 'static>(
    preparing_threads: usize,
    dir: &Path,
    cache_bytes: u64,
    values: Values,
    prepare: Prepare<P>,
    mut take: impl FnMut(Advance, P) -> Result<(), Fatal>,
    checkpoint: &mut Option<Checkpoint>,
) -> Result<OpenedGeneration, StateError> {
    let (out, messages) = sync_channel(PARTS_AHEAD);
    let (chunks_out, chunks) = sync_channel::<Chunk>(CHUNKS_AHEAD);
    let chunks = Arc::new(Mutex::new(chunks));
    let start_thread = |name: &str, run: Box<dyn FnOnce() + Send>| {
        let thread = std::thread::Builder::new().name(name.into()).spawn(run);
        thread.map(drop).map_err(|error| StateError::unread(dir, error))
    };
    for _ in 0..preparing_threads {
        let chunks = chunks.clone();
        let out = out.clone();
        let run = move || prepare_chunks(&chunks, prepare, &out);
        start_thread("state-load", Box::new(run))?;
    }
    drop(chunks);
    let path = dir.to_owned();
    let read = move || {
        let message = match ReadOnlyTree::open(&path, OnDamage::Stop) {
            Ok(mut backend) => {
                if let Some(checkpoint) = checkpoint_of(&mut backend) {
                    let _ = out.send(Message::Checkpoint(checkpoint));
                }
                let read = read_all(&path, Box::new(backend), cache_bytes, values, &chunks_out);
                read.map_or_else(Message::Failed, |(backend, tables, chunks)| {
                    Message::Read(backend, Box::new(tables), chunks)
                })
            }
            Err(error) => Message::Failed(StateError::of_engine(&path, &error)),
        };
        // Sending fails only if the calling thread has stopped waiting.
        let _ = out.send(message);
    };
    start_thread("state-open", Box::new(read))?;
    take_parts(dir, &messages, &mut take, checkpoint)
}

/// Receives the threads' messages and passes the prepared chunks to `take` in order, until all
/// chunks have arrived or reading has failed.
fn take_parts<P>(
    dir: &Path,
    messages: &Receiver<Message<P>>,
    take: &mut dyn FnMut(Advance, P) -> Result<(), Fatal>,
    checkpoint: &mut Option<Checkpoint>,
) -> Result<OpenedGeneration, StateError> {
    let mut timeout = Timeout::new(SILENCE_MAX, CHECK_EVERY);
    // Prepared chunks that arrived out of order, by chunk number.
    let mut waiting = BTreeMap::new();
    let mut taken = 0;
    let mut tally = Tally::default();
    let mut damage = None;
    let mut read = None;
    loop {
        while let Some(Part { tally: part_tally, made }) = waiting.remove(&taken) {
            taken += 1;
            tally.append(part_tally);
            // After damage is found, keep reading to the end, because reading may still fail with
            // an I/O error, which takes precedence over the damage.
            if damage.is_none() {
                let done = made.and_then(|(advance, part)| {
                    take(advance, part).map_err(|fatal| fatal.to_string())
                });
                damage = done.err();
            }
        }
        if let Some((_, _, chunks)) = &read
            && taken == *chunks
        {
            break;
        }
        match messages.recv_timeout(CHECK_EVERY) {
            Err(RecvTimeoutError::Timeout) => {
                if timeout.is_over() {
                    // Report a read error, because a hanging disk is no evidence that the files are
                    // damaged.
                    let silence = std::io::Error::other("reading it takes too long");
                    return Err(StateError::unread(dir, silence));
                }
                continue;
            }
            Ok(Message::Checkpoint(read)) => *checkpoint = Some(read),
            Ok(Message::Part(number, part)) => drop(waiting.insert(number, part)),
            Ok(Message::Read(backend, tables, chunks)) => read = Some((backend, tables, chunks)),
            Ok(Message::Failed(error)) => return Err(error),
            Err(RecvTimeoutError::Disconnected) => {
                return Err(StateError::damaged(dir, "reading it panicked"));
            }
        }
        timeout.restart();
    }
    let (backend, tables, _) = read.expect("the loop ends with it");
    if let Some(reason) = damage {
        return Err(StateError::damaged(dir, reason));
    }
    if tally != tables.tally {
        let found = tally.rows;
        let recorded = tables.tally.rows;
        let reason = format!("its {found} rows are not the {recorded} of the last checkpoint");
        return Err(StateError::damaged(dir, reason));
    }
    Ok((dir.to_owned(), backend, *tables))
}

/// Prepares chunks until there are no more.
fn prepare_chunks<P>(
    chunks: &Mutex<Receiver<Chunk>>,
    prepare: Prepare<P>,
    out: &SyncSender<Message<P>>,
) {
    loop {
        // The lock is released before the chunk is prepared.
        let received = chunks.lock().recv();
        let Ok(Chunk { number, rows }) = received else { return };
        let mut tally = Tally::default();
        rows.iter().for_each(|(key, value)| tally.add(key, value));
        let part = Part { tally, made: prepare_rows(&rows, prepare) };
        if out.send(Message::Part(number, part)).is_err() {
            return;
        }
    }
}

fn prepare_rows<P>(
    pairs: &[(Stored, Stored)],
    prepare: Prepare<P>,
) -> Result<(Advance, P), String> {
    let mut advance = Advance::default();
    let mut rows = Vec::with_capacity(pairs.len());
    for (key, value) in pairs {
        let row = keys::check_scanned(key, value)
            .map_err(|malformed| format!("{malformed} at key {:02x?}", key.as_ref()))?;
        advance.rows += 1;
        advance.bytes += row.kv.len() as u64;
        advance.revision = row.key.main;
        rows.push(row);
    }
    let part = prepare(&rows).map_err(|fatal| fatal.to_string())?;
    Ok((advance, part))
}

/// Reads every pair of the database. Sends the rows to `out` in chunks, and returns the database,
/// the other tables and the number of chunks.
fn read_all(
    dir: &Path,
    mut tree: Box<dyn Backend>,
    cache_bytes: u64,
    values: Values,
    out: &SyncSender<Chunk>,
) -> Result<(Box<dyn Backend>, Tables, usize), StateError> {
    let failed = |error| StateError::of_engine(dir, &error);
    let schema = schema_of(tree.as_mut()).map_err(failed)?;
    check_schema(dir, schema)?;
    let unfinished = keys::unfinished_rows(tree.get(keys::TALLY).map_err(failed)?);
    let unfinished = unfinished.start.as_slice()..unfinished.end.as_slice();
    let mut backend = Box::new(Database::on(tree, dir, cache_bytes, Access::Read).map_err(failed)?);
    let are_few = are_few(backend.value_bytes(), cache_bytes);
    let values = if are_few || backend.is_suspect() { Values::Read } else { values };
    let mut tables = Tables::default();
    let mut rows = Vec::with_capacity(CHUNK_PAIRS);
    // The number of chunks sent so far, and the pairs and bytes read since the last chunk.
    let mut number = 0;
    let mut pairs = 0;
    let mut bytes = 0;
    let mut damage = None;
    let mut is_abandoned = false;
    let mut send = |rows| {
        number += 1;
        out.send(Chunk { number: number - 1, rows }).is_ok()
    };
    let scanned = backend.scan_all(values, &mut |key, value| {
        pairs += 1;
        if keys::is_row(&key) {
            if !unfinished.contains(&key.as_ref()) {
                bytes += value.len();
                rows.push((key, value));
            }
        } else if let Err(malformed) = tables.add_pair(&key, &value) {
            damage = Some(format!("{malformed} at key {:02x?}", key.as_ref()));
            return false;
        }
        if pairs == CHUNK_PAIRS || bytes >= CHUNK_BYTES {
            pairs = 0;
            bytes = 0;
            let chunk = std::mem::replace(&mut rows, Vec::with_capacity(CHUNK_PAIRS));
            is_abandoned = !send(chunk);
        }
        !is_abandoned
    });
    scanned.map_err(failed)?;
    if is_abandoned || !send(rows) {
        return Err(StateError::refused(dir, "the opening was abandoned"));
    }
    tables.long_bytes = backend.long_bytes();
    if schema.is_none() {
        damage = damage.or(Some("it holds no checkpoint".to_owned()));
    }
    match damage {
        Some(reason) => Err(StateError::damaged(dir, reason)),
        None => Ok((backend, tables, number)),
    }
}

/// Reads the last checkpoint. Returns `None` if it cannot be read; the scan of all pairs then
/// reports the error.
fn checkpoint_of(backend: &mut dyn Backend) -> Option<Checkpoint> {
    let mut tables = Tables::default();
    tables.add_pair(keys::APPLIED, &backend.get(keys::APPLIED).ok()??).ok()?;
    if let Some(value) = backend.get(keys::INSTALLED).ok()? {
        tables.add_pair(keys::INSTALLED, &value).ok()?;
    }
    Some(Checkpoint { applied: tables.applied, installed: tables.installed })
}

/// Returns the format version of a database, or `None` if the version is missing or damaged.
fn schema_of(backend: &mut dyn Backend) -> Result<Option<u32>, EngineError> {
    let Some(value) = backend.get(keys::SCHEMA)? else { return Ok(None) };
    let mut tables = Tables::default();
    Ok(tables.add_pair(keys::SCHEMA, &value).ok().and(tables.schema))
}

/// Fails if the format is newer than this version of Kelson supports. This check comes before the
/// scan, because an unknown key in a newer format is not damage.
fn check_schema(dir: &Path, schema: Option<u32>) -> Result<(), StateError> {
    match schema {
        Some(schema) if schema > SCHEMA_WITHIN_ENTRY => {
            let reason = format!("layout {schema} is newer than {SCHEMA_WITHIN_ENTRY}");
            Err(StateError::newer(dir, reason))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bytes::Bytes;

    use super::*;
    use crate::backend::engine::sled::open_waiting_for_lock;
    use crate::base::types::{HashChain, LeaseRow, LogId, MetaChange, RevisionKey, Row};

    const CACHE: u64 = 1 << 20;

    fn copy(from: &Path, to: &Path) {
        fs::remove_dir_all(to).ok();
        fs::create_dir(to).expect("makes a directory");
        for entry in fs::read_dir(from).expect("lists").flatten() {
            fs::copy(entry.path(), to.join(entry.file_name())).expect("copies");
        }
    }

    fn write(dir: &Path, round: i64) {
        let mut backend = Box::new(open_waiting_for_lock(dir, CACHE).expect("opens"));
        // sled rewrites whole leaves, so new leaves reuse the file positions of old leaves. Later
        // rounds leave the last leaves untouched, because the tables are read from those leaves
        // first.
        for part in 0..if round == 1 { 21 } else { 20 } {
            let pair = |n: i64| {
                let kv = Bytes::from(format!("{}", n ^ round));
                let key = RevisionKey { main: n, sub: 0 };
                keys::encode_row(&Row { key, tombstone: false, kv })
            };
            backend.write((part * 500..part * 500 + 500).map(pair).collect()).expect("writes");
            backend.flush().expect("flushes");
        }
        backend.close();
    }

    /// Chunks must be sent even if the database has many pairs but no rows. Otherwise the caller
    /// would see no progress and time out.
    #[test]
    fn pairs_that_are_not_rows_cause_messages_too() {
        let temp = tempfile::tempdir().expect("a directory");
        let mut backend = Box::new(open_waiting_for_lock(temp.path(), CACHE).expect("opens"));
        let lease = |id| MetaChange::LeasePut(LeaseRow { id, ttl: 60, remaining_ttl: 0 });
        let leases = 5 * CHUNK_PAIRS as i64;
        for id in 1..=leases {
            backend.write(keys::encode_meta(&lease(id)).puts).expect("writes");
        }
        let closing =
            keys::encode_checkpoint(LogId::default(), HashChain::default(), Tally::default());
        backend.write(closing.to_vec()).expect("writes");
        let (out, messages) = sync_channel(64);
        let Ok((_, tables, chunks)) = read_all(temp.path(), backend, CACHE, Values::Read, &out)
        else {
            panic!("it is whole")
        };
        assert_eq!(tables.leases.len() as i64, leases);
        let message_count = messages.try_iter().count();
        assert!(message_count >= 5, "{message_count} messages");
        assert_eq!(message_count, chunks);
    }

    /// The unknown keys sort before and after the format version.
    #[test]
    fn a_newer_format_with_unknown_keys_is_refused_and_not_damaged() {
        let with_checksum = |key: &[u8], payload: &[u8]| {
            let sum = crc32c::crc32c_append(crc32c::crc32c(key), payload);
            (key.to_vec(), [payload, sum.to_le_bytes().as_slice()].concat())
        };
        let newer = SCHEMA_WITHIN_ENTRY + 1;
        for (unknown, version) in
            [("many", newer), ("z table", newer), ("many", keys::SCHEMA_VERSION)]
        {
            let temp = tempfile::tempdir().expect("a directory");
            let mut backend = Box::new(open_waiting_for_lock(temp.path(), CACHE).expect("opens"));
            let schema = keys::encode_schema(version);
            backend.write(vec![with_checksum(unknown.as_bytes(), b"?"), schema]).expect("writes");
            let (out, _messages) = sync_channel(1);
            let Err(error) = read_all(temp.path(), backend, CACHE, Values::Read, &out) else {
                panic!("{unknown} is unknown")
            };
            let is_refused = matches!(error, StateError::Newer { .. });
            assert_eq!(is_refused, version == newer, "{unknown}, layout {version}: {error}");
        }
    }

    mod slow {
        use super::*;

        /// The metadata is older than the leaves, so a slot holds a valid leaf that is not the leaf
        /// named by the metadata. sled would search for the expected leaf forever.
        #[test]
        fn a_database_with_outdated_metadata_is_refused() {
            let temp = tempfile::tempdir().expect("a directory");
            let dir = temp.path().join("database");
            let old = temp.path().join("metadata");
            write(&dir, 1);
            copy(&dir.join("metadata"), &old);
            for round in 2..4 {
                write(&dir, round);
            }
            copy(&old, &dir.join("metadata"));
            let error =
                load(&dir, CACHE, |_| Ok(()), |_, ()| Ok(())).map(drop).expect_err("refuses");
            assert!(error.cause.contains("leaf"), "{error}");
        }
    }
}
