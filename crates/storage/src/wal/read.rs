//! Reads entries: the newest from memory, older ones from their segment.
//!
//! Every record read from a file is verified, and an entry that fails verification is never
//! returned. The log's mutex is held only to look up positions, not during file reads.

use bytes::Bytes;

use super::disk::read_all;
use super::memory::{EntrySource, FileRun};
use super::record::{RecordType, decode, record_bytes};
use super::{Entry, Log, LogError};
use crate::base::blocking::blocking;
use crate::base::types::LogId;

impl Log {
    /// Reads the entries of `from..to_exclusive` in order: at least one if there is any, and more
    /// while their payloads fit into `max_bytes`. Stops at the end of the log.
    ///
    /// Blocks on the disk for entries that are not in memory.
    ///
    /// # Errors
    /// `Purged` if `from` is below [`Log::first_index`]. `Corrupt` or `Io` if a file does not
    /// contain what was written; the process should then end.
    pub fn read(
        &self,
        from: u64,
        to_exclusive: u64,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, LogError> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut bytes = 0;
        loop {
            let next = from + entries.len() as u64;
            let left = max_bytes.saturating_sub(bytes);
            if !entries.is_empty() && left == 0 {
                return Ok(entries);
            }
            let more = match self.read_once(next, to_exclusive, left) {
                Ok(more) => more,
                // A concurrent purge removed the next entries. The entries read before the purge
                // are still valid.
                Err(LogError::Purged { .. }) if !entries.is_empty() => return Ok(entries),
                Err(error) => return Err(error),
            };
            let first_bytes = more.first().map_or(0, |entry| entry.payload.len());
            if more.is_empty() || (!entries.is_empty() && first_bytes > left) {
                return Ok(entries);
            }
            bytes += more.iter().map(|entry| entry.payload.len()).sum::<usize>();
            entries.extend(more);
        }
    }

    /// Reads consecutive entries from one source: memory or one segment.
    fn read_once(&self, from: u64, to: u64, max_bytes: usize) -> Result<Vec<Entry>, LogError> {
        let memory = self.0.shared.memory.lock();
        let purged = memory.purged;
        if from <= purged.index {
            return Err(LogError::Purged { index: from, purged });
        }
        let to = to.min(memory.last.index + 1);
        if from >= to {
            return Ok(Vec::new());
        }
        let source = memory.locate(from, to, max_bytes).expect("a live entry has a location");
        drop(memory);
        match source {
            EntrySource::Tail(entries) => Ok(entries),
            EntrySource::File(run) => {
                blocking(|| read_run(&run)).map_err(|error| self.purged_or(from, error))
            }
        }
    }

    /// Replaces a read error with `Purged` if the entry at `index` has been purged in the meantime.
    /// A concurrent purge may recycle the file during the read, and invalid bytes are then not a
    /// sign of damage.
    fn purged_or(&self, index: u64, error: LogError) -> LogError {
        let purged = self.purged();
        if index <= purged.index { LogError::Purged { index, purged } } else { error }
    }
}

pub(super) fn read_run(run: &FileRun) -> Result<Vec<Entry>, LogError> {
    let (Some(first), Some(last)) = (run.locations.first(), run.locations.last()) else {
        return Ok(Vec::new());
    };
    let start = first.position as usize;
    let end = last.position as usize + record_bytes(last.payload_bytes as usize);
    let mut buffer = vec![0; end - start];
    read_all(run.file.as_ref(), &mut buffer, start as u64)
        .map_err(|error| LogError::io("read", &run.path, error))?;
    let buffer = Bytes::from(buffer);
    let mut entries = Vec::with_capacity(run.locations.len());
    for (index, location) in (run.from..).zip(&run.locations) {
        let position = location.position as usize;
        let id = LogId { term: location.term, index };
        let record = decode(&buffer[position - start..], position, run.seed)
            .filter(|record| record.type_byte == RecordType::Entry as u8 && record.id == id);
        let Some(record) = record else {
            let reason = "a record that was valid before has changed";
            return Err(LogError::corrupt(&run.path, position, reason));
        };
        entries.push(Entry { id, kind: record.kind, payload: buffer.slice_ref(record.payload) });
    }
    Ok(entries)
}
