//! Bodies of the fuzz targets for requests, credentials, the JSON gateway and changes between
//! backups. They check that no input makes validation panic, that a valid request survives the
//! encoding for the log, and that the gateway can parse the JSON that it produces for a request.

use kelson_api::Message;
use kelson_api::command::command::Op;
use kelson_api::command::{Batch, Command};
use kelson_api::etcdserverpb::{
    AlarmRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
    PutRequest, RangeRequest, TxnRequest,
};
use kelson_backup::changes;
use kelson_config::limits::Limits;
use kelson_net::jwt;

use crate::auth::authenticator;
use crate::gateway::values::JsonSplitter;
use crate::gateway::{json, read, routes};
use crate::services::validate;
use crate::space::cost;

/// Decodes bytes as a request; the first byte selects its type. Returns the command that a member
/// would propose for it, or `None` if the request is refused or only reads.
///
/// # Panics
/// One of the properties in the module's documentation does not hold.
#[must_use]
pub fn wire_to_command(data: &[u8]) -> Option<Command> {
    let (&kind, bytes) = data.split_first()?;
    let op = op(kind % 8, bytes)?;
    let command = Command { op: Some(op), ..Command::default() };
    let batch = Batch { commands: vec![command] };
    assert_eq!(Batch::decode(batch.encode_to_vec().as_slice()).as_ref(), Ok(&batch), "as logged");
    batch.commands.into_iter().next()
}

/// Parses bytes as the credentials of a request: as a header, as a token of each kind, and as the
/// key files for signed tokens.
///
/// # Panics
/// A token is accepted that was not signed.
pub fn auth_token(data: &[u8]) {
    let Some((&kind, bytes)) = data.split_first() else { return };
    let name = if kind % 2 == 0 { "token" } else { "authorization" };
    let header = |wanted: &str| (wanted == name).then_some(bytes);
    let token = authenticator::Credentials::read(header, None).token;
    assert!(token.is_some(), "a header is a token");
    let token = token.unwrap_or_default();
    let index = authenticator::index_in(&token);
    assert!(index.is_none() || token.contains('.'), "an index stands behind a point");
    jwt::fuzz(bytes);
}

/// Reads bytes as a file with changes between two backups, and as the content of a block in it.
/// Returns the number of accepted blocks.
///
/// # Panics
/// An accepted block changes when it is encoded and decoded again.
#[must_use]
pub fn backup_changes(data: &[u8]) -> usize {
    changes::fuzz(data)
}

/// Longest JSON value that [`gateway_json`] takes.
const VALUE_BYTES_MAX: usize = 1 << 20;

/// Parses bytes as the body of a request to the JSON gateway. The first byte selects the path, the
/// second the size of the chunks. Returns the number of requests in the body.
///
/// # Panics
/// One of the properties in the module's documentation does not hold.
#[must_use]
pub fn gateway_json(data: &[u8]) -> usize {
    let [path, size, body @ ..] = data else { return 0 };
    let message = &routes::nth(usize::from(*path)).input;
    let values = values_of(body, usize::from(*size) + 1);
    assert_eq!(values, values_of(body, body.len().max(1)), "however the body is cut");
    let mut requests = 0;
    for value in values {
        let is_json = serde_json::from_slice::<serde::de::IgnoredAny>(&value);
        assert!(is_json.is_ok(), "no JSON was let through: {value:?}");
        let Ok(bytes) = read::to_protobuf(message, &value) else { continue };
        let shown = json::to_json(message, bytes.clone()).expect("what was read can be shown");
        let again =
            read::to_protobuf(message, shown.as_bytes()).expect("what is shown can be read");
        assert_eq!(again, bytes, "nothing is lost");
        requests += 1;
    }
    requests
}

fn values_of(body: &[u8], size: usize) -> Vec<bytes::Bytes> {
    let mut values = JsonSplitter::new(VALUE_BYTES_MAX);
    let mut found = Vec::new();
    for chunk in body.chunks(size) {
        values.push(chunk);
        loop {
            match values.next() {
                Ok(Some(value)) => found.push(value),
                Ok(None) => break,
                Err(_) => return found,
            }
        }
    }
    found.extend(values.end().ok().flatten());
    found
}

fn op(kind: u8, bytes: &[u8]) -> Option<Op> {
    Some(match kind {
        0 => {
            let request = PutRequest::decode(bytes).ok()?;
            assert_ne!(cost::put_cost(&request, &|_| 0), cost::Cost::default());
            validate::put(&request).ok()?;
            Op::Put(request)
        }
        1 => {
            let request = DeleteRangeRequest::decode(bytes).ok()?;
            validate::delete_range(&request).ok()?;
            Op::DeleteRange(request)
        }
        2 => {
            let request = TxnRequest::decode(bytes).ok()?;
            let cost = cost::txn_cost(&request, &|_| 0);
            validate::txn(&request, Limits::default().max_txn_ops).ok()?;
            if validate::is_read_only(&request) {
                assert_eq!(cost, cost::Cost::default(), "reading costs nothing");
                return None;
            }
            Op::Txn(request)
        }
        3 => {
            let request = RangeRequest::decode(bytes).ok()?;
            let streams = validate::range_stream(&request).is_ok();
            assert!(!streams || validate::range(&request).is_ok(), "streams are stricter");
            return None;
        }
        4 => Op::Compaction(CompactionRequest::decode(bytes).ok()?),
        5 => Op::LeaseGrant(LeaseGrantRequest::decode(bytes).ok()?),
        6 => Op::LeaseRevoke(LeaseRevokeRequest::decode(bytes).ok()?),
        _ => Op::Alarm(AlarmRequest::decode(bytes).ok()?),
    })
}
