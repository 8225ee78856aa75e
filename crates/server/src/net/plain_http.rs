//! Helpers that the plain HTTP endpoints share: the kinds of listeners, query parameters, and
//! responses that are not streamed.

use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::{Response, StatusCode};
use http_body_util::Full;

use super::listen::HttpResponse;

/// The kind of listener that a request arrived on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListenerKind {
    /// `--listen-client-urls` and `--listen-client-http-urls`.
    Client {
        /// Whether the connection is encrypted. TLS proves which host the client meant, so the Host
        /// header needs no check.
        is_tls: bool,
    },
    /// `--listen-metrics-urls`.
    Metrics,
    /// `--listen-peer-urls`.
    Peer,
}

/// Returns all values of a query parameter that may be repeated. The values are not unescaped,
/// because health probes use plain names.
pub(crate) fn values<'a>(query: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    query.split('&').filter_map(move |pair| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        (key == name).then_some(value)
    })
}

pub(crate) fn body(content: impl Into<Bytes>) -> tonic::body::Body {
    tonic::body::Body::new(Full::new(content.into()))
}

pub(crate) fn with_type(content_type: &'static str, content: impl Into<Bytes>) -> HttpResponse {
    let mut response = Response::new(body(content));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// An error response as Go's `http.Error` writes it: plain text with a newline, and a header that
/// stops browsers from guessing the content type.
pub(crate) fn error(status: StatusCode, text: &str) -> HttpResponse {
    let mut response = with_type("text/plain; charset=utf-8", format!("{text}\n"));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

pub(crate) fn redirect(to: &'static str) -> HttpResponse {
    let mut response = Response::new(body(""));
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    response.headers_mut().insert(header::LOCATION, HeaderValue::from_static(to));
    response
}

pub(crate) fn wrong_host() -> HttpResponse {
    let text = "the Host header of the request is not in --host-whitelist";
    error(StatusCode::MISDIRECTED_REQUEST, text)
}

pub(crate) fn not_found() -> HttpResponse {
    error(StatusCode::NOT_FOUND, "404 page not found")
}

pub(crate) fn method_not_allowed() -> HttpResponse {
    let mut response = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET"));
    response
}
