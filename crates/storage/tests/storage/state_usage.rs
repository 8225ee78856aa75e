//! Tests that the usage statistics by prefix match a count over all keys. `KELSON_USAGE_KEYS` sets
//! the number of keys.

use std::collections::BTreeMap;

use kelson_api::Message;
use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest};
use kelson_storage::{Figures, Reader};

use crate::support::Fixture;

type ByPrefix = BTreeMap<Vec<u8>, Figures>;

fn key(number: usize) -> bytes::Bytes {
    format!("/registry/kind{}/namespace{}/{number}", number % 50, number % 7).into()
}

fn kept(reader: &Reader) -> ByPrefix {
    reader
        .usage()
        .groups()
        .map(|(prefix, figures)| (prefix.to_vec(), Figures { writes: 0, ..figures }))
        .collect()
}

/// Computes the usage statistics by reading all keys. Assumes that only the newest revision of each
/// key is left.
fn counted(reader: &Reader) -> ByPrefix {
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let mut sums = ByPrefix::new();
    for kv in reader.range(&all).expect("reads").0.kvs {
        let folder = kv.key.iter().rposition(|byte| *byte == b'/').expect("it has one");
        let bytes = kv.encoded_len() as i64;
        *sums.entry(kv.key[..=folder].to_vec()).or_default() +=
            Figures { keys: 1, bytes, revisions: 1, history_bytes: bytes, writes: 0 };
    }
    sums
}

#[test]
fn figures_equal_a_full_count() {
    let keys: usize =
        std::env::var("KELSON_USAGE_KEYS").map_or(5000, |text| text.parse().expect("a number"));
    let put = |number, len| {
        Op::Put(PutRequest { key: key(number), value: vec![7; len].into(), ..Default::default() })
    };
    let mut random = fastrand::Rng::with_seed(1);
    let mut store = Fixture::new();
    for first in (0..keys).step_by(500) {
        let mut ops: Vec<_> =
            (first..first + 500).map(|number| put(number, random.usize(..200))).collect();
        for _ in 0..30 {
            ops.push(Op::DeleteRange(DeleteRangeRequest {
                key: key(random.usize(..=first)),
                ..Default::default()
            }));
            ops.push(put(random.usize(..=first), random.usize(..200)));
            ops.push(put(keys + random.usize(..keys), 0));
        }
        store.entry(ops);
    }
    let revision = store.apply(put(3, 1000)).revision;
    let before = kept(&store.reader);
    let count = counted(&store.reader);
    let newest = |figures: &Figures| (figures.keys, figures.bytes);
    assert!(before.values().map(newest).eq(count.values().map(newest)));
    assert_eq!(before.values().map(|figures| figures.revisions).sum::<i64>(), revision - 1);

    store.reopen();
    assert_eq!(kept(&store.reader), before);
    store.apply(Op::Compaction(CompactionRequest { revision, physical: false }));
    kelson_testkit::eventually("only the newest revisions count", || kept(&store.reader) == count);
    let usage = store.reader.usage();
    assert_eq!((usage.kinds().len(), usage.largest()[0].0), (50, &key(3)[..]));
    println!("{:?}", usage.total());
}
