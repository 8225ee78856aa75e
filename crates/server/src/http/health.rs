//! Health checks: `/health` in etcd's older format, and `/livez` and `/readyz`, which run a list of
//! checks. Every request runs its checks again; no result is cached.

use std::time::Duration;

use http::{Method, Request, StatusCode};
use kelson_api::etcdserverpb::{AlarmType, RangeRequest};

use super::{HttpState, error, method_not_allowed, with_type};
use crate::app::App;
use crate::net::listen::HttpResponse;
use crate::net::plain_http::values;

/// Content type of all responses here.
const TEXT: &str = "text/plain; charset=utf-8";

/// What a check reports while the member replays its log, or checks its data.
const STARTING: &str = "the member is starting";

/// One check of `/livez` or `/readyz`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HealthCheck {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
    /// Fails if the disk has stalled. etcd has no such check, so `/readyz` lists this check only
    /// when it fails.
    DiskStall,
}

/// After a disk stall of this length, the member is reported as unhealthy, because a quorum cannot
/// rely on it.
const STALL_MAX: Duration = Duration::from_secs(5);

/// The reason that a check reports for a new member that cannot vote yet.
const AWAITS_VOTE: &str = "the member has no vote yet: it has still to catch up";

const LIVE: [HealthCheck; 1] = [HealthCheck::SerializableRead];
const READY: [HealthCheck; 5] = [
    HealthCheck::DataCorruption,
    HealthCheck::SerializableRead,
    HealthCheck::LinearizableRead,
    HealthCheck::NonLearner,
    HealthCheck::DiskStall,
];

/// The checks that a path asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HealthChecks {
    kind: &'static str,
    checks: &'static [HealthCheck],
}

/// Parses `/livez`, `/readyz` and their subpaths, which name a single check. `None` for other
/// paths.
pub(super) fn checks_of(path: &str) -> Option<HealthChecks> {
    let (head, name) = match path.strip_prefix('/')?.split_once('/') {
        Some((head, name)) => (head, Some(name)),
        None => (path.strip_prefix('/')?, None),
    };
    let (kind, checks): (_, &'static [HealthCheck]) = match head {
        "livez" => ("livez", &LIVE),
        "readyz" => ("readyz", &READY),
        _ => return None,
    };
    let checks = match name {
        None => checks,
        Some(name) => {
            let index = checks.iter().position(|check| check.name() == name)?;
            &checks[index..=index]
        }
    };
    Some(HealthChecks { kind, checks })
}

/// Runs the checks of a path, except those that `exclude` parameters name.
pub(super) async fn report<B>(
    state: &HttpState,
    request: &Request<B>,
    HealthChecks { kind, checks }: HealthChecks,
) -> HttpResponse {
    if request.method() != Method::GET {
        return method_not_allowed();
    }
    let query = request.uri().query().unwrap_or_default();
    let excluded: Vec<&str> = values(query, "exclude").collect();
    let is_verbose = values(query, "verbose").next().is_some();
    let mut text = String::new();
    let mut is_fine = true;
    for check in checks.iter().filter(|check| !excluded.contains(&check.name())) {
        let is_stalled = state.app.get().is_some_and(|app| check_disk(app).is_err());
        if *check == HealthCheck::DiskStall && checks.len() > 1 && !is_stalled {
            continue;
        }
        let result = match state.app.get() {
            Some(app) => check.run(state, app).await,
            // A member on standby (waiting to take part in its cluster) counts as live, because a
            // restart would only make it wait again.
            None if kind == "livez" && state.standby().is_some() => Ok(()),
            None => Err(STARTING.to_owned()),
        };
        if *check != HealthCheck::DiskStall {
            count(state, kind, *check, result.is_ok());
        }
        match result {
            Ok(()) => text.push_str(&format!("[+]{} ok\n", check.name())),
            Err(reason) => {
                is_fine = false;
                text.push_str(&format!("[-]{} failed: {reason}\n", check.name()));
            }
        }
    }
    if !is_fine {
        tracing::warn!(path = kind, report = text, "Health check error");
        return error(StatusCode::SERVICE_UNAVAILABLE, &text);
    }
    if !is_verbose {
        text.clear();
    }
    text.push_str("ok\n");
    with_type(TEXT, text)
}

fn count(state: &HttpState, kind: &str, check: HealthCheck, is_fine: bool) {
    let metrics = &state.metrics;
    let last = metrics.server_healthcheck.with_label_values(&[kind, check.name()]);
    last.set(i64::from(is_fine));
    let status = if is_fine { "success" } else { "error" };
    metrics.server_healthchecks.with_label_values(&[kind, check.name(), status]).inc();
}

impl HealthCheck {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
            Self::DiskStall => "disk_stall",
        }
    }

    async fn run(self, state: &HttpState, app: &App) -> Result<(), String> {
        match self {
            Self::DataCorruption => {
                let is_corrupt =
                    app.reader.alarms().iter().any(|row| row.alarm() == AlarmType::Corrupt);
                if is_corrupt { Err("alarm activated: CORRUPT".to_owned()) } else { Ok(()) }
            }
            Self::SerializableRead => read(state, app, true).await,
            Self::LinearizableRead => read(state, app, false).await,
            Self::DiskStall => check_disk(app),
            Self::NonLearner => {
                let status = app.node.status();
                if status.awaits_vote {
                    return Err(AWAITS_VOTE.to_owned());
                }
                if status.is_learner { Err("not supported for learner".to_owned()) } else { Ok(()) }
            }
        }
    }
}

/// Fails if the disk has stalled for [`STALL_MAX`] or longer. Such a member still serves requests,
/// but restarting another member may then stop all writes.
fn check_disk(app: &App) -> Result<(), String> {
    match app.node.failover_state().disk_stall {
        stall if stall < STALL_MAX => Ok(()),
        stall => Err(format!(
            "the disk has stalled for {} s: the member acknowledges no entries",
            stall.as_secs()
        )),
    }
}

/// Reads one key, as a client would.
async fn read(state: &HttpState, app: &App, serializable: bool) -> Result<(), String> {
    if !serializable {
        let deadline = tokio::time::Instant::now() + app.limits.request_timeout;
        match tokio::time::timeout_at(deadline, app.node.read_barrier()).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => return Err(error.to_string()),
            Err(_) => return Err("etcdserver: request timed out".to_owned()),
        }
        // Clients are served only after the member has checked its data and published its name, so
        // this check waits for the same moment.
        if !matches!(tokio::time::timeout_at(deadline, state.gateway.service()).await, Ok(Ok(_))) {
            return Err(STARTING.to_owned());
        }
    }
    let request = RangeRequest {
        key: bytes::Bytes::from_static(b"a"),
        limit: 1,
        serializable,
        ..Default::default()
    };
    app.reader.range(&request).map(drop).map_err(|error| error.to_string())
}

/// Answers `/health`: healthy or not, and the first failure as the reason.
pub(super) async fn health<B>(state: &HttpState, request: &Request<B>) -> HttpResponse {
    if request.method() != Method::GET {
        return method_not_allowed();
    }
    let query = request.uri().query().unwrap_or_default();
    let excluded: Vec<&str> = values(query, "exclude").collect();
    let is_serializable = values(query, "serializable").next() == Some("true");
    let Err(reason) = healthy(state, &excluded, is_serializable).await else {
        state.metrics.server_health_success.inc();
        return with_type(TEXT, "{\"health\":\"true\",\"reason\":\"\"}");
    };
    state.metrics.server_health_failures.inc();
    tracing::warn!(reason, "serving /health false");
    let text = serde_json::json!({ "health": "false", "reason": reason }).to_string();
    error(StatusCode::SERVICE_UNAVAILABLE, &text)
}

/// Checks alarms first, then the leader and the disk, then a read. Returns the first failure.
async fn healthy(
    state: &HttpState,
    excluded: &[&str],
    is_serializable: bool,
) -> Result<(), String> {
    let Some(app) = state.app.get() else { return Err("RAFT NO LEADER".to_owned()) };
    for row in app.reader.alarms() {
        let name = match row.alarm() {
            AlarmType::Nospace => "NOSPACE",
            AlarmType::Corrupt => "CORRUPT",
            AlarmType::None => "UNKNOWN",
        };
        if !excluded.contains(&name) {
            return Err(format!("ALARM {name}"));
        }
    }
    let status = app.node.status();
    if !is_serializable && status.leader.is_none() {
        return Err("RAFT NO LEADER".to_owned());
    }
    // A member without a vote is unhealthy: a rolling replacement stops the next member once the
    // new member is healthy, and then needs the new member's vote.
    if !is_serializable && status.awaits_vote {
        return Err(AWAITS_VOTE.to_owned());
    }
    if !is_serializable {
        check_disk(app)?;
    }
    read(state, app, is_serializable).await.map_err(|error| format!("RANGE ERROR:{error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_name_their_checks() {
        assert_eq!(checks_of("/livez").map(|found| found.checks), Some(&LIVE[..]));
        assert_eq!(checks_of("/readyz").map(|found| found.checks), Some(&READY[..]));
        let one = checks_of("/readyz/non_learner").map(|found| found.checks);
        assert_eq!(one, Some(&[HealthCheck::NonLearner][..]));
        for path in ["/livez/non_learner", "/readyz/", "/readyz/x", "/livez2", "/", ""] {
            assert_eq!(checks_of(path), None, "{path}");
        }
    }

    #[test]
    fn query_values_may_repeat_and_be_empty() {
        let found: Vec<&str> = values("exclude=A&verbose&exclude=B", "exclude").collect();
        assert_eq!(found, ["A", "B"]);
        assert_eq!(values("verbose", "verbose").next(), Some(""));
        assert_eq!(values("", "verbose").next(), None);
    }
}
