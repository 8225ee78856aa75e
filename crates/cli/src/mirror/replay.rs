//! Replays each revision of the source as one transaction in the target, with the same changes in
//! the same order, so that both get the same revision number. If the number differs, the mirror
//! ends, because revisions would no longer correspond.

use std::time::Instant;

use kelson_api::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op::Request as Op,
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
    let request =
        TxnRequest { success: operations(target, events).await?, ..TxnRequest::default() };
    let since = Instant::now();
    loop {
        let error = match target.attempt(request.clone()).await {
            Ok(reply) => {
                let new_revision = reply.header.map_or(0, |header| header.revision);
                return check_revision(target, new_revision, revision);
            }
            Err(error) => error,
        };
        if advice(&error).is_some() {
            return Err(target.describe(&format!(
                "does not take revision {revision} ({} changes): {}",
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

fn check_revision(target: &MirrorClient, new_revision: i64, revision: i64) -> Result<(), String> {
    if new_revision == revision {
        return Ok(());
    }
    Err(target.describe(&format!(
        "revision {revision} of the source became {new_revision}: somebody else writes to the \
         target. \
         Restore a snapshot of the source into it and begin again"
    )))
}

async fn operations(target: &MirrorClient, events: &[Event]) -> Result<Vec<RequestOp>, String> {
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

fn operation(event: &Event) -> RequestOp {
    let kv = event.kv.clone().unwrap_or_default();
    let op = if is_deletion(event) {
        Op::RequestDeleteRange(DeleteRangeRequest { key: kv.key, ..DeleteRangeRequest::default() })
    } else {
        let (key, value, lease) = (kv.key, kv.value, kv.lease);
        Op::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() })
    };
    RequestOp { request: Some(op) }
}

/// Combines deletions into as few ranges as possible. A range must contain no other key, not even a
/// new one of `puts`, the keys that the same revision puts: a server refuses such a transaction.
async fn deletions_of(
    target: &MirrorClient,
    events: &[Event],
    puts: &[&[u8]],
) -> Result<Vec<RequestOp>, String> {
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
            operations.push(RequestOp { request: Some(Op::RequestDeleteRange(range)) });
        } else {
            let (front, back) = part.split_at(part.len() / 2);
            parts.extend([back, front]);
        }
    }
    Ok(operations)
}
