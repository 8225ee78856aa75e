//! The JSON gateway over WebSocket: each message from the client is a chunk of the request body,
//! and each line of the response is one text message in one frame. This is for browsers, which can
//! neither send a body in chunks nor set headers: the auth token comes as a subprotocol or in a
//! cookie.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use futures::{SinkExt, StreamExt};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tokio::sync::{Notify, OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Message, Role, WebSocketConfig};

use super::transcode::Text;
use super::{BodyChunks, Texts};
use crate::clients::budget::CHUNK;
use crate::net::listen::HttpResponse;

/// Maximum number of messages that are queued for the service. When the queue is full, the client
/// has to wait. The queue holds only one message, because each message may be as long as a whole
/// request.
const WAITING_MAX: usize = 1;

/// Whether a request asks for a WebSocket connection.
pub(super) fn is_upgrade_request<B>(request: &Request<B>) -> bool {
    let has = |name: header::HeaderName, token: &str| {
        let values = request.headers().get_all(name).iter();
        values
            .filter_map(|value| value.to_str().ok())
            .any(|value| value.split(',').any(|part| part.trim().eq_ignore_ascii_case(token)))
    };
    has(header::CONNECTION, "upgrade") && has(header::UPGRADE, "websocket")
}

/// The response to a handshake, and the headers for the request over the new connection.
///
/// # Errors
/// The status to refuse a malformed handshake with.
pub(super) fn accept<B>(request: &Request<B>) -> Result<(HttpResponse, HeaderMap), StatusCode> {
    if request.method() != Method::GET {
        return Err(StatusCode::METHOD_NOT_ALLOWED);
    }
    let headers = request.headers();
    let is_version = headers.get(header::SEC_WEBSOCKET_VERSION).is_some_and(|value| value == "13");
    let key = headers.get(header::SEC_WEBSOCKET_KEY).filter(|key| !key.is_empty());
    let (true, Some(key)) = (is_version, key) else { return Err(StatusCode::BAD_REQUEST) };
    let accepted = HeaderValue::try_from(derive_accept_key(key.as_bytes()));
    let accepted = accepted.map_err(|_| StatusCode::BAD_REQUEST)?;
    let mut response = Response::new(tonic::body::Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let answer = response.headers_mut();
    answer.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    answer.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    answer.insert(header::SEC_WEBSOCKET_ACCEPT, accepted);
    let protocol =
        headers.get(header::SEC_WEBSOCKET_PROTOCOL).and_then(|value| value.to_str().ok());
    if protocol.is_some_and(|protocol| protocol.starts_with("Bearer")) {
        answer.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
    }
    Ok((response, forwarded_headers(headers, protocol)))
}

/// Returns the headers that are forwarded from a WebSocket handshake: `Origin`, `Referer`, and the
/// auth token from a cookie or a subprotocol.
fn forwarded_headers(headers: &HeaderMap, protocol: Option<&str>) -> HeaderMap {
    let mut kept = HeaderMap::new();
    for name in [header::ORIGIN, header::REFERER] {
        if let Some(value) = headers.get(&name) {
            kept.insert(name, value.clone());
        }
    }
    let token = protocol.and_then(|protocol| protocol.split_once("Bearer,"));
    let token = token.map(|(_, token)| token.trim_matches(' ').to_owned());
    let token = cookie(headers, "token").or(token);
    let bearer = token.and_then(|token| HeaderValue::try_from(format!("Bearer {token}")).ok());
    if let Some(bearer) = bearer {
        kept.insert(header::AUTHORIZATION, bearer);
    }
    kept
}

fn cookie(headers: &HeaderMap, name: &str) -> Option<String> {
    let values = headers.get_all(header::COOKIE).iter().filter_map(|value| value.to_str().ok());
    let mut pairs = values.flat_map(|value| value.split(';')).map(str::trim);
    pairs.find_map(|pair| Some(pair.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
}

/// Serves a connection after its upgrade to WebSocket. `serve` turns the chunks of the request into
/// the lines of the response. Returns when the client disconnects, when the response ends, or when
/// `closing` signals that other connections need the memory.
pub(super) async fn run<F>(
    mut request: Request<tonic::body::Body>,
    message_bytes_max: usize,
    _permit: OwnedSemaphorePermit,
    closing: Arc<Notify>,
    serve: F,
) where
    F: FnOnce(BodyChunks) -> Texts + Send,
{
    let stream = match hyper::upgrade::on(&mut request).await {
        Ok(upgraded) => TokioIo::new(upgraded),
        Err(error) => {
            return tracing::debug!(%error, "no WebSocket connection");
        }
    };
    let config = WebSocketConfig::default()
        .read_buffer_size(CHUNK)
        .write_buffer_size(0)
        .max_message_size(Some(message_bytes_max))
        .max_frame_size(Some(message_bytes_max));
    let mut socket = WebSocketStream::from_raw_socket(stream, Role::Server, Some(config)).await;
    let (chunks, waiting) = mpsc::channel::<Bytes>(WAITING_MAX);
    let mut lines = serve(ReceiverStream::new(waiting).boxed());
    let relay = async {
        let mut is_first = true;
        loop {
            // The response may continue even after the service has stopped reading requests.
            let reading = async { (chunks.reserve().await.ok(), socket.next().await) };
            tokio::select! {
                (room, message) = reading => {
                    let message = message?.ok()?;
                    if let (Some(room), Message::Text(_) | Message::Binary(_)) = (room, &message) {
                        // The newline separates this JSON value from the next value.
                        room.send([&message.into_data()[..], b"\n"].concat().into());
                    }
                }
                line = lines.next() => {
                    let Some(line) = line else { break };
                    let line = line.ok()?;
                    write_frame(&mut socket, &line, is_first).await?;
                    is_first = line.is_last;
                }
            }
        }
        socket.close(None).await.ok()
    };
    tokio::select! {
        _ = relay => {}
        () = closing.notified() => {}
    }
}

/// Writes a frame to the underlying stream, bypassing tungstenite, which would copy the text and
/// keep a buffer of that size. Returns `None` if the client has disconnected.
async fn write_frame(
    socket: &mut WebSocketStream<TokioIo<Upgraded>>,
    part: &Text,
    is_first: bool,
) -> Option<()> {
    // tungstenite may have written only part of a pong frame, which must be completed first.
    socket.flush().await.ok()?;
    let text = part.json.trim_end_matches('\n').as_bytes();
    let opcode = OpCode::Data(if is_first { Data::Text } else { Data::Continue });
    let mut head = Vec::new();
    let header = FrameHeader { is_final: part.is_last, opcode, ..FrameHeader::default() };
    header.format(text.len() as u64, &mut head).ok()?;
    let stream = socket.get_mut();
    stream.write_all_buf(&mut Buf::chain(&head[..], text)).await.ok()?;
    stream.flush().await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn handshake(headers: &[(&str, &str)]) -> Request<()> {
        let mut request = Request::get("http://x/v3/watch");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).expect("a request")
    }

    const ASKING: [(&str, &str); 4] = [
        ("connection", "keep-alive, Upgrade"),
        ("upgrade", "websocket"),
        ("sec-websocket-version", "13"),
        ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
    ];

    #[test]
    fn a_handshake_is_answered_as_the_standard_says() {
        let request = handshake(&ASKING);
        assert!(is_upgrade_request(&request));
        let (response, kept) = accept(&request).expect("accepted");
        assert_eq!(response.status(), 101);
        assert_eq!(response.headers()["sec-websocket-accept"], "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
        assert!(kept.is_empty());
        assert!(!is_upgrade_request(&handshake(&ASKING[1..])));
        assert_eq!(accept(&handshake(&ASKING[..3])).err(), Some(StatusCode::BAD_REQUEST));
    }

    #[test]
    fn a_token_comes_as_subprotocol_or_cookie() {
        let kept = |name, value| {
            let headers = [ASKING.to_vec(), vec![(name, value), ("origin", "o")]].concat();
            let (response, kept) = accept(&handshake(&headers)).expect("accepted");
            assert_eq!(kept["origin"], "o");
            let protocol = response.headers().get("sec-websocket-protocol").cloned();
            (kept.get("authorization").cloned(), protocol)
        };
        let value = |text: &'static str| Some(HeaderValue::from_static(text));
        let both = (value("Bearer abc.1"), value("Bearer"));
        assert_eq!(kept("sec-websocket-protocol", "Bearer, abc.1"), both);
        assert_eq!(kept("sec-websocket-protocol", "Bearer,abc.1"), both);
        assert_eq!(kept("sec-websocket-protocol", "other"), (None, None));
        assert_eq!(kept("cookie", "a=b; token=xyz"), (value("Bearer xyz"), None));
    }
}
