//! Calls the gRPC services of this process without a socket. A request has the same frames and
//! headers as one from the network, so the same checks, metrics and limits apply. The services see
//! neither a client certificate nor a client address.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use http::{HeaderMap, HeaderName, HeaderValue, Request, header};
use http_body_util::StreamBody;
use hyper::body::Frame;
use tonic::Status;

use crate::clients::remote::Remote;
use crate::net::grpc_layer::GrpcService;
use crate::net::listen::HttpResponse;

/// Length of the header that precedes each gRPC message: a compression flag and the message length.
const FRAME_HEADER: usize = 5;

/// Calls the gRPC method at `path`. The request stream of the call ends when `requests` ends.
pub(super) async fn call(
    service: &GrpcService,
    path: &str,
    headers: HeaderMap,
    remote: &Arc<Remote>,
    requests: impl Stream<Item = Bytes> + Send + 'static,
) -> HttpResponse {
    let frames = requests.map(|message| Ok::<_, Status>(Frame::data(framed(&message))));
    let frames: BoxStream<'static, Result<Frame<Bytes>, Status>> = frames.boxed();
    let mut request = Request::new(tonic::body::Body::new(StreamBody::new(frames)));
    *request.method_mut() = http::Method::POST;
    *request.version_mut() = http::Version::HTTP_2;
    // Paths come from the descriptors, so they always parse.
    *request.uri_mut() = path.parse().unwrap_or_default();
    *request.headers_mut() = headers;
    request.extensions_mut().insert(Arc::clone(remote));
    let grpc = HeaderValue::from_static("application/grpc");
    request.headers_mut().insert(header::CONTENT_TYPE, grpc);
    request.headers_mut().insert(header::TE, HeaderValue::from_static("trailers"));
    service.call(request).await
}

fn framed(message: &Bytes) -> Bytes {
    let mut frame = BytesMut::with_capacity(FRAME_HEADER + message.len());
    frame.put_u8(0);
    // The size limit of messages is far below 4 GiB, so the length always fits.
    frame.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
    frame.put_slice(message);
    frame.freeze()
}

/// The standard HTTP headers that are passed to the services, with the prefix `grpcgateway-`.
/// Source: grpc-gateway.
const PERMANENT_HEADERS: [&str; 24] = [
    "accept",
    "accept-charset",
    "accept-language",
    "accept-ranges",
    "authorization",
    "cache-control",
    "content-type",
    "cookie",
    "date",
    "expect",
    "from",
    "host",
    "if-match",
    "if-modified-since",
    "if-none-match",
    "if-schedule-tag-match",
    "if-unmodified-since",
    "max-forwards",
    "origin",
    "pragma",
    "referer",
    "user-agent",
    "via",
    "warning",
];

/// Prefix of the HTTP headers with which a client sets gRPC metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";

/// Converts the headers of an HTTP request to gRPC metadata.
///
/// # Errors
/// InvalidArgument: a malformed timeout, or a binary header that is not base64.
pub(super) fn metadata(headers: &HeaderMap) -> Result<HeaderMap, Status> {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let is_text = value.as_bytes().iter().all(|byte| (0x20..=0x7e).contains(byte));
        if name == header::AUTHORIZATION && is_text {
            metadata.append(header::AUTHORIZATION, value.clone());
        }
        let passed = if PERMANENT_HEADERS.contains(&name.as_str()) {
            format!("grpcgateway-{name}")
        } else if let Some(passed) = name.as_str().strip_prefix(METADATA_PREFIX) {
            passed.to_owned()
        } else {
            continue;
        };
        if passed.ends_with("-bin") {
            check_binary(name, value)?;
        }
        if let (true, Some(passed)) = (is_text, metadata_header(&passed)) {
            metadata.append(passed, value.clone());
        }
    }
    // This header marks a request as the gateway's, so it is set even if the client did not send
    // it.
    let accept = HeaderName::from_static("grpcgateway-accept");
    metadata.entry(accept).or_insert(HeaderValue::from_static("*/*"));
    let timeout = headers.get("grpc-timeout").map(timeout_of).transpose()?.flatten();
    if let Some(timeout) = timeout {
        metadata.insert("grpc-timeout", timeout);
    }
    Ok(metadata)
}

/// The header for a metadata name from a client; `None` if the name is invalid or reserved for
/// gRPC.
fn metadata_header(name: &str) -> Option<HeaderName> {
    let is_own = name.starts_with("grpc-") || matches!(name, "content-type" | "te" | "user-agent");
    if is_own { None } else { HeaderName::try_from(name).ok() }
}

fn check_binary(name: &HeaderName, value: &HeaderValue) -> Result<(), Status> {
    use base64::Engine;
    use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
    let bytes = value.as_bytes();
    let decoded = match bytes.len() % 4 {
        0 => STANDARD.decode(bytes),
        _ => STANDARD_NO_PAD.decode(bytes),
    };
    let Err(error) = decoded else { return Ok(()) };
    let offset = match error {
        base64::DecodeError::InvalidByte(offset, _) => offset,
        base64::DecodeError::InvalidLastSymbol { offset, .. } => offset,
        _ => bytes.len(),
    };
    let name = canonical_header_name(name.as_str());
    Err(Status::invalid_argument(format!(
        "invalid binary header {name}: illegal base64 data at input byte {offset}"
    )))
}

/// A header name as Go writes it: each word begins with a capital letter.
fn canonical_header_name(name: &str) -> String {
    let mut is_first = true;
    let letters = name.chars().map(|letter| {
        let shown = if is_first { letter.to_ascii_uppercase() } else { letter };
        is_first = letter == '-';
        shown
    });
    letters.collect()
}

/// Converts a timeout to gRPC's format, which allows eight digits. Returns `None` if the call has
/// no timeout.
fn timeout_of(value: &HeaderValue) -> Result<Option<HeaderValue>, Status> {
    let text = value.to_str().unwrap_or_default();
    let bad = || Status::invalid_argument(format!("invalid grpc-timeout: {text}"));
    let (digits, unit) = text.split_at_checked(text.len().saturating_sub(1)).ok_or_else(bad)?;
    let mut count: i64 = digits.parse().map_err(|_| bad())?;
    let units = ["n", "u", "m", "S", "M", "H"];
    let steps = [1000, 1000, 1000, 60, 60];
    let mut unit_index = units.iter().position(|known| *known == unit).ok_or_else(bad)?;
    while count > 99_999_999 {
        let Some(step) = steps.get(unit_index) else { return Ok(None) };
        count /= step;
        unit_index += 1;
    }
    if count == 0 {
        return Ok(None);
    }
    let text = format!("{}{}", count.max(0), units[unit_index]);
    Ok(HeaderValue::try_from(text).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(headers: &[(&'static str, &'static str)]) -> Result<Vec<(String, String)>, String> {
        let headers = headers
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        let metadata = metadata(&headers.collect()).map_err(|s| s.message().to_owned())?;
        let shown = metadata
            .iter()
            .map(|(name, value)| (name.to_string(), value.to_str().expect("text").to_owned()));
        let mut shown: Vec<_> = shown.collect();
        shown.sort();
        Ok(shown)
    }

    fn pair(name: &str, value: &str) -> (String, String) {
        (name.to_owned(), value.to_owned())
    }

    #[test]
    fn headers_become_metadata_as_in_the_gateway_of_etcd() {
        let shown = of(&[
            ("authorization", "token"),
            ("accept", "text/html"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-metadata-grpc-timeout", "1S"),
            ("x-other", "1"),
        ]);
        let expected = vec![
            pair("authorization", "token"),
            pair("grpcgateway-accept", "text/html"),
            pair("grpcgateway-authorization", "token"),
            pair("hasleader", "true"),
        ];
        assert_eq!(shown, Ok(expected));
        let bad = of(&[("grpc-metadata-x-bin", "!")]);
        let text = "invalid binary header Grpc-Metadata-X-Bin: illegal base64 data at input byte 0";
        assert_eq!(bad, Err(text.to_owned()));
    }

    #[test]
    fn timeouts_keep_to_the_grammar() {
        let timeout = |text| of(&[("accept", "a"), ("grpc-timeout", text)]);
        let value = |text| {
            let shown = timeout(text).expect("valid").into_iter();
            shown.into_iter().find(|(name, _)| name == "grpc-timeout").map(|(_, value)| value)
        };
        assert_eq!(value("5S").as_deref(), Some("5S"));
        assert_eq!(value("100000000n").as_deref(), Some("100000u"));
        assert_eq!(value("-1S").as_deref(), Some("0S"));
        assert_eq!(timeout("0n").expect("valid").len(), 1, "no timeout");
        for bad in ["x", "5", "S", "", "5x"] {
            assert_eq!(timeout(bad), Err(format!("invalid grpc-timeout: {bad}")));
        }
    }
}
