//! The plain HTTP endpoints that are served alongside gRPC: health checks, versions, metrics, and
//! the few paths of the peer port that tools use. Paths, bodies and status codes match etcd's.
//! Apart from the JSON gateway, only the paths that etcd members call change any state.

mod health;
mod path;

use std::io::Write;
use std::sync::{Arc, OnceLock};

use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{self, HeaderName, HeaderValue};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use kelson_config::version::ETCD_VERSION;
use kelson_config::{Config, FeatureGates};
use kelson_raft::Standby;
use serde_json::json;
use tokio::sync::watch;

use crate::app::App;
use crate::diagnostics::{Reporter, status};
use crate::gateway::Gateway;
use crate::lease::Lessor;
use crate::metrics::Metrics;
use crate::migration::etcd_peers::{self, EtcdPaths};
use crate::net::listen::{ClientCommonName, HttpResponse, OverTls};
use crate::net::plain_http::{
    ListenerKind, body, error, method_not_allowed, not_found, redirect, with_type, wrong_host,
};
use crate::scrape::{self, Sources};

/// The error text with which the gateway refuses a client whose certificate names a user. Source:
/// etcd.
const NAME_IS_IGNORED: &str = "CommonName of client sending a request against gateway will be ignored \
                               and not used as expected";

/// The HTTP handlers, with the state that they read.
#[derive(Clone)]
pub(crate) struct HttpService {
    state: Arc<HttpState>,
}

struct HttpState {
    /// The running member, which is set once the member has started. Health checks fail until then.
    app: Arc<OnceLock<App>>,
    metrics: Arc<Metrics>,
    gates: FeatureGates,
    gateway: Gateway,
    /// Whether clients may use the gateway.
    serves_gateway: bool,
    /// Whether gRPC services take the common name in a client certificate as the user.
    takes_certificates: bool,
    cors: Vec<String>,
    host_whitelist: Vec<String>,
    status: status::StatusPage,
    /// The handlers for the peer paths that etcd members call. This field is set once the member
    /// has started.
    etcd_paths: OnceLock<EtcdPaths>,
    /// The sources of the metrics that are read at scrape time. This field is set once the member
    /// has started.
    sources: OnceLock<Sources>,
    /// The reason why the starting member cannot take part in its cluster yet, while there is one.
    standby: OnceLock<watch::Receiver<Option<Standby>>>,
}

impl HttpService {
    /// Creates the handlers. `app` is set once the member has started, and `gateway` calls the
    /// member's gRPC services.
    #[must_use]
    pub(crate) fn new(
        config: &Config,
        metrics: Arc<Metrics>,
        app: Arc<OnceLock<App>>,
        gateway: Gateway,
    ) -> Self {
        Self {
            state: Arc::new(HttpState {
                app,
                metrics,
                etcd_paths: OnceLock::new(),
                sources: OnceLock::new(),
                standby: OnceLock::new(),
                gates: config.feature_gates.clone(),
                status: status::StatusPage::new(config, gateway.clone()),
                gateway,
                serves_gateway: config.enable_grpc_gateway,
                takes_certificates: config.client_tls.client_cert_auth,
                cors: config.cors.clone(),
                host_whitelist: config.host_whitelist.clone(),
            }),
        }
    }

    /// Lets health checks and metrics report why the starting member cannot take part in its
    /// cluster yet.
    pub(crate) fn with_standby(self, standby: watch::Receiver<Option<Standby>>) -> Self {
        self.state.standby.get_or_init(|| standby);
        self
    }

    /// Connects the metrics, the status page and the paths for etcd members to the running member.
    pub(crate) fn attach(&self, sources: Sources, reporter: Arc<Reporter>, lessor: Arc<Lessor>) {
        self.state.status.reporter.get_or_init(|| reporter);
        self.state.etcd_paths.get_or_init(|| EtcdPaths::new(sources.app.clone(), lessor));
        self.state.sources.get_or_init(|| sources);
    }

    /// Answers one request.
    ///
    /// # Cancel safety
    /// Dropping the future ends the request, and cancels the gRPC call of a request to the gateway.
    pub(crate) async fn call(
        &self,
        listener_kind: ListenerKind,
        mut request: Request<tonic::body::Body>,
    ) -> HttpResponse {
        if let Some(redirection) = path::normalize(&mut request) {
            return redirection;
        }
        let state = &self.state;
        if state.status.serves(listener_kind, request.uri().path()) {
            if request.extensions().get::<OverTls>().is_none() && !state.allows_host(&request) {
                return wrong_host();
            }
            return state.status.answer(listener_kind, request).await;
        }
        if listener_kind == ListenerKind::Peer && EtcdPaths::serves(request.uri().path()) {
            return match state.etcd_paths.get() {
                Some(paths) => paths.answer(request).await,
                None => error(StatusCode::SERVICE_UNAVAILABLE, "the member is starting"),
            };
        }
        let ListenerKind::Client { is_tls } = listener_kind else {
            return self.route(listener_kind, &request.map(drop)).await;
        };
        if !is_tls && !state.allows_host(&request) {
            return wrong_host();
        }
        if is_tls && state.relies_on_certificate(&request) {
            // As in etcd, the certificate check comes first, so even CORS preflight requests are
            // refused.
            return error(StatusCode::BAD_REQUEST, NAME_IS_IGNORED);
        }
        let allowed = state.allowed_origin(&request);
        let mut response = if request.method() == Method::OPTIONS {
            Response::new(body(""))
        } else {
            self.serve_client(listener_kind, request).await
        };
        if let Some(origin) = allowed {
            add_cors(&mut response, origin);
        }
        response
    }

    async fn serve_client(
        &self,
        listener_kind: ListenerKind,
        request: Request<tonic::body::Body>,
    ) -> HttpResponse {
        let path = request.uri().path();
        match self.state.serves_gateway.then_some(&self.state.gateway) {
            Some(gateway) if Gateway::below_root(path).is_some() => gateway.call(request).await,
            Some(_) if path == "/v3" => redirect("/v3/"),
            _ => self.route(listener_kind, &request.map(drop)).await,
        }
    }

    async fn route(&self, listener_kind: ListenerKind, request: &Request<()>) -> HttpResponse {
        let state = &self.state;
        let path = request.uri().path();
        let is_peer = listener_kind == ListenerKind::Peer;
        let is_client = matches!(listener_kind, ListenerKind::Client { .. });
        match path {
            "/version" if is_peer || is_client => state.version(request.method(), is_peer),
            "/members" if is_peer => state.members(request.method()),
            "/health" if !is_peer => health::health(state, request).await,
            "/metrics" if !is_peer => state.metrics_page(listener_kind, request),
            "/debug/vars" if is_client => state.debug_vars(request.method()),
            _ if !is_peer => match health::checks_of(path) {
                Some(checks) => health::report(state, request, checks).await,
                None => not_found(),
            },
            _ => not_found(),
        }
    }
}

impl HttpState {
    fn standby(&self) -> Option<Standby> {
        *self.standby.get()?.borrow()
    }

    fn version(&self, method: &Method, is_peer: bool) -> HttpResponse {
        if method != Method::GET {
            return method_not_allowed();
        }
        let cluster = self.app.get().and_then(|app| app.reader.cluster_version());
        // During the rollback window, peers are given the cluster version as this server's version.
        // An etcd leader raises the cluster version to the lowest version that its peers report,
        // and this member's old etcd binary would not start after that.
        let server = match self.app.get().filter(|_| is_peer) {
            None if is_peer => {
                return error(StatusCode::SERVICE_UNAVAILABLE, "the member is starting");
            }
            Some(app) if app.rollback.window().is_some_and(|window| window.is_open()) => {
                cluster.clone()
            }
            _ => None,
        };
        let server = server.as_deref().unwrap_or(ETCD_VERSION);
        let storage = cluster.clone().unwrap_or_else(|| "unknown".to_owned());
        let cluster = cluster.unwrap_or_else(|| "not_decided".to_owned());
        // The JSON is formatted by hand to keep etcd's order of fields.
        let text = format!(
            "{{\"etcdserver\":\"{server}\",\"etcdcluster\":\"{cluster}\",\
             \"storage\":\"{storage}\"}}"
        );
        with_type("application/json", text)
    }

    fn members(&self, method: &Method) -> HttpResponse {
        if method != Method::GET {
            return method_not_allowed();
        }
        let Some(app) = self.app.get() else {
            return error(StatusCode::SERVICE_UNAVAILABLE, "the member is starting");
        };
        let mut response = etcd_peers::member_list(app);
        let cluster = format!("{:x}", app.node.status().cluster_id);
        if let Ok(value) = HeaderValue::from_str(&cluster) {
            response.headers_mut().insert(HeaderName::from_static("x-etcd-cluster-id"), value);
        }
        response.headers_mut().insert(kelson_migration::FROM_KELSON, HeaderValue::from_static("1"));
        response
    }

    fn metrics_page<B>(&self, listener: ListenerKind, request: &Request<B>) -> HttpResponse {
        let method = request.method();
        if method != Method::GET && method != Method::HEAD {
            return method_not_allowed();
        }
        let text = scrape::page(
            &self.metrics,
            self.sources.get(),
            self.standby() == Some(Standby::Repairs),
            &self.gates,
            self.status.is_open_to(listener, request),
        );
        let content_type = "text/plain; version=0.0.4; charset=utf-8";
        if !accepts_gzip(request.headers()) {
            return with_type(content_type, text);
        }
        let mut response = with_type(content_type, compress(&text));
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        response
    }

    /// Answers `/debug/vars` with the few variables that apply to this server. `memstats` describes
    /// Go's memory and stays empty.
    fn debug_vars(&self, method: &Method) -> HttpResponse {
        if method != Method::GET {
            return method_not_allowed();
        }
        // The command line contains names and addresses, and etcd does not answer any client before
        // it is ready.
        if !self.gateway.is_ready() {
            return error(StatusCode::SERVICE_UNAVAILABLE, "the member is starting");
        }
        use rustix::process::{Resource, getrlimit};
        let arguments: Vec<String> =
            std::env::args_os().map(|text| text.to_string_lossy().into_owned()).collect();
        let status = self.app.get().map(|app| app.node.status());
        let raft = status.map(|status| {
            json!({
                "id": format!("{:x}", status.member_id),
                "term": status.term,
                "lead": status.leader.map_or("0".to_owned(), |id| format!("{id:x}")),
                "commit": status.committed_index,
                "applied": status.applied_index,
            })
        });
        let variables = json!({
            "cmdline": arguments,
            "memstats": {},
            "file_descriptor_limit": getrlimit(Resource::Nofile).current,
            "raft.status": raft,
        });
        with_type("application/json; charset=utf-8", format!("{variables}\n"))
    }

    /// Returns the value of `Access-Control-Allow-Origin`: `*` if all origins are allowed, or the
    /// request's origin if `--cors` lists it. Returns `None` if the origin is not allowed.
    fn allowed_origin<B>(&self, request: &Request<B>) -> Option<HeaderValue> {
        if self.cors.is_empty() || self.cors.iter().any(|known| known == "*") {
            return Some(HeaderValue::from_static("*"));
        }
        let origin = request.headers().get(header::ORIGIN)?;
        let text = origin.to_str().ok()?;
        self.cors.iter().any(|known| known == text).then(|| origin.clone())
    }

    /// Returns whether the request relies on its client certificate to log in through the gateway.
    /// The gateway does not support such logins, because it identifies users by tokens only.
    fn relies_on_certificate<B>(&self, request: &Request<B>) -> bool {
        let is_gateway = Gateway::below_root(request.uri().path()).is_some();
        let name = request.extensions().get::<ClientCommonName>();
        let is_on = || self.app.get().is_some_and(|app| app.reader.is_auth_enabled());
        is_gateway
            && self.serves_gateway
            && self.takes_certificates
            && name.is_some_and(|name| !name.0.is_empty())
            && is_on()
    }

    fn allows_host<B>(&self, request: &Request<B>) -> bool {
        if self.host_whitelist.iter().any(|host| host == "*") {
            return true;
        }
        let from_header = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
        let host = request.uri().host().or(from_header).unwrap_or_default();
        let host = match host.rsplit_once(':') {
            Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
            _ => host,
        };
        let host = host.trim_start_matches('[').trim_end_matches(']');
        self.host_whitelist.iter().any(|known| known == host)
    }
}

fn add_cors(response: &mut HttpResponse, origin: HeaderValue) {
    let headers = response.headers_mut();
    headers.insert(
        header::ACCESS_CONTROL_ALLOW_METHODS,
        HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE"),
    );
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(
        header::ACCESS_CONTROL_ALLOW_HEADERS,
        HeaderValue::from_static("accept, content-type, authorization"),
    );
}

/// Returns whether the client accepts a gzip-compressed response.
fn accepts_gzip(headers: &HeaderMap) -> bool {
    let texts =
        headers.get_all(header::ACCEPT_ENCODING).iter().filter_map(|text| text.to_str().ok());
    texts.flat_map(|text| text.split(',')).any(|part| {
        let (name, weight) = part.split_once(';').unwrap_or((part, ""));
        name.trim() == "gzip" && !matches!(weight.trim(), "q=0" | "q=0.0")
    })
}

fn compress(text: &[u8]) -> Vec<u8> {
    let mut compressed = GzEncoder::new(Vec::new(), Compression::fast());
    compressed.write_all(text).expect("writing to memory cannot fail");
    compressed.finish().expect("writing to memory cannot fail")
}
