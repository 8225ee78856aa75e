//! Controls failpoints (feature `failpoints`): arms the failpoints in `GOFAIL_FAILPOINTS` at
//! startup and serves gofail's HTTP protocol on the address in `GOFAIL_HTTP`. The server has its
//! own thread and runtime, so it answers even while the member sleeps at a failpoint.

use std::convert::Infallible;
use std::io;
use std::net::TcpListener;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use kelson_storage::failpoint::{self, FailpointError};

/// The maximum length of a failpoint term (gofail's action expression) in a request.
const TERM_BYTES_MAX: usize = 4096;

/// Why the failpoints cannot be controlled.
#[derive(Debug, thiserror::Error)]
pub enum FailpointsStartError {
    /// A term in `GOFAIL_FAILPOINTS` is malformed.
    #[error("GOFAIL_FAILPOINTS: {0}")]
    Terms(#[from] FailpointError),
    /// The HTTP server cannot start.
    #[error("GOFAIL_HTTP={address}: {source}")]
    Listen {
        /// The address in `GOFAIL_HTTP`.
        address: String,
        /// The I/O error that prevented the start.
        source: io::Error,
    },
}

/// Arms the failpoints that the environment lists, and starts the HTTP server if it names an
/// address.
///
/// # Errors
/// A term is malformed, or the server cannot listen on the address.
pub fn start() -> Result<(), FailpointsStartError> {
    if let Ok(terms) = std::env::var("GOFAIL_FAILPOINTS") {
        failpoint::arm_all(&terms)?;
    }
    let Ok(address) = std::env::var("GOFAIL_HTTP") else { return Ok(()) };
    let failed = |source| FailpointsStartError::Listen { address: address.clone(), source };
    let listener = TcpListener::bind(&address).map_err(failed)?;
    listener.set_nonblocking(true).map_err(failed)?;
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    let serve = move || runtime.block_on(accept(listener));
    let thread = std::thread::Builder::new().name("failpoints".into()).spawn(serve);
    tracing::warn!(address, "failpoints may be armed by anybody who reaches this address");
    thread.map(drop).map_err(failed)
}

async fn accept(listener: TcpListener) {
    let Ok(listener) = tokio::net::TcpListener::from_std(listener) else { return };
    while let Ok((stream, _)) = listener.accept().await {
        // Serving one connection at a time is enough, and keeps connections from accumulating.
        let connection = hyper::server::conn::http1::Builder::new()
            .keep_alive(false)
            .serve_connection(TokioIo::new(stream), service_fn(answer));
        if let Err(error) = connection.await {
            tracing::debug!(%error, "a connection to the failpoints failed");
        }
    }
}

async fn answer(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let (parts, body) = request.into_parts();
    let name = parts.uri.path().trim_start_matches('/').to_owned();
    let bad = |error: FailpointError| (StatusCode::BAD_REQUEST, error.to_string());
    let result = match parts.method {
        Method::PUT => match Limited::new(body, TERM_BYTES_MAX).collect().await {
            Ok(term) => arm(&name, &String::from_utf8_lossy(&term.to_bytes())).map_err(bad),
            Err(error) => {
                Err((StatusCode::BAD_REQUEST, format!("the term cannot be read: {error}")))
            }
        },
        Method::DELETE => failpoint::disarm(&name).map(|()| String::new()).map_err(bad),
        Method::GET => show(&name).map_err(|error| (StatusCode::NOT_FOUND, error.to_string())),
        _ => Err((StatusCode::METHOD_NOT_ALLOWED, "Method not allowed".to_owned())),
    };
    let (status, text) = match result {
        Ok(text) if text.is_empty() => (StatusCode::NO_CONTENT, text),
        Ok(text) => (StatusCode::OK, text),
        Err((status, reason)) => (status, format!("{reason}\n")),
    };
    let mut response = Response::new(Full::new(text.into()));
    *response.status_mut() = status;
    Ok(response)
}

fn arm(name: &str, terms: &str) -> Result<String, FailpointError> {
    if name.eq_ignore_ascii_case("failpoints") {
        failpoint::arm_all(terms)?;
    } else {
        failpoint::arm(name, terms)?;
    }
    Ok(String::new())
}

fn show(name: &str) -> Result<String, FailpointError> {
    if name.is_empty() {
        let line = |name: &&str| {
            let (term, _) = failpoint::status(name).unwrap_or_default();
            format!("{name}={term}\n")
        };
        return Ok(failpoint::NAMES.iter().map(line).collect());
    }
    match name.strip_suffix("/count") {
        Some(name) => failpoint::status(name).map(|(_, count)| count.to_string()),
        None => failpoint::status(name).map(|(term, _)| format!("{term}\n")),
    }
}
