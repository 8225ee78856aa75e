//! The read-only page `/status`. It shows names only to viewers who have proven to be clients: by a
//! certificate, by a login, or by connecting to a client URL. Anybody else who reaches the metrics
//! listener sees only ids and numbers, as with etcd.

mod logins;

use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::{Method, Request, StatusCode, Uri};
use http_body_util::BodyExt;
use kelson_config::Config;
use kelson_report::text::{shortened, shown, timestamp};
use kelson_report::{tables, timeline};
use serde_json::{Value, json};
use tonic::body::Body;

use self::logins::Logins;
use super::browse::Page;
use super::{Reporter, Viewer, needs_certificate};
use crate::auth::authenticator::Credentials;
use crate::clients::remote::Remote;
use crate::gateway::Gateway;
use crate::net::listen::{ClientCommonName, HttpResponse, OverTls};
use crate::net::plain_http::{
    ListenerKind, error, method_not_allowed, not_found, redirect, values, with_type,
};
use crate::services::caller::Caller;

/// The Content-Security-Policy of the page. Even if a key were rendered as markup, it could neither
/// run scripts nor load anything.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                      img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The maximum number of folders in the breadcrumb path above a list of keys.
const PATH_MAX: usize = 16;

pub(crate) struct StatusPage {
    /// Set once the member runs.
    pub(crate) reporter: OnceLock<Arc<Reporter>>,
    /// The JSON gateway, to which logins are forwarded to check the password.
    gateway: Gateway,
    logins: Logins,
    is_on: bool,
    is_on_client_urls: bool,
    is_public: bool,
    needs_certificate: bool,
    takes_plain_logins: bool,
    /// Whether the JSON gateway is enabled, so that every client listener with HTTP serves keys
    /// anyway.
    serves_gateway: bool,
}

impl StatusPage {
    pub(crate) fn new(config: &Config, gateway: Gateway) -> Self {
        Self {
            reporter: OnceLock::new(),
            gateway,
            logins: Logins::default(),
            is_on: config.status_page,
            is_on_client_urls: config.status_on_client_urls,
            is_public: config.status_public,
            needs_certificate: needs_certificate(config),
            takes_plain_logins: config.status_plain_login,
            serves_gateway: config.enable_grpc_gateway,
        }
    }

    pub(crate) fn serves(&self, listener: ListenerKind, path: &str) -> bool {
        let is_here = match listener {
            ListenerKind::Metrics => true,
            ListenerKind::Client { .. } => self.is_on_client_urls,
            ListenerKind::Peer => false,
        };
        let is_root = path == "/" && listener == ListenerKind::Metrics;
        self.is_on && is_here && (is_root || path == "/status" || path.starts_with("/status/"))
    }

    /// Whether a client certificate is required and the request has none. All TLS listeners verify
    /// certificates in the same way, so any request over TLS has one.
    fn lacks_certificate<B>(&self, request: &Request<B>) -> bool {
        self.needs_certificate && request.extensions().get::<OverTls>().is_none()
    }

    /// Whether the sender may name a user, by password or token.
    fn may_log_in<B>(&self, request: &Request<B>) -> bool {
        let is_protected = is_local(request) || request.extensions().get::<OverTls>().is_some();
        !self.lacks_certificate(request) && (is_protected || self.takes_plain_logins)
    }

    fn has_certificate<B>(&self, request: &Request<B>) -> bool {
        self.needs_certificate && !self.lacks_certificate(request)
    }

    /// Whether the sender may see all keys without logging in. A member that is not ready does not
    /// rely on its auth state, because it may have missed that authentication was enabled.
    pub(crate) fn is_open_to<B>(&self, listener: ListenerKind, request: &Request<B>) -> bool {
        let has_users =
            self.reporter.get().is_none_or(|reporter| reporter.app.reader.is_auth_enabled());
        let is_at_gateway = matches!(listener, ListenerKind::Client { .. }) && self.serves_gateway;
        let is_client = self.has_certificate(request) || is_at_gateway && !self.needs_certificate;
        self.is_public_on(listener) || self.gateway.is_ready() && !has_users && is_client
    }

    fn is_public_on(&self, listener: ListenerKind) -> bool {
        self.is_public && listener == ListenerKind::Metrics
    }

    pub(crate) async fn answer(
        &self,
        listener: ListenerKind,
        request: Request<Body>,
    ) -> HttpResponse {
        let mut response = match request.uri().path() {
            "/status/login" if request.method() == Method::POST && self.may_log_in(&request) => {
                self.log_in(request).await
            }
            "/status/logout" if request.method() == Method::POST => {
                self.logins.end(&credentials(&request).token.unwrap_or_default());
                with_type("application/json", "{}")
            }
            _ if request.method() != Method::GET => method_not_allowed(),
            "/" | "/status" => redirect("status/"),
            "/status/" => with_type("text/html; charset=utf-8", include_str!("page.html")),
            "/status/page.css" => with_type("text/css; charset=utf-8", include_str!("page.css")),
            "/status/page.js" => {
                with_type("text/javascript; charset=utf-8", include_str!("page.js"))
            }
            "/status/dom.js" => with_type("text/javascript; charset=utf-8", include_str!("dom.js")),
            "/status/report.json" | "/status/page.json" => {
                self.report(listener, &request.map(drop)).await
            }
            "/status/keys.json" | "/status/leases.json" => {
                self.browse(listener, &request.map(drop)).await
            }
            _ => not_found(),
        };
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    }

    /// Checks a password, and responds with a page token or with the error of the gateway.
    async fn log_in(&self, mut request: Request<Body>) -> HttpResponse {
        *request.uri_mut() = Uri::from_static("/v3/auth/authenticate");
        let response = self.gateway.call(request).await;
        if response.status() != StatusCode::OK {
            return response;
        }
        let body = response.into_body().collect().await.map(|body| body.to_bytes());
        let reply: Value = serde_json::from_slice(&body.unwrap_or_default()).unwrap_or_default();
        match reply["token"].as_str().map(|token| self.logins.begin(token.to_owned())) {
            Some(Ok(token)) => with_type("application/json", json!({ "token": token }).to_string()),
            _ => error(StatusCode::INTERNAL_SERVER_ERROR, "the member could not create a token"),
        }
    }

    /// Determines the viewer of a request. Also returns the name of the logged-in user, or an empty
    /// string.
    async fn viewer(
        &self,
        reporter: &Reporter,
        listener: ListenerKind,
        request: &Request<()>,
    ) -> (Viewer, String) {
        if self.is_open_to(listener, request) {
            return (Viewer::Root, String::new());
        }
        if !self.gateway.is_ready() {
            return (reporter.early_viewer(self.has_certificate(request)), String::new());
        }
        if !self.may_log_in(request) || !reporter.app.reader.is_auth_enabled() {
            return (Viewer::Unauthenticated, String::new());
        }
        let mut credentials = credentials(request);
        // Scripts may send an auth token instead of a page token.
        credentials.token =
            credentials.token.map(|token| self.logins.auth_token(&token).unwrap_or(token));
        let caller = Caller::new(Arc::new(reporter.app.clone()), credentials, Arc::default());
        // A signed token ends with any change of users or roles, such as a new password. The check
        // for the role root ignores the auth revision, as in etcd, so the revision is compared here.
        let revision = reporter.app.reader.auth_revision();
        let Some(user) = caller.auth_info().await.ok().filter(|it| it.auth_revision >= revision)
        else {
            return (Viewer::Unauthenticated, String::new());
        };
        let name = shortened(user.user.as_bytes());
        (reporter.viewer(user), name)
    }

    async fn report(&self, listener: ListenerKind, request: &Request<()>) -> HttpResponse {
        let Some(reporter) = self.reporter.get() else {
            return error(StatusCode::SERVICE_UNAVAILABLE, "the member is starting");
        };
        let (viewer, user) = self.viewer(reporter, listener, request).await;
        let is_anonymous = viewer.is_anonymous();
        let report = match reporter.report(viewer, false).await {
            Ok(report) => report,
            Err(status) => return error(StatusCode::INTERNAL_SERVER_ERROR, status.message()),
        };
        let json = match request.uri().path() {
            "/status/report.json" => serde_json::to_vec(&report),
            _ => {
                let is_ready = self.gateway.is_ready();
                let has_login =
                    is_ready && self.may_log_in(request) && reporter.app.reader.is_auth_enabled();
                let reader = json!({
                    "user": user,
                    "hasLogin": has_login,
                    "isAnonymous": is_anonymous,
                    "isPublic": self.is_public_on(listener),
                    "isReady": is_ready,
                });
                let events = timeline(&report.members);
                serde_json::to_vec(&(&report, tables::of_report(&report), reader, events))
            }
        };
        with_type("application/json", json.expect("numbers and texts always serialize"))
    }

    /// Serves a page of keys or leases. Keys are arbitrary bytes, so the parameters `prefix` and
    /// `from` are encoded in Base64.
    async fn browse(&self, listener: ListenerKind, request: &Request<()>) -> HttpResponse {
        let Some(reporter) = self.reporter.get() else {
            return error(StatusCode::SERVICE_UNAVAILABLE, "the member is starting");
        };
        let query = request.uri().query().unwrap_or_default();
        let bytes = |name| BASE64.decode(values(query, name).next().unwrap_or_default());
        let (Ok(prefix), Ok(from)) = (bytes("prefix"), bytes("from")) else {
            return error(
                StatusCode::BAD_REQUEST,
                "prefix and from take Base64 for URLs, without padding",
            );
        };
        let keys = (request.uri().path() == "/status/keys.json").then(|| prefix.clone());
        let ends = (1..=prefix.len()).filter(|end| *end == prefix.len() || prefix[end - 1] == b'/');
        // Build the breadcrumb path: the last folders of the prefix, each with its name and its
        // encoded prefix.
        let ends: Vec<usize> = std::iter::once(0).chain(ends).collect();
        let steps = ends.windows(2).skip(ends.len().saturating_sub(PATH_MAX));
        let path: Vec<_> = steps
            .map(|at| (shown(&prefix[at[0]..at[1]]), BASE64.encode(&prefix[..at[1]])))
            .collect();
        let encoded = |bytes: Option<Bytes>| bytes.map(|bytes| BASE64.encode(bytes));
        let (viewer, _) = self.viewer(reporter, listener, request).await;
        let time = timestamp(SystemTime::now());
        let json = match reporter.browse(viewer, keys, from).await {
            Ok(Page { table, folders, next }) => {
                let folders: Vec<_> = folders.into_iter().map(encoded).collect();
                json!({ "path": path, "time": time, "table": table, "folders": folders, "next": encoded(next) })
            }
            Err(status) => json!({ "path": path, "refusal": status.message() }),
        };
        with_type("application/json", json.to_string())
    }
}

fn credentials<B>(request: &Request<B>) -> Credentials {
    let name = request.extensions().get::<ClientCommonName>().map(|name| &*name.0);
    Credentials::read(|name| request.headers().get(name).map(HeaderValue::as_bytes), name)
}

fn is_local<B>(request: &Request<B>) -> bool {
    request.extensions().get::<Arc<Remote>>().is_some_and(|remote| remote.is_local())
}

/// Logs where operators find the status page and the diagnostic commands.
pub(crate) fn log_status_page(config: &Config) {
    let clients = config.listen_client_urls.iter().filter(|_| config.status_on_client_urls);
    let urls = config.listen_metrics_urls.iter().chain(clients);
    let pages: Vec<_> = urls.map(|url| format!("{url}/status")).collect();
    let tools = "`kelson top`, `kelson doctor` and `kelson events` show the cluster";
    match config.status_page {
        true if pages.is_empty() => {
            tracing::info!("--listen-metrics-urls gives a status page; {tools}")
        }
        true => tracing::info!(urls = pages.join(","), "serving the status page; {tools}, too"),
        false => tracing::info!("{tools}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_machine_logs_in_only_over_tls_or_with_the_flag() {
        let may_log_in = |address: &str, is_tls: bool, status_plain_login: bool| {
            let gateway = Gateway::new(tokio::sync::watch::channel(None).1, 0);
            let page =
                StatusPage::new(&Config { status_plain_login, ..Config::default() }, gateway);
            let mut request = Request::new(());
            let address = address.parse().expect("an address");
            request.extensions_mut().insert(Arc::new(Remote::new(Some(address), None)));
            if is_tls {
                request.extensions_mut().insert(OverTls);
            }
            page.may_log_in(&request)
        };
        assert!(!may_log_in("192.0.2.1:1", false, false));
        assert!(may_log_in("192.0.2.1:1", true, false));
        assert!(may_log_in("192.0.2.1:1", false, true));
        assert!(may_log_in("[::ffff:127.0.0.1]:1", false, false));
    }
}
