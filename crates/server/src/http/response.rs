//! Responses with a whole body.

use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::{Response, StatusCode};
use http_body_util::Full;

use crate::net::listen::HttpResponse;

pub(super) fn body(content: impl Into<Bytes>) -> tonic::body::Body {
    tonic::body::Body::new(Full::new(content.into()))
}

pub(super) fn with_type(content_type: &'static str, content: impl Into<Bytes>) -> HttpResponse {
    let mut response = Response::new(body(content));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// An error response as Go's `http.Error` writes it: plain text with a newline, and a header that
/// stops browsers from guessing the content type.
pub(super) fn error(status: StatusCode, text: &str) -> HttpResponse {
    let mut response = with_type("text/plain; charset=utf-8", format!("{text}\n"));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

pub(super) fn redirect(to: &'static str) -> HttpResponse {
    let mut response = Response::new(body(""));
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    response.headers_mut().insert(header::LOCATION, HeaderValue::from_static(to));
    response
}

pub(super) fn wrong_host() -> HttpResponse {
    let text = "the Host header of the request is not in --host-whitelist";
    error(StatusCode::MISDIRECTED_REQUEST, text)
}

pub(super) fn not_found() -> HttpResponse {
    error(StatusCode::NOT_FOUND, "404 page not found")
}

pub(super) fn method_not_allowed() -> HttpResponse {
    let mut response = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET"));
    response
}
