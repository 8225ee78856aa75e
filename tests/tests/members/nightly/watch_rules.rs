//! Watchers of one member during concurrent writes: one from the start, which also requests
//! progress all the time, and several that start in the past. Each must receive exactly the history
//! that was written. A watcher that reads nothing must not block others. `KELSON_BIN` selects
//! another binary.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::TIMEOUT;
use kelson_tests::watch::{Watcher, Written, check_events, progress};
use kelson_tests::{request, start};
use pb::kv_client::KvClient;
use tonic::transport::Channel;

const WRITERS: usize = 4;
/// Transactions per writer; each creates one revision. Together the writers create more revisions
/// than `join_gap` in the server, so the last watchers must first read the history.
const COMMANDS: usize = 700;
/// Changes keys that belong to this writer only, with transactions of up to three changes.
async fn write(channel: Channel, writer: usize, done: Arc<AtomicUsize>) -> Written {
    let mut kv = KvClient::new(channel);
    let mut written = Written::new();
    let key = |number: usize| format!("{writer}/{}", number % 5);
    for number in 0..COMMANDS {
        let value = format!("{writer}.{number}");
        let mut changes = vec![(key(number), Some(value.clone()))];
        if number % 4 == 3 {
            // Earlier commands wrote both keys.
            changes.push((key(number + 4), Some(format!("{value}+"))));
            changes.push((key(number + 3), None));
        }
        let ops = changes.iter().map(|(key, value)| match value {
            Some(value) => request::put_op(key, value),
            None => request::delete_op(key, ""),
        });
        let answer = kv.txn(request::txn(ops)).await.expect("a txn").into_inner();
        let mut responses = answer.responses.into_iter().filter_map(|response| response.response);
        let deleted = responses.find_map(|response| match response {
            pb::response_op::Response::ResponseDeleteRange(response) => Some(response.deleted),
            _ => None,
        });
        if deleted == Some(0) {
            changes.pop();
        }
        let revision = answer.header.expect("a header").revision;
        assert!(written.insert(revision, changes).is_none(), "revision {revision} twice");
        done.fetch_add(1, Ordering::Relaxed);
    }
    written
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_watcher_sees_the_history_that_was_written() {
    let server = start::member(&[]);
    let done = Arc::new(AtomicUsize::new(0));
    let mut watchers = vec![Watcher::open(&server.channel(), 1).await];
    let questions = watchers[0].questions();
    let asking = tokio::spawn(async move {
        while questions.send(progress()).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(3)).await;
        }
    });
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| tokio::spawn(write(server.channel(), writer, done.clone())))
        .collect();
    let last = 1 + (WRITERS * COMMANDS) as i64;
    let collecting = tokio::spawn(async move {
        let mut first = watchers.remove(0);
        first.until(last, TIMEOUT).await
    });
    let mut late = Vec::new();
    for part in 1..=4 {
        while done.load(Ordering::Relaxed) < part * WRITERS * COMMANDS / 4 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let mut watcher = Watcher::open(&server.channel(), 2).await;
        late.push(tokio::spawn(async move { watcher.until(last, TIMEOUT).await }));
    }
    let mut written = Written::new();
    for writer in writers {
        written.extend(writer.await.expect("a writer does not panic"));
    }
    assert_eq!(written.len(), WRITERS * COMMANDS, "two writers got one revision");
    assert!(written.keys().copied().eq(2..=last), "revisions were left out");
    let live = collecting.await.expect("no panic").expect("the live watcher");
    asking.abort();
    let told = live.iter().filter(|response| response.events.is_empty()).count();
    assert!(told > 10, "progress was told {told} times only");
    check_events(&live, &written, 1).expect("the live watcher");
    for (number, watcher) in late.into_iter().enumerate() {
        let seen = watcher.await.expect("no panic").expect("a late watcher");
        check_events(&seen, &written, 2)
            .unwrap_or_else(|why| panic!("late watcher {number}: {why}"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_that_takes_nothing_stops_nobody() {
    let server = start::member(&[]);
    let idle = Watcher::open(&server.channel(), 1).await;
    let mut other = Watcher::open(&server.channel(), 1).await;
    let seeing = tokio::spawn(async move { other.until(401, 4 * TIMEOUT).await });
    let mut kv = KvClient::new(server.channel());
    let value = "v".repeat(100_000);
    for number in 0..400 {
        let put = request::put((number % 7).to_string(), &value);
        let answer = tokio::time::timeout(TIMEOUT / 2, kv.put(put)).await;
        answer.expect("a put waits for a watcher").expect("a put");
    }
    // However long the writes took, the other watcher must have received them almost
    // immediately.
    let seen = tokio::time::timeout(TIMEOUT / 2, seeing).await;
    let seen = seen.expect("the watcher beside the idle one gets nothing");
    let seen = seen.expect("no panic").expect("the watcher beside the idle one");
    assert_eq!(seen.iter().map(|response| response.events.len()).sum::<usize>(), 400);
    drop(idle);
}
