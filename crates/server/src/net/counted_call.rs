//! Records one client RPC in the metrics and in the statistics of the last few minutes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kelson_config::show_duration;
use kelson_storage::logged_range;
use prometheus::IntCounter;
use tonic::{Code, Status};

use crate::clients::Activity;
use crate::clients::call::Call;
use crate::clients::limited::Limit;
use crate::clients::window::Sum;
use crate::metrics::Metrics;
use crate::metrics::grpc::{CODES, MethodMetrics};
use crate::net::fast_path::MESSAGE_HEADER;
use crate::net::shutdown::{RequestGuard, Shutdown};

/// The metrics, statistics and shutdown state in which RPCs are recorded.
#[derive(Clone)]
pub(super) struct Counters {
    pub(super) metrics: Arc<Metrics>,
    pub(super) activity: Arc<Activity>,
    pub(super) shutdown: Shutdown,
    /// Unary calls that take longer than this duration are logged as warnings. Zero disables the
    /// warning.
    pub(super) slow: Duration,
}

/// Tracks one RPC from its start to its end. The RPC is counted as handled exactly once, at the
/// latest when this value is dropped.
pub(crate) struct CountedCall {
    counters: Arc<Counters>,
    pub(super) method: Arc<MethodMetrics>,
    pub(crate) call: Arc<Call>,
    started: Instant,
    sent_bytes: u64,
    is_finished: bool,
    /// Makes a graceful shutdown wait for unary calls.
    _guard: Option<RequestGuard>,
}

impl CountedCall {
    pub(super) fn start(counters: &Arc<Counters>, path: &str, call: Arc<Call>) -> Option<Self> {
        let method = Arc::clone(counters.metrics.grpc.method(path)?);
        method.started.inc();
        let guard = (method.kind == "unary").then(|| counters.shutdown.request());
        Some(Self {
            counters: Arc::clone(counters),
            method,
            call,
            started: Instant::now(),
            sent_bytes: 0,
            is_finished: false,
            _guard: guard,
        })
    }

    /// Adds `len` bytes of the request to the metric of received bytes.
    pub(crate) fn received_bytes(&self, len: usize) {
        self.counters.metrics.network_client_grpc_received_bytes.inc_by(len as u64);
    }

    /// Counts one received request message.
    pub(crate) fn received_message(&self) {
        self.method.received.inc();
    }

    /// Returns the counter of received messages, so that a streaming RPC can count each request.
    pub(crate) fn received_counter(&self) -> IntCounter {
        self.method.received.clone()
    }

    /// Counts `messages` response messages and `len` response bytes as sent.
    pub(crate) fn sent(&mut self, messages: u64, len: usize) {
        self.sent_bytes += len as u64;
        self.counters.metrics.network_client_grpc_sent_bytes.inc_by(len as u64);
        self.method.sent.inc_by(messages);
    }

    /// Counts and logs the end of the call. `error` is `None` if the call succeeded.
    pub(crate) fn finish(&mut self, error: Option<&Status>) {
        if std::mem::replace(&mut self.is_finished, true) {
            return;
        }
        let code = error.map_or(Code::Ok, Status::code) as usize;
        let method = &self.method;
        let took = self.started.elapsed();
        method.handled[code].inc();
        if let Some(duration) = &method.duration {
            duration.record(code == Code::Ok as usize, took);
        }
        if let Some(handling) = &method.handling {
            handling.observe(took.as_secs_f64());
        }
        let name = method.name();
        if let Some(audit) = &self.counters.activity.audit {
            audit.end(&self.call, name, error);
        }
        if error.is_some_and(|error| error.message() == kelson_api::Error::NoSpace.text()) {
            self.call.report(Limit::SpaceRefusal);
        }
        // The client determines how long a stream, a Lock or a Campaign lasts, so these calls are
        // not timed.
        let is_timed = method.kind == "unary" && !matches!(name, "Lock" | "Campaign");
        let sum = Sum {
            calls: 1,
            failed: u64::from(is_timed && code != Code::Ok as usize),
            bytes: self.sent_bytes,
            time: if is_timed { took } else { Duration::ZERO },
            ..Sum::default()
        };
        self.counters.activity.window.record(&self.call, name, sum);
        if let Some(tracer) = &self.counters.activity.tracer {
            tracer.finish(&self.call, &method.path, code, took);
        }
        // This is a closure so that the text is formatted only if the log line is written.
        let content = || {
            let notes = self.call.notes();
            (!notes.key.is_empty()).then(|| logged_range(&notes.key, &notes.range_end))
        };
        macro_rules! log {
            ($level:ident) => {
                tracing::$level!(
                    method = method.path,
                    code = CODES[code],
                    client = %self.call.client.name,
                    "time spent" = show_duration(took),
                    remote = self.call.address.map(tracing::field::display),
                    "response type" = method.path,
                    "response size" = self.sent_bytes.saturating_sub(MESSAGE_HEADER as u64),
                    "request content" = content(),
                    "request stats"
                )
            };
        }
        if method.kind == "unary" && took > self.counters.slow && !self.counters.slow.is_zero() {
            log!(warn);
        } else {
            log!(debug);
        }
    }
}

impl Drop for CountedCall {
    fn drop(&mut self) {
        if !self.is_finished {
            self.finish(Some(&Status::cancelled("")));
        }
    }
}
