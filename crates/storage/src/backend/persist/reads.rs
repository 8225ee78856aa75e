//! Reads of old rows. Callers send requests through a bounded channel, and one thread answers them
//! with its own read-only database handle.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use bytes::Bytes;

use super::queue::row_cost;
use super::{die, stopped};
use crate::backend::engine::{Backend, EngineError, PackedRow, Values};
use crate::backend::keys;
use crate::base::address::Address;
use crate::base::blocking::blocking;
use crate::base::types::{Fatal, RevisionKey, Row};

/// Limit for waiting requests. At the limit, callers block.
const WAITING: usize = 128;

/// Which rows a scan reads, and in which forms.
#[derive(Clone, Copy)]
pub(crate) struct Scan {
    pub(crate) from: RevisionKey,
    /// Limits. The first row may exceed them.
    pub(crate) rows: usize,
    pub(crate) bytes: usize,
    pub(crate) values: Values,
    pub(crate) wants_packed: bool,
}

/// Rows in revision order, and the packed form of some of them.
pub(crate) type Scanned = (Vec<Row>, BTreeMap<RevisionKey, PackedRow>);

/// Rows in revision order. Those whose values are in files lack them, and may have their addresses.
pub(crate) type LocatedRows = Vec<(Row, Option<Address>)>;

/// A request to the reader thread.
pub(super) enum ReadRequest {
    Get(Vec<RevisionKey>, Values, SyncSender<Vec<Option<Bytes>>>),
    Scan(Scan, SyncSender<Scanned>),
    Locate(RevisionKey, usize, SyncSender<LocatedRows>),
    /// Close the handle and wait for a new one. `None` ends the thread.
    Pause {
        closed: SyncSender<()>,
        next: Receiver<Option<Box<dyn Backend>>>,
    },
}

/// Sends requests to the reader thread.
pub(super) struct ReadQueue {
    requests: SyncSender<ReadRequest>,
}

impl ReadQueue {
    pub(super) fn new() -> (Self, Receiver<ReadRequest>) {
        let (requests, receiver) = sync_channel(WAITING);
        (Self { requests }, receiver)
    }

    pub(super) fn get(
        &self,
        keys: Vec<RevisionKey>,
        values: Values,
    ) -> Result<Vec<Option<Bytes>>, Fatal> {
        self.ask(|answer| ReadRequest::Get(keys, values, answer))
    }

    pub(super) fn scan(&self, scan: Scan) -> Result<Scanned, Fatal> {
        self.ask(|answer| ReadRequest::Scan(scan, answer))
    }

    pub(super) fn locate(&self, from: RevisionKey, rows: usize) -> Result<LocatedRows, Fatal> {
        self.ask(|answer| ReadRequest::Locate(from, rows, answer))
    }

    fn ask<T>(&self, request: impl FnOnce(SyncSender<T>) -> ReadRequest) -> Result<T, Fatal> {
        let (answer, wait) = sync_channel(1);
        blocking(|| {
            self.requests.send(request(answer)).map_err(|_| stopped())?;
            wait.recv().map_err(|_| stopped())
        })
    }

    /// Makes the reader thread close its handle. Returns the sender for the next handle; `None`
    /// ends the thread.
    pub(super) fn pause(&self) -> SyncSender<Option<Box<dyn Backend>>> {
        let (closed, wait) = sync_channel(1);
        let (send_handle, next) = sync_channel(1);
        if self.requests.send(ReadRequest::Pause { closed, next }).is_ok() {
            // If this fails, the thread has ended. Either way it has no open handle.
            let _ = wait.recv();
        }
        send_handle
    }
}

/// Body of the reader thread. Ends on request, or when all senders are gone.
pub(super) fn serve(mut backend: Box<dyn Backend>, requests: &Receiver<ReadRequest>, path: &Path) {
    while let Ok(request) = requests.recv() {
        // Sending an answer fails if the caller has given up, which is fine.
        match request {
            ReadRequest::Get(keys, values, answer) => {
                let rows = keys.into_iter().map(|key| get(backend.as_mut(), key, values));
                let rows: Result<_, _> = rows.collect();
                let _ = answer.send(rows.unwrap_or_else(|error| die(path, &error)));
            }
            ReadRequest::Scan(wanted, answer) => {
                let rows = scan(backend.as_mut(), wanted);
                let _ = answer.send(rows.unwrap_or_else(|error| die(path, &error)));
            }
            ReadRequest::Locate(from, rows, answer) => {
                let rows = locate(backend.as_mut(), from, rows);
                let _ = answer.send(rows.unwrap_or_else(|error| die(path, &error)));
            }
            ReadRequest::Pause { closed, next } => {
                backend.close();
                let _ = closed.send(());
                match next.recv() {
                    Ok(Some(other)) => backend = other,
                    Ok(None) | Err(_) => return,
                }
            }
        }
    }
    backend.close();
}

fn get(
    backend: &mut dyn Backend,
    key: RevisionKey,
    values: Values,
) -> Result<Option<Bytes>, EngineError> {
    for tombstone in [false, true] {
        let name = keys::row_key(key, tombstone);
        if let Some(value) = backend.get_with(&name, values)? {
            return Ok(Some(decode(&name, value)?.kv));
        }
    }
    Ok(None)
}

fn scan(backend: &mut dyn Backend, scan: Scan) -> Result<Scanned, EngineError> {
    let Scan { from, rows, bytes, values, wants_packed } = scan;
    let (range, rows) = (keys::rows_from(from), rows.max(1));
    let (pairs, packed) = if wants_packed {
        backend.scan_packed(range, rows, bytes, values)?
    } else {
        (backend.scan(range, rows, bytes, values)?, Vec::new())
    };
    let rows = pairs.into_iter().map(|(key, value)| decode(&key, value));
    let packed =
        packed.into_iter().map(|(key, row)| Ok((decode(&key, row.pointer.clone())?.key, row)));
    Ok((rows.collect::<Result<_, _>>()?, packed.collect::<Result<_, EngineError>>()?))
}

fn locate(
    backend: &mut dyn Backend,
    from: RevisionKey,
    rows: usize,
) -> Result<LocatedRows, EngineError> {
    let pairs = backend.locate(keys::rows_from(from), rows)?.into_iter();
    pairs.map(|(key, stored, address)| Ok((decode(&key, stored)?, address))).collect()
}

fn decode(key: &[u8], value: Bytes) -> Result<Row, EngineError> {
    let row = keys::check_scanned(key, &value).map_err(|malformed| EngineError {
        doing: "read a row",
        cause: format!("{malformed} at {key:02x?}"),
    })?;
    Ok(Row { key: row.key, tombstone: row.tombstone, kv: value.slice_ref(row.kv) })
}

/// Merges two ordered lists without duplicates, and stops at the limits. A scan of the disk that has
/// reached them must reach them here too, or the queued rows would follow after a gap.
pub(super) fn merge(
    (stored, packed): Scanned,
    queued: Vec<Row>,
    limit_rows: usize,
    limit_bytes: usize,
) -> Scanned {
    if queued.is_empty() {
        return (stored, packed);
    }
    let mut merged = Vec::with_capacity(stored.len() + queued.len());
    let (mut stored, mut queued) = (stored.into_iter().peekable(), queued.into_iter().peekable());
    let mut bytes = 0;
    while merged.len() < limit_rows && (bytes < limit_bytes || merged.is_empty()) {
        let row = match (stored.peek(), queued.peek()) {
            (Some(left), Some(right)) if left.key == right.key => {
                queued.next();
                stored.next()
            }
            (Some(left), Some(right)) if left.key > right.key => queued.next(),
            (None, _) => queued.next(),
            (Some(_), _) => stored.next(),
        };
        let Some(row) = row else { break };
        bytes += row_cost(&row) + packed.get(&row.key).map_or(0, |it| it.value.len as usize);
        merged.push(row);
    }
    (merged, packed)
}
