//! Sends the whole state to another member. `StateSender` reads the state at one applied position
//! in chunks, while writes and compactions continue. `StateReceiver` checks the chunks and writes
//! them to a new generation of the database beside the live one, and `Store::install` switches to
//! it. The caller moves the chunks over the network.
//!
//! Neither side holds the whole state in memory. The sender holds one chunk, one batch of rows, and
//! the tables (leases, members, alarms), which are in memory anyway. The receiver holds one chunk
//! and the pages that sled keeps for written data, which the receiver bounds by closing and
//! reopening the database. The installation frees the old index before it loads the new index.

mod install;
mod receive;
mod send;
mod wire;

use crate::backend::engine::EngineError;
use crate::base::types::Fatal;

pub use receive::{ReceivedState, StateReceiver};
pub use send::StateSender;
pub use wire::TRANSFER_VERSION;
pub(crate) use wire::fuzz;

/// Why a state cannot be received. The live state is never affected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TransferError {
    /// Another transfer or a defragmentation is in progress.
    #[error("another transfer to this member, or a defragmentation, is under way")]
    Busy,
    /// A chunk is invalid, or it is not the next one.
    #[error("chunk {number} of the state cannot be used: {reason}")]
    BadChunk {
        /// Number of the expected chunk, from 0.
        number: u64,
        /// A description of the problem with the chunk.
        reason: String,
    },
    /// The sender uses a newer format.
    #[error("the state is sent in layout {found}, which is newer than the {known} of this version")]
    NewerVersion {
        /// Format version of the sender.
        found: u32,
        /// The newest format that this version can read.
        known: u32,
    },
    /// `finish` was called before the last chunk had arrived, or a method was called after an
    /// earlier error.
    #[error("the transfer of the state is not complete")]
    Incomplete,
    /// The free disk space may not suffice for a second state.
    #[error("the disk is too full to receive a state")]
    NoSpace,
    /// The new files cannot be written or read, or the store was shut down.
    #[error("the state cannot be received: {0}")]
    Storage(String),
}

impl From<EngineError> for TransferError {
    fn from(error: EngineError) -> Self {
        Self::Storage(error.to_string())
    }
}

impl From<Fatal> for TransferError {
    fn from(fatal: Fatal) -> Self {
        Self::Storage(fatal.0)
    }
}
