//! HTTP/1.1 calls to the peer port of an etcd.

use std::io;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use kelson_api::etcdserverpb::Member;
use kelson_api::peer::DescribeReply;
use kelson_etcd_files::parse_member;
use kelson_raft::internals::{DescribeError, describe_or};
use kelson_raft::{PeerConnector, PeerIo, authority_of};
use tokio::task::JoinSet;
use tonic::body::Body;

/// Header with the id of the cluster, in hexadecimal.
pub(crate) const CLUSTER_ID: &str = "x-etcd-cluster-id";
/// Header by which Kelson members recognize each other on etcd's paths.
pub const FROM_KELSON: &str = "x-kelson";

/// Largest answer that is read whole. The keys of a lease can be many.
const ANSWER_BYTES_MAX: usize = 256 << 20;

/// One connection. Dropping it closes the connection.
pub(crate) struct Connection {
    requests: SendRequest<Body>,
    host: HeaderValue,
    _task: JoinSet<()>,
}

/// A whole response.
pub(crate) struct Answer {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl Answer {
    /// The rows in an answer to `/members`.
    pub(crate) fn members(&self) -> Option<Vec<Member>> {
        let rows: Vec<serde_json::Value> = serde_json::from_slice(&self.body).ok()?;
        rows.iter().map(|row| parse_member(row.to_string().as_bytes())).collect()
    }

    /// The beginning of the body, for errors.
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body[..self.body.len().min(300)]).trim().to_owned()
    }
}

impl Connection {
    /// `stream` leads to the peer URL `url`.
    pub(crate) async fn open(stream: Box<dyn PeerIo>, url: &str) -> io::Result<Self> {
        let host = authority_of(url).as_str().parse().map_err(io::Error::other)?;
        let (requests, running) =
            handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        let mut task = JoinSet::new();
        // An error reaches the request that it concerns.
        task.spawn(async move { drop(running.await) });
        Ok(Self { requests, host, _task: task })
    }

    /// Whether the connection can take another request.
    pub(crate) async fn is_usable(&mut self) -> bool {
        self.requests.ready().await.is_ok()
    }

    pub(crate) async fn send(
        &mut self,
        mut request: Request<Body>,
    ) -> io::Result<Response<Incoming>> {
        request.headers_mut().insert(header::HOST, self.host.clone());
        self.requests.send_request(request).await.map_err(io::Error::other)
    }

    pub(crate) async fn call(&mut self, request: Request<Body>) -> io::Result<Answer> {
        let (head, body) = self.send(request).await?.into_parts();
        let body =
            Limited::new(body, ANSWER_BYTES_MAX).collect().await.map_err(io::Error::other)?;
        Ok(Answer { status: head.status, headers: head.headers, body: body.to_bytes() })
    }
}

/// A request for one of etcd's paths, which consist of ASCII.
pub(crate) fn request(method: Method, path: &str, body: Body) -> Request<Body> {
    let request = Request::builder().method(method).uri(path);
    let request = request.header(FROM_KELSON, "1");
    request.body(body).expect("the path and the headers are valid")
}

pub(crate) fn whole(bytes: impl Into<Bytes>) -> Body {
    Body::new(Full::new(bytes.into()))
}

/// The id in a header.
pub(crate) fn id_in(headers: &HeaderMap, name: &str) -> Option<u64> {
    u64::from_str_radix(headers.get(name)?.to_str().ok()?, 16).ok()
}

/// Asks the member at a URL for its view of the cluster, whether it runs Kelson or etcd.
pub async fn describe(connect: &PeerConnector, url: &str) -> Result<DescribeReply, DescribeError> {
    describe_or(connect, url, describe_etcd(connect, url)).await
}

/// The view of the etcd at a peer URL; `None` if there is none.
pub(crate) async fn describe_etcd(connect: &PeerConnector, url: &str) -> Option<DescribeReply> {
    let answer = ask_etcd(connect, url, "/members").await?;
    Some(DescribeReply {
        cluster_id: id_in(&answer.headers, CLUSTER_ID)?,
        members: answer.members()?,
        ..DescribeReply::default()
    })
}

/// Gets a path from the etcd at a peer URL; `None` if there is none.
pub(crate) async fn ask_etcd(connect: &PeerConnector, url: &str, path: &str) -> Option<Answer> {
    let mut connection = Connection::open(connect(url.to_owned()).await.ok()?, url).await.ok()?;
    let request = request(Method::GET, path, Default::default());
    let answer = connection.call(request).await.ok()?;
    (!answer.headers.contains_key(FROM_KELSON)).then_some(answer)
}
