//! Counts gRPC calls with the metric names of the go-grpc-prometheus middleware, because alerts and
//! dashboards use them. The metrics of every method exist from the start with value zero, so that
//! rates are right from the first call. As in etcd, those of locks and elections appear with their
//! first call. Only `grpc_layer` updates them.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use foldhash::fast::RandomState;
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Opts, Registry,
    exponential_buckets,
};

use super::OutcomeDurations;

/// Names of gRPC codes 0..=16 as Go prints them.
pub(crate) const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

const UNARY: &str = "unary";
const SERVER_STREAM: &str = "server_stream";
const BIDI_STREAM: &str = "bidi_stream";

/// All methods that the server offers: service, method, kind.
const METHODS: &[(&str, &[(&str, &str)])] = &[
    (
        "etcdserverpb.KV",
        &[
            ("Range", UNARY),
            ("RangeStream", SERVER_STREAM),
            ("Put", UNARY),
            ("DeleteRange", UNARY),
            ("Txn", UNARY),
            ("Compact", UNARY),
        ],
    ),
    ("etcdserverpb.Watch", &[("Watch", BIDI_STREAM)]),
    (
        "etcdserverpb.Lease",
        &[
            ("LeaseGrant", UNARY),
            ("LeaseRevoke", UNARY),
            ("LeaseKeepAlive", BIDI_STREAM),
            ("LeaseTimeToLive", UNARY),
            ("LeaseLeases", UNARY),
        ],
    ),
    (
        "etcdserverpb.Cluster",
        &[
            ("MemberAdd", UNARY),
            ("MemberRemove", UNARY),
            ("MemberUpdate", UNARY),
            ("MemberList", UNARY),
            ("MemberPromote", UNARY),
        ],
    ),
    (
        "etcdserverpb.Maintenance",
        &[
            ("Alarm", UNARY),
            ("Status", UNARY),
            ("Defragment", UNARY),
            ("Hash", UNARY),
            ("HashKV", UNARY),
            ("Snapshot", SERVER_STREAM),
            ("MoveLeader", UNARY),
            ("Downgrade", UNARY),
        ],
    ),
    (
        "etcdserverpb.Auth",
        &[
            ("AuthEnable", UNARY),
            ("AuthDisable", UNARY),
            ("AuthStatus", UNARY),
            ("Authenticate", UNARY),
            ("UserAdd", UNARY),
            ("UserGet", UNARY),
            ("UserList", UNARY),
            ("UserDelete", UNARY),
            ("UserChangePassword", UNARY),
            ("UserGrantRole", UNARY),
            ("UserRevokeRole", UNARY),
            ("RoleAdd", UNARY),
            ("RoleGet", UNARY),
            ("RoleList", UNARY),
            ("RoleDelete", UNARY),
            ("RoleGrantPermission", UNARY),
            ("RoleRevokePermission", UNARY),
        ],
    ),
    ("grpc.health.v1.Health", &[("Check", UNARY), ("List", UNARY), ("Watch", SERVER_STREAM)]),
];

/// Methods whose metrics appear with their first call.
const SHOWN_WHEN_USED: &[(&str, &[(&str, &str)])] = &[
    ("v3lockpb.Lock", &[("Lock", UNARY), ("Unlock", UNARY)]),
    (
        "v3electionpb.Election",
        &[
            ("Campaign", UNARY),
            ("Proclaim", UNARY),
            ("Leader", UNARY),
            ("Observe", SERVER_STREAM),
            ("Resign", UNARY),
        ],
    ),
];

/// The metrics of one method. They are looked up once, so that a call costs a few atomic additions.
pub(crate) struct MethodMetrics {
    /// The HTTP/2 path of the method, `/service/method`.
    pub path: String,
    /// `unary`, `server_stream` or `bidi_stream`.
    pub kind: &'static str,
    /// `grpc_server_started_total`.
    pub started: IntCounter,
    /// `grpc_server_msg_received_total`.
    pub received: IntCounter,
    /// `grpc_server_msg_sent_total`.
    pub sent: IntCounter,
    /// `grpc_server_handled_total` by code number.
    pub handled: [IntCounter; 17],
    /// `grpc_server_handling_seconds`, with `--metrics=extensive` only.
    pub handling: Option<Histogram>,
    /// `etcd_server_request_duration_seconds`, for the methods that etcd measures.
    pub duration: Option<OutcomeDurations>,
}

impl MethodMetrics {
    /// Returns the name of the method, which is the last part of the path.
    pub(crate) fn name(&self) -> &str {
        let slash = self.path.bytes().rposition(|byte| byte == b'/');
        &self.path[slash.map_or(0, |at| at + 1)..]
    }
}

/// Methods whose duration is measured here, and etcd's value of the label `type`. The KV service
/// measures transactions, because etcd labels read-only transactions separately.
const TIMED: [(&str, &str); 24] = [
    ("Range", "Range"),
    ("Put", "Put"),
    ("DeleteRange", "DeleteRange"),
    ("Compact", "Compaction"),
    ("LeaseGrant", "LeaseGrant"),
    ("LeaseRevoke", "LeaseRevoke"),
    ("Alarm", "Alarm"),
    ("AuthEnable", "AuthEnable"),
    ("AuthDisable", "AuthDisable"),
    ("AuthStatus", "AuthStatus"),
    ("Authenticate", "Authenticate"),
    ("UserAdd", "AuthUserAdd"),
    ("UserGet", "AuthUserGet"),
    ("UserList", "AuthUserList"),
    ("UserDelete", "AuthUserDelete"),
    ("UserChangePassword", "AuthUserChangePassword"),
    ("UserGrantRole", "AuthUserGrantRole"),
    ("UserRevokeRole", "AuthUserRevokeRole"),
    ("RoleAdd", "AuthRoleAdd"),
    ("RoleGet", "AuthRoleGet"),
    ("RoleList", "AuthRoleList"),
    ("RoleDelete", "AuthRoleDelete"),
    ("RoleGrantPermission", "AuthRoleGrantPermission"),
    ("RoleRevokePermission", "AuthRoleRevokePermission"),
];

/// All methods by their HTTP/2 path, `/service/method`.
pub(crate) struct GrpcMetrics {
    /// `etcd_server_request_duration_seconds` of transactions.
    pub txn: OutcomeDurations,
    /// `etcd_server_request_duration_seconds` of read-only transactions.
    pub read_only_txn: OutcomeDurations,
    families: GrpcFamilies,
    methods: HashMap<String, GrpcMethod, RandomState>,
}

/// One gRPC method. Its metrics are created on first use.
struct GrpcMethod {
    kind: &'static str,
    service: &'static str,
    name: &'static str,
    metrics: OnceLock<Arc<MethodMetrics>>,
}

/// Lists the methods of a table by path.
fn methods(
    table: &'static [(&'static str, &'static [(&'static str, &'static str)])],
) -> impl Iterator<Item = (String, GrpcMethod)> {
    table.iter().flat_map(|(service, names)| {
        names.iter().map(move |(name, kind)| {
            let method = GrpcMethod { kind, service, name, metrics: OnceLock::new() };
            (format!("/{service}/{name}"), method)
        })
    })
}

impl GrpcMetrics {
    /// Registers all families, and creates the metrics of all methods in `METHODS`.
    pub(super) fn new(registry: &Registry, extensive: bool) -> Self {
        let families = GrpcFamilies::new(registry, extensive);
        let methods = methods(METHODS).chain(methods(SHOWN_WHEN_USED)).collect();
        let made = Self {
            txn: OutcomeDurations::new(&families.duration, &["Txn"]),
            read_only_txn: OutcomeDurations::new(&families.duration, &["ReadonlyTxn"]),
            families,
            methods,
        };
        for (service, names) in METHODS {
            for (name, _) in *names {
                let _shown = made.method(&format!("/{service}/{name}"));
            }
        }
        made
    }

    /// Returns the metrics of a path. Returns `None` if no service has that path. Such calls are
    /// not counted, so that clients cannot grow the registry.
    #[must_use]
    pub(crate) fn method(&self, path: &str) -> Option<&Arc<MethodMetrics>> {
        let GrpcMethod { kind, service, name, metrics } = self.methods.get(path)?;
        Some(metrics.get_or_init(|| Arc::new(self.families.method(kind, service, name))))
    }
}

/// The metric families that methods share.
struct GrpcFamilies {
    started: IntCounterVec,
    received: IntCounterVec,
    sent: IntCounterVec,
    handled: IntCounterVec,
    handling: Option<HistogramVec>,
    duration: HistogramVec,
}

impl GrpcFamilies {
    fn new(registry: &Registry, extensive: bool) -> Self {
        let labels = ["grpc_type", "grpc_service", "grpc_method"];
        let with_code = ["grpc_type", "grpc_service", "grpc_method", "grpc_code"];
        let counters = |name: &str, help: &str, labels: &[&str]| {
            let made = IntCounterVec::new(Opts::new(name, help), labels).expect("a valid name");
            registry.register(Box::new(made.clone())).expect("each name of this file is new");
            made
        };
        let handling = extensive.then(|| {
            let name = "grpc_server_handling_seconds";
            let options = HistogramOpts::new(name, "Time from the start of a request to its end.");
            // The default buckets are those of the middleware: 0.005 to 10 seconds.
            let made = HistogramVec::new(options, &labels).expect("a valid name");
            registry.register(Box::new(made.clone())).expect("each name of this file is new");
            made
        });
        let duration = {
            let name = "etcd_server_request_duration_seconds";
            let help = "Response latency distribution in seconds for each type.";
            let buckets = exponential_buckets(0.001, 2.0, 14).expect("14 bounds above 0");
            let options = HistogramOpts::new(name, help).buckets(buckets);
            let made = HistogramVec::new(options, &["type", "success"]).expect("a valid name");
            registry.register(Box::new(made.clone())).expect("each name of this file is new");
            made
        };
        Self {
            duration,
            started: counters(
                "grpc_server_started_total",
                "Total number of RPCs started on the server.",
                &labels,
            ),
            received: counters(
                "grpc_server_msg_received_total",
                "Total number of RPC stream messages received on the server.",
                &labels,
            ),
            sent: counters(
                "grpc_server_msg_sent_total",
                "Total number of gRPC stream messages sent by the server.",
                &labels,
            ),
            handled: counters(
                "grpc_server_handled_total",
                "Total number of RPCs completed on the server, regardless of success or failure.",
                &with_code,
            ),
            handling,
        }
    }

    fn method(&self, kind: &'static str, service: &str, method: &str) -> MethodMetrics {
        let labels = [kind, service, method];
        let timed = TIMED.iter().find(|(timed, _)| *timed == method);
        MethodMetrics {
            path: format!("/{service}/{method}"),
            kind,
            started: self.started.with_label_values(&labels),
            received: self.received.with_label_values(&labels),
            sent: self.sent.with_label_values(&labels),
            handled: CODES
                .map(|code| self.handled.with_label_values(&[kind, service, method, code])),
            handling: self.handling.as_ref().map(|family| family.with_label_values(&labels)),
            duration: timed.map(|(_, name)| OutcomeDurations::new(&self.duration, &[name])),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_and_code_exists_at_zero() {
        let registry = Registry::new();
        let metrics = GrpcMetrics::new(&registry, false);
        let handled = registry
            .gather()
            .into_iter()
            .find(|family| family.name() == "grpc_server_handled_total")
            .expect("the family is registered");
        let shown: usize = METHODS.iter().map(|(_, names)| names.len()).sum();
        assert_eq!(handled.get_metric().len(), shown * CODES.len());
        assert!(metrics.method("/etcdserverpb.KV/Range").is_some());
        assert!(metrics.method("/nothing/Here").is_none());
    }

    #[test]
    fn locks_and_elections_exist_from_their_first_call_on() {
        let registry = Registry::new();
        let metrics = GrpcMetrics::new(&registry, false);
        let shown = || {
            let page = prometheus::TextEncoder::new().encode_to_string(&registry.gather());
            page.expect("text").contains("grpc_service=\"v3lockpb.Lock\"")
        };
        assert!(!shown());
        assert!(metrics.method("/v3lockpb.Lock/Lock").is_some());
        assert!(shown());
    }

    #[test]
    fn handling_times_are_kept_only_when_asked_for() {
        assert!(
            GrpcMetrics::new(&Registry::new(), false)
                .method("/etcdserverpb.KV/Put")
                .is_some_and(|method| method.handling.is_none())
        );
        assert!(
            GrpcMetrics::new(&Registry::new(), true)
                .method("/etcdserverpb.KV/Put")
                .is_some_and(|method| method.handling.is_some())
        );
    }
}
