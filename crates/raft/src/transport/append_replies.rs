//! Reads a member's replies on a replication stream for the leader. It enforces the reply timeout,
//! records the acknowledgments, and detects a member that has lost acknowledged entries.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::TryStreamExt;
use kelson_api::peer;
use openraft::base::BoxFuture;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::raft::{AppendError, AppendResult};
use tokio::sync::oneshot;
use tonic::Status;

use crate::core::progress::Progress;
use crate::core::types::{TypeConfig, Vote, storage_log_id};
use crate::core::wire;
use crate::hooks::{FormerVoters, QuorumRule};
use crate::peers::NamedDataDir;
use crate::peers::link::Link;

/// A stream is dropped when its peer leaves a request unanswered for this number of election
/// timeouts. The peer's disk may be slow, but then the leader should rely on other members.
pub(super) const REPLY_ELECTION_TIMEOUTS: u32 = 5;

/// The reply timeout is multiplied by this factor for a peer that still answers heartbeats.
const ALIVE_FACTOR: u32 = 60;
/// Assumed speed of a slow connection, in bytes per second. A request with large entries gets the
/// additional time that it needs at this speed. Otherwise it would time out and be sent again
/// without end.
const SLOW_LINK_BYTES: u64 = 1 << 20;

pub(super) type AppendOutcome = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// Converts `status` to `Unreachable`, the only error after which openraft backs off before it
/// retries.
pub(super) fn unreachable_error(status: &Status) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(status))
}

/// Records how much of the committed log the member has acknowledged, given that it has
/// acknowledged the entries up to `matched`. Does nothing once the term of `vote` has ended,
/// because the commit index may then refer to other entries, which replace the acknowledged ones.
pub(super) fn note_acknowledged(link: &Link, progress: &Progress, vote: &Vote, matched: u64) {
    let committed = progress.committed();
    if progress.leading_term() == vote.leader_id.term {
        link.note_acknowledged(matched.min(committed));
    }
}

/// Decodes a member's reply to the leader with `vote`. Fails if the member lacks an entry that it
/// had acknowledged to that leader.
pub(super) fn check_result(
    link: &Link,
    vote: &Vote,
    reply: &peer::AppendReply,
) -> Result<AppendResult<TypeConfig>, Status> {
    let mut result = wire::decode_append_reply(reply)?;
    if let Err(AppendError::Conflict { log_id, hint }) = &mut result {
        link.check_conflict(vote, log_id.index + 1)?;
        // Drop the conflict hint if the member has already acknowledged entries to this leader,
        // because the hint could also retract an acknowledgment.
        hint.take_if(|_| link.acknowledged_at_least(vote, 0).is_some());
    }
    Ok(result)
}

/// How long a request of this size may take on a slow connection.
fn transmission_time(bytes: &AtomicU64) -> Duration {
    Duration::from_secs(bytes.load(Ordering::Acquire) / SLOW_LINK_BYTES)
}

/// The replies on a stream of entries.
pub(super) struct AppendReplies {
    pub(super) replies: tonic::Streaming<peer::AppendReply>,
    pub(super) data_dir: NamedDataDir,
    /// The number of requests that were sent and not answered yet.
    pub(super) unanswered: Arc<AtomicU64>,
    /// The size in bytes of the largest request sent since all requests were last answered.
    pub(super) largest_bytes: Arc<AtomicU64>,
    pub(super) progress: Arc<Progress>,
    pub(super) link: Arc<Link>,
    /// The vote of the sending leader; `None` if the stream has no request.
    pub(super) vote: Option<Vote>,
    pub(super) rule: Arc<dyn QuorumRule>,
    pub(super) target: u64,
    /// The voters from before an unapplied membership change. If set, an acknowledgment of an entry
    /// of this term reaches openraft only once a majority of these voters has such an entry.
    pub(super) former_voters: Option<FormerVoters>,
    pub(super) reply_timeout: Duration,
    pub(super) lag: BoxFuture<'static, Status>,
    /// Ends the request stream when dropped.
    pub(super) _stop_requests: oneshot::Sender<()>,
}

impl AppendReplies {
    /// The next reply; `None` at the end of the stream.
    pub(super) async fn next(&mut self) -> Option<AppendOutcome> {
        let result = self.reply().await?;
        Some(result.map_err(|status| {
            self.link.note_failure(&status);
            match status.code() {
                // Make openraft back off, because an immediate retry would fail again.
                tonic::Code::FailedPrecondition => unreachable_error(&status),
                _ => RPCError::Network(NetworkError::new(&status)),
            }
        }))
    }

    async fn reply(&mut self) -> Option<Result<AppendResult<TypeConfig>, Status>> {
        let mut message = self.replies.try_next();
        // Wait in short steps, because a request may be sent just before a step ends and must still
        // get most of the timeout.
        let step = self.reply_timeout / REPLY_ELECTION_TIMEOUTS;
        let mut silence = Duration::ZERO;
        let reply = loop {
            let waited = tokio::select! {
                biased;
                // This error causes no backoff, during which the log would keep growing.
                status = &mut self.lag => return Some(Err(status)),
                waited = tokio::time::timeout(step, &mut message) => waited,
            };
            match waited {
                Ok(Ok(Some(reply))) => break reply,
                Ok(Ok(None)) if self.unanswered.load(Ordering::Acquire) == 0 => return None,
                // Report an error here. Otherwise openraft might restart replication where the
                // previous stream began, and panic because that part of the log is purged.
                Ok(Ok(None)) => {
                    let text = "the member has ended a stream of entries without an answer";
                    return Some(Err(Status::failed_precondition(text)));
                }
                Ok(Err(status)) => return Some(Err(status)),
                // No request is unanswered. An idle stream may stay silent for any time.
                Err(_) if self.unanswered.load(Ordering::Acquire) == 0 => silence = Duration::ZERO,
                // Keep waiting for a member that still answers other RPCs: its disk is slow, and a
                // new stream would only send it the same entries again.
                Err(_)
                    if silence < self.reply_timeout * ALIVE_FACTOR
                        && self.link.active_since().is_some()
                        && !self.link.is_etcd() =>
                {
                    silence += step
                }
                Err(_)
                    if silence + step
                        < self.reply_timeout + transmission_time(&self.largest_bytes) =>
                {
                    silence += step
                }
                Err(_) => {
                    let text = format!("entries unanswered for {:?}", self.reply_timeout);
                    return Some(Err(Status::deadline_exceeded(text)));
                }
            }
        };
        if self.unanswered.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.largest_bytes.store(0, Ordering::Release);
        }
        let Some(vote) = &self.vote else {
            return Some(Err(Status::internal("an answer to no request")));
        };
        let result = self.data_dir.check();
        let result = result.and_then(|()| check_result(&self.link, vote, &reply));
        if let Ok(result) = &result {
            self.link.note_alive();
            if let Ok(Some(matched)) = result {
                self.link.note_matched(vote, matched.index + 1);
                note_acknowledged(&self.link, &self.progress, vote, matched.index + 1);
            }
        }
        if let (Ok(Ok(Some(matched))), Some(former)) = (&result, &self.former_voters) {
            let matched = storage_log_id(matched);
            // Only an entry of the leader's own term can advance the commit index, so only such an
            // entry has to wait for the voters from before a membership change.
            if matched.term == vote.leader_id.term {
                let waiting = self.rule.wait_for_entries(
                    former,
                    *vote,
                    matched.index,
                    self.target,
                    self.reply_timeout,
                );
                if let Err(status) = waiting.await {
                    return Some(Err(status));
                }
                self.former_voters = None;
            }
        }
        Some(result)
    }
}
