//! Sends traces of sampled calls to an OpenTelemetry collector, with etcd's span names. The spans
//! are built from the facts recorded about a call when the call ends, so a call that is not traced
//! has no overhead.

use std::hash::BuildHasher;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::FutureExt;
use kelson_api::otlp::trace_service_client::TraceServiceClient;
use kelson_api::otlp::{
    Attribute, ExportRequest, Resource, ResourceSpans, ScopeSpans, Span, SpanStatus, Value,
};
use kelson_config::Config;
use kelson_raft::{lazy_channel, plain_connector};
use kelson_report::text::shortened;
use tokio::sync::mpsc;
use tonic::transport::{Channel, Endpoint};

use super::call::{Call, TraceParent};
use crate::metrics::grpc::CODES;

/// The maximum number of spans that are queued for the collector. Further spans are dropped.
const WAITING_MAX: usize = 8192;
const BATCH_MAX: usize = 512;
const BATCH_PAUSE: Duration = Duration::from_millis(200);
const ANSWER_TIME: Duration = Duration::from_secs(10);

const INTERNAL: i32 = 1;
const SERVER: i32 = 2;
const FAILED: i32 = 2;

/// For each method, the name of the child span and the name of the attribute that holds the key.
/// The names are etcd's.
const INNER_SPANS: [(&str, &str, &str); 10] = [
    ("Range", "range", "range_begin"),
    ("RangeStream", "range_streaming", "range_begin"),
    ("Put", "put", "key"),
    ("DeleteRange", "delete_range", "range_begin"),
    ("Txn", "txn", "compare_first_key"),
    ("Watch", "watch", "key"),
    ("Compact", "compact", ""),
    ("LeaseGrant", "lease_grant", ""),
    ("LeaseRevoke", "lease_revoke", ""),
    ("LeaseKeepAlive", "lease_renew", ""),
];

/// Samples calls and exports their spans.
pub(crate) struct Tracer {
    per_million: u64,
    spans: mpsc::Sender<Span>,
    seed: std::hash::RandomState,
    draws: AtomicU64,
}

impl Tracer {
    /// Starts the export task if the flags enable tracing. An invalid address only disables
    /// tracing, so that the member still serves.
    pub(super) fn start(config: &Config) -> Option<Self> {
        if !config.enable_distributed_tracing {
            return None;
        }
        let address = config.distributed_tracing_address.trim_start_matches("http://");
        let endpoint = Endpoint::from_shared(format!("http://{address}")).ok();
        let Some(endpoint) = endpoint.filter(|_| !address.contains("://")) else {
            tracing::error!(
                address,
                "sending no traces: --distributed-tracing-address takes HOST:PORT"
            );
            return None;
        };
        let attributes = texts([
            ("service.name", config.distributed_tracing_service_name.as_bytes()),
            ("service.instance.id", config.distributed_tracing_instance_id.as_bytes()),
        ]);
        let (spans, waiting) = mpsc::channel(WAITING_MAX);
        let endpoint = endpoint.timeout(ANSWER_TIME).connect_timeout(ANSWER_TIME);
        let channel = lazy_channel(&endpoint, plain_connector(), format!("http://{address}"));
        tokio::spawn(export(channel, Resource { attributes }, waiting).boxed());
        let per_million = config.distributed_tracing_sampling_rate.into();
        Some(Self { per_million, spans, seed: Default::default(), draws: AtomicU64::new(0) })
    }

    fn random(&self) -> u64 {
        self.seed.hash_one(self.draws.fetch_add(1, Ordering::Relaxed))
    }

    /// Decides whether a call is traced. The `traceparent` header decides if it is present;
    /// otherwise the call is sampled at random.
    pub(super) fn choose(&self, header: Option<&[u8]>) -> Option<TraceParent> {
        if let Some((parent, is_sampled)) = header.and_then(parse) {
            return is_sampled.then_some(parent);
        }
        let trace = || u128::from(self.random()) << 64 | u128::from(self.random());
        (self.random() % 1_000_000 < self.per_million)
            .then(|| TraceParent { trace: trace(), span: None })
    }

    /// Sends the spans of a call that has ended, if it is traced.
    pub(crate) fn finish(&self, call: &Call, path: &str, code: usize, time: Duration) {
        let notes = call.notes();
        let Some(parent) = notes.trace else { return };
        let id = |number: u64| Bytes::copy_from_slice(&number.to_be_bytes());
        let end = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let name = path.trim_start_matches('/');
        let (service, method) = name.split_once('/').unwrap_or_default();
        let mut attributes = texts([
            ("rpc.system", b"grpc"),
            ("rpc.service", service.as_bytes()),
            ("rpc.method", method.as_bytes()),
        ]);
        attributes.push(number("rpc.grpc.status_code", code as i64));
        let outer = Span {
            trace_id: Bytes::copy_from_slice(&parent.trace.to_be_bytes()),
            span_id: id(self.random()),
            parent_span_id: parent.span.map(id).unwrap_or_default(),
            name: name.to_owned(),
            kind: SERVER,
            start_time_unix_nano: end.saturating_sub(time).as_nanos() as u64,
            end_time_unix_nano: end.as_nanos() as u64,
            attributes,
            status: (code != 0)
                .then(|| SpanStatus { message: CODES[code].to_owned(), code: FAILED }),
        };
        let inner = INNER_SPANS.iter().find(|span| span.0 == method).map(|(_, name, key)| {
            let mut attributes = texts([(key, &notes.key), ("range_end", &notes.range_end)]);
            attributes.push(number("kelson.replication_us", notes.replication.as_micros() as i64));
            attributes.push(number("kelson.apply_us", notes.apply.as_micros() as i64));
            let span_id = id(self.random());
            let parent_span_id = outer.span_id.clone();
            Span {
                span_id,
                parent_span_id,
                name: (*name).to_owned(),
                kind: INTERNAL,
                attributes,
                ..outer.clone()
            }
        });
        for span in inner.into_iter().chain([outer]) {
            let _collector_is_behind = self.spans.try_send(span);
        }
    }
}

/// Parses a `traceparent` header, `00-TRACE-SPAN-FLAGS`. Also returns whether the caller samples
/// this trace.
fn parse(header: &[u8]) -> Option<(TraceParent, bool)> {
    let mut fields = std::str::from_utf8(header).ok()?.split('-');
    let mut hex =
        |len| u128::from_str_radix(fields.next().filter(|field| field.len() == len)?, 16).ok();
    let version = hex(2)?;
    let trace = hex(32)?;
    let span = hex(16)?;
    let flags = hex(2)?;
    let parent = TraceParent { trace, span: Some(span as u64) };
    (version != 0xff && trace != 0 && span != 0).then_some((parent, flags & 1 == 1))
}

/// Builds a string attribute for each pair whose value is not empty.
fn texts<const N: usize>(pairs: [(&str, &[u8]); N]) -> Vec<Attribute> {
    let attribute = |(key, text): (&str, &[u8])| {
        let value = Some(Value { text: Some(shortened(text)), number: None });
        (!text.is_empty()).then(|| Attribute { key: key.to_owned(), value })
    };
    pairs.into_iter().filter_map(attribute).collect()
}

fn number(key: &str, number: i64) -> Attribute {
    Attribute { key: key.to_owned(), value: Some(Value { text: None, number: Some(number) }) }
}

async fn export(channel: Channel, resource: Resource, mut waiting: mpsc::Receiver<Span>) {
    let mut collector = TraceServiceClient::new(channel);
    let mut spans = Vec::new();
    let mut was_failing = false;
    while waiting.recv_many(&mut spans, BATCH_MAX).await > 0 {
        let scope_spans = vec![ScopeSpans { spans: std::mem::take(&mut spans) }];
        let resource_spans = vec![ResourceSpans { resource: Some(resource.clone()), scope_spans }];
        let sent = collector.export(ExportRequest { resource_spans }).await;
        if let (Err(status), false) = (&sent, was_failing) {
            tracing::warn!(
                error = status.message(),
                "--distributed-tracing-address takes no traces"
            );
        }
        was_failing = sent.is_err();
        if was_failing || waiting.len() < BATCH_MAX {
            tokio::time::sleep(BATCH_PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_headers_name_a_parent() {
        let header =
            |trace: u8, flags: u8| format!("00-{trace:032x}-{:016x}-{flags:02x}", 7).into_bytes();
        let read = |header: &[u8]| {
            parse(header).map(|(parent, is_sampled)| (parent.trace, parent.span, is_sampled))
        };
        assert_eq!(read(&header(5, 3)), Some((5, Some(7), true)));
        assert_eq!(read(&header(5, 2)), Some((5, Some(7), false)));
        assert_eq!(read(&header(0, 1)), None);
        for at in 0..55 {
            let mut wrong = header(5, 1);
            assert_eq!(read(&wrong[..at]), None);
            for byte in [b'x', 0, 0xff] {
                wrong[at] = byte;
                assert_eq!(read(&wrong), None);
            }
        }
    }
}
