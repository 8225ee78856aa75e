//! The paths of the peer port that members of etcd call: Raft, leases, hashes and the promotion of
//! a learner. Status codes and texts are those that etcd expects.

use std::sync::Arc;

use bytes::Bytes;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Limited};
use kelson_api::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use kelson_api::{Error, Message};
use kelson_raft::MemberChange;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tonic::body::Body;

use crate::app::App;
use crate::lease::Lessor;
use crate::net::listen::HttpResponse;
use crate::net::plain_http::{error, method_not_allowed, with_type};

/// The maximum body size of a request other than a Raft message. These requests contain only one or
/// two numbers.
const REQUEST_BYTES_MAX: usize = 4096;

/// The path prefix of a promotion request. The id of the learner follows it.
const PROMOTE: &str = "/members/promote/";

/// etcd's peer request for the remaining time of a lease.
#[derive(Clone, PartialEq, kelson_api::Message)]
struct LeaseQuestion {
    #[prost(message, required, tag = "1")]
    request: LeaseTimeToLiveRequest,
}

#[derive(Clone, PartialEq, kelson_api::Message)]
struct LeaseAnswer {
    #[prost(message, required, tag = "1")]
    response: LeaseTimeToLiveResponse,
}

/// A member as the peer port's `/members` shows it; fields in etcd's order.
#[derive(serde::Serialize)]
struct MemberRow {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
    name: String,
    #[serde(rename = "clientURLs")]
    client_urls: Vec<String>,
}

impl From<kelson_api::etcdserverpb::Member> for MemberRow {
    fn from(member: kelson_api::etcdserverpb::Member) -> Self {
        Self {
            id: member.id,
            peer_urls: member.peer_ur_ls,
            is_learner: member.is_learner,
            name: member.name,
            client_urls: member.client_ur_ls,
        }
    }
}

/// All members, as etcd lists them on its peer port.
pub(crate) fn member_list(app: &App) -> HttpResponse {
    let members: Vec<_> = app.reader.members().into_iter().map(MemberRow::from).collect();
    let text = serde_json::to_string(&members).expect("numbers and texts always serialize");
    with_type("application/json", format!("{text}\n"))
}

/// Serves the peer HTTP requests of members that run etcd.
pub(crate) struct EtcdPaths {
    app: App,
    lessor: Arc<Lessor>,
    /// Limits hashing to one request at a time, because a hash reads all data.
    hashing: Arc<Semaphore>,
}

type Refusal = (StatusCode, String);

fn invalid(error: impl ToString) -> Refusal {
    (StatusCode::BAD_REQUEST, error.to_string())
}

fn lease_not_found() -> Refusal {
    (StatusCode::NOT_FOUND, "lease not found".to_owned())
}

impl EtcdPaths {
    pub(crate) fn new(app: App, lessor: Arc<Lessor>) -> Self {
        Self { app, lessor, hashing: Arc::new(Semaphore::new(1)) }
    }

    /// Whether `path` is one of the peer paths that etcd members call.
    pub(crate) fn serves(path: &str) -> bool {
        let others = ["/leases", "/leases/internal", "/members/hashkv", "/downgrade/enabled"];
        is_raft(path) || others.contains(&path) || path.starts_with(PROMOTE)
    }

    pub(crate) async fn answer(&self, request: Request<Body>) -> HttpResponse {
        if is_raft(request.uri().path()) {
            return self.app.node.answer_etcd(request).await;
        }
        if !self.app.node.is_mixed() {
            return error(StatusCode::PRECONDITION_FAILED, "no member of this cluster runs etcd");
        }
        let (head, body) = request.into_parts();
        let body = match Limited::new(body, REQUEST_BYTES_MAX).collect().await {
            Ok(body) => body.to_bytes(),
            Err(reason) => return error(StatusCode::BAD_REQUEST, &reason.to_string()),
        };
        let cluster = format!("{:x}", self.app.node.status().cluster_id);
        if head.headers.get("x-etcd-cluster-id").is_some_and(|named| *named != *cluster) {
            return error(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch");
        }
        let answer = match (head.method, head.uri.path()) {
            (Method::POST, "/leases") => self.renew(body).await,
            (Method::POST, "/leases/internal") => self.time_to_live(body).await,
            (Method::GET, "/members/hashkv") => self.hash(&body).await,
            (Method::GET, "/downgrade/enabled") => Ok(with_type("text/plain", "false")),
            (Method::POST, path) if path.starts_with(PROMOTE) => {
                self.promote(&path[PROMOTE.len()..]).await
            }
            _ => Ok(method_not_allowed()),
        };
        answer.unwrap_or_else(|(status, text)| error(status, &text))
    }

    async fn renew(&self, body: Bytes) -> Result<HttpResponse, Refusal> {
        let id = LeaseKeepAliveRequest::decode(body).map_err(invalid)?.id;
        match self.lessor.renew_leading(id).await.map_err(invalid)? {
            0 => Err(lease_not_found()),
            ttl => Ok(protobuf(&LeaseKeepAliveResponse { header: None, id, ttl })),
        }
    }

    async fn time_to_live(&self, body: Bytes) -> Result<HttpResponse, Refusal> {
        let LeaseTimeToLiveRequest { id, keys } =
            LeaseQuestion::decode(body).map_err(invalid)?.request;
        let mut response = self.lessor.time_to_live_leading(id, keys).await.map_err(invalid)?;
        if response.ttl < 0 {
            return Err(lease_not_found());
        }
        // The calling etcd fills in the header's fields without checking that a header is present.
        response.header = Some(Default::default());
        Ok(protobuf(&LeaseAnswer { response }))
    }

    async fn hash(&self, body: &[u8]) -> Result<HttpResponse, Refusal> {
        let question: Value = serde_json::from_slice(body).map_err(invalid)?;
        let reader = self.app.reader.clone();
        let revision = question["revision"].as_i64().unwrap_or(0);
        let permit = self.hashing.clone().acquire_owned().await;
        let hashed =
            tokio::task::spawn_blocking(move || (reader.hash_kv_as_etcd(revision), permit));
        let hashed = hashed.await.map_err(invalid)?.0.map_err(invalid)?;
        let answer = json!({
            "header": { "revision": self.app.reader.revision() },
            "hash": hashed.hash,
            "compact_revision": hashed.compact_revision,
            "hash_revision": hashed.hash_revision,
        });
        Ok(with_type("application/json", answer.to_string()))
    }

    /// Promotes a learner. The etcd member that forwards the request has already checked its
    /// client's permission.
    async fn promote(&self, id: &str) -> Result<HttpResponse, Refusal> {
        let change = MemberChange::Promote(id.parse().map_err(invalid)?);
        let error = match self.app.node.change_members(change).await {
            Ok(_) => return Ok(member_list(&self.app)),
            Err(error) => Error::from(error),
        };
        let status = match error {
            Error::MemberNotFound => StatusCode::NOT_FOUND,
            Error::MemberNotLearner | Error::LearnerNotReady => StatusCode::PRECONDITION_FAILED,
            _ => StatusCode::REQUEST_TIMEOUT,
        };
        Err((
            status,
            match error {
                Error::MemberNotLearner => {
                    "membership: can only promote a learner member".to_owned()
                }
                _ => error.to_string(),
            },
        ))
    }
}

fn is_raft(path: &str) -> bool {
    path == "/raft" || path.starts_with("/raft/")
}

fn protobuf(message: &impl Message) -> HttpResponse {
    with_type("application/protobuf", message.encode_to_vec())
}
