//! Reads the Raft log of a data directory for display by a tool. It takes no lock and changes
//! nothing, so it can also read the log of a running member.

use std::path::Path;

use kelson_api::command::Command;
use kelson_api::nested::decode_batch;
use kelson_raft::DecodeError;
use kelson_raft::internals::codec::{decode_entry, decode_vote};
use kelson_raft::internals::{Payload, storage_log_id};
use kelson_storage::LogId;
use kelson_storage::log::{DumpedRecord, LogError, dump};

/// One record of a Raft log. The records appear in the order in which they were written.
#[derive(Debug)]
pub enum DecodedRecord {
    /// Client commands. They are applied together or not at all.
    Commands(LogId, Vec<Command>),
    /// An entry without commands, written by a leader at the start of its term.
    Blank(LogId),
    /// The membership from this entry on, with the change of the members table.
    Membership(LogId, Vec<Command>),
    /// A vote.
    Vote {
        /// The Raft term.
        term: u64,
        /// Id of the member that received the vote.
        voted_for: u64,
        /// Whether a quorum granted it, so that this member leads the term.
        granted: bool,
    },
    /// All entries after this index were removed.
    TruncatedAfter(u64),
    /// Entries up to this one were purged.
    Purged(LogId),
    /// Entries up to this one were known to be committed.
    Committed(LogId),
}

/// Why a log cannot be displayed.
#[derive(Debug, thiserror::Error)]
pub enum DumpError {
    /// The log files cannot be read.
    #[error(transparent)]
    Log(#[from] LogError),
    /// An entry or a vote cannot be decoded.
    #[error("entry {index}: {source}")]
    Entry {
        /// Index of the entry; 0 for a vote.
        index: u64,
        /// The error of the decoder.
        source: DecodeError,
    },
}

/// Passes each record of the log in `<data_dir>/member/wal` to `on_record`. It holds one segment in
/// memory at a time.
///
/// # Errors
/// The log is damaged or cannot be read. The records passed before the error are valid.
pub fn decode_log(
    data_dir: &Path,
    on_record: &mut dyn FnMut(DecodedRecord),
) -> Result<(), DumpError> {
    let mut first_error = None;
    dump(&kelson_storage::log_dir(&data_dir.join("member")), &mut |dumped| {
        if first_error.is_none() {
            match decode_record(dumped) {
                Ok(record) => on_record(record),
                Err(error) => first_error = Some(error),
            }
        }
    })?;
    first_error.map_or(Ok(()), Err)
}

fn decode_record(dumped: DumpedRecord) -> Result<DecodedRecord, DumpError> {
    Ok(match dumped {
        DumpedRecord::Entry(entry) => {
            let index = entry.id.index;
            let failed = |source| DumpError::Entry { index, source };
            let entry = decode_entry(entry).map_err(failed)?;
            let id = storage_log_id(&entry.log_id);
            let commands = |bytes: bytes::Bytes| {
                let malformed = |source| DecodeError::Malformed { what: "commands", source };
                let batch = decode_batch(bytes).map_err(malformed).map_err(failed);
                batch.map(|batch| batch.commands)
            };
            match entry.payload {
                Payload::Blank => DecodedRecord::Blank(id),
                Payload::Commands(bytes) => DecodedRecord::Commands(id, commands(bytes.0)?),
                Payload::Membership(_, change) => {
                    DecodedRecord::Membership(id, commands(change.0)?)
                }
            }
        }
        DumpedRecord::Vote(bytes) => {
            let vote =
                decode_vote(bytes).map_err(|source| DumpError::Entry { index: 0, source })?;
            let term = vote.leader_id.term;
            let voted_for = vote.leader_id.voted_for;
            DecodedRecord::Vote { term, voted_for, granted: vote.committed }
        }
        DumpedRecord::TruncatedAfter(index) => DecodedRecord::TruncatedAfter(index),
        DumpedRecord::Purged(id) => DecodedRecord::Purged(id),
        DumpedRecord::Committed(id) => DecodedRecord::Committed(id),
    })
}
