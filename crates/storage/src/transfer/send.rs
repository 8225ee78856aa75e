//! The sending side: reads a consistent view of the state in chunks. The rows stay on disk until
//! the transfer is dropped.

use std::collections::VecDeque;

use bytes::Bytes;

use super::wire::{Chunk, ChunkContent, Head, Packer, Totals};
use crate::backend::engine::Pair;
use crate::backend::keys::{self, TRANSFER_VERSION};
use crate::base::types::{Fatal, LogId, RevisionKey};
use crate::mvcc::reader::Reader;
use crate::mvcc::view::{StateView, ViewRows, next_revision_key};

/// A consistent view of the whole state for another member. Until it is dropped, compactions cannot
/// remove its rows.
pub struct StateSender {
    head: Head,
    membership: Option<(LogId, Bytes)>,
    rows: ViewRows,
    /// Pairs for the next chunks: first the tables, then at most one batch of rows.
    waiting: VecDeque<Pair>,
    /// Revision key at which the next read starts; `None` = all rows were read.
    next_row: Option<RevisionKey>,
    is_in_tables: bool,
    totals: Totals,
    /// Random id, so that the receiver cannot mix the chunks of two transfers.
    transfer_id: u64,
    number: u64,
    is_closed: bool,
}

impl Reader {
    /// Starts a transfer of everything applied so far. Blocking: it waits until all of that is
    /// written to the database, but not for a checkpoint.
    ///
    /// # Errors
    /// The store was shut down.
    pub fn transfer(&self) -> Result<StateSender, Fatal> {
        let mut id = [0; 8];
        getrandom::fill(&mut id).map_err(|error| Fatal(format!("no random name: {error}")))?;
        let view = StateView::of(&self.state)?;
        let head = Head {
            schema: TRANSFER_VERSION,
            applied: view.tables.applied,
            chain: view.tables.chain.unwrap_or_default(),
            revision: view.revision,
        };
        Ok(StateSender {
            head,
            waiting: keys::encode_tables(&view.tables).into(),
            membership: view.tables.membership,
            rows: view.rows,
            next_row: Some(RevisionKey::default()),
            is_in_tables: true,
            totals: Totals::new(&head),
            transfer_id: u64::from_be_bytes(id),
            number: 0,
            is_closed: false,
        })
    }
}

impl StateSender {
    /// The last log entry that is included.
    pub fn applied(&self) -> LogId {
        self.head.applied
    }

    /// The store revision of the transferred state.
    pub fn revision(&self) -> i64 {
        self.head.revision
    }

    /// The raft membership of the transferred state, and the log position of that change.
    pub fn membership(&self) -> Option<(LogId, Bytes)> {
        self.membership.clone()
    }

    /// The next chunk: at most 1 MiB, unless a single row is larger. `None` = there are no more.
    /// Blocking.
    ///
    /// # Errors
    /// The store was shut down; this fails only the transfer. If the disk fails, the thread that
    /// reads it ends the process.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>, Fatal> {
        if self.is_closed {
            return Ok(None);
        }
        let content = if self.number == 0 {
            ChunkContent::Head(self.head)
        } else if let Some(pairs) = self.pack()? {
            self.totals.add(&pairs);
            ChunkContent::Pairs(pairs)
        } else {
            self.is_closed = true;
            ChunkContent::Trailer(self.totals.trailer())
        };
        let chunk = Chunk { transfer_id: self.transfer_id, number: self.number, content };
        self.number += 1;
        Ok(Some(chunk.encode()))
    }

    /// Packs as many pairs as fit into one chunk. Tables and rows are never in the same chunk.
    fn pack(&mut self) -> Result<Option<Bytes>, Fatal> {
        let mut packer = Packer::new();
        loop {
            while let Some(pair) = self.waiting.front() {
                if !packer.add(pair) {
                    return Ok(packer.take());
                }
                if self.is_in_tables {
                    self.totals.tables += 1;
                } else {
                    self.totals.rows += 1;
                }
                self.waiting.pop_front();
            }
            // No tables are left. They get a chunk of their own, before the rows.
            if self.is_in_tables {
                self.is_in_tables = false;
                if let Some(tables) = packer.take() {
                    return Ok(Some(tables));
                }
            }
            let Some(next_row) = self.next_row else { return Ok(packer.take()) };
            let rows = self.rows.next(next_row)?;
            self.next_row = rows.last().map(|last| next_revision_key(last.key));
            self.waiting.extend(rows.iter().map(keys::encode_row));
        }
    }
}
