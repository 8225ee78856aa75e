//! `--audit-log`: writes one line of JSON for each change that a client requests from this member,
//! and for each call that the member denies. Only this member has the client's address, so a
//! complete record needs the logs of all members. Every call ends in `Audit::end`, which writes the
//! line unless the call has made a proposal. A proposal writes more detailed lines itself.

mod change;
mod file;
mod methods;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use kelson_api::command::command::Op;
use kelson_config::Config;
use kelson_raft::{MemberChange, ProposeError};
use kelson_report::text::shown_up_to;
use kelson_report::text::timestamp;
use kelson_storage::{Outcome, Reply};
use tonic::{Code, Status};

use super::call::{Audited, Call};
use change::{Change, changes};
use file::AuditFile;

/// The result that is logged if a call ends before its outcome is known. The change may still be
/// applied.
const UNKNOWN: &str = "unknown";

/// The maximum number of bytes that a line shows of a key or of other text from the client.
const TEXT_MAX: usize = 1024;

/// How long a member that is shutting down waits for the audit log to be flushed.
const FLUSH_MAX: Duration = Duration::from_secs(5);

/// The audit log of a member.
pub(crate) struct Audit {
    file: Arc<AuditFile>,
    /// The overflow file for refused calls that exceed their share of `file`.
    refused: Option<Arc<AuditFile>>,
    include: Vec<String>,
    exclude: Vec<String>,
}

#[derive(serde::Serialize)]
struct Line<'a> {
    time: String,
    user: String,
    certificate: &'a str,
    address: Option<SocketAddr>,
    operation: &'a str,
    #[serde(skip_serializing_if = "String::is_empty")]
    target: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    key: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    range_end: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deleted: Option<i64>,
    revision: Option<i64>,
    result: String,
}

impl Audit {
    /// Opens the audit log. Returns `None` without `--audit-log`.
    pub(crate) fn open(config: &Config) -> io::Result<Option<Self>> {
        if config.audit_log.is_empty() {
            return Ok(None);
        }
        let prefixes =
            |given: &[String]| given.iter().filter(|prefix| !prefix.is_empty()).cloned().collect();
        let include = prefixes(&config.audit_log_include);
        let exclude = prefixes(&config.audit_log_exclude);
        let file = AuditFile::start(config)?;
        Ok(Some(Self { refused: file.start_for_refusals()?, file, include, exclude }))
    }

    /// The number of lines that were dropped because the queue was full.
    #[must_use]
    pub(crate) fn lost(&self) -> u64 {
        self.refused.iter().chain([&self.file]).map(|file| file.lost.load(Ordering::Relaxed)).sum()
    }

    /// Writes the queued lines. The wait has a timeout, because a hanging volume must not keep the
    /// member from shutting down.
    pub(crate) async fn flush(&self) {
        let file = Arc::clone(&self.file);
        let (done, flushed) = tokio::sync::oneshot::channel();
        let refused = self.refused.clone();
        let flush = move || file.flush().and(refused.map_or(Ok(()), |file| file.flush()));
        // Use a separate thread, because the runtime's shutdown would wait for a thread of its
        // blocking pool.
        let started = std::thread::Builder::new().spawn(move || done.send(flush()));
        let result = match tokio::time::timeout(FLUSH_MAX, flushed).await {
            Ok(Ok(result)) => result,
            _ => started.and(Err(io::ErrorKind::TimedOut.into())),
        };
        if let Err(error) = result {
            tracing::error!(%error, "the last lines of --audit-log are lost");
        }
    }

    /// Logs the end of a call, unless the call was already logged or is a permitted read. `status`
    /// is `None` if the call has succeeded.
    pub(crate) fn end(&self, call: &Call, method: &str, status: Option<&Status>) {
        let notes = call.notes();
        let needs_line = match notes.audited {
            Audited::Yes => false,
            Audited::No if !methods::only_reads(method) => {
                status.is_none_or(|status| status.code() != Code::Unimplemented)
            }
            Audited::No | Audited::OnlyReads => status.is_some_and(methods::is_denial),
        };
        if !needs_line {
            return;
        }
        let key = notes.key.clone();
        let range_end = notes.range_end.clone();
        let target = notes.target.clone();
        drop(notes);
        let result = status.map_or("ok", |status| match status.code() {
            Code::Cancelled | Code::DeadlineExceeded => UNKNOWN,
            _ => status.message(),
        });
        let operation = &methods::operation(method);
        let change =
            Change { operation, key: &key, range_end: &range_end, target, ..Change::default() };
        self.write(Some(call), &change, None, result);
    }

    /// Starts auditing a command. The returned value writes the lines once the result is known.
    pub(crate) fn command<'a>(&'a self, call: &'a Call, op: &Op) -> Pending<'a> {
        self.pending(Some(call), Subject::Command(op.clone()))
    }

    /// Starts auditing a membership change. `call` is `None` for a change that auto-healing makes.
    pub(crate) fn members<'a>(
        &'a self,
        call: Option<&'a Call>,
        change: &MemberChange,
    ) -> Pending<'a> {
        let subject = match change {
            MemberChange::Add { peer_urls, .. } => {
                Subject::Members("member add", peer_urls.join(","))
            }
            MemberChange::Promote(id) => Subject::Members("member promote", format!("{id:x}")),
            MemberChange::Update { id, .. } => Subject::Members("member update", format!("{id:x}")),
            MemberChange::Remove(id) => Subject::Members("member remove", format!("{id:x}")),
        };
        self.pending(call, subject)
    }

    fn pending<'a>(&'a self, call: Option<&'a Call>, subject: Subject) -> Pending<'a> {
        if let Some(call) = call {
            call.notes().audited = Audited::Yes;
        }
        Pending { audit: self, call, subject: Some(Box::new(subject)) }
    }

    /// Logs that this member, as the leader, has ended a lease and deleted its keys.
    pub(crate) fn expiry(&self, lease: i64, revision: i64) {
        let change = Change { operation: "lease expiry", lease, ..Change::default() };
        self.write(None, &change, Some(revision), "ok");
    }

    /// Whether the prefix filters let a change be logged. A deleted range is logged if it overlaps
    /// an included prefix, unless it lies entirely in an excluded prefix.
    fn is_wanted(&self, change: &Change<'_>) -> bool {
        let Change { operation, key, range_end, .. } = *change;
        let is_endless = range_end == b"\0";
        let touches = |prefix: &[u8]| {
            key.starts_with(prefix) || key < prefix && (is_endless || prefix < range_end)
        };
        let lies_in = |prefix: &[u8]| {
            // The prefix is UTF-8, so its last byte is never 0xff and the increment cannot
            // overflow.
            let end = || {
                prefix.iter().enumerate().map(|(at, byte)| byte + u8::from(at + 1 == prefix.len()))
            };
            key.starts_with(prefix) && !is_endless && range_end.iter().copied().le(end())
        };
        let is_included =
            self.include.is_empty() || self.include.iter().map(String::as_bytes).any(touches);
        let is_excluded = self.exclude.iter().map(String::as_bytes).any(lies_in);
        // A call that is refused before it is decoded names no key.
        !matches!(operation, "put" | "delete") || key.is_empty() || is_included && !is_excluded
    }

    fn write(&self, call: Option<&Call>, change: &Change<'_>, revision: Option<i64>, result: &str) {
        if !self.is_wanted(change) {
            return;
        }
        let shown = |bytes: &[u8]| shown_up_to(bytes, TEXT_MAX);
        let line = Line {
            time: timestamp(SystemTime::now()),
            user: call.map(|call| shown(call.notes().user.as_bytes())).unwrap_or_default(),
            certificate: call.map_or("", |call| &call.client.name.certificate),
            address: call.and_then(|call| call.address),
            operation: change.operation,
            target: shown(change.target.as_bytes()),
            key: shown(change.key),
            range_end: shown(change.range_end),
            lease: (change.lease != 0).then(|| format!("{:016x}", change.lease)),
            deleted: change.deleted,
            revision,
            result: shown(result.as_bytes()),
        };
        let line = serde_json::to_vec(&line).expect("numbers and texts always serialize");
        // An unauthenticated caller can cause an unknown result by disconnecting, so unknown
        // results count as refusals too.
        let is_refusal = result != "ok";
        match &self.refused {
            Some(other) if is_refusal && !self.file.admit_refusal(line.len()) => other.push(&line),
            _ => self.file.push(&line),
        }
    }
}

enum Subject {
    Command(Op),
    Members(&'static str, String),
}

/// A change whose result is not yet known. If this value is dropped, the change is logged with an
/// unknown result, so that a client cannot hide a change by disconnecting.
pub(crate) struct Pending<'a> {
    audit: &'a Audit,
    call: Option<&'a Call>,
    subject: Option<Box<Subject>>,
}

impl Pending<'_> {
    /// Logs the result. Only commands have an outcome.
    pub(crate) fn finish(mut self, result: Result<Option<&Outcome>, &ProposeError>) {
        match result {
            Ok(Some(Outcome { revision, result: Ok(reply) })) => {
                self.write(Some(reply), Some(*revision), "ok")
            }
            Ok(None) => self.write(None, None, "ok"),
            Err(ProposeError::Unknown(_)) => self.write(None, None, UNKNOWN),
            Ok(Some(Outcome { result: Err(error), .. })) => self.write(None, None, error.text()),
            Err(error) => self.write(None, None, kelson_api::Error::from(*error).text()),
        }
    }

    /// Logs that the change was refused before it was proposed.
    pub(crate) fn refuse(mut self, error: kelson_api::Error) {
        self.write(None, None, error.text());
    }

    fn write(&mut self, reply: Option<&Reply>, revision: Option<i64>, result: &str) {
        let write = |change: &Change<'_>| self.audit.write(self.call, change, revision, result);
        match self.subject.take().map(|subject| *subject) {
            Some(Subject::Command(op)) => {
                let changes = changes(&op, reply);
                changes.iter().for_each(write);
                if let Some(call) = self.call.filter(|_| changes.is_empty()) {
                    call.notes().audited = Audited::OnlyReads;
                }
            }
            Some(Subject::Members(operation, target)) => {
                write(&Change { operation, target, ..Change::default() })
            }
            None => {}
        }
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.write(None, None, UNKNOWN);
    }
}
