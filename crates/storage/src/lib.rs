//! The store of one member: the raft log, and the state built by applying the log. Raft drives
//! `Store`, the only writer; any number of `Reader`s serve reads and watches, and
//! `StoreMaintenance` maintains the files. This crate opens no socket, makes no decision by the
//! clock and does not depend on the consensus library.
//!
//! The modules are listed from the lowest layer up. A module imports only modules listed before it:
//! - `base`: the types, options and errors that all other modules use.
//! - `wal`: the raft log.
//! - `backend`: the state on disk: data directory, database, checkpoints, recovery.
//! - `mvcc`: the state in memory: keys, leases and users, with the writer and the readers.
//! - `open`: opens the state of a member.
//! - `transfer`: sends the whole state to another member, and receives it.
//! - `build`: builds a state from rows that come from outside the log.
//! - `hooks`: internals exported for the crate that reads and writes etcd's files.
//! - `repair`: replaces a damaged state with a copy of another member's state.
//! - `offline`: the state of a stopped member, for tools.

mod backend;
mod base;
mod build;
pub mod hooks;
mod mvcc;
pub mod offline;
mod open;
pub mod repair;
mod transfer;
mod wal;

pub use backend::addresses::Addresses;
pub use backend::dir::{DataDir, Identity, Owner, is_foreign, lock_unread, log_dir};
pub use backend::disk_space::{DiskSpace, volume_bytes};
pub use backend::exchange::{check_movable, place_member};
pub use backend::marks::Fence;
pub use backend::persist::on_damage;
pub use backend::pin::with_real_paths;
pub use backend::readable::readable_view;
pub use backend::recover::Checkpoint;
pub use backend::rewrite::DefragmentError;
pub use backend::salvage::{Salvaged, salvage_state};
pub use base::access::Access;
pub use base::blocking::blocking;
pub use base::error::{OpenError, is_bad_block};
pub use base::failpoint;
pub use base::handle::open_value_files_max;
pub use base::options::Options;
pub use base::pipeline::pipeline;
pub use base::sync_delay::SYNC_DELAY_VARIABLE;
pub use base::times::{DurationHistogram, StoreTimes, first_range_of, logged_range};
pub use base::types::{
    AuthRows, BACKUPS_OFF, BACKUPS_ON, Changes, CompactionTicket, Fatal, FeedEvent, GrantedLease,
    LeaseRow, LogId, Outcome, Position, RecentRevisions, Reply, RevisionEvents, RevisionKey, Row,
    Rules, Sizes, Stats,
};
pub use build::Imported;
pub use mvcc::alarms::{NOSPACE_WITH_RESERVE, public_alarm};
pub use mvcc::changed::PreviousRows;
pub use mvcc::compact::RevisionPin;
pub use mvcc::costs::put_memory;
pub use mvcc::event_batches::{EventBatch, EventSelection, PinnedEvents};
pub use mvcc::feed::Feed;
pub use mvcc::hash::HashKv;
pub use mvcc::journal::{LeaseTimes, TableChange, TableOp};
pub use mvcc::listing::Listing;
pub use mvcc::maintenance::StoreMaintenance;
pub use mvcc::raise::{PendingRaise, Raised};
pub use mvcc::reader::Reader;
pub use mvcc::store::Store;
pub use mvcc::streamed::{StreamChunk, StreamedRange};
pub use mvcc::usage::{Figures, Usage, kind_and_group};
pub use open::{Depth, FoundState, SoundState, StateSummary, open};
pub use transfer::{ReceivedState, StateReceiver, StateSender, TRANSFER_VERSION, TransferError};

/// The raft log. This module re-exports the private module `wal` for other crates.
pub mod log {
    pub use crate::wal::*;
}

/// Fuzz target: decodes arbitrary bytes as rows and tables of the state. The first byte is the
/// length of the key.
#[doc(hidden)]
pub fn fuzz_row(data: &[u8]) {
    backend::keys::fuzz(data);
}

/// Fuzz target: decodes arbitrary bytes as a pointer, a value file and sled's files.
#[doc(hidden)]
pub fn fuzz_values(data: &[u8]) {
    backend::values::fuzz(data);
}

/// Fuzz target: decodes arbitrary bytes as a chunk of a state transfer.
#[doc(hidden)]
pub fn fuzz_chunk(data: &[u8]) {
    transfer::fuzz(data);
}
