//! The page `/status`. It only reads, and shows a key only to those who could read it as clients: the
//! metrics listener often has no TLS, and must not be a way around certificates or users.

use std::sync::{Arc, OnceLock};

use http::header::{self, HeaderValue};
use http::{Method, Request, StatusCode, Uri};
use kelson_config::Config;
use tonic::body::Body;

use super::{ListenerKind, error, method_not_allowed, not_found, redirect, with_type};
use crate::auth::authenticator::Credentials;
use crate::gateway::Gateway;
use crate::net::listen::{ClientCommonName, HttpResponse, OverTls};
use crate::report::{Reporter, Viewer, tables};
use crate::services::caller::Caller;

/// Even if a key got into the page as markup, it could neither run nor load anything.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                      img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

pub(super) struct StatusPage {
    /// Set once the member runs.
    pub(super) reporter: OnceLock<Arc<Reporter>>,
    /// Checks passwords.
    gateway: Gateway,
    is_on_client_urls: bool,
    is_public: bool,
    needs_certificate: bool,
}

impl StatusPage {
    pub(super) fn new(config: &Config, gateway: Gateway) -> Self {
        let tls = &config.client_tls;
        Self {
            reporter: OnceLock::new(),
            gateway,
            is_on_client_urls: config.status_on_client_urls,
            is_public: config.status_public,
            needs_certificate: tls.client_cert_auth || !tls.trusted_ca_file.is_empty(),
        }
    }

    pub(super) fn serves(&self, listener: ListenerKind, path: &str) -> bool {
        let is_here = match listener {
            ListenerKind::Metrics => true,
            ListenerKind::Client { .. } => self.is_on_client_urls,
            ListenerKind::Peer => false,
        };
        is_here && (path == "/status" || path.starts_with("/status/"))
    }

    /// All listeners with TLS check certificates in the same way.
    fn lacks_certificate<B>(&self, request: &Request<B>) -> bool {
        self.needs_certificate && request.extensions().get::<OverTls>().is_none()
    }

    /// Whether the sender may see all keys without naming a user.
    pub(super) fn is_open_to<B>(&self, request: &Request<B>) -> bool {
        let has_users =
            self.reporter.get().is_none_or(|reporter| reporter.app.reader.is_auth_enabled());
        self.is_public || !has_users && !self.lacks_certificate(request)
    }

    pub(super) async fn answer(&self, mut request: Request<Body>) -> HttpResponse {
        let mut response = match request.uri().path() {
            "/status/login"
                if request.method() == Method::POST && !self.lacks_certificate(&request) =>
            {
                *request.uri_mut() = Uri::from_static("/v3/auth/authenticate");
                self.gateway.call(request).await
            }
            _ if request.method() != Method::GET => method_not_allowed(),
            "/status" => redirect("status/"),
            "/status/" => with_type("text/html; charset=utf-8", include_str!("page.html")),
            "/status/page.css" => with_type("text/css; charset=utf-8", include_str!("page.css")),
            "/status/page.js" => {
                with_type("text/javascript; charset=utf-8", include_str!("page.js"))
            }
            "/status/report.json" | "/status/page.json" => self.report(&request.map(drop)).await,
            _ => not_found(),
        };
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    }

    async fn viewer(&self, reporter: &Reporter, request: &Request<()>) -> Viewer {
        if self.is_open_to(request) {
            return Viewer::Root;
        }
        if self.lacks_certificate(request) {
            return Viewer::Stranger;
        }
        let name = request.extensions().get::<ClientCommonName>().map(|name| &*name.0);
        let credentials =
            Credentials::read(|name| request.headers().get(name).map(HeaderValue::as_bytes), name);
        let caller = Caller::new(Arc::new(reporter.app.clone()), credentials, Arc::default());
        caller.auth_info().await.map_or(Viewer::Stranger, |user| reporter.viewer(user))
    }

    async fn report(&self, request: &Request<()>) -> HttpResponse {
        let Some(reporter) = self.reporter.get() else {
            return error(StatusCode::SERVICE_UNAVAILABLE, "the member is starting");
        };
        let report = match reporter.report(self.viewer(reporter, request).await, false).await {
            Ok(report) => report,
            Err(status) => return error(StatusCode::INTERNAL_SERVER_ERROR, status.message()),
        };
        let json = match request.uri().path() {
            "/status/report.json" => serde_json::to_vec(&report),
            _ => serde_json::to_vec(&(
                &report,
                tables::of_report(&report),
                self.lacks_certificate(request),
            )),
        };
        with_type("application/json", json.expect("numbers and texts always serialize"))
    }
}
