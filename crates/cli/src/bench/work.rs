//! Builds the requests of each workload, and validates the responses.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use kelson_api::Message;
use kelson_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kelson_api::etcdserverpb::{
    CompactionRequest, Compare, LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest,
    RequestOp, StatusRequest, TxnRequest, request_op,
};
use kelson_client::Call;

use super::http2::Http2;

/// Paths of the streams, which are no simple calls.
pub(super) const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
pub(super) const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
pub(super) const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// The paths of all calls.
pub(super) const PATHS: [&str; 9] = [
    RangeRequest::PATH,
    PutRequest::PATH,
    TxnRequest::PATH,
    LeaseGrantRequest::PATH,
    CompactionRequest::PATH,
    StatusRequest::PATH,
    RANGE_STREAM,
    KEEP_ALIVE,
    WATCH,
];

/// Values are cut from this many random bytes.
const RANDOM_LEN: usize = 1 << 18;

/// Random numbers, which need not be good ones (xorshift).
#[derive(Clone, Debug)]
pub(super) struct Random(u64);

impl Random {
    pub(super) fn new(seed: usize) -> Random {
        Random((seed as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    pub(super) fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % end.max(1)
    }
}

/// Random values of one length.
#[derive(Clone, Debug)]
pub(super) struct Values {
    pool: Bytes,
    len: usize,
    /// With a time in the first bytes, a watcher can tell how old an event is.
    epoch: Option<Instant>,
}

/// Length of the time in a value.
const STAMP_LEN: usize = 8;

impl Values {
    pub(super) fn new(len: usize) -> Values {
        let mut random = Random::new(0);
        let pool = (0..RANDOM_LEN + len).map(|_| random.below(256) as u8);
        Values { pool: pool.collect(), len, epoch: None }
    }

    pub(super) fn with_time(self, epoch: Instant) -> Values {
        Values { len: self.len.max(STAMP_LEN), epoch: Some(epoch), ..self }
    }

    fn next(&self, random: &mut Random) -> Bytes {
        let start = random.below((self.pool.len() - self.len) as u64 + 1) as usize;
        let value = self.pool.slice(start..start + self.len);
        let Some(epoch) = self.epoch else { return value };
        let mut value = value.to_vec();
        let nanos = epoch.elapsed().as_nanos() as u64;
        value[..STAMP_LEN].copy_from_slice(&nanos.to_be_bytes());
        value.into()
    }
}

/// Numbered keys.
#[derive(Clone, Debug)]
pub(super) enum Keys {
    /// The keys of etcd's `benchmark`: the number as a varint, and zeros up to the length.
    Numbers { len: usize, count: u64, is_sequential: bool },
    /// A text before each number.
    Named { prefix: String },
    /// These keys in turn.
    ListProgress(Vec<Bytes>),
}

impl Keys {
    pub(super) fn key(&self, number: u64) -> Bytes {
        match self {
            Keys::Numbers { len, .. } => {
                // Go writes signed numbers in zigzag order.
                let mut rest = number << 1;
                let mut key = vec![0; *len];
                for byte in &mut key {
                    *byte = (rest & 0x7f) as u8;
                    rest >>= 7;
                    if rest == 0 {
                        break;
                    }
                    *byte |= 0x80;
                }
                key.into()
            }
            Keys::Named { prefix } => format!("{prefix}{number:08}").into(),
            Keys::ListProgress(keys) => keys[(number % keys.len() as u64) as usize].clone(),
        }
    }

    /// The key of a call.
    fn of_call(&self, number: u64, random: &mut Random) -> Bytes {
        match self {
            Keys::Numbers { count, is_sequential: false, .. } => self.key(random.below(*count)),
            Keys::Numbers { count, .. } => self.key(number % count),
            _ => self.key(number),
        }
    }
}

/// Numbers that the server gave, and that later calls need.
pub(super) type Known = Arc<Vec<AtomicI64>>;

pub(super) fn unknown(count: u64) -> Known {
    Arc::new((0..count).map(|_| AtomicI64::new(0)).collect())
}

/// A kind of load.
#[derive(Clone, Debug)]
pub(super) enum Work {
    Put {
        keys: Keys,
        values: Values,
    },
    /// Reads what the request names, or one of these keys.
    Range {
        request: RangeRequest,
        keys: Option<Keys>,
    },
    TxnPut {
        keys: Keys,
        values: Values,
        puts: u64,
    },
    /// Transactions of which this share reads, and the others put a key.
    TxnMixed {
        keys: Keys,
        values: Values,
        read: RangeRequest,
        share: f64,
    },
    /// Writes an object as a kube-apiserver does: if its revision is the known one, put it, else
    /// read it. Each client has its own objects. `Create` writes each object once.
    Update {
        keys: Keys,
        values: Values,
        revisions: Known,
        clients: u64,
    },
    Create {
        keys: Keys,
        values: Values,
        revisions: Known,
        lease: i64,
    },
    Grant {
        ttl: i64,
        leases: Known,
    },
    /// `is_stream` keeps the stream of a client open, instead of opening one for each call.
    KeepAlive {
        leases: Known,
        is_stream: bool,
    },
}

/// What a client needs to know for its calls.
#[derive(Clone, Debug)]
pub(super) struct Caller {
    /// Number of the client in its group.
    pub(super) number: u64,
    pub(super) random: Random,
    /// Number of the call in its group.
    pub(super) call: u64,
    /// Which of [`Work::kinds`] the call is.
    pub(super) kind: usize,
    /// The object or lease of the call.
    position: usize,
}

impl Caller {
    pub(super) fn new(number: u64, seed: usize) -> Caller {
        Caller { number, random: Random::new(seed), call: 0, kind: 0, position: 0 }
    }
}

/// What a response says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Done,
    /// A read found no key.
    Missing,
    /// An update found another revision.
    Conflict,
}

impl Work {
    /// Names for the calls in the result.
    pub(super) fn kinds(&self) -> &'static [&'static str] {
        match self {
            Work::Put { .. } => &["put"],
            Work::Range { .. } => &["range"],
            Work::TxnPut { .. } => &["txn"],
            Work::TxnMixed { .. } => &["read", "write"],
            Work::Update { .. } => &["update"],
            Work::Create { .. } => &["create"],
            Work::Grant { .. } => &["grant"],
            Work::KeepAlive { .. } => &["keepalive"],
        }
    }

    /// Whether the calls are messages on a stream that stays open.
    pub(super) fn is_stream(&self) -> bool {
        matches!(self, Work::KeepAlive { is_stream: true, .. })
    }

    /// The repeated field of the response that [`Work::check`] does not read: the keys of a range.
    pub(super) fn unread_field(&self) -> Option<u32> {
        matches!(self, Work::Range { .. }).then_some(2)
    }

    /// Sends the next call of a client.
    pub(super) fn send(
        &self,
        caller: &mut Caller,
        http2: &mut Http2,
        lane: usize,
        out: &mut Vec<u8>,
    ) {
        let random = &mut caller.random;
        match self {
            Work::Put { keys, values } => {
                let request = put(keys.of_call(caller.call, random), values.next(random), 0);
                call(http2, lane, &request, out);
            }
            Work::Range { request, keys: None } => call(http2, lane, request, out),
            Work::Range { request, keys: Some(keys) } => {
                let key = keys.of_call(caller.call, random);
                call(http2, lane, &RangeRequest { key, ..request.clone() }, out);
            }
            Work::TxnPut { keys, values, puts } => {
                let numbers = caller.call * puts..(caller.call + 1) * puts;
                let puts = numbers.map(|number| {
                    let put = put(keys.of_call(number, random), values.next(random), 0);
                    op(request_op::Request::RequestPut(put))
                });
                call(http2, lane, &TxnRequest { success: puts.collect(), ..EMPTY_TXN }, out);
            }
            Work::TxnMixed { keys, values, read, share } => {
                let is_read = random.below(1 << 32) as f64 / ((1_u64 << 32) as f64) < *share;
                caller.kind = usize::from(!is_read);
                let request = if is_read {
                    request_op::Request::RequestRange(read.clone())
                } else {
                    let put = put(keys.of_call(caller.call, random), values.next(random), 0);
                    request_op::Request::RequestPut(put)
                };
                call(http2, lane, &TxnRequest { success: vec![op(request)], ..EMPTY_TXN }, out);
            }
            Work::Update { keys, values, revisions, clients } => {
                let own = (revisions.len() as u64 - caller.number).div_ceil(*clients);
                let number = caller.number + clients * random.below(own);
                caller.position = number as usize;
                let revision = revisions[caller.position].load(Ordering::Relaxed);
                let request = update(keys.key(number), revision, values.next(random), 0);
                call(http2, lane, &request, out);
            }
            Work::Create { keys, values, lease, .. } => {
                caller.position = caller.call as usize;
                let request = update(keys.key(caller.call), 0, values.next(random), *lease);
                call(http2, lane, &request, out);
            }
            Work::Grant { ttl, .. } => {
                caller.position = caller.call as usize;
                call(http2, lane, &LeaseGrantRequest { ttl: *ttl, id: 0 }, out);
            }
            Work::KeepAlive { leases, is_stream } => {
                if !http2.is_open(lane) {
                    http2.open(lane, KEEP_ALIVE, out);
                }
                let lease = leases[caller.number as usize % leases.len()].load(Ordering::Relaxed);
                http2.send(lane, &LeaseKeepAliveRequest { id: lease }, !is_stream, out);
            }
        }
    }

    /// Reads the response to a call.
    ///
    /// # Errors
    /// It is not a response to the request, or says that the request failed.
    pub(super) fn check(&self, caller: &Caller, response: &[u8]) -> Result<Answer, String> {
        let known = |known: &Known, number| {
            if let Some(position) = known.get(caller.position) {
                position.store(number, Ordering::Relaxed);
            }
        };
        match self {
            Work::Range { .. } => {
                let found = decode::<Found>(response)?.count > 0;
                Ok(if found { Answer::Done } else { Answer::Missing })
            }
            Work::Put { .. } | Work::TxnPut { .. } | Work::TxnMixed { .. } => {
                revision(decode::<Written>(response)?.header)?;
                Ok(Answer::Done)
            }
            Work::Update { revisions, .. } | Work::Create { revisions, .. } => {
                let outcome: Outcome = decode(response)?;
                if outcome.succeeded {
                    known(revisions, revision(outcome.header)?);
                    return Ok(Answer::Done);
                }
                let read = outcome.responses.first().and_then(|response| response.range.as_ref());
                let read = read.ok_or("the transaction has not read the key")?;
                known(revisions, read.kvs.first().map_or(0, |kv| kv.mod_revision));
                Ok(Answer::Conflict)
            }
            Work::Grant { leases, .. } => {
                known(leases, decode::<Lease>(response)?.id);
                Ok(Answer::Done)
            }
            Work::KeepAlive { .. } => match decode::<Lease>(response)? {
                Lease { ttl: 1.., .. } => Ok(Answer::Done),
                _ => Err("etcdserver: requested lease not found".to_owned()),
            },
        }
    }
}

const EMPTY_TXN: TxnRequest =
    TxnRequest { compare: Vec::new(), success: Vec::new(), failure: Vec::new() };

fn call<C: Call>(http2: &mut Http2, lane: usize, request: &C, out: &mut Vec<u8>) {
    http2.open(lane, C::PATH, out);
    http2.send(lane, request, true, out);
}

fn put(key: Bytes, value: Bytes, lease: i64) -> PutRequest {
    PutRequest { key, value, lease, ..PutRequest::default() }
}

fn op(request: request_op::Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn update(key: Bytes, revision: i64, value: Bytes, lease: i64) -> TxnRequest {
    let read = RangeRequest { key: key.clone(), ..RangeRequest::default() };
    let compare = Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Mod as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    };
    TxnRequest {
        compare: vec![compare],
        success: vec![op(request_op::Request::RequestPut(put(key, value, lease)))],
        failure: vec![op(request_op::Request::RequestRange(read))],
    }
}

/// Reads the fields that the message type has, and skips all others.
pub(super) fn decode<M: Message + Default>(response: &[u8]) -> Result<M, String> {
    M::decode(response).map_err(|error| format!("a response that cannot be read: {error}"))
}

/// Every write has a revision.
fn revision(header: Option<Header>) -> Result<i64, String> {
    let revision = header.map_or(0, |header| header.revision);
    if revision > 0 { Ok(revision) } else { Err("a response without a revision".to_owned()) }
}

// The parts of etcd's messages that matter here. To read all of a response would cost as much as the
// rest of a call.

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Header {
    #[prost(int64, tag = "3")]
    revision: i64,
}

/// Of `PutResponse` and `TxnResponse`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Written {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
}

/// Of `RangeResponse`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Found {
    #[prost(int64, tag = "4")]
    count: i64,
}

/// Of `TxnResponse`.
#[derive(Clone, PartialEq, prost::Message)]
struct Outcome {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    #[prost(bool, tag = "2")]
    succeeded: bool,
    #[prost(message, repeated, tag = "3")]
    responses: Vec<Response>,
}

/// Of `ResponseOp`.
#[derive(Clone, PartialEq, prost::Message)]
struct Response {
    #[prost(message, optional, tag = "1")]
    range: Option<Read>,
}

/// Of `RangeResponse`.
#[derive(Clone, PartialEq, prost::Message)]
struct Read {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
}

/// Of `KeyValue`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct KeyValue {
    #[prost(int64, tag = "3")]
    mod_revision: i64,
}

/// Of `LeaseGrantResponse` and `LeaseKeepAliveResponse`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Lease {
    #[prost(int64, tag = "2")]
    id: i64,
    #[prost(int64, tag = "3")]
    ttl: i64,
}

#[cfg(test)]
mod tests {
    use kelson_api::etcdserverpb::{
        RangeResponse, ResponseHeader, ResponseOp, TxnResponse, response_op,
    };
    use kelson_api::mvccpb;

    use super::*;

    #[test]
    fn keys_are_those_of_etcds_benchmark() {
        let keys = Keys::Numbers { len: 4, count: 1000, is_sequential: true };
        // Source: `binary.PutVarint` of Go.
        for (number, key) in [(0, [0; 4]), (1, [2, 0, 0, 0]), (64, [0x80, 1, 0, 0])] {
            assert_eq!(keys.of_call(number + 1000, &mut Random::new(0)), key.as_slice());
        }
    }

    #[test]
    fn an_update_learns_the_revision_that_it_finds() {
        let revisions = unknown(4);
        let work = Work::Update {
            keys: Keys::Named { prefix: String::new() },
            values: Values::new(8),
            revisions: Arc::clone(&revisions),
            clients: 1,
        };
        let caller = Caller { position: 2, ..Caller::new(0, 0) };
        let kvs = vec![mvccpb::KeyValue { mod_revision: 7, ..mvccpb::KeyValue::default() }];
        let range = RangeResponse { kvs, ..RangeResponse::default() };
        let response = Some(response_op::Response::ResponseRange(range));
        let header = Some(ResponseHeader { revision: 9, ..ResponseHeader::default() });
        let responses = vec![ResponseOp { response }];
        let conflict = TxnResponse { header, succeeded: false, responses };
        assert_eq!(work.check(&caller, &conflict.encode_to_vec()), Ok(Answer::Conflict));
        assert_eq!(revisions[2].load(Ordering::Relaxed), 7);
        let written = TxnResponse { succeeded: true, responses: Vec::new(), ..conflict };
        assert_eq!(work.check(&caller, &written.encode_to_vec()), Ok(Answer::Done));
        assert_eq!(revisions[2].load(Ordering::Relaxed), 9);
        assert!(work.check(&caller, &[]).is_err(), "no revision");
    }

    #[test]
    fn a_read_without_keys_and_a_lost_lease_are_told() {
        let work = Work::Range { request: RangeRequest::default(), keys: None };
        let caller = Caller::new(0, 0);
        assert_eq!(work.check(&caller, &[]), Ok(Answer::Missing));
        let work = Work::KeepAlive { leases: unknown(1), is_stream: false };
        assert!(work.check(&caller, &[]).is_err());
    }
}
