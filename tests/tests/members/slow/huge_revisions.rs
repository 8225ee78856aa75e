//! Watchers get a revision that exceeds the memory limit, whole and in order.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use kelson_api::etcdserverpb as pb;
use kelson_api::mvccpb::event::EventType;
use kelson_testkit::TIMEOUT;
use kelson_testkit::cluster::Cluster;
use kelson_tests::metrics::highest_memory;
use kelson_tests::watch::{Watcher, Written, all_from, check_events};
use kelson_tests::{request, run, start};
use pb::kv_client::KvClient;
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;

fn key(number: usize) -> String {
    format!("{number:06}")
}

struct Store {
    cluster: Cluster,
    written: Written,
    revision: i64,
}

impl Store {
    fn with(keys: usize, bytes: usize) -> Self {
        let cluster = start::cluster(1, &["--memory-limit=128MiB", "--max-txn-ops=1000"]);
        let mut store = Self { cluster, written: Written::new(), revision: 1 };
        let puts = Vec::from_iter((0..keys).map(|number| (number, number + 1, Some(bytes))));
        for puts in puts.chunks(((1 << 20) / bytes).min(1000)) {
            run(store.txn(puts));
        }
        store
    }

    /// Each operation puts so many bytes under its first key, or deletes all keys up to its second.
    async fn txn(&mut self, operations: &[(usize, usize, Option<usize>)]) -> i64 {
        self.revision += 1;
        let mut txn = pb::TxnRequest::default();
        let changes = self.written.entry(self.revision).or_default();
        for &(first, end, bytes) in operations {
            let value = bytes.map(|bytes| key(first).repeat(bytes / 6));
            changes.extend((first..end).map(|number| (key(number), value.clone())));
            let request = match value {
                Some(value) => request::put_op(key(first), value),
                None => request::delete_op(key(first), key(end)),
            };
            txn.success.push(pb::RequestOp { request: Some(request) });
        }
        KvClient::new(self.cluster.channel(0)).txn(txn).await.expect("a transaction");
        self.revision
    }

    async fn watch(&self, from: i64, change: fn(&mut pb::WatchCreateRequest)) -> Watcher {
        let mut request = all_from(from);
        if let Some(RequestUnion::CreateRequest(create)) = &mut request.request_union {
            change(create);
        }
        let mut watcher = Watcher::open_with(&self.cluster.channel(0), request).await;
        assert!(watcher.next(TIMEOUT).await.expect("a response").created);
        watcher
    }

    /// All responses, with their fragments joined.
    async fn read(&self, mut watcher: Watcher) -> Vec<pb::WatchResponse> {
        let mut responses = watcher.until(self.revision, TIMEOUT * 3).await.expect("events");
        responses.dedup_by(|next, first| {
            let continues = first.fragment;
            if continues {
                first.events.append(&mut next.events);
                first.fragment = next.fragment;
            }
            continues
        });
        responses
    }
}

#[test]
fn live_and_late_watchers_get_many_deletions_in_the_order_of_their_transaction() {
    let mut store = Store::with(50_000, 24);
    run(async {
        let from = store.revision + 1;
        let live = store.watch(from, |_| ()).await;
        store.txn(&[(7, 8, Some(900))]).await;
        let update = (20_000, 20_001, Some(900));
        let creation = (60_000, 60_001, Some(6));
        store.txn(&[(20_001, 50_000, None), creation, (0, 20_000, None), update]).await;
        store.txn(&[(7, 8, Some(12))]).await;
        store.txn(&[(7, 8, None)]).await;
        let whole = store.read(live).await;
        assert_eq!(check_events(&whole, &store.written, from), Ok(()));
        store.cluster.members[0].restart();
        let fragmented = store.read(store.watch(from, |it| it.fragment = true).await).await;
        assert_eq!(check_events(&fragmented, &store.written, from), Ok(()));
        let filter = |it: &mut pb::WatchCreateRequest| {
            it.key = key(5).into();
            it.prev_kv = false;
            it.filters = vec![FilterType::Noput.into()];
        };
        let filtered = store.read(store.watch(from, filter).await).await;
        let mut wanted = Vec::from_iter(whole.into_iter().flat_map(|it| it.events));
        wanted.retain_mut(|event| {
            event.prev_kv.take().is_some_and(|kv| kv.key >= key(5))
                && event.r#type() == EventType::Delete
        });
        assert!(filtered.into_iter().flat_map(|it| it.events).eq(wanted));
    });
}

/// One deletion has too many events for the feed, and one too many bytes for a queue. The compaction is in
/// force before any watcher has read.
#[test]
fn a_compaction_right_after_a_huge_revision_cancels_no_live_watcher() {
    for (keys, bytes) in [(30_000, 24), (500, 100_000)] {
        let mut store = Store::with(keys, bytes);
        run(async {
            let from = store.revision + 1;
            let all = store.watch(0, |_| ()).await;
            let one =
                store.watch(0, |it| (it.key, it.range_end) = (key(7).into(), "".into())).await;
            let quiet = store.watch(0, |it| it.key = key(90_000).into()).await;
            store.txn(&[(50_000, 50_001, Some(900_000))]).await;
            store.txn(&[(50_001, 50_002, Some(900_000))]).await;
            store.txn(&[(50_002, 50_003, Some(900_000))]).await;
            store.txn(&[(0, keys, None)]).await;
            let revision = store.txn(&[(0, 1, Some(6))]).await;
            let compaction = pb::CompactionRequest { revision, physical: false };
            let mut kv = KvClient::new(store.cluster.channel(0));
            kv.compact(compaction).await.expect("a compaction");
            store.txn(&[(7, 8, Some(6)), (90_000, 90_001, Some(6))]).await;
            for (watcher, count) in [(quiet, 1), (one, 2)] {
                let responses = store.read(watcher).await;
                assert_eq!(responses.iter().flat_map(|it| &it.events).count(), count);
            }
            assert!(check_events(&store.read(all).await, &store.written, from).is_ok());
            // Nothing keeps the rows once they are sent.
            let compaction = pb::CompactionRequest { revision: store.revision, physical: true };
            let removed = tokio::time::timeout(TIMEOUT, kv.compact(compaction)).await;
            removed.expect("in time").expect("a compaction");
        });
    }
}

#[test]
fn previous_values_take_no_memory_and_outlast_a_compaction() {
    let mut store = Store::with(2000, 100_000);
    store.cluster.members[0].restart();
    let before = highest_memory(&store.cluster.members[0]);
    run(async {
        let whole = store.watch(0, |_| ()).await;
        let mut paused = store.watch(0, |it| it.fragment = true).await;
        let from = store.txn(&[(0, 2000, None)]).await;
        let revision = store.txn(&[(0, 1, Some(6))]).await;
        assert!(check_events(&store.read(whole).await, &store.written, from).is_ok());
        let first = paused.next(TIMEOUT).await.expect("a fragment");
        let compaction = pb::CompactionRequest { revision, physical: false };
        let mut kv = KvClient::new(store.cluster.channel(0));
        kv.compact(compaction).await.expect("a compaction");
        let mut rest = store.read(paused).await;
        rest[0].events.splice(..0, first.events);
        assert!(first.fragment && check_events(&rest, &store.written, from).is_ok());
    });
    let grown = highest_memory(&store.cluster.members[0]).saturating_sub(before) >> 20;
    assert!(grown < 80, "{grown} MiB");
}

/// Opens a watch of the keys below `end`, which is in Base64, and reads up to its first event.
fn gateway_watch(store: &Store, end: &str) -> BufReader<TcpStream> {
    let body =
        format!(r#"{{"create_request":{{"key":"AA==","range_end":"{end}","prev_kv":true}}}}"#);
    let mut stream =
        TcpStream::connect(("127.0.0.1", store.cluster.client_port(0))).expect("a connection");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    write!(stream, "POST /v3/watch HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len())
        .expect("a request");
    let mut reader = BufReader::new(stream);
    assert!(reader.by_ref().lines().any(|line| line.expect("a line").contains("created")));
    reader
}

/// The response has 300 MB, because a smaller one would fit into the heap that the start has freed.
#[test]
fn the_gateway_converts_previous_values_as_its_client_reads() {
    let mut store = Store::with(3000, 100_000);
    store.cluster.members[0].restart();
    let before = highest_memory(&store.cluster.members[0]);
    let all = gateway_watch(&store, "AA==");
    let below_000200 = gateway_watch(&store, "MDAwMjAw");
    run(store.txn(&[(0, 3000, None)]));
    let begin = std::io::read_to_string(all.take(1 << 20)).expect("a response");
    assert!(begin.contains("prev_kv"));
    let response = below_000200.lines().next().expect("a response").expect("a line");
    assert_eq!(response.matches("prev_kv").count(), 200);
    assert!(response.len() > 200 * 133_000 && response.ends_with("}]}}"));
    let grown = highest_memory(&store.cluster.members[0]).saturating_sub(before) >> 20;
    assert!(grown < 80, "{grown} MiB");
}

#[test]
fn a_start_reads_a_long_log_within_the_memory_limit() {
    let mut store = Store::with(1500, 100_000);
    store.cluster.members[0].restart();
    let peak = highest_memory(&store.cluster.members[0]) >> 20;
    // The peak includes the pages of the binary.
    assert!(peak < 128 + 32, "{peak} MiB");
}
