//! Reads a whole generation and checks each pair, without changing a file. One thread reads the pairs, because
//! a disk may hang. Other threads check the rows and prepare them for the caller.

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

/// Number of pairs after which the reading thread sends the rows among them ...
const CHUNK_PAIRS: usize = 1024;
/// ... or bytes of rows, so that large rows do not fill the memory.
const CHUNK_BYTES: usize = 256 << 10;
/// Limit for chunks that wait between the reading thread and those that prepare rows.
const CHUNKS_AHEAD: usize = 8;
/// Limit for prepared chunks that wait for the caller. They are many, so that the reading goes on
/// while the caller is busy with what it has.
const PARTS_AHEAD: usize = 48;
/// Values are not skipped unless they take this many times the size of sled's cache. Fewer are read in
/// a fraction of a second.
const SKIPPED_CACHES: u64 = 4;
/// Most threads that prepare rows. The reading thread is not faster than that.
const PREPARING_MAX: usize = 4;
/// Longest time without a message, because a disk may hang.
const SILENCE_MAX: Duration = Duration::from_secs(120);
/// Time between two checks of that limit.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The directory of a generation, its database, and its tables.
pub(crate) type OpenedGeneration = (PathBuf, Box<dyn Backend>, Tables);

/// Makes something from neighboring rows, in revision order. Several threads call it.
pub(crate) type Prepare<P> = fn(&[RowRef<'_>]) -> Result<P, Fatal>;

/// The log position of a state on disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Checkpoint {
    /// The last applied entry.
    pub applied: LogId,
    /// The last entry in the last snapshot that was installed; index 0 = there was none.
    pub installed: LogId,
}

/// How much a reading advanced.
#[derive(Clone, Copy, Default)]
pub(crate) struct Advance {
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    /// Revision of the last of these rows; 0 if there are none.
    pub(crate) revision: i64,
}

/// Neighboring rows from the reading thread. A chunk may have none. It still shows that reading
/// makes progress.
struct Chunk {
    number: usize,
    rows: Vec<(Stored, Stored)>,
}

/// A message to the caller.
enum Message<P> {
    /// It comes first, because a start needs it also of a damaged state.
    Checkpoint(Checkpoint),
    Part(usize, Part<P>),
    /// The reading thread has sent this many chunks, and there are no more.
    Read(Box<dyn Backend>, Box<Tables>, usize),
    Failed(StateError),
}

/// What was made from one chunk, or how the chunk is damaged.
struct Part<P> {
    tally: Tally,
    made: Result<(Advance, P), String>,
}

/// Whether so many bytes of long values are simply loaded with their keys.
pub(crate) fn are_few(value_bytes: u64, cache_bytes: u64) -> bool {
    value_bytes < cache_bytes.saturating_mul(SKIPPED_CACHES)
}

/// As [`read_back`], for a generation that is to replace another one. Only one thread prepares rows.
pub(crate) fn load<P: Send + 'static>(
    dir: &Path,
    cache_bytes: u64,
    prepare: Prepare<P>,
    take: impl FnMut(Advance, P) -> Result<(), Fatal>,
) -> Result<OpenedGeneration, EngineError> {
    let failed = |error: StateError| EngineError { doing: "read back", cause: error.to_string() };
    read_with(1, dir, cache_bytes, Values::Skip, prepare, take, &mut None).map_err(failed)
}

/// Reads a whole generation on separate threads, and returns a read-only database. The threads are abandoned if they do not finish. `take`
/// gets what `prepare` has made, in revision order. Values are read despite `Skip` if they are few or
/// suspect; the caller must check those that were skipped. `checkpoint` is set as soon as it is known.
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
        // Sending fails if the other side has given up waiting.
        let _ = out.send(message);
    };
    start_thread("state-open", Box::new(read))?;
    take_parts(dir, &messages, &mut take, checkpoint)
}

/// Takes what the threads send until everything has arrived or the reading has failed.
fn take_parts<P>(
    dir: &Path,
    messages: &Receiver<Message<P>>,
    take: &mut dyn FnMut(Advance, P) -> Result<(), Fatal>,
    checkpoint: &mut Option<Checkpoint>,
) -> Result<OpenedGeneration, StateError> {
    let mut timeout = Timeout::new(SILENCE_MAX, CHECK_EVERY);
    // Parts that came before an earlier one.
    let mut waiting = BTreeMap::new();
    let mut taken = 0;
    let mut tally = Tally::default();
    let mut damage = None;
    let mut read = None;
    loop {
        while let Some(Part { tally: part_tally, made }) = waiting.remove(&taken) {
            taken += 1;
            tally.append(part_tally);
            // After damage, the reading goes on to its end, which may be an error of the disk.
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
                    // A disk that hangs says nothing about the files.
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

/// Reads every pair. Sends the rows, and returns the other tables and the number of chunks.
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
    // The number of chunks so far, and what was read since the last one.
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

/// `None` if the checkpoint cannot be read. The reading of all pairs then reports the error.
fn checkpoint_of(backend: &mut dyn Backend) -> Option<Checkpoint> {
    let mut tables = Tables::default();
    tables.add_pair(keys::APPLIED, &backend.get(keys::APPLIED).ok()??).ok()?;
    if let Some(value) = backend.get(keys::INSTALLED).ok()? {
        tables.add_pair(keys::INSTALLED, &value).ok()?;
    }
    Some(Checkpoint { applied: tables.applied, installed: tables.installed })
}

/// The format version of a database; `None` if it has none, or a damaged one.
fn schema_of(backend: &mut dyn Backend) -> Result<Option<u32>, EngineError> {
    let Some(value) = backend.get(keys::SCHEMA)? else { return Ok(None) };
    let mut tables = Tables::default();
    Ok(tables.add_pair(keys::SCHEMA, &value).ok().and(tables.schema))
}

/// Fails if the format is newer than this version of Kelson. In a newer format, an unknown key is no
/// damage.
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
        // sled rewrites whole leaves, so new leaves reuse the file positions of old ones.
        // The last leaves stay, because the tables are read from there first.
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

    /// Messages must arrive even if there are many pairs but no rows. Otherwise reading would run
    /// into the time limits.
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

        /// The metadata is older than the leaves, so a slot holds another valid leaf than the expected one.
        /// sled would search for the expected leaf forever.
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
