//! Computes a fingerprint of a prefix of the log. Terms and indexes repeat after all members are
//! rolled back, but request ids do not, because each process generates its own.

use kelson_api::nested::decode_batch;
use kelson_storage::log::Log;

use crate::core::codec::decode_entry;
use crate::core::types::Payload;

/// The maximum number of entries without a request that the search skips. Each election adds one
/// such entry.
const SKIPPED_MAX: usize = 1000;

/// A digest of the id and the position of the last request up to `index`. `None` if that entry is
/// purged or cannot be read. Blocking.
#[must_use]
pub fn last_request(log: &Log, index: u64) -> Option<u64> {
    for index in (1..=index).rev().take(SKIPPED_MAX) {
        let entry = log.read(index, index + 1, 0).ok()?.pop()?;
        let term = entry.id.term;
        if let Payload::Commands(bytes) = decode_entry(entry).ok()?.payload
            && let Some(request) = decode_batch(bytes.0).ok()?.commands.last()
            && request.request_id != 0
        {
            return Some(request.request_id ^ index.rotate_left(24) ^ term.rotate_left(52));
        }
    }
    None
}
