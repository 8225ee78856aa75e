//! Connects a member that follows etcd's rules to the simulated network. It opens no streams, so each
//! message is a POST, as between members of etcd whose stream has broken.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use kelson_api::Message as _;
use kelson_etcd_files::ConfChangeKind;
use kelson_migration::etcd_message::Message;
use kelson_random::Rng;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tonic::body::Body;
use turmoil::net::TcpStream;

use super::etcd::{Etcd, change};
use crate::cluster::net;

pub(super) const CLUSTER_ID: u64 = 0xc1;
/// A tenth of the election timeout of the Kelson members. Unit: milliseconds.
const TICK: u64 = 50;
const PROMOTE: &str = "/members/promote/";
const POST_TIMEOUT: Duration = Duration::from_millis(300);
/// Messages that may wait for one member.
const WAITING_MAX: usize = 64;

pub(super) type Shared = Arc<Mutex<Etcd>>;

/// Runs a member until its host crashes. `hosts` has the host of each id.
pub(super) async fn live(
    etcd: Shared,
    hosts: BTreeMap<u64, String>,
    mut rng: Rng,
) -> turmoil::Result {
    etcd.lock().restart();
    let own = etcd.lock().id;
    let mut queues = BTreeMap::new();
    for (id, host) in hosts {
        let (queue, waiting) = mpsc::channel(WAITING_MAX);
        tokio::spawn(post_all(own, host, waiting));
        queues.insert(id, queue);
    }
    let served = etcd.clone();
    tokio::task::spawn_local(async {
        net::serve_http(net::PORT, move |request| answer(served.clone(), request)).await.is_ok()
    });
    for now in 1..=u64::MAX {
        tokio::time::sleep(Duration::from_millis(1)).await;
        let mut etcd = etcd.lock();
        if now % TICK == 0 {
            etcd.tick(&mut rng);
        }
        for message in etcd.outbox.drain(..) {
            // As in etcd, a message that finds no room is lost.
            drop(queues[&message.to].try_send(message));
        }
    }
    Ok(())
}

fn headers(own: u64) -> [(&'static str, String); 3] {
    [
        ("x-server-from", format!("{own:x}")),
        ("x-server-version", "3.7.0".to_owned()),
        ("x-etcd-cluster-id", format!("{CLUSTER_ID:x}")),
    ]
}

async fn post_all(own: u64, host: String, mut waiting: mpsc::Receiver<Message>) {
    let mut open: Option<SendRequest<Full<Bytes>>> = None;
    while let Some(message) = waiting.recv().await {
        let posting = async {
            let mut connection = match open.take() {
                Some(connection) => connection,
                None => {
                    let stream = TcpStream::connect((host.as_str(), net::PORT)).await.ok()?;
                    let (connection, running) = handshake(TokioIo::new(stream)).await.ok()?;
                    tokio::spawn(running);
                    connection
                }
            };
            let request = headers(own)
                .into_iter()
                .fold(Request::post("/raft"), |it, (name, text)| it.header(name, text));
            let request = request.body(Full::new(message.encode_to_vec().into())).ok()?;
            connection.ready().await.ok()?;
            connection.send_request(request).await.ok()?.collect().await.ok()?;
            Some(connection)
        };
        open = tokio::time::timeout(POST_TIMEOUT, posting).await.ok().flatten();
        while open.is_none() && waiting.try_recv().is_ok() {}
    }
}

async fn answer(etcd: Shared, request: Request<Body>) -> Response<Body> {
    let path = request.uri().path().to_owned();
    let body = request.into_body().collect().await.map(|body| body.to_bytes());
    while path == "/version" && etcd.lock().is_defragmenting {
        tokio::time::sleep(Duration::from_millis(TICK)).await;
    }
    let mut etcd = etcd.lock();
    let (status, text) = match (path.as_str(), body) {
        ("/raft", Ok(body)) => {
            etcd.step(Message::decode(body).expect("members send valid messages"));
            (StatusCode::NO_CONTENT, String::new())
        }
        ("/version", _) => (StatusCode::OK, r#"{"etcdserver":"3.7.0"}"#.to_owned()),
        ("/members", _) => {
            let rows = etcd
                .members
                .values()
                .map(|row| format!(r#"{{"id":{},"peerURLs":{:?}}}"#, row.id, row.peer_ur_ls));
            (StatusCode::OK, format!("[{}]", rows.collect::<Vec<_>>().join(",")))
        }
        (path, _) if path.starts_with(PROMOTE) => {
            let id = path[PROMOTE.len()..].parse().expect("members name an id");
            etcd.propose(change(ConfChangeKind::AddVoter, id, "", true));
            (StatusCode::OK, String::new())
        }
        _ => (StatusCode::NOT_FOUND, String::new()),
    };
    let response = headers(etcd.id)
        .into_iter()
        .fold(Response::builder(), |it, (name, text)| it.header(name, text));
    response.status(status).body(Body::new(Full::new(Bytes::from(text)))).expect("a valid response")
}
