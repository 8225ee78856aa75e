//! Finds the most frequently written keys in the last revisions of a store. Under Kubernetes every
//! client is kube-apiserver, so only an object's field manager identifies the controller that wrote
//! it.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use kelson_api::etcdserverpb::{TxnRequest, WatchCreateRequest};
use kelson_api::mvccpb::KeyValue;
use kelson_client::{CallError, Client};
use kelson_kubernetes::Value;
use kelson_report::tables::{Cell, Table};
use kelson_report::text::shortened;
use serde::Serialize;
use tokio::time::Instant;

use super::replay::replay;

/// The sizes of the samples, in revisions. For a watch from the past, etcd loads all values since its start at once. So
/// each sample reaches only a little further back than the one before, whose size is known.
const SAMPLES: [i64; 10] = [8, 32, 128, 256, 384, 512, 640, 768, 896, 1000];
/// No further sample is read if all of them together would be larger than this. Unit: bytes.
const BYTES_MAX: usize = 8 << 20;
/// After this time, what was read has to do.
const READ_WITHIN: Duration = Duration::from_secs(3);

/// A key, with its part of the recent writes.
#[derive(Serialize)]
pub(super) struct Written {
    key: String,
    writes: usize,
    /// From 0 to 1.
    share: f64,
    manager: Option<String>,
}

/// The writes since some revision.
#[derive(Default)]
struct Sample {
    /// The number of writes of each key, and its latest field manager.
    keys: HashMap<Vec<u8>, (usize, Option<String>)>,
    bytes: usize,
    /// The store has no earlier writes.
    is_all: bool,
}

impl Sample {
    async fn read(client: &Client, first: i64, last: i64) -> Result<Self, CallError> {
        let mut sample = Self { is_all: first == 1, ..Self::default() };
        let all = Bytes::from_static(&[0]);
        let mut start = Some(first);
        while let Some(start_revision) = start {
            let request = WatchCreateRequest {
                key: all.clone(),
                range_end: all.clone(),
                start_revision,
                ..Default::default()
            };
            let compacted = replay(client, request, last, |kv| sample.count(&kv)).await?;
            sample.is_all |= compacted.is_some();
            start = compacted.map(|compacted| compacted + 1);
        }
        Ok(sample)
    }

    fn count(&mut self, kv: &KeyValue) {
        self.bytes += kv.key.len() + kv.value.len();
        let (writes, manager) = self.keys.entry(kv.key.to_vec()).or_default();
        *writes += 1;
        if let Some(object) = Value::of(&kv.value).object() {
            *manager = object.latest_manager().map(|name| shortened(name.as_bytes()));
        }
    }
}

pub(super) async fn most_written(
    client: &Client,
    deadline: Option<Instant>,
    rows: usize,
) -> Result<Vec<Written>, CallError> {
    let header = client.until(deadline).call_idempotent(TxnRequest::default()).await?.header;
    let last = header.unwrap_or_default().revision;
    let mut keys = HashMap::new();
    let read = async {
        let (mut previous, mut spent) = ((1, 0), 0);
        for revisions in SAMPLES {
            if spent + previous.1 * revisions as usize / previous.0 > BYTES_MAX {
                break;
            }
            let sample = Sample::read(client, (last - revisions + 1).max(1), last).await?;
            keys = sample.keys;
            previous = (revisions as usize, sample.bytes);
            spent += sample.bytes;
            if sample.is_all {
                break;
            }
        }
        Ok(())
    };
    match tokio::time::timeout(READ_WITHIN, read).await {
        Err(_) if keys.is_empty() => return Err(CallError::DeadlineExceeded),
        Ok(Err(error)) => return Err(error),
        Err(_) | Ok(Ok(())) => {}
    }
    let total: usize = keys.values().map(|it| it.0).sum();
    let mut keys = Vec::from_iter(keys);
    keys.sort_unstable_by(|one, other| other.1.0.cmp(&one.1.0).then(one.0.cmp(&other.0)));
    let written = keys.into_iter().take(rows).map(|(key, (writes, manager))| Written {
        key: shortened(&key),
        writes,
        share: writes as f64 / total as f64,
        manager,
    });
    Ok(written.collect())
}

pub(super) fn table(written: &[Written]) -> Table {
    let row = |Written { key, writes, share, manager }: &Written| {
        vec![
            Cell(key.clone(), None),
            Cell(writes.to_string(), Some(*writes as f64)),
            Cell(format!("{:.0} %", share * 100.0), Some(*share)),
            Cell(manager.clone().unwrap_or_default(), None),
        ]
    };
    Table {
        view: "writes",
        title: "Most written keys of the last revisions",
        columns: &["Key", "Writes", "Share", "Latest field manager"],
        rows: written.iter().map(row).collect(),
    }
}
