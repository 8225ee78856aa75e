//! Lists the names of keys folder by folder, and the leases, a page at a time. Values are never
//! read.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use kelson_api::etcdserverpb::RangeRequest;
use kelson_api::mvccpb::KeyValue;
use kelson_api::{Error, prefix_end};
use kelson_report::range_of;
use kelson_report::tables::{Cell, Table, number, text};
use kelson_report::text::{shortened, shown};
use kelson_storage::Reader;

/// The maximum number of rows on a page.
const ROWS: usize = 100;
/// Keys that share this many bytes after the prefix are grouped as a folder, so that the URL of a
/// page stays short.
const NAME_MAX: usize = 512;

/// A page of a list.
pub(crate) struct Page {
    pub(crate) table: Table,
    /// For each row, the prefix of the folder, or `None` if the row is a key.
    pub(crate) folders: Vec<Option<Bytes>>,
    /// Where the next page begins.
    pub(crate) next: Option<Bytes>,
}

/// Returns the first key of a range, and the number of keys in the range.
fn first(
    reader: &Reader,
    reads: &AtomicU64,
    (key, range_end): (Bytes, Bytes),
) -> Result<Option<(KeyValue, i64)>, Error> {
    let request =
        RangeRequest { key, range_end, limit: 1, keys_only: true, ..RangeRequest::default() };
    reads.fetch_add(1, Ordering::Relaxed);
    let mut found = reader.range(&request)?.0;
    Ok(found.kvs.pop().map(|kv| (kv, found.count)))
}

/// The keys and folders directly below a prefix, beginning at `from`. A folder ends with a slash.
/// `reads` is incremented for each range read.
pub(super) fn keys(
    reader: &Reader,
    reads: &AtomicU64,
    prefix: &[u8],
    from: &[u8],
) -> Result<Page, Error> {
    let (start, end) = range_of(prefix);
    let mut from = start.max(Bytes::copy_from_slice(from));
    let mut rows = Vec::new();
    let mut folders = Vec::new();
    let mut next = None;
    while let Some((kv, _)) = first(reader, reads, (from.clone(), end.clone()))? {
        // A key can lie outside the prefix only if `from` was edited in the URL.
        let Some(name) = kv.key.strip_prefix(prefix) else { break };
        if rows.len() == ROWS {
            next = Some(from);
            break;
        }
        let slash = name.iter().take(NAME_MAX).position(|byte| *byte == b'/').map(|at| at + 1);
        let Some(length) = slash.or((name.len() >= NAME_MAX).then_some(NAME_MAX)) else {
            let lease = if kv.lease == 0 { String::new() } else { format!("{:016x}", kv.lease) };
            let [version, changed] = [kv.version, kv.mod_revision].map(|it| number(it as f64));
            rows.push(vec![text(&shown(&kv.key)), number(1.0), version, changed, text(&lease)]);
            folders.push(None);
            from = [&kv.key[..], b"\0"].concat().into();
            continue;
        };
        let folder = kv.key.slice(..prefix.len() + length);
        let count = first(reader, reads, range_of(&folder))?.map_or(0, |(_, count)| count);
        rows.push(vec![text(&shown(&folder)), number(count as f64)]);
        from = prefix_end(&folder);
        folders.push(Some(folder));
        if from == b"\0"[..] {
            break;
        }
    }
    let columns = &["Name", "Keys", "Version", "Changed at revision", "Lease"];
    Ok(Page { table: Table { view: "keys", title: "Keys", columns, rows }, folders, next })
}

/// Returns a page of the leases in the order of their ids. `from` is the big-endian id of the first
/// lease.
pub(super) fn leases(reader: &Reader, from: &[u8]) -> Page {
    let from = from.try_into().map_or(i64::MIN, i64::from_be_bytes);
    let mut leases = reader.leases().into_iter().skip_while(|lease| lease.id < from);
    let rows = leases.by_ref().take(ROWS).map(|lease| {
        let keys = reader.lease_keys(lease.id);
        let first = keys.first().map_or_else(String::new, |key| shortened(key));
        let ttl = Cell(format!("{} s", lease.ttl), Some(lease.ttl as f64));
        vec![text(&format!("{:016x}", lease.id)), ttl, number(keys.len() as f64), text(&first)]
    });
    let columns = &["Lease", "Granted for", "Keys", "First key"];
    let table = Table { view: "leases", title: "Leases", columns, rows: rows.collect() };
    let next = leases.next().map(|lease| Bytes::copy_from_slice(&lease.id.to_be_bytes()));
    Page { table, folders: Vec::new(), next }
}
