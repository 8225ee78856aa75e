//! Finds out whether HTTP/2 passes to a peer URL. Members of Kelson need that; those of etcd do not, so a proxy
//! that speaks only HTTP/1.1 goes unnoticed until a migration.

use std::io;
use std::time::{Duration, Instant};

use http::{Request, header};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::body::Body;
use tower::ServiceExt;

use crate::core::connect::{PeerConnector, channel_to};

/// The beginning of a connection, with empty settings.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// What the peer port of etcd 3.6 and 3.7 answers to that, without the date.
const ETCD_REFUSAL: [&str; 3] =
    ["HTTP/1.1 400 Bad Request", "Connection: close", "Content-Length: 0"];
const ANSWER_TIME: Duration = Duration::from_secs(10);

/// What a peer URL does with HTTP/2.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Http2Answer {
    /// A gRPC server answers a call, or the refusal of an etcd arrives untouched.
    Passes,
    /// The connection is closed without a word. So does etcd 3.5 with TLS, and a member that refuses the
    /// certificate.
    Closed,
    /// Something else than a member answers, in this way.
    Proxy(String),
}

/// Also returns the round trip.
///
/// # Errors
/// There is no answer, or only that of a proxy whose member is down.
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
            // A frame with settings.
            [0, _, _, 4, ..] => call(connect, url).await?,
            other => of_http1(&String::from_utf8_lossy(other)),
        };
        Ok((answer, round_trip))
    };
    tokio::time::timeout(ANSWER_TIME, probing).await?
}

fn of_http1(text: &str) -> Http2Answer {
    let head = text.lines().take_while(|line| !line.is_empty());
    if head.clone().filter(|line| !line.starts_with("Date: ")).eq(ETCD_REFUSAL) {
        return Http2Answer::Passes;
    }
    let telling =
        head.enumerate().filter(|(number, line)| *number == 0 || line.starts_with("Server: "));
    let telling = Vec::from_iter(telling.map(|(_, line)| line)).join(", ");
    let shown = String::from_iter(telling.chars().take(80));
    Http2Answer::Proxy(format!("it answers HTTP/2 with {shown:?}"))
}

/// A proxy may take HTTP/2, and speak HTTP/1.1 to its member.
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
            [(etcd, "Passes"), (proxy, "Request, Server: nginx"), ("", "Closed")]
        {
            let serve = move |mut far: DuplexStream| async move {
                far.read_exact(&mut [0; PREFACE.len()]).await.expect("the preface");
                far.write_all(text.as_bytes()).await.expect("an answer");
            };
            let answer = answer_of(serve).await;
            assert!(answer.contains(expected), "{answer}");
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
