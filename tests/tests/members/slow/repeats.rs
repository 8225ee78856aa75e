//! A proxy between members may repeat a call at any later time. This test calls a leader as such a proxy does.

use kelson_api::Message;
use kelson_api::command::command::Op;
use kelson_api::command::{Batch, Command};
use kelson_api::peer::forward_reply::Outcome;
use kelson_api::peer::peer_client::PeerClient;
use kelson_api::peer::{DescribeRequest, ForwardRequest};
use kelson_testkit::cluster::{CALM, Cluster};
use kelson_testkit::hex;
use kelson_tests::{calls, request, start};

/// Sends member `to` the batch with this number, in the name of the next member. It puts the number as a key.
async fn forward(cluster: &Cluster, to: usize, term: u64, number: u64) -> Outcome {
    let origin = cluster.id((to + 1) % 3).await;
    let mut peer = PeerClient::connect(cluster.peer_url(to)).await.expect("a connection");
    let known = peer.describe(DescribeRequest {}).await.expect("an answer").into_inner();
    let directory = known.identities.iter().find(|it| it.id == origin).expect("it has served");
    let op = Some(Op::Put(request::put(number.to_string(), "")));
    let command = Command { request_id: number, origin, auth_info: None, op };
    let batch = Batch { commands: vec![command] }.encode_to_vec();
    let batch = [&[0][..], &term.to_be_bytes(), &batch].concat().into();
    let mut call = tonic::Request::new(ForwardRequest { batch });
    for (name, value) in [
        ("kelson-cluster", format!("{:x}", known.cluster_id)),
        ("kelson-from", format!("{origin:x}")),
        ("kelson-to", format!("{:x}", known.member_id)),
        ("kelson-storage", hex(&directory.storage_uuid)),
        ("kelson-batch", format!("7.{number}.1")),
    ] {
        call.metadata_mut().insert(name, value.parse().expect("ASCII"));
    }
    peer.forward(call).await.expect("an answer").into_inner().outcome()
}

/// `NotLeader` makes the sender propose again. It was also said of a batch that an earlier term had appended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_member_that_knows_it_says_that_a_batch_is_not_appended() {
    let mut cluster = start::cluster(3, &[CALM]);
    let leader = cluster.leader().await;
    let channel = cluster.channel(leader);
    calls::put(&channel, request::put("first", "")).await;
    let term = calls::try_status(&channel).await.expect("a status").raft_term;
    for _ in 0..2 {
        assert_eq!(forward(&cluster, leader, term, 1).await, Outcome::Applied);
    }
    cluster.move_leader(leader, (leader + 2) % 3).await.expect("moved");
    assert_eq!(forward(&cluster, leader, term, 1).await, Outcome::Applied);
    assert_eq!(forward(&cluster, leader, term, 2).await, Outcome::NotLeader);
    cluster.restart(leader);
    assert_eq!(forward(&cluster, leader, term, 1).await, Outcome::Unknown);
    let keys = calls::range(&cluster.channel(leader), request::range("1", "9")).await.kvs;
    assert_eq!(Vec::from_iter(keys.iter().map(|kv| kv.version)), [1]);
}
