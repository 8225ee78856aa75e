//! The sending side: reads a consistent view of the state in chunks. The rows stay on disk until
//! the transfer is dropped.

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

/// A chunk ends after rows of this size, however well they compress, so that the receiver waits only
/// briefly. Unit: bytes.
const READ_BYTES_MAX: usize = 16 << 20;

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
    /// The numbers of the dictionaries so far, and the ones that must be sent before the next pairs.
    dictionaries: HashMap<DictionaryId, u32>,
    new_dictionaries: VecDeque<Bytes>,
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
        self.transfer_to(TRANSFER_VERSION)
    }

    /// As [`Reader::transfer`], for a member with this [`TRANSFER_VERSION`]; 0 if that is not known.
    ///
    /// # Errors
    /// As `transfer`.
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

    /// Takes as many pairs as fit into one chunk. Tables and rows are never in the same chunk.
    /// `None` at the end, and while dictionaries must be sent first.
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
            // No tables are left. They get a chunk of their own, before the rows.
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

    /// The value of its pair. That is the whole row if it needs one dictionary too many.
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
