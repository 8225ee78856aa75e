//! Decodes transactions that are nested more deeply than prost allows. prost stops at a hundred
//! nested messages, which is 49 levels of transactions. Kelson's clients must stay below that
//! limit, but etcd accepts deeper transactions, and a Kelson member in a mixed cluster must apply
//! every request that etcd writes to the log.

use bytes::Bytes;
use prost::{DecodeError, Message};

use crate::command::command::Op;
use crate::command::{AuthInfo, Batch, Command};
use crate::etcdserverpb::request_op::Request;
use crate::etcdserverpb::{Compare, RequestOp, TxnRequest};

/// Most levels of a decoded transaction, the outermost included. Each one takes stack wherever a transaction is walked. With the
/// default of `--max-txn-ops`, etcd accepts 129.
pub const LEVELS_MAX: usize = 200;

// These messages have the fields of their namesakes, but leave the next level encoded.

#[derive(Clone, PartialEq, Message)]
struct ShallowBatch {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    commands: Vec<Bytes>,
}

#[derive(Clone, PartialEq, Message)]
struct ShallowCommand {
    #[prost(uint64, tag = "1")]
    request_id: u64,
    #[prost(uint64, tag = "2")]
    origin: u64,
    #[prost(message, optional, tag = "3")]
    auth_info: Option<AuthInfo>,
    #[prost(bytes = "bytes", optional, tag = "12")]
    txn: Option<Bytes>,
}

#[derive(Clone, PartialEq, Message)]
struct ShallowTxn {
    #[prost(message, repeated, tag = "1")]
    compare: Vec<Compare>,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    success: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "3")]
    failure: Vec<Bytes>,
}

#[derive(Clone, PartialEq, Message)]
struct ShallowOp {
    #[prost(bytes = "bytes", optional, tag = "4")]
    txn: Option<Bytes>,
}

/// Decodes the commands of a log entry.
///
/// # Errors
/// The bytes are malformed. A transaction with more than [`LEVELS_MAX`] levels comes in a flat form, which
/// [`select_flat`] reads.
pub fn decode_batch(bytes: Bytes) -> Result<Batch, DecodeError> {
    Batch::decode(bytes.clone()).or_else(|error| batch(bytes).ok_or(error))
}

/// Decodes a transaction.
///
/// # Errors
/// The bytes are malformed, or it has more than [`LEVELS_MAX`] levels.
pub fn decode_txn(bytes: Bytes) -> Result<TxnRequest, DecodeError> {
    TxnRequest::decode(bytes.clone()).or_else(|error| txn(bytes, LEVELS_MAX).ok_or(error))
}

/// A log entry with an encoded transaction of any depth; `None` if that is malformed. The log keeps all
/// levels, so that an earlier version stops at it and does not run both branches of the flat form.
#[must_use]
pub fn entry_with(txn: Bytes, auth_info: AuthInfo) -> Option<Bytes> {
    flat(txn.clone())?;
    let command =
        ShallowCommand { auth_info: Some(auth_info), txn: Some(txn), ..Default::default() };
    Some(ShallowBatch { commands: vec![command.encode_to_vec().into()] }.encode_to_vec().into())
}

/// All levels in one list. Each begins with a transaction that has only its compares. Its two branches follow,
/// and each ends with an empty operation, which no client can send.
fn flat(bytes: Bytes) -> Option<TxnRequest> {
    let mut success = Vec::new();
    let mut left = vec![Some(ShallowOp { txn: Some(bytes) }.encode_to_vec().into())];
    while let Some(next) = left.pop() {
        let Some(bytes): Option<Bytes> = next else {
            success.push(RequestOp::default());
            continue;
        };
        let Some(inner) = ShallowOp::decode(bytes.clone()).ok()?.txn else {
            success.extend(Some(RequestOp::decode(bytes).ok()?).filter(|it| it.request.is_some()));
            continue;
        };
        let level = ShallowTxn::decode(inner).ok()?;
        let compares = TxnRequest { compare: level.compare, ..TxnRequest::default() };
        success.push(RequestOp { request: Some(Request::RequestTxn(compares)) });
        for branch in [level.failure, level.success] {
            left.push(None);
            left.extend(branch.into_iter().rev().map(Some));
        }
    }
    Some(TxnRequest { success, ..TxnRequest::default() })
}

/// A transaction with just the operations that a flat one selects; `None` if `txn` is not flat.
///
/// # Errors
/// Those of `succeeds`, which evaluates the compares of one level.
pub fn select_flat<E>(
    txn: &TxnRequest,
    mut succeeds: impl FnMut(&TxnRequest) -> Result<bool, E>,
) -> Result<Option<TxnRequest>, E> {
    let ends = txn.success.iter().filter(|it| it.request.is_none());
    if ends.count() <= 2 * LEVELS_MAX {
        return Ok(None);
    }
    // Whether the branches that have not ended are selected, the next one to end last.
    let mut selected = vec![true];
    let mut success = Vec::new();
    for operation in &txn.success {
        let is_selected = selected.last() == Some(&true);
        match &operation.request {
            Some(Request::RequestTxn(level)) => {
                let has_succeeded = is_selected && succeeds(level)?;
                selected.extend([is_selected && !has_succeeded, has_succeeded]);
            }
            None => drop(selected.pop()),
            Some(_) if is_selected => success.push(operation.clone()),
            Some(_) => {}
        }
    }
    Ok(Some(TxnRequest { success, ..TxnRequest::default() }))
}

fn batch(bytes: Bytes) -> Option<Batch> {
    let command = |bytes: Bytes| {
        let shallow = ShallowCommand::decode(bytes.clone()).ok()?;
        let ShallowCommand { request_id, origin, auth_info, txn: inner } = shallow;
        let Some(inner) = inner else { return Command::decode(bytes).ok() };
        let decoded = txn(inner.clone(), LEVELS_MAX).or_else(|| flat(inner))?;
        Some(Command { request_id, origin, auth_info, op: Some(Op::Txn(decoded)) })
    };
    let commands = ShallowBatch::decode(bytes).ok()?.commands;
    Some(Batch { commands: commands.into_iter().map(command).collect::<Option<_>>()? })
}

fn txn(bytes: Bytes, levels: usize) -> Option<TxnRequest> {
    let below = levels.checked_sub(1)?;
    let ShallowTxn { compare, success, failure } = ShallowTxn::decode(bytes).ok()?;
    Some(TxnRequest { compare, success: ops(success, below)?, failure: ops(failure, below)? })
}

fn ops(encoded: Vec<Bytes>, levels: usize) -> Option<Vec<RequestOp>> {
    let mut ops = Vec::new();
    for bytes in encoded {
        ops.push(match ShallowOp::decode(bytes.clone()).ok()?.txn {
            Some(inner) => RequestOp { request: Some(Request::RequestTxn(txn(inner, levels)?)) },
            None => RequestOp::decode(bytes).ok()?,
        });
    }
    Some(ops)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcdserverpb::PutRequest;

    /// Each level has a comparison and a put. The next level is in each branch by turns.
    fn deep(levels: usize) -> Batch {
        let op = |request| RequestOp { request: Some(request) };
        let put = |level| PutRequest { key: format!("{level}").into(), ..PutRequest::default() };
        let mut txn = TxnRequest::default();
        for level in 1..levels {
            let compare = vec![Compare { key: put(level).key, ..Compare::default() }];
            let mut branches = [vec![op(Request::RequestPut(put(level)))], Vec::new()];
            branches[level % 2].push(op(Request::RequestTxn(txn)));
            let [success, failure] = branches;
            txn = TxnRequest { compare, success, failure };
        }
        let auth_info = Some(AuthInfo { user: "ann".into(), auth_revision: 3 });
        let command =
            |op| Command { request_id: 1, origin: 2, auth_info: auth_info.clone(), op: Some(op) };
        Batch { commands: vec![command(Op::Put(put(0))), command(Op::Txn(txn))] }
    }

    #[test]
    fn every_depth_up_to_the_limit_comes_back() {
        for levels in [1, 48, 49, 50, 51, 52, 129, LEVELS_MAX] {
            let batch = deep(levels);
            assert_eq!(decode_batch(batch.encode_to_vec().into()).as_ref(), Ok(&batch), "{levels}");
            let Some(Op::Txn(txn)) = &batch.commands[1].op else { panic!("a transaction") };
            assert_eq!(decode_txn(txn.encode_to_vec().into()).as_ref(), Ok(txn), "{levels}");
        }
    }

    fn selected(txn: &TxnRequest, succeeds: &impl Fn(&TxnRequest) -> bool) -> Vec<RequestOp> {
        let branch = if succeeds(txn) { &txn.success } else { &txn.failure };
        let of = |op: &RequestOp| match &op.request {
            Some(Request::RequestTxn(inner)) => selected(inner, succeeds),
            _ => vec![op.clone()],
        };
        branch.iter().flat_map(of).collect()
    }

    #[test]
    fn a_deeper_one_is_flat_and_selects_the_same_operations() {
        let batch = deep(LEVELS_MAX + 2);
        let decoded = decode_batch(batch.encode_to_vec().into()).expect("any depth");
        let [Some(Op::Txn(txn)), Some(Op::Txn(flat))] =
            [&batch, &decoded].map(|it| &it.commands[1].op)
        else {
            panic!("two transactions")
        };
        assert!(decode_txn(txn.encode_to_vec().into()).is_err());
        // Each path leads to the next level, up to one that turns off.
        for last in 0..LEVELS_MAX + 2 {
            let succeeds = |level: &TxnRequest| {
                let number =
                    level.compare.first().and_then(|it| str::from_utf8(&it.key).ok()?.parse().ok());
                number.is_none_or(|number: usize| number.is_multiple_of(2) != (number == last))
            };
            let select = |txn| select_flat(txn, |level| Ok::<_, ()>(succeeds(level)));
            assert_eq!(
                select(flat).map(|it| Some(it?.success)),
                Ok(Some(selected(txn, &succeeds)))
            );
            assert_eq!(select(txn), Ok(None));
        }
    }

    #[test]
    fn damaged_bytes_are_refused_or_decoded_to_something_else() {
        let batch = deep(60);
        let bytes = batch.encode_to_vec();
        for at in (0..bytes.len()).step_by(7) {
            let mut changed = bytes.clone();
            changed[at] ^= 1 << (at % 8);
            for damaged in [changed, bytes[..at].to_vec()] {
                assert_ne!(decode_batch(damaged.into()).as_ref(), Ok(&batch), "{at}");
            }
        }
    }
}
