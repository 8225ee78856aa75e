//! Probes whether a peer URL can be reached with HTTP/2. Kelson members require HTTP/2 and etcd
//! members do not, so a proxy that supports only HTTP/1.1 goes unnoticed until a migration.

use std::io;
use std::time::{Duration, Instant};

use http::{Request, header};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::body::Body;
use tower::ServiceExt;

use crate::core::connect::{PeerConnector, channel_to};

/// The HTTP/2 connection preface, followed by an empty SETTINGS frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// The response of a Go HTTP/1.1 server to the preface, without the `Date` header. The peer port of
/// etcd 3.6 and 3.7 responds this way, but a proxy may do so too.
const GO_REFUSAL: [&str; 3] =
    ["HTTP/1.1 400 Bad Request", "Connection: close", "Content-Length: 0"];
const ANSWER_TIME: Duration = Duration::from_secs(10);

/// How a peer URL responds to HTTP/2.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Http2Answer {
    /// A gRPC server responds to an RPC.
    Passes,
    /// HTTP/2 is refused in the same way as etcd refuses it, and no proxy was detected. Kelson
    /// never responds this way.
    Refused,
    /// The connection is closed without a response. etcd 3.5 with TLS does this, and so does a
    /// member that rejects the client certificate.
    Closed,
    /// Something other than a member responds. The string describes the response.
    Proxy(String),
}

/// Probes how `url` responds to HTTP/2. Returns the result and the round-trip time.
///
/// # Errors
/// There is no response, or the response comes from a proxy whose member is down.
pub async fn probe_http2(
    connect: &PeerConnector,
    url: &str,
) -> io::Result<(Http2Answer, Duration)> {
    let probing = async {
        let mut stream = connect(url.to_owned()).await?;
        let begun = Instant::now();
        stream.write_all(PREFACE).await?;
        stream.flush().await?;
        let mut first = [0; 1024];
        let len = stream.read(&mut first).await.unwrap_or(0);
        let round_trip = begun.elapsed();
        let answer = match &first[..len] {
            [] => Http2Answer::Closed,
            // A SETTINGS frame: the server supports HTTP/2.
            [0, _, _, 4, ..] => call(connect, url).await?,
            other => of_http1(&String::from_utf8_lossy(other)),
        };
        let is_like_etcd = matches!(answer, Http2Answer::Refused | Http2Answer::Closed);
        if is_like_etcd && drops_hop_headers(connect, url).await.unwrap_or(false) {
            let how = "it refuses HTTP/2, and passes HTTP/1.1 on to etcd";
            return Ok((Http2Answer::Proxy(how.to_owned()), round_trip));
        }
        Ok((answer, round_trip))
    };
    tokio::time::timeout(ANSWER_TIME, probing).await?
}

fn of_http1(text: &str) -> Http2Answer {
    let head = text.lines().take_while(|line| !line.is_empty());
    if head.clone().filter(|line| !line.starts_with("Date: ")).eq(GO_REFUSAL) {
        return Http2Answer::Refused;
    }
    let summary =
        head.enumerate().filter(|(number, line)| *number == 0 || line.starts_with("Server: "));
    let summary = Vec::from_iter(summary.map(|(_, line)| line)).join(", ");
    let shown = String::from_iter(summary.chars().take(80));
    Http2Answer::Proxy(format!("it answers HTTP/2 with {shown:?}"))
}

/// Detects an HTTP proxy in front of an etcd. A proxy must drop each header that the `Connection`
/// header lists. On the probed path, etcd responds with 412 if the request has the header of a
/// foreign cluster, and with 400 (for the empty body) if that header was dropped.
async fn drops_hop_headers(connect: &PeerConnector, url: &str) -> io::Result<bool> {
    let host = url.split_once("://").map_or(url, |(_, host)| host);
    let answers = async |hop_headers: &str, status: &str| {
        let mut stream = connect(url.to_owned()).await?;
        let request = format!(
            "GET /members/hashkv HTTP/1.1\r\nHost: {host}\r\nX-Etcd-Cluster-ID: 0\r\n\
             Connection: close{hop_headers}\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await?;
        stream.flush().await?;
        let mut first = [0; "HTTP/1.1 200".len()];
        stream.read_exact(&mut first).await?;
        io::Result::Ok(first.ends_with(status.as_bytes()))
    };
    Ok(answers("", "412").await? && answers(", X-Etcd-Cluster-ID", "400").await?)
}

/// Sends a gRPC request, because a proxy may accept HTTP/2 but use HTTP/1.1 towards its member.
async fn call(connect: &PeerConnector, url: &str) -> io::Result<Http2Answer> {
    let channel = channel_to(connect, url).await.map_err(io::Error::other)?;
    let request = Request::post("/kelson.peer.Peer/Describe");
    let request =
        request.header(header::CONTENT_TYPE, "application/grpc").header(header::TE, "trailers");
    let request = request.body(Body::empty()).map_err(io::Error::other)?;
    let response = channel.oneshot(request).await.map_err(io::Error::other)?;
    let kind = response.headers().get(header::CONTENT_TYPE);
    match response.status() {
        _ if kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) => {
            Ok(Http2Answer::Passes)
        }
        status if status.is_server_error() => Err(io::Error::other(format!("it answers {status}"))),
        status => Ok(Http2Answer::Proxy(format!("it answers a gRPC call with the page {status}"))),
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;

    use hyper::server::conn::http2::Builder;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::io::DuplexStream;

    use super::*;
    use crate::core::connect::PeerIo;

    async fn answer_of<F: Future<Output = ()> + Send + 'static>(
        serve: impl Fn(DuplexStream) -> F + Send + Sync + 'static,
    ) -> String {
        let connect: PeerConnector = Arc::new(move |_| {
            let (near, far) = tokio::io::duplex(4096);
            tokio::spawn(serve(far));
            Box::pin(async { Ok(Box::new(near) as Box<dyn PeerIo>) })
        });
        format!("{:?}", probe_http2(&connect, "http://m1:2380").await.map(|(answer, _)| answer))
    }

    #[tokio::test]
    async fn only_an_answer_of_a_member_passes() {
        let etcd = "HTTP/1.1 400 Bad Request\r\nConnection: close\r\nDate: now\r\nContent-Length: 0\r\n\r\n";
        let proxy = "HTTP/1.1 400 Bad Request\r\nServer: nginx\r\nConnection: close\r\n\r\n<html>";
        for (text, expected) in
            [(etcd, "Refused"), (proxy, "Request, Server: nginx"), ("", "Closed")]
        {
            let serve = move |mut far: DuplexStream| async move {
                far.read_exact(&mut [0; PREFACE.len()]).await.expect("the preface");
                far.write_all(text.as_bytes()).await.expect("an answer");
            };
            let answer = answer_of(serve).await;
            assert!(answer.contains(expected), "{answer}");
        }
        for (is_proxy, expected) in [(false, "Ok(Refused"), (true, "Ok(Proxy")] {
            let serve = move |mut far: DuplexStream| async move {
                let mut request = [0; 1024];
                let len = far.read(&mut request).await.expect("a request");
                let request = String::from_utf8_lossy(&request[..len]);
                let is_dropped = is_proxy && request.contains("close, X-Etcd-Cluster-ID");
                let is_foreign = request.contains("X-Etcd-Cluster-ID: ") && !is_dropped;
                let text =
                    if is_foreign { "HTTP/1.1 412 Precondition Failed\r\n\r\n" } else { etcd };
                far.write_all(text.as_bytes()).await.expect("an answer");
            };
            let answer = answer_of(serve).await;
            assert!(answer.starts_with(expected), "{answer}");
        }
        for (status, kind, expected) in [
            (200, "application/grpc", "Ok(Passes"),
            (404, "text/plain", "Ok(Proxy"),
            (503, "text/html", "Err("),
        ] {
            let serve = move |far| async move {
                let page = move |_| async move {
                    let page =
                        http::Response::builder().status(status).header("content-type", kind);
                    Ok::<_, Infallible>(page.body(Body::empty()).expect("valid"))
                };
                let service = hyper::service::service_fn(page);
                drop(
                    Builder::new(TokioExecutor::new())
                        .serve_connection(TokioIo::new(far), service)
                        .await,
                );
            };
            let answer = answer_of(serve).await;
            assert!(answer.starts_with(expected), "{answer}");
        }
    }
}
