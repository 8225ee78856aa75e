//! The sending side of a transfer, which reads a consistent view of the state in chunks.
//! Compactions do not remove the view's rows from disk until the sender is dropped.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;

use super::wire::{
    Chunk, ChunkBuilder, ChunkContent, DICTIONARIES_MAX, Head, PLAIN_VERSION, TRANSFER_VERSION,
    Totals, encode_compressed,
};
use crate::backend::engine::{CompressedRow, Pair};
use crate::backend::keys;
use crate::backend::pointer::Pointer;
use crate::base::compressed::DictionaryId;
use crate::base::types::{Fatal, LogId, RevisionKey};
use crate::mvcc::reader::Reader;
use crate::mvcc::view::{StateView, ViewRows, next_revision_key};

/// The most uncompressed row data that is read for one chunk, however well the rows compress. The
/// limit keeps the receiver from waiting long for a chunk. Unit: bytes.
const READ_BYTES_MAX: usize = 16 << 20;

/// Produces the chunks of a consistent view of the whole state, for another member. Compactions
/// cannot remove the view's rows until the sender is dropped.
pub struct StateSender {
    head: Head,
    membership: Option<(LogId, Bytes)>,
    rows: ViewRows,
    /// Pairs for the next chunks: first the tables, then at most one batch of rows.
    waiting: VecDeque<Pair>,
    /// The revision key at which the next read of rows starts, or `None` after all rows have been
    /// read.
    next_row: Option<RevisionKey>,
    is_in_tables: bool,
    /// `dictionaries` maps each compression dictionary used so far to its number in this transfer.
    /// `new_dictionaries` holds the dictionaries that must be sent before any further pairs.
    dictionaries: HashMap<DictionaryId, u32>,
    new_dictionaries: VecDeque<Bytes>,
    totals: Totals,
    /// Random id, so that the receiver cannot mix the chunks of two transfers.
    transfer_id: u64,
    number: u64,
    is_closed: bool,
}

impl Reader {
    /// Starts a transfer of everything applied so far. The call blocks until all applied entries
    /// are written to the database, but does not wait for a checkpoint.
    ///
    /// # Errors
    /// The store was shut down.
    pub fn transfer(&self) -> Result<StateSender, Fatal> {
        self.transfer_to(TRANSFER_VERSION)
    }

    /// Like [`Reader::transfer`], but for a receiver whose [`TRANSFER_VERSION`] is `version`. Pass
    /// 0 if the receiver's version is unknown.
    ///
    /// # Errors
    /// Returns the same errors as `transfer`.
    pub fn transfer_to(&self, version: u32) -> Result<StateSender, Fatal> {
        let mut id = [0; 8];
        getrandom::fill(&mut id).map_err(|error| Fatal(format!("no random name: {error}")))?;
        let view = StateView::of(&self.state)?;
        let head = Head {
            schema: version.clamp(PLAIN_VERSION, TRANSFER_VERSION),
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
            dictionaries: HashMap::new(),
            new_dictionaries: VecDeque::new(),
            totals: Totals::new(&head),
            transfer_id: u64::from_be_bytes(id),
            number: 0,
            is_closed: false,
        })
    }
}

impl StateSender {
    /// The random id of this transfer.
    pub fn id(&self) -> u64 {
        self.transfer_id
    }

    /// The last log entry that is included.
    pub fn applied(&self) -> LogId {
        self.head.applied
    }

    /// The raft membership of the transferred state, and the log position of that change.
    pub fn membership(&self) -> Option<(LogId, Bytes)> {
        self.membership.clone()
    }

    /// Returns the next chunk, or `None` after the last chunk. A chunk has at most 1 MiB, unless a
    /// single row is larger. This call blocks.
    ///
    /// # Errors
    /// The store was shut down, which fails only this transfer. A disk failure is not returned as
    /// an error, because the thread that encounters it ends the process.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>, Fatal> {
        if self.is_closed {
            return Ok(None);
        }
        let content = if self.number == 0 {
            ChunkContent::Head(self.head)
        } else if let Some(pairs) = self.next_pairs()? {
            self.totals.add(&pairs);
            ChunkContent::Pairs(pairs)
        } else if let Some(dictionary) = self.new_dictionaries.pop_front() {
            self.totals.add(&dictionary);
            ChunkContent::Dictionary(dictionary)
        } else {
            self.is_closed = true;
            ChunkContent::Trailer(self.totals.trailer())
        };
        let chunk = Chunk { transfer_id: self.transfer_id, number: self.number, content };
        self.number += 1;
        Ok(Some(chunk.encode()))
    }

    /// Returns as many pairs as fit into one chunk. Tables and rows never share a chunk. Returns
    /// `None` when all pairs have been sent, and also while a new dictionary must be sent first.
    fn next_pairs(&mut self) -> Result<Option<Bytes>, Fatal> {
        let mut builder = ChunkBuilder::new();
        let mut read = 0;
        while self.new_dictionaries.is_empty() {
            while let Some(pair) = self.waiting.front() {
                if !builder.add(pair) {
                    return Ok(builder.take());
                }
                if self.is_in_tables {
                    self.totals.tables += 1;
                } else {
                    self.totals.rows += 1;
                }
                self.waiting.pop_front();
            }
            // All tables have been added. End the chunk here, because tables and rows never share a
            // chunk.
            if self.is_in_tables {
                self.is_in_tables = false;
                if let Some(tables) = builder.take() {
                    return Ok(Some(tables));
                }
            }
            let Some(next_row) = self.next_row.filter(|_| read < READ_BYTES_MAX) else { break };
            let wants_compressed = self.head.schema > PLAIN_VERSION;
            let (rows, mut compressed) = self.rows.next_with(next_row, wants_compressed)?;
            self.next_row = rows.last().map(|last| next_revision_key(last.key));
            for row in &rows {
                let compressed = compressed.remove(&row.key);
                read += row.kv.len() + compressed.as_ref().map_or(0, |it| it.value.len as usize);
                let key = keys::row_key(row.key, row.tombstone);
                let pair = match compressed {
                    Some(compressed) => {
                        self.encode_compressed(&key, &compressed).map(|value| (key, value))?
                    }
                    None => keys::encode_row(row),
                };
                self.waiting.push_back(pair);
            }
        }
        Ok(builder.take())
    }

    /// Encodes a compressed row as the value of a transferred pair. If the row's dictionary would
    /// exceed the limit of dictionaries per transfer, the row is sent uncompressed instead.
    fn encode_compressed(&mut self, key: &[u8], row: &CompressedRow) -> Result<Vec<u8>, Fatal> {
        let dictionary = &row.value.dictionary;
        let count = self.dictionaries.len();
        if count < DICTIONARIES_MAX && !self.dictionaries.contains_key(&dictionary.id) {
            self.dictionaries.insert(dictionary.id, count as u32);
            self.new_dictionaries.push_back(Bytes::copy_from_slice(&dictionary.bytes));
        }
        if let Some(number) = self.dictionaries.get(&dictionary.id) {
            return Ok(encode_compressed(row, *number));
        }
        let decompress = |out: &mut Vec<u8>| row.value.decompress(out).then_some(()).ok_or(());
        let whole = Pointer::decode(key, &row.pointer).and_then(|it| it.restore(decompress).ok());
        whole.ok_or_else(|| Fatal(format!("the row at {key:02x?} cannot be decompressed")))
    }
}
