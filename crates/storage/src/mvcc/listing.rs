//! Large ranges that are read in chunks while the response is being sent. A listing holds a cursor
//! at a pinned revision instead of the rows. It first measures the encoded length of the rows,
//! because a gRPC message begins with its length.

use std::sync::Arc;

use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::response_op::Response;
use kelson_api::etcdserverpb::{RangeRequest, RangeResponse, ResponseOp, TxnRequest, TxnResponse};
use kelson_api::mvccpb::KeyValue;
use kelson_api::{Error, Message};
use prost::length_delimiter_len;

use super::compact::RevisionPin;
use super::range::{self, range_within};
use super::reader::{Reader, client_error};
use super::span::KeySpan;
use super::state::{RequestError, State, count};
use super::txn;
use super::walk::{FoundRow, KeyWalk, STEP, count_keys, resolve_all};
use crate::backend::pointer::INLINE_MAX;
use crate::base::handle::Wait;

/// A chunk ends with the first row that brings it to at least this length. Unit: bytes.
const CHUNK_BYTES: usize = 64 << 10;
/// Short rows are stored in the leaves of the database in revision order, so each chunk of a
/// listing in key order may have to decompress all those leaves. To reduce the number of chunks,
/// each chunk is enlarged by the memory needed for the short rows that are only on disk. The growth
/// is limited to the memory limit for keys divided by `DISK_CHUNK_PART`, and to `DISK_CHUNK_MAX`
/// bytes.
const DISK_CHUNK_PART: i64 = 16;
const DISK_CHUNK_MAX: i64 = 256 << 20;
/// Memory overhead of a row while it is being read from disk, in addition to its length.
/// Unit: bytes.
const READ_ROW_COST: usize = 256;

/// Number of steps through the index that one call of [`Listing::measure`] performs. They take
/// about half a millisecond.
const MEASURED_STEPS: usize = 8;

/// A cursor over the key-value pairs that were left out of a range response, so that they can be
/// sent in chunks. The listing must be measured before it is read; see [`Listing::is_measured`].
/// Its rows are protected from compaction until the listing is dropped.
pub struct Listing {
    state: Arc<State>,
    pin: RevisionPin,
    request: RangeRequest,
    walk: KeyWalk,
    found: Vec<FoundRow>,
    /// The key-value pairs of the rows in `found` that pass the filters. `None` unless all of these
    /// rows were in memory.
    read: Option<Vec<KeyValue>>,
    /// The walk that measures the encoded length, or `None` once the measurement is complete.
    measuring: Option<KeyWalk>,
    is_cut: bool,
    /// Number of keys that have not been returned yet.
    remaining: usize,
    encoded_len: usize,
    longest: usize,
    /// Memory that is needed to read the rows of at most [`INLINE_MAX`] bytes whose values are only on
    /// disk. Unit: bytes.
    disk_bytes: usize,
}

/// A range response, and the listing of its key-value pairs if they were left out. The listing is
/// boxed, because every small read moves this tuple several times.
type ListedRange = (RangeResponse, Option<Box<Listing>>);

impl Reader {
    /// Like [`Reader::range`], but if the rows exceed `room` bytes and [`Listing::is_possible`] is
    /// true, the response contains no key-value pairs. They must then be read from the returned
    /// [`Listing`].
    ///
    /// # Errors
    /// As `range`. Also `RequestTooLarge` if the rows of a sort need more than half of the memory for keys.
    pub fn list(&self, request: &RangeRequest, room: usize) -> Result<(ListedRange, i64), Error> {
        count(&self.state.counters.ranges, 1);
        self.at_newest(request.revision, |current| {
            list(&self.state, request, current, &mut Room::new(&self.state, room))
        })
    }

    /// Like [`Reader::list`], but for a transaction whose operations are all ranges. The returned
    /// vector has one optional listing for each response of the transaction, in the same order.
    ///
    /// # Errors
    /// As `range`.
    #[expect(clippy::type_complexity, reason = "it has the shape of `list`")]
    pub fn list_txn(
        &self,
        request: &TxnRequest,
        room: usize,
    ) -> Result<((TxnResponse, Vec<Option<Box<Listing>>>), i64), Error> {
        let state = &self.state;
        self.at_newest(0, |revision| {
            let branch = txn::select_branch(state, request, revision)?;
            txn::check(state, request, &branch, revision)?;
            branch.count_read(state, request);
            let mut responses = Vec::new();
            let mut listings = Vec::new();
            let mut room = Room::new(state, room);
            for operation in branch.operations(request) {
                let Some(Request::RequestRange(range)) = &operation.request else { continue };
                count(&state.counters.ranges, 1);
                let (mut response, listing) = list(state, range, revision, &mut room)?;
                response.header = txn::header(revision);
                responses.push(ResponseOp { response: Some(Response::ResponseRange(response)) });
                listings.push(listing);
            }
            Ok((TxnResponse { header: None, succeeded: branch.succeeded, responses }, listings))
        })
    }
}

/// The remaining memory budget for the rows of one response. Unit: bytes.
struct Room {
    /// The budget for ranges in key order. A range that exceeds it is streamed as a `Listing`.
    in_key_order: usize,
    /// The budget for ranges in any other order. A range that exceeds it is refused, because a sort
    /// needs all its rows at once.
    sorted: usize,
}

impl Room {
    fn new(state: &State, in_key_order: usize) -> Self {
        let sorted = usize::try_from(state.memory.keys_max / 2).unwrap_or(0);
        Self { in_key_order, sorted }
    }
}

fn list(
    state: &Arc<State>,
    request: &RangeRequest,
    current: i64,
    room: &mut Room,
) -> Result<ListedRange, RequestError> {
    if !Listing::is_possible(request) {
        let whole = range_within(state, request, current, &mut room.sorted)?;
        return Ok((whole.ok_or(Error::RequestTooLarge)?, None));
    }
    if let Some(whole) = range_within(state, request, current, &mut room.in_key_order)? {
        return Ok((whole, None));
    }
    let revision = range::revision_to_read(state, request, current)?;
    let span = KeySpan::new(&request.key, &request.range_end);
    let mut listing = Listing {
        state: Arc::clone(state),
        pin: RevisionPin::new(Arc::clone(state), revision)?,
        request: request.clone(),
        walk: KeyWalk::new(span.clone(), revision).with_values(!request.keys_only),
        found: Vec::new(),
        read: None,
        measuring: Some(
            KeyWalk::new(span.clone(), revision)
                .with_values(!request.keys_only && !range::has_filters(request)),
        ),
        is_cut: false,
        remaining: 0,
        encoded_len: 0,
        longest: 0,
        disk_bytes: 0,
    };
    listing.measure_some()?;
    let count = count_keys(state, &span, revision)?;
    Ok((RangeResponse { count, ..RangeResponse::default() }, Some(Box::new(listing))))
}

impl Listing {
    /// Whether the request can be served by a listing, which requires a range of keys in ascending
    /// key order. Any other order requires reading all keys before the first one is sent.
    #[must_use]
    pub fn is_possible(request: &RangeRequest) -> bool {
        !request.range_end.is_empty() && range::is_key_order(request)
    }

    /// Returns the revision that the listing reads and pins.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.pin.revision()
    }

    /// Whether the encoded length of all rows has been measured, so that the lengths and
    /// [`Listing::is_cut`] are final.
    #[must_use]
    pub fn is_measured(&self) -> bool {
        self.measuring.is_none()
    }

    /// Adds the next keys to the measured length of the response. May read the disk.
    ///
    /// # Errors
    /// As [`Listing::take_chunk`].
    pub fn measure(&mut self) -> Result<(), Error> {
        self.measure_some().map_err(client_error)
    }

    /// Whether the request's limit truncates the range. This is the field `more` of the response.
    #[must_use]
    pub fn is_cut(&self) -> bool {
        self.is_cut
    }

    /// The number of bytes that the key-value pairs add to the encoded response.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        self.encoded_len
    }

    /// Returns an upper bound for the size of one chunk. Unit: bytes.
    #[must_use]
    pub fn chunk_bytes_max(&self) -> usize {
        self.encoded_len.min(CHUNK_BYTES + self.longest) + self.disk_chunk_bytes()
    }

    /// The number of bytes by which a chunk may grow for rows that are read from disk.
    fn disk_chunk_bytes(&self) -> usize {
        let most = (self.state.memory.keys_max / DISK_CHUNK_PART).min(DISK_CHUNK_MAX);
        self.disk_bytes.min(most as usize)
    }

    /// Returns an upper bound for the memory of all chunks together. Unit: bytes.
    #[must_use]
    pub fn memory_max(&self) -> usize {
        self.encoded_len + self.remaining * size_of::<KeyValue>()
    }

    /// Whether all keys of the listing have been returned.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.remaining == 0 || self.found.is_empty() && self.walk.is_done()
    }

    /// Finds the rows of the next chunk. Returns true if they are all in memory, so that
    /// [`Listing::take_chunk`] will not read the disk.
    ///
    /// # Errors
    /// `Compacted` if a snapshot has replaced the state by a state in which the revision is
    /// compacted.
    pub fn advance(&mut self) -> Result<bool, Error> {
        if self.read.is_some() {
            return Ok(true);
        }
        if self.found.is_empty() && !self.walk.is_done() {
            self.walk.step_within(&self.state, usize::MAX, CHUNK_BYTES, &mut self.found)?;
        }
        let request = &self.request;
        let needs_values = !self.request.keys_only;
        let is_known = |row: &FoundRow| {
            !row.may_need_disk() || !needs_values && matches!(row, FoundRow::Newest(_))
        };
        // The values are read now, because the page cache may evict them before `take_chunk` is
        // called.
        if self.found.iter().all(is_known) {
            let passing = self.found.iter().filter(|row| range::may_pass(request, row));
            self.read = passing
                .map(|row| row.in_memory(&self.state, needs_values, Wait::Never).ok())
                .collect();
        }
        Ok(self.read.is_some())
    }

    /// Returns the key-value pairs of the rows that [`Listing::advance`] has found. The chunk may
    /// be empty.
    ///
    /// # Errors
    /// As `advance`; `Stopped` if this member is failing.
    pub fn take_chunk(&mut self) -> Result<Vec<KeyValue>, Error> {
        let revision = self.revision();
        let read = self.read.take();
        if read.is_none() {
            self.find_more()?;
        }
        let unread = self.found.drain(..).take(if read.is_some() { 0 } else { usize::MAX });
        let mut kvs = read.unwrap_or_default();
        range::resolve(&self.state, &self.request, revision, unread, &mut kvs)
            .map_err(client_error)?;
        kvs.truncate(self.remaining);
        self.remaining -= kvs.len();
        kvs.iter_mut().for_each(|kv| range::clear_unrequested(&self.request, kv));
        Ok(kvs)
    }

    /// Extends a chunk that has to be read from disk with further rows, by up to
    /// `disk_chunk_bytes`.
    fn find_more(&mut self) -> Result<(), Error> {
        let needs_values = !self.request.keys_only;
        let memory = |row: &FoundRow| row.cost(needs_values) + READ_ROW_COST;
        let mut room = self.disk_chunk_bytes();
        // A step may exceed its byte limit by one row, and each of its rows also has a memory
        // overhead.
        let step_max = CHUNK_BYTES + self.longest + STEP * READ_ROW_COST;
        while room >= step_max && self.found.len() < self.remaining && !self.walk.is_done() {
            let before = self.found.len();
            self.walk.step_within(&self.state, usize::MAX, CHUNK_BYTES, &mut self.found)?;
            room = room.saturating_sub(self.found[before..].iter().map(memory).sum());
        }
        Ok(())
    }

    /// Adds the next keys to the key count and to the encoded length.
    fn measure_some(&mut self) -> Result<(), RequestError> {
        let Some(mut walk) = self.measuring.take() else { return Ok(()) };
        let limit = usize::try_from(self.request.limit).ok().filter(|limit| *limit > 0);
        for _ in 0..MEASURED_STEPS {
            for len in self.lengths(&mut walk)? {
                if Some(self.remaining) == limit {
                    self.is_cut = true;
                    return Ok(());
                }
                self.remaining += 1;
                // The protobuf tag of the field takes one byte.
                self.encoded_len += 1 + length_delimiter_len(len) + len;
                self.longest = self.longest.max(len);
            }
            if walk.is_done() {
                return Ok(());
            }
        }
        self.measuring = Some(walk);
        Ok(())
    }

    /// Advances the walk by one step, and returns the encoded length of each row that goes into the
    /// response.
    fn lengths(&mut self, walk: &mut KeyWalk) -> Result<Vec<usize>, RequestError> {
        let request = &self.request;
        let mut found = Vec::new();
        if !request.keys_only && !range::has_filters(request) {
            walk.step(&self.state, usize::MAX, &mut found)?;
            let on_disk =
                found.iter().filter(|row| row.size() <= INLINE_MAX && row.may_need_disk());
            self.disk_bytes += on_disk.map(|row| row.size() + READ_ROW_COST).sum::<usize>();
            return Ok(found.iter().map(FoundRow::size).collect());
        }
        walk.step_within(&self.state, usize::MAX, range::READ_BYTES, &mut found)?;
        let sizes = Vec::from_iter(found.iter().map(FoundRow::size));
        let mut kvs = Vec::new();
        resolve_all(&self.state, self.revision(), false, found, &mut kvs)?;
        kvs.iter_mut().for_each(|kv| range::clear_unrequested(request, kv));
        let passing = kvs.iter().zip(sizes).filter(|(kv, _)| range::passes_filters(request, kv));
        Ok(passing
            .map(|(kv, size)| if request.keys_only { kv.encoded_len() } else { size })
            .collect())
    }
}
