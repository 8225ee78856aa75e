//! The main loop of `kelson mirror`: compares both clusters, watches the source from the target's
//! revision on, replays the changes in the target, and compares again at the end. It does all of
//! this in turn, so it holds at most one watch message and one incomplete revision in memory. Only
//! the renewals of the target's leases run beside it, because each of these steps may take longer
//! than a lease lasts.

use std::time::{Duration, Instant};

use kelson_api::Error;
use kelson_api::etcdserverpb::watch_client::WatchClient;
use kelson_api::etcdserverpb::{
    HashKvResponse, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
    watch_request::RequestUnion,
};
use kelson_api::mvccpb::Event;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::args::MirrorOptions;
use super::client::{MESSAGE_MAX, MirrorClient};
use super::leases::{MirroredLeases, pause_expiry, resume_expiry};
use super::{distinct, replay, users};

/// Pause between two checks, which synchronize the leases and read the revisions of both clusters.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of the progress messages.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// A watch without any message for this long, not even a progress notification, is reopened.
const SILENCE: Duration = Duration::from_secs(30);
/// Signals within this time count as one, because `timeout` sends each signal twice.
const SAME_SIGNAL: Duration = Duration::from_secs(1);
/// How many watches in a row may end without bringing a new revision.
const FAILED_WATCHES_MAX: u32 = 30;
/// Largest watch response that is accepted without fragments. Unit: bytes.
const WHOLE_MAX: usize = 64 << 20;
/// Most events that one revision may have. A server cannot produce nearly as many in one revision.
const EVENTS_MAX: usize = 10_000_000;

/// Why the main loop ended.
enum StopReason {
    /// A signal requested it.
    Signal,
    /// The target has caught up, and `--until-caught-up` was given.
    CaughtUp,
}

/// The signals that end the mirror in order.
struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl StopSignals {
    fn listen() -> Result<StopSignals, String> {
        let listen = |kind| signal(kind).map_err(|error| format!("cannot handle signals: {error}"));
        let interrupt = SignalKind::interrupt();
        let terminate = SignalKind::terminate();
        Ok(StopSignals { interrupt: listen(interrupt)?, terminate: listen(terminate)? })
    }

    async fn received(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }

    /// The orderly end needs both clusters, and waits minutes for one that is away.
    async fn received_again(mut self) -> Result<(), String> {
        self.received().await;
        tokio::time::sleep(SAME_SIGNAL).await;
        let mut later = StopSignals::listen()?;
        eprintln!("the mirror ends after a last comparison, or at once with another signal");
        later.received().await;
        Ok(())
    }
}

struct Mirror {
    source: MirrorClient,
    target: MirrorClient,
    leases: MirroredLeases,
    options: MirrorOptions,
    /// The revision that the mirror has found in the target or written there.
    target_revision: i64,
    /// Latest known revision of the source.
    source_revision: i64,
    /// Events of the revision that is not yet complete.
    incomplete: Vec<Event>,
    replayed: u64,
    last_report: (Instant, u64),
    last_comparison: Instant,
    /// The revision at which both clusters were last found equal.
    equal_revision: i64,
}

/// An open watch on the source.
struct SourceWatch {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
    last_message: Instant,
}

/// Runs until a signal arrives or, with `--until-caught-up`, until both clusters are equal. Returns
/// the final message.
///
/// # Errors
/// Why the mirror cannot continue, or how the clusters differ at the end.
pub(super) async fn run(options: MirrorOptions) -> Result<String, String> {
    let orderly = StopSignals::listen()?;
    let repeated = StopSignals::listen()?;
    tokio::select! {
        ended = connect_and_follow(options, orderly) => ended,
        received = repeated.received_again() => {
            received.and(Err("stopped before the last comparison; do not move the clients yet".to_owned()))
        }
    }
}

async fn connect_and_follow(
    options: MirrorOptions,
    mut stop_signals: StopSignals,
) -> Result<String, String> {
    let source = MirrorClient::open(options.source.clone()).await?;
    let target = MirrorClient::open(options.target.clone()).await?;
    let leases = MirroredLeases::of_snapshot(&target).await?;
    let renewer = MirrorClient::open(options.target.clone()).await?;
    let renewals = leases.clone().renew_until_failure(renewer.clone());
    let source_revision = source.revision().await?;
    let target_revision = target.revision().await?;
    let now = Instant::now();
    let mut mirror = Mirror {
        source,
        target,
        leases,
        options,
        target_revision,
        source_revision,
        incomplete: Vec::new(),
        replayed: 0,
        last_report: (now, 0),
        last_comparison: now,
        equal_revision: target_revision,
    };
    tokio::select! {
        ended = mirror.run(&renewer, &mut stop_signals) => ended,
        text = renewals => Err(text),
    }
}

impl Mirror {
    async fn run(
        &mut self,
        renewer: &MirrorClient,
        stop_signals: &mut StopSignals,
    ) -> Result<String, String> {
        let options = self.options.clone();
        let source = self.source.clone();
        let target = self.target.clone();
        let unchecked = distinct::check(&options, &source, &target).await?;
        let mirroring = async {
            users::refuse_open_target(&self.source, &self.target).await?;
            self.begin().await?;
            pause_expiry(&self.target).await;
            let end = self.follow(stop_signals).await?;
            self.finish(&end).await
        };
        tokio::select! {
            biased;
            why = distinct::check_later(&options, [&source, &target, renewer], unchecked) => Err(why),
            ended = mirroring => ended,
        }
    }

    /// Checks that the target is empty or holds an earlier state of the source.
    async fn begin(&mut self) -> Result<(), String> {
        let target_revision = self.target_revision;
        let source_revision = self.source_revision;
        if target_revision > source_revision {
            return Err(format!(
                "the target is at revision {target_revision}, the source only at \
                 {source_revision}: the target holds different data. Restore a snapshot of the \
                 source into it, with --keep-revisions"
            ));
        }
        eprintln!("the target is at revision {target_revision}, the source at {source_revision}");
        if target_revision == 1 {
            let keys = self.target.count(b"\0", b"\0").await?;
            if keys > 0 {
                return Err(format!(
                    "the target is at revision 1, where a store is empty, but has {keys} keys"
                ));
            }
            return Ok(());
        }
        match self.compare(target_revision).await? {
            None => Ok(()),
            Some(difference) => Err(format!(
                "the clusters differ at revision {target_revision}: {difference}. The target must \
                 be empty or hold an earlier state of the source"
            )),
        }
    }

    /// Compares both clusters at a revision that both have. Returns the difference, or `None` if
    /// they are equal. The hash depends on the last compaction, so the target is first compacted
    /// like the source.
    async fn compare(&mut self, revision: i64) -> Result<Option<String>, String> {
        let compacted = || explain_compaction(&self.source.describe(Error::Compacted.text()));
        let there = self.source.hash(revision).await?.ok_or_else(compacted)?;
        self.compare_with(revision, there).await
    }

    /// Like `compare`, with the hash of the source.
    async fn compare_with(
        &mut self,
        revision: i64,
        there: HashKvResponse,
    ) -> Result<Option<String>, String> {
        let compacted = || self.target.describe(Error::Compacted.text());
        let of_target = async || self.target.hash(revision).await?.ok_or_else(compacted);
        let mut here = of_target().await?;
        if there.compact_revision > here.compact_revision {
            self.target.compact(there.compact_revision).await?;
            here = of_target().await?;
        }
        self.last_comparison = Instant::now();
        if (there.hash, there.compact_revision) == (here.hash, here.compact_revision) {
            self.equal_revision = revision;
            eprintln!(
                "revision {revision} is the same in both: hash {}, compacted up to {}",
                here.hash, here.compact_revision
            );
            return Ok(None);
        }
        Ok(Some(format!(
            "hash {} in the source, {} in the target; compacted up to {} and {}",
            there.hash, here.hash, there.compact_revision, here.compact_revision
        )))
    }

    async fn follow(&mut self, stop_signals: &mut StopSignals) -> Result<StopReason, String> {
        let mut failed_watches = 0;
        loop {
            // etcd needs a minute to split 30,000 deletions into fragments, but a whole response can
            // be too large. So a watch that has brought nothing is followed by one of the other kind.
            let failed = match self.watch(failed_watches % 2 == 1).await {
                Ok(source_watch) => {
                    let before = self.target_revision;
                    let ended = self.listen(source_watch, stop_signals).await?;
                    failed_watches =
                        if self.target_revision > before { 0 } else { failed_watches + 1 };
                    match ended {
                        Ok(end) => return Ok(end),
                        Err(status) => status,
                    }
                }
                Err(status) => {
                    failed_watches += 1;
                    status
                }
            };
            if failed_watches > FAILED_WATCHES_MAX {
                return Err(self
                    .source
                    .describe(&format!("its watches keep failing: {}", failed.message())));
            }
            eprintln!(
                "{}",
                self.source.describe(&format!("the watch ended: {}", failed.message()))
            );
            // The new watch sends an incomplete revision again from its start.
            self.incomplete.clear();
            self.source.prepare_retry(failed, Instant::now()).await?;
            // If the source is away, this waits for it. A new watch would fail at once.
            self.source.revision().await?;
        }
    }

    /// Opens a watch on all keys, from the revision after the target's.
    async fn watch(&mut self, fragment: bool) -> Result<SourceWatch, Status> {
        let (requests, waiting) = mpsc::channel(4);
        let create = WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            start_revision: self.target_revision + 1,
            fragment,
            ..WatchCreateRequest::default()
        };
        let union = Some(RequestUnion::CreateRequest(create));
        // This cannot fail: the channel is empty.
        let _ = requests.try_send(WatchRequest { request_union: union });
        let client = WatchClient::new(self.source.channel().await?);
        let mut client =
            client.max_decoding_message_size(if fragment { MESSAGE_MAX } else { WHOLE_MAX });
        let responses = client.watch(ReceiverStream::new(waiting)).await?.into_inner();
        Ok(SourceWatch { requests, responses, last_message: Instant::now() })
    }

    /// Replays the events of a watch until it ends. The inner error is that of the watch, which can
    /// be reopened.
    async fn listen(
        &mut self,
        mut source_watch: SourceWatch,
        stop_signals: &mut StopSignals,
    ) -> Result<Result<StopReason, Status>, String> {
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        loop {
            tokio::select! {
                biased;
                () = stop_signals.received() => return Ok(Ok(StopReason::Signal)),
                _ = ticks.tick() => {
                    if self.check(&source_watch).await? {
                        return Ok(Ok(StopReason::CaughtUp));
                    }
                    // The watch gets its turn, however long a check takes.
                    ticks.reset();
                    if source_watch.last_message.elapsed() > SILENCE {
                        return Ok(Err(Status::unavailable("the watch has gone silent")));
                    }
                }
                message = source_watch.responses.message() => match message {
                    Ok(Some(response)) => {
                        if let Err(status) = self.handle_response(response).await? {
                            return Ok(Err(status));
                        }
                        // The time of the replay is no silence of the source.
                        source_watch.last_message = Instant::now();
                    }
                    Ok(None) => return Ok(Err(Status::unavailable("the server closed it"))),
                    Err(status) if status.code() == Code::OutOfRange => {
                        return Ok(Err(Status::unavailable("a response is too large")));
                    }
                    Err(status) => return Ok(Err(status)),
                },
            }
        }
    }

    /// Runs once per [`CHECK_INTERVAL`]. Returns true if the target has caught up and the mirror
    /// should end.
    async fn check(&mut self, source_watch: &SourceWatch) -> Result<bool, String> {
        let union = Some(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        // If this fails, earlier progress requests are still in the queue, and one is enough.
        let _ = source_watch.requests.try_send(WatchRequest { request_union: union });
        let source_revision =
            self.leases.follow(&self.source, &self.target, self.target_revision).await?;
        self.source_revision = self.source_revision.max(source_revision);
        let is_level = self.target_revision >= self.source_revision;
        self.report_progress();
        let interval = self.options.check_interval;
        let is_due = !interval.is_zero() && self.last_comparison.elapsed() >= interval;
        // The source may have compacted revisions that are still on their way. The next check tries again.
        if is_due
            && let Some(there) = self.source.hash(self.target_revision).await?
            && let Some(difference) = self.compare_with(self.target_revision, there).await?
        {
            return Err(format!(
                "the clusters differ at revision {}: {difference}",
                self.target_revision
            ));
        }
        Ok(is_level && self.options.is_once)
    }

    fn report_progress(&mut self) {
        let (when, count) = self.last_report;
        if when.elapsed() < REPORT_INTERVAL {
            return;
        }
        let rate = (self.replayed - count) as f64 / when.elapsed().as_secs_f64();
        eprintln!(
            "revision {} of {}, {} behind, {rate:.0} revisions/s, {} leases, equal at revision {}",
            self.target_revision,
            self.source_revision,
            (self.source_revision - self.target_revision).max(0),
            self.leases.len(),
            self.equal_revision
        );
        self.last_report = (Instant::now(), self.replayed);
    }

    /// Replays the complete revisions of a watch response. The inner error means that the watch has
    /// ended.
    async fn handle_response(
        &mut self,
        response: WatchResponse,
    ) -> Result<Result<(), Status>, String> {
        if response.compact_revision > 0 {
            return Err(explain_compaction(&self.source.describe(&format!(
                "it has compacted up to revision {}, but the target is only at revision {}",
                response.compact_revision, self.target_revision
            ))));
        }
        if response.canceled {
            return Ok(Err(Status::unavailable(response.cancel_reason)));
        }
        self.source_revision =
            self.source_revision.max(response.header.map_or(0, |header| header.revision));
        self.incomplete.extend(response.events);
        if self.incomplete.len() > EVENTS_MAX {
            return Err(self
                .source
                .describe("a revision has more changes than the mirror can buffer"));
        }
        // A revision is complete when the next one begins, or when the response is not followed by
        // another fragment.
        while let Some(revision) = self.incomplete.first().map(revision) {
            let end = self.incomplete.iter().position(|event| self::revision(event) != revision);
            let Some(end) = end.or_else(|| (!response.fragment).then_some(self.incomplete.len()))
            else {
                break;
            };
            let events: Vec<Event> = self.incomplete.drain(..end).collect();
            self.replay(revision, &events).await?;
        }
        Ok(Ok(()))
    }

    async fn replay(&mut self, revision: i64, events: &[Event]) -> Result<(), String> {
        if revision != self.target_revision + 1 {
            return Err(self.source.describe(&format!(
                "revision {revision} follows {}: some are missing",
                self.target_revision
            )));
        }
        for lease in events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| kv.lease) {
            self.leases.ensure(lease, &self.source, &self.target).await?;
        }
        replay::apply(&self.target, revision, events).await?;
        self.target_revision = revision;
        self.replayed += 1;
        Ok(())
    }

    async fn finish(&mut self, end: &StopReason) -> Result<String, String> {
        // Grants of leases create no revision, so the latest ones may still be missing.
        let source_revision =
            self.leases.follow(&self.source, &self.target, self.target_revision).await?;
        if source_revision != self.target_revision {
            let way = match end {
                StopReason::Signal => "stopped",
                StopReason::CaughtUp => "caught up, but the source has received more writes",
            };
            return Err(format!(
                "{way}: the target is at revision {}, the source at {source_revision}; do not \
                 move the clients yet",
                self.target_revision
            ));
        }
        if let Some(difference) = self.compare(source_revision).await? {
            return Err(format!("the clusters differ at revision {source_revision}: {difference}"));
        }
        users::compare(&self.source, &self.target).await?;
        self.leases.check_ttls(&self.source).await?;
        // From now on, the clients must renew their leases in the target.
        self.leases.renew_all(&self.target).await?;
        replay::check_unchanged(&self.target, source_revision).await?;
        resume_expiry(&self.target).await?;
        Ok(format!("both hold revision {source_revision}: clients can move to the target"))
    }
}

fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Explains an error of the source that has compacted revisions that the target needs.
fn explain_compaction(text: &str) -> String {
    format!(
        "{text}. The source no longer has the revisions that the target lacks: restore a newer \
         snapshot of the source into the target, and suspend compaction meanwhile \
         (kube-apiserver: --etcd-compaction-interval=0)"
    )
}
