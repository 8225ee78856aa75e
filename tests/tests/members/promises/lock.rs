//! A lock that clients build from transactions. The create revision of its key is the fencing
//! token.

use kelson_api::etcdserverpb as pb;
use kelson_tests::request;
use pb::kv_client::KvClient;
use tonic::transport::Channel;

/// Takes the lock, which must be free. Returns the create revision of its key as the fencing token.
pub(crate) async fn lock(kv: &mut KvClient<Channel>, owner: &str, lease: i64) -> i64 {
    let put = pb::request_op::Request::RequestPut(request::leased("lock", owner, lease));
    let txn = pb::TxnRequest { compare: vec![created_at("lock", 0)], ..request::txn([put]) };
    let answer = kv.txn(txn).await.expect("a txn").into_inner();
    assert!(answer.succeeded, "{owner} does not get a lock that nobody has");
    answer.header.expect("a header").revision
}

fn created_at(key: &str, revision: i64) -> pb::Compare {
    pb::Compare {
        key: key.to_owned().into(),
        target: pb::compare::CompareTarget::Create.into(),
        result: pb::compare::CompareResult::Equal.into(),
        target_union: Some(pb::compare::TargetUnion::CreateRevision(revision)),
        ..Default::default()
    }
}

/// Writes `value` if the lock's key still has the create revision `token`. Returns whether it did.
pub(crate) async fn fenced(kv: &mut KvClient<Channel>, token: i64, value: &str) -> bool {
    let put = request::put_op("data", value);
    let txn = pb::TxnRequest { compare: vec![created_at("lock", token)], ..request::txn([put]) };
    kv.txn(txn).await.expect("a txn").into_inner().succeeded
}
