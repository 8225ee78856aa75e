//! Replays each revision of the source as one transaction in the target, with the same changes in
//! the same order, so that both get the same revision number. If the number differs, the mirror
//! ends, because revisions would no longer correspond. The transaction changes no key that somebody
//! else has written meanwhile.

use std::time::Instant;

use kelson_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kelson_api::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op::Request as Op,
};
use kelson_api::mvccpb::{Event, event::EventType};

use super::client::{MirrorClient, advice, reason};

/// If a revision has more consecutive deletions than this, they are combined into ranges. A client
/// of the source may delete thousands of keys with one request.
const SINGLE_DELETIONS_MAX: usize = 64;

/// Replays one revision of the source.
///
/// # Errors
/// The target refuses the transaction, or assigns another revision.
pub(super) async fn apply(
    target: &MirrorClient,
    revision: i64,
    events: &[Event],
) -> Result<(), String> {
    let operations = operations(target, events).await?;
    let compare = operations.iter().map(|operation| older_than(revision, operation)).collect();
    let success = operations.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    let request = TxnRequest { compare, success, failure: Vec::new() };
    let since = Instant::now();
    loop {
        let error = match target.attempt(request.clone()).await {
            Ok(reply) if !reply.succeeded => {
                return Err(changed(
                    target,
                    &format!("a key of revision {revision} has a newer version in this cluster"),
                ));
            }
            Ok(reply) => {
                let new_revision = reply.header.map_or(0, |header| header.revision);
                return check_revision(target, new_revision, revision);
            }
            Err(error) => error,
        };
        if advice(&error).is_some() {
            return Err(target.describe(&format!(
                "rejects revision {revision} ({} changes): {}",
                events.len(),
                reason(&error)
            )));
        }
        target.prepare_retry(error, since).await?;
        // The transaction may have been applied although its response was lost.
        let target_revision = target.revision().await?;
        if target_revision != revision - 1 {
            return check_revision(target, target_revision, revision);
        }
    }
}

/// Fails unless the target is still at the revision that the mirror has written last.
pub(super) async fn check_unchanged(target: &MirrorClient, revision: i64) -> Result<(), String> {
    check_revision(target, target.revision().await?, revision)
}

fn check_revision(target: &MirrorClient, found: i64, expected: i64) -> Result<(), String> {
    if found == expected {
        return Ok(());
    }
    Err(changed(target, &format!("it is at revision {found} instead of {expected}")))
}

fn changed(target: &MirrorClient, evidence: &str) -> String {
    target.describe(&format!(
        "{evidence}: a lease has expired in the target, or somebody else writes to the target. \
         Unless clients have already moved, restore a snapshot of the source into it and begin \
         again"
    ))
}

/// The condition that all keys of an operation were last written before a revision.
fn older_than(revision: i64, operation: &Op) -> Compare {
    let (key, range_end) = match operation {
        Op::RequestPut(put) => (put.key.clone(), Default::default()),
        Op::RequestDeleteRange(range) => (range.key.clone(), range.range_end.clone()),
        Op::RequestRange(_) | Op::RequestTxn(_) => unreachable!("an event is a put or a deletion"),
    };
    Compare {
        result: CompareResult::Less.into(),
        target: CompareTarget::Mod.into(),
        key,
        range_end,
        target_union: Some(TargetUnion::ModRevision(revision)),
    }
}

async fn operations(target: &MirrorClient, events: &[Event]) -> Result<Vec<Op>, String> {
    let puts: Vec<&[u8]> = events.iter().filter(|event| !is_deletion(event)).map(key).collect();
    let mut operations = Vec::new();
    let mut rest = events;
    while let Some(event) = rest.first() {
        let deletions = rest.iter().take_while(|event| is_deletion(event)).count();
        if deletions > SINGLE_DELETIONS_MAX {
            let (run, behind) = rest.split_at(deletions);
            operations.extend(deletions_of(target, run, &puts).await?);
            rest = behind;
        } else {
            operations.push(operation(event));
            rest = &rest[1..];
        }
    }
    Ok(operations)
}

fn is_deletion(event: &Event) -> bool {
    event.r#type() == EventType::Delete
}

fn key(event: &Event) -> &[u8] {
    event.kv.as_ref().map_or(&[], |kv| &kv.key)
}

fn operation(event: &Event) -> Op {
    let kv = event.kv.clone().unwrap_or_default();
    if is_deletion(event) {
        Op::RequestDeleteRange(DeleteRangeRequest { key: kv.key, ..DeleteRangeRequest::default() })
    } else {
        let key = kv.key;
        let value = kv.value;
        let lease = kv.lease;
        Op::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() })
    }
}

/// Combines deletions into as few ranges as possible. A range must contain no other key, not even a
/// new one of `puts`, the keys that the same revision puts: a server refuses such a transaction.
async fn deletions_of(
    target: &MirrorClient,
    events: &[Event],
    puts: &[&[u8]],
) -> Result<Vec<Op>, String> {
    let mut operations = Vec::new();
    // Parts still to process, the next one last. A part that is not a range is split in half.
    let mut parts = vec![events];
    while let Some(part) = parts.pop() {
        let [first, .., last] = part else {
            operations.extend(part.iter().map(operation));
            continue;
        };
        // A range deletes keys in ascending order, so the source must have deleted them in that
        // order, too.
        let ascends = part.windows(2).all(|pair| key(&pair[0]) < key(&pair[1]));
        let has_put = puts.iter().any(|put| key(first) < *put && *put < key(last));
        let end = [key(last), b"\0"].concat();
        if ascends && !has_put && target.count(key(first), &end).await? == part.len() as i64 {
            let range = DeleteRangeRequest {
                key: key(first).to_vec().into(),
                range_end: end.into(),
                ..DeleteRangeRequest::default()
            };
            operations.push(Op::RequestDeleteRange(range));
        } else {
            let (front, back) = part.split_at(part.len() / 2);
            parts.extend([back, front]);
        }
    }
    Ok(operations)
}
