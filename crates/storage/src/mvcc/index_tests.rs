use bytes::Bytes;

use super::*;
use crate::base::row;

fn key(number: u32) -> Vec<u8> {
    format!("/registry/pods/ns-{}/{number:06}", number % 7).into_bytes()
}

fn put(index: &mut Index, key: &[u8], main: i64, live: bool) {
    let row = if live {
        let fields = row::RowFields {
            key,
            value: b"v",
            create_revision: main,
            mod_revision: main,
            version: 1,
            lease: 0,
        };
        row::encode(&mut Vec::new(), &fields)
    } else {
        row::encode_tombstone(&mut Vec::new(), key)
    };
    let lookup = index.find(key).1;
    index.record_at(lookup, key, IndexEntry::new(row, RevisionKey { main, sub: 0 }, !live));
}

#[test]
fn entries_and_old_revisions_stay_small() {
    assert_eq!(size_of::<IndexEntry>(), 24);
    assert_eq!(size_of::<OldRevision>(), 16);
}

#[test]
fn the_memory_of_old_revisions_is_counted_in_full() {
    let mut index = Index::default();
    put(&mut index, b"key", 2, true);
    let alone = index.memory();
    for main in 3..100 {
        put(&mut index, b"key", main, true);
        let list = &index.histories[1];
        let taken = size_of_val(list) + list.capacity() * size_of::<OldRevision>();
        assert!(index.memory() - alone >= taken as i64, "{} revisions", list.len());
    }
    assert!(index.costs().memory >= index.memory());
    index.compact(99, None, 1, &mut RemovedRows::new());
    assert_eq!(index.memory(), alone);
}

/// Compares random writes, reads and compactions with a plain map of the whole history.
#[test]
fn random_histories_match_a_plain_map() {
    let mut index = Index::default();
    let mut model: BTreeMap<Vec<u8>, Vec<(i64, bool)>> = BTreeMap::new();
    let mut rng = fastrand::Rng::with_seed(12345);
    let mut random = |below: u32| rng.u32(..below);
    let mut compacted = 0;
    for main in 2..20_000_i64 {
        let key = key(random(2500));
        let history = model.entry(key.clone()).or_default();
        let was_live = history.last().is_some_and(|(_, live)| *live);
        let live = !was_live || random(3) > 0;
        history.push((main, live));
        put(&mut index, &key, main, live);
        if main % 2_000 == 0 {
            compacted = main - i64::from(random(1500));
            let mut removed_rows = RemovedRows::new();
            let mut after = None;
            loop {
                after = index.compact(compacted, after.as_deref(), 100, &mut removed_rows);
                if after.is_none() {
                    break;
                }
            }
            assert!(!removed_rows.is_empty(), "each round has something to compact");
        }
        if main % 500 == 0 {
            let revision =
                compacted + i64::from(random(u32::try_from(main - compacted + 1).expect("small")));
            compare(&index, &model, revision, random(2600), random(2600));
        }
    }
    assert!(index.in_use() > 0);
}

fn compare(
    index: &Index,
    model: &BTreeMap<Vec<u8>, Vec<(i64, bool)>>,
    revision: i64,
    from: u32,
    to: u32,
) {
    let live_at = |history: &[(i64, bool)], revision: i64| {
        let last = history.iter().rev().find(|(main, _)| *main <= revision);
        last.filter(|(_, live)| *live).map(|(main, _)| *main)
    };
    let newest = i64::MAX;
    let live = model.values().filter(|history| live_at(history, newest).is_some()).count();
    assert_eq!(index.live(), live as u64);
    let start = Bytes::from(key(from));
    let end = Bytes::from(key(to));
    for end in [end, Bytes::from_static(b"\0"), Bytes::new()] {
        let span = KeySpan::new(&start, &end);
        let within = || model.iter().filter(|(key, _)| span.contains(key));
        let count = within().filter(|(_, h)| live_at(h, newest).is_some()).count() as u64;
        assert_eq!(index.count(&span), count);
        let expected: Vec<_> = within()
            .filter_map(|(key, history)| Some((key.clone(), live_at(history, revision)?)))
            .collect();
        let Some(bounds) = span.bounds(None) else {
            assert!(expected.is_empty());
            continue;
        };
        let found: Vec<_> = index
            .range(bounds)
            .filter_map(|entry| match index.visible(entry, revision) {
                Visible::Absent => None,
                Visible::Newest => Some((entry.key().to_vec(), entry.main())),
                Visible::Older { at, .. } => Some((entry.key().to_vec(), at.main)),
            })
            .collect();
        assert_eq!(found, expected);
    }
}

#[test]
fn compaction_keeps_what_reads_need() {
    let mut index = Index::default();
    put(&mut index, b"a", 2, true);
    put(&mut index, b"a", 3, true);
    put(&mut index, b"a", 5, true);
    put(&mut index, b"b", 4, true);
    put(&mut index, b"b", 6, false);
    put(&mut index, b"b", 8, true);
    put(&mut index, b"c", 7, false);
    assert!(!index.has_changes_from(7) && index.has_changes_from(8));
    let mut removed_rows = RemovedRows::new();
    assert_eq!(index.compact(6, None, 10, &mut removed_rows), None);
    let mains: Vec<_> = removed_rows.iter().map(|(at, _)| at.main).collect();
    assert_eq!(mains, [2, 3, 4], "the newest put and the deletion exactly at 6 stay");
    let b = index.get(b"b").expect("b exists");
    assert_eq!(index.visible(b, 7), Visible::Absent);
    removed_rows.clear();
    assert!(!index.compact_orphan_tombstones(7, 10, &mut removed_rows));
    assert!(index.compact_orphan_tombstones(8, 10, &mut removed_rows));
    assert!(index.compact(8, None, 1, &mut removed_rows).is_some());
    assert_eq!(index.compact(8, Some(b"a"), 10, &mut removed_rows), None);
    let mains: Vec<_> = removed_rows.iter().map(|(at, _)| at.main).collect();
    assert_eq!(mains, [7, 6], "deletions below 8 go");
    assert!(index.get(b"c").is_none());
    assert_eq!(index.live(), 2);
}
