//! Apply shares its thread with the heartbeats, and must give it up for a long entry.

use kelson_api::etcdserverpb as pb;
use kelson_tests::calls::{all_equal, try_status};
use kelson_tests::{request, start};
use pb::kv_client::KvClient;

const KEYS: usize = 300_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_huge_deletion_causes_no_election() {
    let flags = ["--max-txn-ops=1000", "--heartbeat-interval=50", "--election-timeout=500"];
    let cluster = start::cluster(3, &flags);
    let channel = cluster.channel(cluster.leader().await);
    let mut kv = KvClient::new(channel.clone());
    for first in (0..KEYS).step_by(500) {
        let puts = (first..first + 500).map(|number| request::put_op(format!("k{number}"), "v"));
        let success = puts.map(|put| pb::RequestOp { request: Some(put) }).collect();
        kv.txn(pb::TxnRequest { success, ..Default::default() }).await.expect("a transaction");
    }
    let term = async || try_status(&channel).await.expect("the status").raft_term;
    let before = term().await;
    let all =
        pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let deleted = kv.delete_range(all).await.expect("a deletion").into_inner().deleted;
    assert_eq!(deleted, KEYS as i64);
    all_equal(&cluster, 0..3).await;
    assert_eq!(term().await, before);
    for member in 0..3 {
        assert!(!cluster.log(member).contains("lost leader"), "{}", cluster.log_tail(member));
    }
}
