//! The lessor decides when each lease expires. The leader's lease clock (`clock`) determines when
//! the revocation is proposed, and the lease exists until that entry is applied. Deadlines are not
//! stored: a new leader gets them from the previous leader (`inherit`). If the previous leader has
//! crashed, the times of all leases restart, as in etcd. Other members forward renewals and
//! TimeToLive requests to the leader (`forward`).

mod clock;
mod deadlines;
mod forward;
mod inherit;
mod leader;
mod proposals;
mod tenure;

use std::sync::Arc;
use std::time::Duration;

use kelson_api::Error;
use kelson_api::etcdserverpb::LeaseTimeToLiveResponse;
use kelson_raft::Term;
use kelson_storage::{GrantedLease, LogId};
use parking_lot::Mutex;
use tokio::sync::{RwLock, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::app::App;
use clock::LeaseClock;
use deadlines::{Deadlines, later, whole_seconds};
use tenure::{FORMER_DEADLINES_TIME, FormerDeadlines, Promotion, Tenure};

/// Time between two scans for expired leases.
const SCAN_INTERVAL: Duration = Duration::from_millis(100);

/// Minimum length of an outage after which clients get a grace period to reconnect. The outage must
/// also exceed two election timeouts.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// How long after its last quorum acknowledgment a leader renews leases without a read barrier.
/// This duration depends on no flag, because the successor's grace period must cover it, and the
/// successor may have different flags.
const RENEWAL_WINDOW: Duration = Duration::from_millis(500);

/// Maximum number of leases that one scan revokes. Further expired leases wait for the next scan.
/// Source: etcd revokes at most a thousand leases per second.
const SCAN_MAX: usize = 100;

/// Maximum number of concurrent proposals to revoke leases. The other revocations of the same scan
/// wait.
const PROPOSALS_MAX: usize = 16;

/// Pause before the leader is asked again after a failure. Source: etcd.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The result of an attempt to renew a lease.
enum RenewalResult {
    Renewed(GrantedLease),
    /// The lease was renewed in this term, but a checkpoint in the log still gives the lease less
    /// time.
    StaleCheckpoint(GrantedLease, Term),
    Unknown,
    /// The lease has expired, or a proposal to end a lease with this id may still be applied.
    Ending,
    NotLeading,
}

/// Keeps the deadlines of leases while this member leads.
pub(crate) struct Lessor {
    app: App,
    deadlines: Mutex<Deadlines>,
    /// The state of this member's current and previous leadership. Lock this mutex after
    /// `deadlines`.
    tenure: Mutex<Tenure>,
    /// The lease clock. Lock this mutex after `deadlines` and `tenure`.
    clock: Mutex<LeaseClock>,
    /// Notifies waiting renewals whenever the outcome of a proposal becomes known.
    outcomes: watch::Sender<()>,
    /// This lock is held for writing while lease checkpoints (log entries with remaining TTLs) are
    /// proposed, and for reading while a checkpoint is cleared.
    checkpoint_lock: RwLock<()>,
}

/// Which member leads.
enum LeaderLocation {
    Here,
    At(u64),
}

impl Lessor {
    /// Creates the lessor for the member of `app`; `serve::tasks` runs it.
    #[must_use]
    pub(crate) fn new(app: &App) -> Self {
        Self {
            app: app.clone(),
            deadlines: Mutex::default(),
            tenure: Mutex::default(),
            clock: LeaseClock::new(Instant::now(), app.limits.heartbeat + RENEWAL_WINDOW).into(),
            outcomes: watch::Sender::new(()),
            checkpoint_lock: RwLock::default(),
        }
    }

    /// Restarts the full TTL of a lease on whichever member leads. Returns the TTL in seconds, or 0
    /// if the lease does not exist. If the lease has expired, this method waits until the lease is
    /// revoked.
    ///
    /// # Errors
    /// `NoLeader` or `Timeout` after the request timeout, and the errors of a read barrier.
    ///
    /// # Cancel safety
    /// If the future is dropped, the lease may or may not have been renewed.
    pub(crate) async fn renew(&self, id: i64) -> Result<i64, Error> {
        let deadline = Instant::now() + self.app.limits.request_timeout;
        loop {
            let answer = match self.find_leader(deadline).await? {
                LeaderLocation::Here => {
                    // The timeout is needed because a checkpoint in progress may delay a renewal
                    // until the end of the term.
                    let renewed = tokio::time::timeout_at(deadline, self.renew_leading(id)).await;
                    forward::unless_moved(renewed.unwrap_or(Err(Error::Timeout)))
                }
                LeaderLocation::At(member) => {
                    forward::renew(&self.app.node, member, id, deadline).await
                }
            };
            match answer {
                Some(answer) => return answer,
                None => pause(deadline).await?,
            }
        }
    }

    /// As [`Lessor::renew`], but only if this member leads.
    ///
    /// # Errors
    /// `NotPrimaryLessor` if another member leads now.
    pub(crate) async fn renew_leading(&self, id: i64) -> Result<i64, Error> {
        if let Some(time) = kelson_storage::failpoint::delay("beforeCheckpointInLeaseRenew") {
            tokio::time::sleep(time).await;
        }
        // The renewal counts from its arrival. Only the response may have to wait for a quorum.
        let on_arrival = self.try_renew(id);
        if self.app.limits.fast_lease_keep_alive && self.is_acknowledged() {
            // Without a read barrier, this member may not yet have applied a lease that was just
            // granted through another member. Only a successful renewal is therefore answered
            // without a read barrier.
            match on_arrival {
                RenewalResult::Renewed(lease) => return Ok(self.finish_renewal(&lease)),
                RenewalResult::StaleCheckpoint(lease, term) => {
                    return self.clear_and_finish_renewal(&lease, term).await;
                }
                RenewalResult::Unknown | RenewalResult::Ending | RenewalResult::NotLeading => {}
            }
        }
        self.app.node.read_barrier().await?;
        let deadline = Instant::now() + self.app.limits.request_timeout;
        let mut changes = self.app.reader.lease_changes();
        let mut outcomes = self.outcomes.subscribe();
        let mut roles = self.app.node.watch_status();
        loop {
            changes.borrow_and_update();
            outcomes.borrow_and_update();
            roles.borrow_and_update();
            match self.try_renew(id) {
                RenewalResult::Renewed(lease) => return Ok(self.finish_renewal(&lease)),
                RenewalResult::StaleCheckpoint(lease, term) => {
                    return self.clear_and_finish_renewal(&lease, term).await;
                }
                RenewalResult::Unknown => return Ok(0),
                RenewalResult::NotLeading => return Err(Error::NotPrimaryLessor),
                RenewalResult::Ending => {}
            }
            let moved = tokio::select! {
                gone = changes.changed() => gone,
                outcomes = outcomes.changed() => outcomes,
                // A new leader restarts the lease's time.
                moved = roles.changed() => moved,
                () = tokio::time::sleep_until(deadline) => return Err(Error::Timeout),
                // The lease clock goes back after an outage, and the lease may then have time left.
                () = tokio::time::sleep(SCAN_INTERVAL) => Ok(()),
            };
            moved.map_err(|_| Error::Stopped)?;
        }
    }

    /// The remaining time of a lease in whole seconds, and its keys if requested, from whichever
    /// member leads; -1 if there is no such lease. The caller fills in the header.
    ///
    /// # Errors
    /// As [`Lessor::renew`].
    ///
    /// # Cancel safety
    /// Dropping the future has no effect.
    pub(crate) async fn time_to_live(
        &self,
        id: i64,
        keys: bool,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        let deadline = Instant::now() + self.app.limits.request_timeout;
        loop {
            let answer = match self.find_leader(deadline).await? {
                LeaderLocation::Here => {
                    forward::unless_moved(self.time_to_live_leading(id, keys).await)
                }
                LeaderLocation::At(member) => {
                    forward::time_to_live(&self.app.node, member, id, keys, deadline).await
                }
            };
            match answer {
                Some(answer) => return answer,
                None => pause(deadline).await?,
            }
        }
    }

    /// As [`Lessor::time_to_live`], but only if this member leads.
    ///
    /// # Errors
    /// `NotPrimaryLessor` if another member leads now.
    pub(crate) async fn time_to_live_leading(
        &self,
        id: i64,
        keys: bool,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        self.app.node.read_barrier().await?;
        let mut response = LeaseTimeToLiveResponse { id, ttl: -1, ..Default::default() };
        let Some(mut deadlines) = self.leading() else {
            return Err(Error::NotPrimaryLessor);
        };
        let now = self.now();
        if let Some(lease) = self.app.reader.granted_lease(id) {
            deadlines.reconcile_one(&lease, now);
            // After an election the deadline includes a grace period, which clients must not see.
            response.ttl = deadlines.left(&lease, now).map_or(0, whole_seconds).min(lease.row.ttl);
            response.granted_ttl = lease.row.ttl;
            if keys {
                response.keys = self.app.reader.lease_keys(id);
            }
        }
        Ok(response)
    }

    /// Returns the ids of all leases, sorted by remaining time with the shortest first. Only the
    /// leader has the remaining times, so other members sort by the granted TTL.
    pub(crate) fn by_time_left(&self) -> Vec<i64> {
        let deadlines = self.leading();
        let now = self.now();
        let granted = self.app.reader.granted_leases();
        let mut leases: Vec<(Duration, i64)> = granted
            .iter()
            .map(|lease| {
                let left = deadlines.as_ref().and_then(|deadlines| deadlines.left(lease, now));
                (left.unwrap_or_else(|| later(now, lease.row.ttl) - now), lease.row.id)
            })
            .collect();
        drop(deadlines);
        leases.sort_unstable();
        leases.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns whether a quorum has acknowledged this leader so recently that the grace period of
    /// any successor covers a renewal. The result depends only on the monotonic clock, so it is
    /// also correct if consensus or the whole process has stalled.
    fn is_acknowledged(&self) -> bool {
        let acknowledged = self.app.node.quorum_acknowledged();
        acknowledged.is_some_and(|at| at.elapsed() < RENEWAL_WINDOW)
    }

    /// Ends expired leases while this member leads, until the future is dropped.
    pub(super) async fn run(self: Arc<Self>) {
        // This separate loop passes quorum acknowledgments to the lease clock even while a scan
        // waits for its proposals.
        let keep_time = async {
            let mut ticker = self.app.node.ticker(SCAN_INTERVAL);
            loop {
                ticker.tick_or_idle(!self.app.reader.has_leases()).await;
                drop(self.leading());
            }
        };
        tokio::join!(keep_time, Arc::clone(&self).end_expired());
    }

    /// Returns the current time on the lease clock.
    fn now(&self) -> Instant {
        self.clock.lock().read(Instant::now())
    }

    async fn end_expired(self: Arc<Self>) {
        let mut ticker = self.app.node.ticker(SCAN_INTERVAL);
        let mut proposals = JoinSet::new();
        let mut last_checkpoint = Instant::now();
        let mut known_promotion = None;
        loop {
            ticker.tick_or_idle(!self.app.reader.has_leases()).await;
            while proposals.try_join_next().is_some() {}
            let expiry = self.scan();
            let promotion = self.tenure.lock().promotion;
            if let Some(promotion) = promotion.filter(|_| promotion != known_promotion) {
                proposals.spawn(Arc::clone(&self).inherit(promotion));
            }
            known_promotion = promotion;
            self.tenure
                .lock()
                .former
                .take_if(|former| former.since.elapsed() > FORMER_DEADLINES_TIME);
            if let Some((term, scanned)) = expiry
                && self.still_leads(term).await
            {
                for (id, grant) in self.take_due(term, scanned) {
                    if proposals.len() >= PROPOSALS_MAX {
                        proposals.join_next().await;
                    }
                    proposals.spawn(Arc::clone(&self).revoke_expired(id, grant, term));
                }
            }
            if let Some(every) = self.app.limits.lease_checkpoint
                && last_checkpoint.elapsed() >= every
            {
                proposals.spawn(Arc::clone(&self).checkpoint(every));
                last_checkpoint = Instant::now();
            }
        }
    }

    /// Updates the deadlines from the store. If a lease has expired, returns the term in which this
    /// member leads and the time of the scan.
    fn scan(&self) -> Option<(Term, Instant)> {
        // The store records a lease change before its entry counts as applied, so the changes read
        // below include every entry up to `applied`.
        let reader = &self.app.reader;
        let applied = reader.applied();
        let mut deadlines = self.leading()?;
        let now = self.now();
        match reader.take_changed_leases() {
            Some(changed) => {
                for id in changed {
                    match reader.granted_lease(id) {
                        Some(lease) => deadlines.reconcile_one(&lease, now),
                        None => deadlines.remove(id),
                    }
                }
            }
            None => deadlines.reconcile(&reader.granted_leases(), now),
        }
        let term = deadlines.term.unwrap_or_default();
        if applied.term == term.0 {
            self.tenure.lock().position = applied;
        }
        deadlines.has_due(now).then_some((term, now))
    }

    /// Returns the leases to revoke, as pairs of id and grant number. These leases had expired at
    /// the time `scanned`, and no outage since then has set the lease clock back before their
    /// deadlines.
    fn take_due(&self, term: Term, scanned: Instant) -> Vec<(i64, u64)> {
        let Some(mut deadlines) = self.leading().filter(|it| it.term == Some(term)) else {
            return Vec::new();
        };
        let due_by = self.clock.lock().settled(Instant::now()).min(scanned);
        deadlines.due(due_by, SCAN_MAX, self.app.limits.request_timeout)
    }

    fn try_renew(&self, id: i64) -> RenewalResult {
        let Some(mut deadlines) = self.leading() else {
            return RenewalResult::NotLeading;
        };
        let Some(lease) = self.app.reader.granted_lease(id) else {
            return RenewalResult::Unknown;
        };
        match deadlines.renew(&lease, self.now()) {
            deadlines::DeadlineRenewal::Renewed => RenewalResult::Renewed(lease),
            deadlines::DeadlineRenewal::StaleCheckpoint => {
                RenewalResult::StaleCheckpoint(lease, deadlines.term.unwrap_or_default())
            }
            deadlines::DeadlineRenewal::Ending => RenewalResult::Ending,
        }
    }

    fn finish_renewal(&self, lease: &GrantedLease) -> i64 {
        self.app.metrics.lease_renewed.inc();
        lease.row.ttl
    }

    /// Like `finish_renewal`, but first clears the lease's checkpoint, so that the renewal also
    /// applies under the next leader.
    async fn clear_and_finish_renewal(
        &self,
        lease: &GrantedLease,
        term: Term,
    ) -> Result<i64, Error> {
        self.clear_checkpoint(lease, term).await?;
        Ok(self.finish_renewal(lease))
    }

    /// Records the outcome of a proposal.
    fn record_outcome(&self, update: impl FnOnce(&mut Deadlines)) {
        update(&mut self.deadlines.lock());
        self.outcomes.send_replace(());
    }

    /// Returns the deadlines if this member leads. The deadlines are created anew for each term,
    /// but only after the member has applied an entry of that term: until then, the log may contain
    /// revocations and renewals from the previous leader that this member has not applied.
    fn leading(&self) -> Option<parking_lot::MutexGuard<'_, Deadlines>> {
        let mut deadlines = self.deadlines.lock();
        // The status is read under the lock. Otherwise one caller could restore the deadlines of a
        // term after another caller has seen that term end.
        let status = self.app.node.status();
        let applied = self.app.reader.applied();
        let mut tenure = self.tenure.lock();
        let leads =
            status.is_leader && applied.term == status.term && status.term >= tenure.claimed_term;
        let acknowledged = self.app.node.quorum_acknowledged().filter(|_| leads);
        // If this process was suspended, no code observed the loss of the quorum, so the outage is
        // detected from the gap between acknowledgments.
        let gap = acknowledged.zip(tenure.acknowledged).map(|(new, old)| new - old);
        let has_paused = !deadlines.leases.is_empty()
            && gap.is_some_and(|gap| gap > PAUSE_MIN.max(2 * self.app.limits.election_timeout));
        if deadlines.term.is_some_and(|term| !leads || has_paused || term.0 != status.term) {
            let since = Instant::now();
            tenure.former = Some(FormerDeadlines {
                since,
                acknowledged: self.clock.lock().at_last_quorum(),
                position: tenure.position,
                leases: deadlines.demote(),
                is_claimed: false,
            });
            tenure.promotion = None;
        }
        if acknowledged > tenure.acknowledged {
            tenure.acknowledged = acknowledged;
            self.clock.lock().acknowledge(Instant::now());
        }
        if leads && deadlines.term.is_none() {
            self.promote(&mut deadlines, &mut tenure, applied);
        }
        leads.then_some(deadlines)
    }

    /// Restarts the TTLs of all leases when this member becomes the leader. `applied` is an entry
    /// of this member's term.
    fn promote(&self, deadlines: &mut Deadlines, tenure: &mut Tenure, applied: LogId) {
        let term = Term(applied.term);
        let is_same_term = deadlines.open_proposals.term == term;
        let leases = self.app.reader.granted_leases();
        let now = self.now();
        let earliest = now + self.app.limits.election_timeout;
        deadlines.promote(term, &leases, now, self.grace());
        let before = tenure.former.take_if(|former| former.position.term == term.0);
        if let Some(before) = &before {
            deadlines.resume(&before.leases, now - before.acknowledged, earliest);
        }
        let may_inherit = !is_same_term || before.is_some();
        // The commit index is used because the entry that is being applied may have granted one of
        // these leases.
        let last = self.app.node.log().id_at(self.app.node.status().committed_index);
        let position = last.filter(|last| last.term == term.0 && !leases.is_empty());
        tenure.position = applied;
        tenure.promotion = position.map(|position| Promotion {
            at: Instant::now(),
            earliest,
            position,
            may_inherit,
        });
    }

    /// Whether `promotion` is the start of this member's current leadership.
    fn is_current(&self, promotion: Promotion) -> bool {
        self.tenure.lock().promotion == Some(promotion)
    }

    /// Returns the grace period that a new leader adds to all leases. The previous leader may have
    /// renewed leases for [`RENEWAL_WINDOW`] after its last quorum. The rest of the period is a
    /// margin in which clients can find the new leader.
    fn grace(&self) -> Duration {
        self.app.limits.election_timeout.max(RENEWAL_WINDOW) + 4 * self.app.limits.heartbeat
    }

    /// Asks a quorum whether this member still leads, before any lease is ended. After a suspension
    /// of the process, leases may look expired here although clients have renewed them with a new
    /// leader.
    async fn still_leads(&self, term: Term) -> bool {
        let confirmed = self.app.node.read_barrier().await.is_ok();
        let status = self.app.node.status();
        confirmed && status.is_leader && Term(status.term) == term
    }

    /// Waits until there is a leader and returns where it is.
    async fn find_leader(&self, deadline: Instant) -> Result<LeaderLocation, Error> {
        let known = leader::wait_for_leader(&self.app.node, |_| true);
        let leader =
            tokio::time::timeout_at(deadline, known).await.map_err(|_| Error::NoLeader)??;
        let (_, own) = self.app.node.ids();
        Ok(if leader == own { LeaderLocation::Here } else { LeaderLocation::At(leader) })
    }
}

/// Waits briefly before a request to the leader is retried. Returns `Timeout` if the wait would
/// reach `deadline`.
async fn pause(deadline: Instant) -> Result<(), Error> {
    let until = Instant::now() + RETRY_PAUSE;
    if until >= deadline {
        return Err(Error::Timeout);
    }
    tokio::time::sleep_until(until).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use kelson_api::command::command::Op;
    use kelson_api::etcdserverpb::LeaseGrantRequest;
    use kelson_raft::NodeConfig;

    use super::*;
    use crate::auth::authenticator::Authenticator;
    use crate::metrics::Metrics;
    use crate::metrics::peers::TrafficByUrl;
    use kelson_config::limits::Limits;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_renewal_does_not_wait_for_ever_for_a_checkpoint() {
        let dir = tempfile::tempdir().expect("a directory");
        let config = NodeConfig::with_defaults(dir.path());
        let (node, reader, rollback) =
            kelson_member::start(config).await.expect("the member starts");
        let limits = Limits { request_timeout: Duration::from_millis(100), ..Limits::default() };
        let (_stop, stopping) = watch::channel(false);
        let lessor = Arc::new(Lessor::new(&App {
            node: node.clone(),
            authenticator: Arc::new(Authenticator::new(node.clone(), reader.clone())),
            reader,
            rollback,
            limits: Arc::new(limits),
            metrics: Arc::new(Metrics::new(false)),
            stopping,
            traffic: TrafficByUrl::default(),
            activity: Arc::default(),
        }));
        let grant = Op::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 100 });
        node.propose(grant).await.expect("proposed").result.expect("granted");
        // From now on, a renewal has to clear this checkpoint.
        Arc::clone(&lessor).checkpoint(Duration::ZERO).await;
        assert!(node.reader().lease(1).expect("it lives").remaining_ttl > 0);
        let _next_checkpoint = lessor.checkpoint_lock.write().await;
        let renewed = tokio::time::timeout(Duration::from_secs(30), lessor.renew(1)).await;
        assert_eq!(renewed.expect("an answer"), Err(Error::Timeout));
        node.shutdown().await;
    }
}
