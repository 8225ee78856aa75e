//! Reads past changes from a store with a watch, because range reads cannot show which keys were
//! written at a revision.

use std::time::Duration;

use kelson_api::etcdserverpb::WatchCreateRequest;
use kelson_api::mvccpb::KeyValue;
use kelson_client::{CallError, Client, Watch, WatchEnd};

/// A server ignores the question for progress while it reads history, so it is repeated.
const ASK_EVERY: Duration = Duration::from_millis(200);

/// Calls `each` for all changes from the start of the request until the revision `last`, and perhaps a few more. If
/// some are compacted, it returns the revision of that compaction instead.
pub(super) async fn replay(
    client: &Client,
    request: WatchCreateRequest,
    last: i64,
    mut each: impl FnMut(KeyValue),
) -> Result<Option<i64>, CallError> {
    // Revision 1 is that of an empty store.
    let mut reached = (request.start_revision - 1).max(1);
    let mut watch = Watch::new(client.clone(), request);
    let mut timeout = ASK_EVERY;
    while reached < last {
        match tokio::time::timeout(timeout, watch.next()).await {
            Err(_) => {
                watch.request_progress();
                // A distant server may need longer to open the stream.
                timeout += ASK_EVERY;
            }
            Ok(Ok(response)) if response.events.is_empty() => {
                reached = response.header.map_or(reached, |header| header.revision);
            }
            Ok(Ok(response)) => {
                for kv in response.events.into_iter().filter_map(|event| event.kv) {
                    reached = kv.mod_revision;
                    each(kv);
                }
            }
            Ok(Err(WatchEnd::Canceled(end))) if end.compact_revision > 0 => {
                return Ok(Some(end.compact_revision));
            }
            Ok(Err(end)) => return Err(end.into()),
        }
    }
    Ok(None)
}
