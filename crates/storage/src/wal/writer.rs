//! The writer thread. While the log is open, only this thread writes and syncs segments.
//!
//! The writer performs group commit: it collects the waiting operations, encodes them into one
//! buffer, writes and syncs once, publishes the durable index, and runs the callbacks in order. A
//! failed write or fdatasync ends the process: after a failed fdatasync the contents of the disk
//! are unknown, and a retry may report success although data is lost.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::options::HEAD_BYTES;
use crate::base::failpoint;
use crate::base::types::LogId;

use super::disk::{LogFile, write_all};
use super::memory::LocationChange;
use super::record::{RECORD_HEADER, RecordType, encode, record_bytes};
use super::segment::{
    EntryLocation, SEGMENT_HEADER, Segment, SegmentHeader, UNFINISHED_NAME, segment_path,
};
use super::spare::{Spare, fill};
use super::{DoneCallback, Entry, LogError, LogOptions, LogShared};

/// An fdatasync that takes longer than this is logged as slow. etcd uses the same threshold.
const SLOW_SYNC: Duration = Duration::from_secs(1);
/// The size limit for one write, which a single large record may exceed. Even if each fdatasync
/// takes 300 ms, this limit allows 50 MiB/s.
const BATCH_BYTES_MAX: usize = 16 << 20;

/// The size of a page in the kernel's page cache.
const PAGE_BYTES: u64 = 4096;

/// The maximum size of a vote. The segment header, the vote and the ID of the last purged entry
/// must all fit into the first block of a segment.
pub(super) const VOTE_BYTES_MAX: usize = 1024;
const _: () = assert!(SEGMENT_HEADER + 3 * RECORD_HEADER + VOTE_BYTES_MAX <= HEAD_BYTES);

/// An operation that a caller sends to the writer thread. Callers bound the number of queued
/// operations by waiting for the callbacks. `number` is the sequence number of an append or a
/// truncation.
pub(super) enum Operation {
    Append { entries: Vec<Entry>, number: u64, done: DoneCallback },
    Vote { vote: Bytes, done: DoneCallback },
    Committed { id: LogId, done: DoneCallback },
    TruncateAfter { index: u64, last: LogId, number: u64, done: DoneCallback },
    Purge { upto: LogId, done: DoneCallback },
    Shutdown,
}

/// The segment that is currently written.
pub(super) struct ActiveSegment {
    pub(super) file: Arc<dyn LogFile>,
    pub(super) header: SegmentHeader,
    /// Offset of the next write.
    pub(super) position: u64,
    /// The last record is a close record.
    pub(super) ends_with_close: bool,
}

pub(super) struct LogWriter {
    shared: Arc<LogShared>,
    receiver: Receiver<Operation>,
    /// Operations that are postponed until a new segment is available. Votes and purges are written
    /// ahead of them.
    deferred: VecDeque<Operation>,
    active: ActiveSegment,
    vote: Option<Bytes>,
    purged: LogId,
    last: LogId,
    committed: LogId,
    /// Number of the newest append or truncation that is completely encoded.
    last_operation: u64,
    /// The next write: its encoded records, the number of those records, the entry positions that
    /// they change, and the callbacks to run afterwards.
    buffer: Vec<u8>,
    records: u64,
    location_changes: Vec<LocationChange>,
    callbacks: Vec<DoneCallback>,
    purge_pending: bool,
    closing: bool,
}

impl LogWriter {
    pub(super) fn new(
        shared: Arc<LogShared>,
        receiver: Receiver<Operation>,
        active: ActiveSegment,
        vote: Option<Bytes>,
        purged: LogId,
        last: LogId,
    ) -> LogWriter {
        LogWriter {
            shared,
            receiver,
            deferred: VecDeque::new(),
            active,
            vote,
            purged,
            last,
            committed: LogId::default(),
            last_operation: 0,
            buffer: Vec::new(),
            records: 0,
            location_changes: Vec::new(),
            callbacks: Vec::new(),
            purge_pending: false,
            closing: false,
        }
    }

    /// Body of the writer thread.
    pub(super) fn run(mut self) {
        // If this thread (or a callback) panicked and the process went on, the log would accept
        // operations and never complete them.
        let _guard = AbortOnPanic;
        while !self.closing {
            let next = self.deferred.pop_front().or_else(|| self.receiver.recv().ok());
            let Some(next) = next else { break };
            self.stage(next);
            while !self.closing && self.buffer.len() < BATCH_BYTES_MAX {
                let next = self.deferred.pop_front().or_else(|| self.receiver.try_recv().ok());
                let Some(next) = next else { break };
                self.stage(next);
            }
            self.commit();
        }
        self.finish();
    }

    /// Adds an operation to the next write.
    fn stage(&mut self, operation: Operation) {
        match operation {
            Operation::Append { entries, number, done } => {
                match self.stage_entries(&entries) {
                    Ok(()) => self.callbacks.push(done),
                    Err(error) => return done(Err(error)),
                }
                self.last_operation = number;
            }
            Operation::TruncateAfter { index, last, number, done } => {
                let id = LogId { term: 0, index };
                if let Err(error) = self.stage_record(RecordType::TruncateAfter, id, &[]) {
                    return done(Err(error));
                }
                self.location_changes.push(LocationChange::TruncateAfter(index));
                self.last = last;
                self.last_operation = number;
                self.callbacks.push(done);
            }
            Operation::Vote { vote, done } => {
                match self.stage_record(RecordType::Vote, LogId::default(), &vote) {
                    Ok(()) => self.staged_vote(vote, done),
                    Err(error) => done(Err(error)),
                }
            }
            Operation::Committed { id, done } => {
                match self.stage_record(RecordType::Committed, id, &[]) {
                    Ok(()) => self.callbacks.push(done),
                    Err(error) => done(Err(error)),
                }
            }
            Operation::Purge { upto, done } => {
                match self.stage_record(RecordType::Purge, upto, &[]) {
                    Ok(()) => self.staged_purge(upto, done),
                    Err(error) => done(Err(error)),
                }
            }
            Operation::Shutdown => self.closing = true,
        }
    }

    fn stage_entries(&mut self, entries: &[Entry]) -> Result<(), LogError> {
        for entry in entries {
            if self.buffer.len() >= BATCH_BYTES_MAX {
                self.commit();
            }
            if !self.fits(entry.payload.len(), true) {
                self.start_next_segment(entry.payload.len())?;
            }
            let position = self.active.position + self.buffer.len() as u64;
            self.encode((RecordType::Entry, entry.kind), entry.id, &entry.payload);
            let location = EntryLocation {
                position: u32::try_from(position).expect("segments are at most 1 GiB"),
                payload_bytes: u32::try_from(entry.payload.len()).expect("it fits in a segment"),
                term: entry.id.term,
            };
            self.location_changes.push(LocationChange::Entry(entry.id.index, location));
            self.last = entry.id;
        }
        Ok(())
    }

    fn stage_record(&mut self, kind: RecordType, id: LogId, body: &[u8]) -> Result<(), LogError> {
        if !self.fits(body.len(), false) {
            self.start_next_segment(body.len())?;
        }
        self.encode((kind, 0), id, body);
        Ok(())
    }

    fn staged_vote(&mut self, vote: Bytes, done: DoneCallback) {
        self.vote = Some(vote);
        self.callbacks.push(done);
    }

    fn staged_purge(&mut self, upto: LogId, done: DoneCallback) {
        if upto.index > self.purged.index {
            self.purged = upto;
        }
        if upto.index > self.last.index {
            self.location_changes.push(LocationChange::Reset);
        }
        if upto.index >= self.last.index {
            self.last = upto;
        }
        self.purge_pending = true;
        self.callbacks.push(done);
    }

    fn encode(&mut self, kind: (RecordType, u8), id: LogId, payload: &[u8]) {
        let batch = u32::try_from(self.active.position).expect("segments are at most 1 GiB");
        encode(&mut self.buffer, self.active.header.seed(), batch, kind, id, payload);
        self.records += 1;
    }

    /// Returns true if a record fits into the active segment after the buffered records. Entries
    /// must leave a reserve free, so that votes can still be written when the disk is full. All
    /// records must leave space for the close record.
    fn fits(&self, payload: usize, is_entry: bool) -> bool {
        let reserved = if is_entry {
            self.shared.options.reserve_bytes() + RECORD_HEADER as u64
        } else {
            RECORD_HEADER as u64
        };
        let end = self.active.position + (self.buffer.len() + record_bytes(payload)) as u64;
        end + reserved <= self.active.header.bytes
    }

    /// Writes and syncs the buffer, publishes the durable index and runs the callbacks.
    fn commit(&mut self) {
        if !self.buffer.is_empty() {
            self.stage_committed();
            self.write_buffer();
        }
        let mut memory = self.shared.memory.lock();
        memory.mark_written(self.last_operation, &self.location_changes);
        // Publish while the lock is held. A concurrent truncation lowers the durable index, and
        // this call must not raise it again.
        self.shared.publisher.publish(memory.durable_index(self.last.index));
        let retired =
            if self.purge_pending { memory.retire(self.purged.index) } else { Vec::new() };
        drop(memory);
        self.purge_pending = false;
        self.location_changes.clear();
        self.shared.spares.retire(retired);
        for done in self.callbacks.drain(..) {
            done(Ok(()));
        }
    }

    fn write_buffer(&mut self) {
        let bytes = self.buffer.len();
        self.pad_buffer();
        let file = self.active.file.as_ref();
        let path = segment_path(&self.shared.options.dir, self.active.header.sequence);
        failpoint::hit_in_save("raftBeforeSave");
        let copy = self.shared.copy.get().filter(|syncer| syncer.copy.is_kept());
        copy.inspect(|copy| copy.begin());
        let start = Instant::now();
        or_abort("write", &path, write_all(file, &self.buffer, self.active.position));
        self.shared.counters.writes.add(start.elapsed());
        if self.shared.options.fsync {
            let start = Instant::now();
            or_abort("fdatasync", &path, file.sync_data());
            let took = start.elapsed();
            self.shared.counters.fsyncs.add(took);
            if took > SLOW_SYNC {
                tracing::warn!(?took, "expected-duration" = ?SLOW_SYNC, "slow fdatasync");
            }
        }
        copy.inspect(|copy| copy.wait());
        failpoint::hit_in_save("raftAfterSave");
        self.shared.counters.wrote(self.records, bytes);
        self.active.position += bytes as u64;
        self.active.ends_with_close = false;
        self.records = 0;
        self.buffer.clear();
        // A rare huge entry must not keep its memory allocated forever.
        self.buffer.shrink_to(BATCH_BYTES_MAX / 2);
    }

    /// If the buffer reaches into a new page, adds zeros up to the end of that page. The kernel
    /// would otherwise first read the page from the disk.
    fn pad_buffer(&mut self) {
        let start = self.active.position;
        let end = (start + self.buffer.len() as u64).next_multiple_of(PAGE_BYTES);
        if end - PAGE_BYTES >= start {
            self.buffer.resize((end.min(self.active.header.bytes) - start) as usize, 0);
        }
    }

    /// Adds the commit hint (the highest entry known to be committed) to the buffer if it has
    /// advanced, so that the hint is stored by a write that happens anyway.
    fn stage_committed(&mut self) {
        let committed = self.shared.memory.lock().committed;
        if committed > self.committed && committed <= self.last && self.fits(0, true) {
            self.encode((RecordType::Committed, 0), committed, &[]);
            self.committed = committed;
        }
    }

    /// Closes the segment and begins the next one, which is long enough for a record of this
    /// payload length.
    fn start_next_segment(&mut self, payload: usize) -> Result<(), LogError> {
        let needed = self.shared.options.segment_bytes_for(payload);
        let spare = match self.shared.spares.take(needed, Duration::ZERO) {
            Some(spare) => spare,
            None => {
                self.commit();
                self.wait_for_spare(needed)?
            }
        };
        self.close_segment();
        self.commit();
        let sequence = self.active.header.sequence + 1;
        let dir = &self.shared.options.dir;
        let disk = self.shared.disk.as_ref();
        let path = segment_path(dir, sequence);
        let header = SegmentHeader {
            sequence,
            first_index: self.last.index + 1,
            identity: self.shared.options.identity,
            bytes: spare.bytes,
        };
        let (first_block, position) = first_block(&header, self.vote.as_deref(), self.purged);
        or_abort("begin", &path, write_all(spare.file.as_ref(), &first_block, 0));
        // Make the header durable before the segment gets its name. A segment with an invalid
        // header is then always a sign of damage, never of a crash.
        or_abort("fdatasync", &path, spare.file.sync_data());
        or_abort("rename", &path, disk.rename(&spare.path, &path));
        or_abort("sync the directory of", &path, disk.sync_dir(dir));
        let segment = Segment::new(path, Arc::clone(&spare.file), &header);
        self.shared.memory.lock().segments.push_back(segment);
        self.shared.counters.segment();
        self.shared.spares.renamed();
        self.active = ActiveSegment { file: spare.file, header, position, ends_with_close: false };
        Ok(())
    }

    /// Buffers a close record, unless the segment already ends with one.
    fn close_segment(&mut self) {
        if !self.buffer.is_empty() || !self.active.ends_with_close {
            self.encode((RecordType::Close, 0), LogId::default(), &[]);
        }
    }

    /// Waits for a spare segment. Until one is ready, votes are written into the space reserved at
    /// the end of the active segment, because a member with a full disk must not block an election.
    /// Purges are written too, because they free space.
    fn wait_for_spare(&mut self, bytes: u64) -> Result<Spare, LogError> {
        loop {
            if let Some(spare) = self.shared.spares.take(bytes, Duration::from_millis(50)) {
                return Ok(spare);
            }
            while let Ok(operation) = self.receiver.try_recv() {
                self.stage_urgent(operation);
            }
            self.commit();
            if self.closing {
                return Err(LogError::Closed);
            }
        }
    }

    fn stage_urgent(&mut self, operation: Operation) {
        let vote_waits = self.deferred.iter().any(|other| matches!(other, Operation::Vote { .. }));
        match operation {
            Operation::Vote { vote, done } if !vote_waits && self.fits(vote.len(), false) => {
                self.encode((RecordType::Vote, 0), LogId::default(), &vote);
                self.staged_vote(vote, done);
            }
            // Write the commit record into the segment's reserved space too. Applying entries waits
            // for this record, and a later entry may free disk space once it is applied.
            Operation::Committed { id, done } if id <= self.last && self.fits(0, false) => {
                self.encode((RecordType::Committed, 0), id, &[]);
                self.callbacks.push(done);
            }
            Operation::Purge { upto, done }
                if upto.index <= self.last.index && self.fits(0, false) =>
            {
                self.encode((RecordType::Purge, 0), upto, &[]);
                self.staged_purge(upto, done);
            }
            Operation::Shutdown => self.closing = true,
            other => self.deferred.push_back(other),
        }
    }

    /// Writes the close record and refuses all operations that are still queued.
    fn finish(mut self) {
        self.shared.memory.lock().closed = true;
        self.close_segment();
        if !self.buffer.is_empty() {
            self.write_buffer();
        }
        self.shared.publisher.close();
        let unfinished = self.deferred.drain(..).chain(self.receiver.try_iter());
        for operation in unfinished {
            match operation {
                Operation::Append { done, .. }
                | Operation::Vote { done, .. }
                | Operation::Committed { done, .. }
                | Operation::TruncateAfter { done, .. }
                | Operation::Purge { done, .. } => done(Err(LogError::Closed)),
                Operation::Shutdown => {}
            }
        }
    }
}

/// Builds the first block of a segment. Also returns the offset of the next record.
fn first_block(header: &SegmentHeader, vote: Option<&[u8]>, purged: LogId) -> (Vec<u8>, u64) {
    let mut first_block = Vec::with_capacity(HEAD_BYTES);
    first_block.extend_from_slice(&header.encode());
    let batch = SEGMENT_HEADER as u32;
    if let Some(vote) = vote {
        let kind = (RecordType::Vote, 0);
        encode(&mut first_block, header.seed(), batch, kind, LogId::default(), vote);
    }
    if purged.index > 0 {
        encode(&mut first_block, header.seed(), batch, (RecordType::Purge, 0), purged, &[]);
    }
    let position = first_block.len() as u64;
    // The padding overwrites anything left by an interrupted earlier attempt to begin this segment.
    first_block.resize(HEAD_BYTES, 0);
    (first_block, position)
}

/// Creates the first segment of a log. It is shorter than the others, so that the first start is
/// quick.
pub(super) fn create_first(
    options: &LogOptions,
    disk: &dyn super::Disk,
) -> io::Result<ActiveSegment> {
    let header = SegmentHeader {
        sequence: 1,
        first_index: 1,
        identity: options.identity,
        bytes: options.first_segment_bytes(),
    };
    let unfinished = options.dir.join(UNFINISHED_NAME);
    let file = fill(disk, &unfinished, header.bytes, || true)?;
    let (first_block, position) = first_block(&header, None, LogId::default());
    write_all(file.as_ref(), &first_block, 0)?;
    file.sync_data()?;
    disk.rename(&unfinished, &segment_path(&options.dir, header.sequence))?;
    disk.sync_dir(&options.dir)?;
    Ok(ActiveSegment { file, header, position, ends_with_close: false })
}

/// Returns the value of `result`, or aborts the process if a write to the log has failed, because
/// nothing may be acknowledged after such a failure.
fn or_abort<T>(action: &str, path: &Path, result: io::Result<T>) -> T {
    match result {
        Ok(value) => value,
        Err(error) => {
            tracing::error!(%error, file = %path.display(), "{action} a log segment");
            eprintln!("kelson: cannot {action} log segment {}: {error}", path.display());
            std::process::abort();
        }
    }
}

struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("kelson: the log writer panicked");
            std::process::abort();
        }
    }
}
