//! The table of lease deadlines, measured by the lease clock. The table reads no clock and sends
//! nothing: the lessor passes the time to each method, and proposes the commands that the table
//! returns. A lease is identified by its grant number and not by its id, because an id may be
//! granted again at any time.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use kelson_api::MIRROR_LEASE;
use kelson_api::etcdserverpb::LeaseCheckpoint;
use kelson_raft::Term;
use kelson_storage::GrantedLease;
use tokio::time::Instant;

/// The deadlines of all leases while this member leads; empty otherwise.
#[derive(Default)]
pub(super) struct Deadlines {
    /// The term in which this member leads.
    pub(super) term: Option<Term>,
    pub(super) leases: HashMap<i64, Deadline>,
    /// When to check each lease. Exactly one entry per lease: (`Deadline::check_at`, id).
    order: BTreeSet<(Instant, i64)>,
    pub(super) open_proposals: OpenProposals,
}

/// This member's lease proposals that may still be applied. The proposals are remembered when the
/// member briefly loses its quorum, because the member may then continue to lead in the same term.
#[derive(Default)]
pub(super) struct OpenProposals {
    pub(super) term: Term,
    /// The ids of the leases whose revocation was proposed. A proposal names only the id and not a
    /// particular grant, so it would also revoke a later lease with the same id.
    revoked_ids: HashSet<i64>,
    /// Whether proposed lease checkpoints (log entries with remaining TTLs) may still be applied.
    /// Like revocations, checkpoints do not identify a particular grant of a lease id.
    has_checkpoints: bool,
}

#[derive(Clone, Copy)]
pub(super) struct Deadline {
    grant: u64,
    pub(super) ends: Instant,
    /// When the lease is next checked for expiry. This time equals `ends`, or is later if a
    /// revocation was proposed and may have to be retried.
    check_at: Instant,
    /// Whether a checkpoint (a log entry with the remaining TTL) gives the lease less than its full
    /// TTL. Checkpoints that may still be applied count too.
    has_checkpoint: bool,
    /// Whether the deadline was set when this member became the leader, and not by a renewal or a
    /// grant.
    is_restarted: bool,
}

/// The result of an attempt to renew a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeadlineRenewal {
    Renewed,
    /// The lease was renewed on this leader, but the next leader would use the shorter remaining
    /// TTL from an earlier checkpoint in the log.
    StaleCheckpoint,
    /// The lease has expired, or a proposal to end a lease with this id may still be applied.
    Ending,
}

impl Deadlines {
    /// Creates the deadlines when this member becomes the leader. Every lease's time is restarted,
    /// so that no lease expires before its client could reach the new leader. `grace` is added to
    /// cover renewals by the previous leader.
    pub(super) fn promote(
        &mut self,
        term: Term,
        leases: &[GrantedLease],
        now: Instant,
        grace: Duration,
    ) {
        self.demote();
        self.term = Some(term);
        if self.open_proposals.term != term {
            self.open_proposals = OpenProposals { term, ..OpenProposals::default() };
        }
        for lease in leases {
            let row = lease.row;
            let left = if row.remaining_ttl > 0 { row.remaining_ttl.min(row.ttl) } else { row.ttl };
            self.set(lease, later(now + grace, left));
        }
        self.leases.values_mut().for_each(|deadline| deadline.is_restarted = true);
    }

    /// Empties the table when this member stops leading. Returns the deadlines that the table had.
    pub(super) fn demote(&mut self) -> HashMap<i64, Deadline> {
        self.term = None;
        self.order = BTreeSet::new();
        std::mem::take(&mut self.leases)
    }

    /// Shortens a lease's deadline to `ends`, if the election restarted the deadline and `ends` is
    /// earlier. Does nothing if the lease has been renewed since the election.
    pub(super) fn inherit(&mut self, id: i64, ends: Instant) {
        let Some(deadline) = self.leases.get_mut(&id).filter(|it| it.is_restarted) else { return };
        deadline.is_restarted = false;
        if ends < deadline.ends {
            self.order.remove(&(deadline.check_at, id));
            deadline.ends = ends;
            deadline.check_at = ends;
            self.order.insert((ends, id));
        }
    }

    /// Restores the deadlines from before a `pause` within the same term, shifted by the pause, but
    /// lets no lease expire before `earliest`. Call this method after [`Deadlines::promote`].
    pub(super) fn resume(
        &mut self,
        before: &HashMap<i64, Deadline>,
        pause: Duration,
        earliest: Instant,
    ) {
        for (id, old) in before {
            let Some(new) = self.leases.get(id).copied() else { continue };
            let Some(ends) = old.ends.checked_add(pause).filter(|_| new.grant == old.grant) else {
                continue;
            };
            self.inherit(*id, ends.max(earliest));
            // The leader of the previous term may still report this lease's remaining time.
            if let Some(deadline) = self.leases.get_mut(id).filter(|_| old.is_restarted) {
                deadline.is_restarted = true;
            }
        }
    }

    /// Updates the table from the store: the TTLs of new leases start now, and leases that the
    /// store no longer has are removed.
    pub(super) fn reconcile(&mut self, leases: &[GrantedLease], now: Instant) {
        for lease in leases {
            self.reconcile_one(lease, now);
        }
        if self.leases.len() > leases.len() {
            let alive: HashSet<i64> = leases.iter().map(|lease| lease.row.id).collect();
            let gone = self.leases.keys().filter(|id| !alive.contains(id)).copied();
            for id in gone.collect::<Vec<_>>() {
                self.remove(id);
            }
        }
    }

    /// Adds a lease from the store, unless the table already has this grant of the lease.
    pub(super) fn reconcile_one(&mut self, lease: &GrantedLease, now: Instant) {
        let known = self.leases.get(&lease.row.id);
        if known.is_none_or(|deadline| deadline.grant != lease.grant) {
            self.set(lease, later(now, lease.row.ttl));
        }
    }

    /// Restarts the full TTL of a lease, unless the lease has expired.
    pub(super) fn renew(&mut self, lease: &GrantedLease, now: Instant) -> DeadlineRenewal {
        let id = lease.row.id;
        self.reconcile_one(lease, now);
        let known = self.leases.get(&id).copied();
        if self.open_proposals.revoked_ids.contains(&id)
            || known.is_some_and(|deadline| deadline.ends <= now) && self.may_expire(id)
        {
            return DeadlineRenewal::Ending;
        }
        self.set(lease, later(now, lease.row.ttl));
        let has_checkpoint = self.open_proposals.has_checkpoints
            || known.is_some_and(|deadline| deadline.has_checkpoint);
        if has_checkpoint { DeadlineRenewal::StaleCheckpoint } else { DeadlineRenewal::Renewed }
    }

    /// Returns the remaining time of a lease, or `None` if the table does not have this grant of
    /// the lease.
    pub(super) fn left(&self, lease: &GrantedLease, now: Instant) -> Option<Duration> {
        let deadline = self.leases.get(&lease.row.id)?;
        (deadline.grant == lease.grant).then(|| deadline.ends.saturating_duration_since(now))
    }

    /// Returns whether any lease is due to be checked by [`Deadlines::due`].
    pub(super) fn has_due(&self, now: Instant) -> bool {
        self.order.first().is_some_and(|(check_at, _)| *check_at <= now)
    }

    /// Returns up to `most` expired leases as pairs of id and grant number, the longest expired
    /// first. The same lease is returned again only after `retry` has passed and
    /// [`Deadlines::revocation_settled`] was called.
    pub(super) fn due(&mut self, now: Instant, most: usize, retry: Duration) -> Vec<(i64, u64)> {
        let due = self.order.range(..=(now, i64::MAX)).take(most);
        let due: Vec<i64> = due.map(|(_, id)| *id).collect();
        let mut given = Vec::with_capacity(due.len());
        for id in due {
            let deadline = self.leases.get_mut(&id).expect("every entry of the order has a lease");
            self.order.remove(&(deadline.check_at, id));
            deadline.check_at = now + retry;
            self.order.insert((deadline.check_at, id));
            let grant = deadline.grant;
            if self.may_expire(id) && self.open_proposals.revoked_ids.insert(id) {
                given.push((id, grant));
            }
        }
        given
    }

    /// Records that every proposal from `term` to revoke a lease with this id has been applied or
    /// can never be applied.
    pub(super) fn revocation_settled(&mut self, id: i64, term: Term) {
        if self.open_proposals.term == term {
            self.open_proposals.revoked_ids.remove(&id);
        }
    }

    /// Returns the leases that have more than `at_least` left, with their remaining seconds rounded
    /// up. The caller proposes these leases as checkpoints, which count as open until the caller
    /// calls [`Deadlines::checkpoints_settled`].
    pub(super) fn start_checkpoints(
        &mut self,
        now: Instant,
        at_least: Duration,
    ) -> Vec<LeaseCheckpoint> {
        self.open_proposals.has_checkpoints = true;
        let checkpoints = self.leases.iter_mut().filter_map(|(id, deadline)| {
            let left = deadline.ends.saturating_duration_since(now);
            if left <= at_least {
                return None;
            }
            deadline.has_checkpoint = true;
            let remaining_ttl = whole_seconds(left + Duration::from_nanos(999_999_999));
            Some(LeaseCheckpoint { id: *id, remaining_ttl })
        });
        checkpoints.collect()
    }

    /// Records that every checkpoint proposed in `term` has been applied or can never be applied.
    pub(super) fn checkpoints_settled(&mut self, term: Term) {
        if self.open_proposals.term == term {
            self.open_proposals.has_checkpoints = false;
        }
    }

    /// Records that the checkpoint of a lease was cleared, so that the log gives the lease its full
    /// TTL again.
    pub(super) fn checkpoint_cleared(&mut self, lease: &GrantedLease) {
        let known = self.leases.get_mut(&lease.row.id);
        if let Some(deadline) = known.filter(|deadline| deadline.grant == lease.grant) {
            deadline.has_checkpoint = false;
        }
    }

    fn may_expire(&self, id: i64) -> bool {
        id == MIRROR_LEASE || !self.leases.contains_key(&MIRROR_LEASE)
    }

    fn set(&mut self, lease: &GrantedLease, ends: Instant) {
        let id = lease.row.id;
        let grant = lease.grant;
        let known =
            self.leases.get(&id).is_some_and(|old| old.grant == grant && old.has_checkpoint);
        let has_checkpoint = known
            || self.open_proposals.has_checkpoints
            || (1..lease.row.ttl).contains(&lease.row.remaining_ttl);
        let deadline =
            Deadline { grant, ends, check_at: ends, has_checkpoint, is_restarted: false };
        if let Some(old) = self.leases.insert(id, deadline) {
            self.order.remove(&(old.check_at, id));
        }
        self.order.insert((ends, id));
    }

    pub(super) fn remove(&mut self, id: i64) {
        if let Some(old) = self.leases.remove(&id) {
            self.order.remove(&(old.check_at, id));
        }
    }
}

/// `from` plus this many seconds, or a time in the far future if the clock cannot represent it.
pub(super) fn later(from: Instant, seconds: i64) -> Instant {
    const FAR: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
    let time = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
    from.checked_add(time).unwrap_or(from + FAR)
}

/// Whole seconds, rounded down as in etcd.
pub(super) fn whole_seconds(time: Duration) -> i64 {
    i64::try_from(time.as_secs()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use kelson_storage::LeaseRow;

    use super::*;

    /// Most leases per scan in these tests.
    const SCAN_MAX: usize = 500;
    const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);

    const SECOND: Duration = Duration::from_secs(1);
    const RETRY: Duration = Duration::from_secs(7);
    const NONE: [(i64, u64); 0] = [];

    /// The lease with this id that has the grant number `grant`.
    fn again(id: i64, ttl: i64, grant: u64) -> GrantedLease {
        GrantedLease { row: LeaseRow { id, ttl, remaining_ttl: 0 }, grant }
    }

    fn lease(id: i64, ttl: i64) -> GrantedLease {
        again(id, ttl, 1)
    }

    #[test]
    fn a_lease_ends_at_its_deadline_and_not_before() {
        let start = Instant::now();
        let mut deadlines = Deadlines::default();
        deadlines.reconcile(&[lease(1, 2), lease(-7, 3)], start);
        assert_eq!(deadlines.due(start + 2 * SECOND - Duration::from_nanos(1), 10, RETRY), NONE);
        assert_eq!(deadlines.due(start + 2 * SECOND, 10, RETRY), [(1, 1)]);
        assert_eq!(deadlines.due(start + 3 * SECOND, 10, RETRY), [(-7, 1)]);
    }

    #[test]
    fn an_ending_lease_is_proposed_again_only_later_and_cannot_be_renewed() {
        let start = Instant::now();
        let mut deadlines = Deadlines::default();
        deadlines.reconcile(&[lease(1, 2)], start);
        let up = start + 2 * SECOND;
        assert_eq!(deadlines.due(up, 10, RETRY), [(1, 1)]);
        assert_eq!(deadlines.renew(&lease(1, 2), up), DeadlineRenewal::Ending);
        assert_eq!(deadlines.due(up + RETRY, 10, RETRY), NONE, "the first may still come");
        deadlines.revocation_settled(1, Term(0));
        assert_eq!(deadlines.due(up + RETRY + 6 * SECOND, 10, RETRY), NONE);
        assert_eq!(deadlines.due(up + 2 * RETRY, 10, RETRY), [(1, 1)]);
        deadlines.reconcile(&[], up + 2 * RETRY);
        assert_eq!(deadlines.due(up + 100 * SECOND, 10, RETRY), NONE);
        assert!(deadlines.order.is_empty() && deadlines.leases.is_empty());
    }

    #[test]
    fn renewing_gives_the_full_time() {
        let start = Instant::now();
        let mut deadlines = Deadlines::default();
        deadlines.reconcile(&[lease(1, 5)], start);
        assert_eq!(deadlines.left(&lease(1, 5), start + 4 * SECOND), Some(SECOND));
        assert_eq!(deadlines.renew(&lease(1, 5), start + 4 * SECOND), DeadlineRenewal::Renewed);
        assert_eq!(deadlines.due(start + 8 * SECOND, 10, RETRY), NONE);
        assert_eq!(deadlines.due(start + 9 * SECOND, 10, RETRY), [(1, 1)]);
        assert_eq!(deadlines.left(&lease(1, 5), start + 99 * SECOND), Some(Duration::ZERO));
        assert_eq!(deadlines.left(&lease(2, 5), start), None);
    }

    #[test]
    fn a_new_lease_with_a_used_id_has_its_own_time() {
        let start = Instant::now();
        let mut deadlines = Deadlines::default();
        deadlines.reconcile(&[again(1, 2, 1), again(2, 600, 1)], start);
        let later = start + SECOND;
        assert_eq!(deadlines.left(&again(1, 600, 2), later), None, "not the one that is known");
        let second = [again(1, 600, 2), again(2, 2, 2)];
        deadlines.reconcile(&second, later);
        assert_eq!(deadlines.left(&second[0], later), Some(600 * SECOND));
        assert_eq!(deadlines.due(later + 2 * SECOND, 10, RETRY), [(2, 2)]);
    }

    #[test]
    fn nobody_is_told_of_a_lease_while_the_end_of_one_before_may_come() {
        let start = Instant::now();
        let mut deadlines = Deadlines::default();
        deadlines.reconcile(&[again(1, 2, 1)], start);
        let up = start + 2 * SECOND;
        assert_eq!(deadlines.due(up, 10, RETRY), [(1, 1)]);
        assert_eq!(deadlines.renew(&again(1, 600, 2), up), DeadlineRenewal::Ending);
        deadlines.revocation_settled(1, Term(0));
        assert_eq!(deadlines.renew(&again(1, 600, 2), up), DeadlineRenewal::Renewed);
    }

    #[test]
    fn an_end_may_come_after_a_moment_without_a_quorum() {
        let start = Instant::now();
        let mut deadlines = Deadlines::default();
        deadlines.promote(Term(4), &[lease(1, 2)], start, SECOND);
        let up = start + 3 * SECOND;
        assert_eq!(deadlines.due(up, 10, RETRY), [(1, 1)]);
        deadlines.demote();
        deadlines.promote(Term(4), &[lease(1, 2)], up, SECOND);
        assert_eq!(deadlines.renew(&lease(1, 2), up), DeadlineRenewal::Ending);
        deadlines.revocation_settled(1, Term(3));
        assert_eq!(
            deadlines.renew(&lease(1, 2), up),
            DeadlineRenewal::Ending,
            "that was another one"
        );
        deadlines.demote();
        // When this member begins to lead a new term, all entries of earlier terms have been
        // applied.
        deadlines.promote(Term(5), &[lease(1, 2)], up, SECOND);
        assert_eq!(deadlines.renew(&lease(1, 2), up), DeadlineRenewal::Renewed);
    }

    #[test]
    fn a_new_leader_starts_all_leases_afresh() {
        let start = Instant::now();
        let mut deadlines = Deadlines::default();
        let recorded = |id, ttl, remaining_ttl| GrantedLease {
            row: LeaseRow { id, ttl, remaining_ttl },
            grant: 1,
        };
        let leases = [lease(1, 10), recorded(2, 1000, 3), recorded(3, 5, 1000)];
        deadlines.reconcile(&leases, start);
        let later = start + 9 * SECOND;
        deadlines.promote(Term(4), &leases, later, SECOND);
        assert_eq!(deadlines.term, Some(Term(4)));
        assert_eq!(deadlines.due(later + 4 * SECOND, 10, RETRY), [(2, 1)]);
        assert_eq!(deadlines.due(later + 6 * SECOND, 10, RETRY), [(3, 1)], "never above its TTL");
        assert_eq!(deadlines.due(later + 10 * SECOND, 10, RETRY), NONE);
        assert_eq!(deadlines.due(later + 11 * SECOND, 10, RETRY), [(1, 1)]);
    }

    #[test]
    fn an_inherited_time_only_shortens_what_the_election_has_given() {
        let start = Instant::now();
        let mut deadlines = Deadlines::default();
        let leases = [lease(1, 60), lease(2, 60), lease(3, 60), lease(4, 60)];
        deadlines.promote(Term(4), &leases, start, SECOND);
        deadlines.renew(&leases[1], start);
        deadlines.reconcile_one(&again(3, 60, 2), start);
        for (id, seconds) in [(1, 5), (1, 2), (2, 5), (3, 5), (4, 99), (9, 5)] {
            deadlines.inherit(id, start + seconds * SECOND);
        }
        assert_eq!(deadlines.due(start + 4 * SECOND, 10, RETRY), NONE);
        assert_eq!(deadlines.due(start + 59 * SECOND, 10, RETRY), [(1, 1)]);
        assert_eq!(deadlines.due(start + 61 * SECOND, 10, RETRY), [(2, 1), (3, 2), (4, 1)]);
    }

    #[test]
    fn a_moment_without_a_quorum_restarts_no_lease() {
        let start = Instant::now();
        let at = |seconds: u32| start + seconds * SECOND;
        let mut deadlines = Deadlines::default();
        let mut leases = [lease(1, 60), lease(2, 60), lease(3, 60), lease(4, 60)];
        deadlines.promote(Term(4), &leases, start, SECOND);
        deadlines.renew(&leases[1], at(10));
        let before = deadlines.demote();
        leases[2] = again(3, 60, 2);
        deadlines.promote(Term(4), &leases, at(32), SECOND);
        deadlines.resume(&before, 2 * SECOND, at(33));
        // The former leader has not seen the renewal.
        [1, 2].into_iter().for_each(|id| deadlines.inherit(id, at(40)));
        let ends = leases.map(|lease| deadlines.left(&lease, start).map(whole_seconds));
        assert_eq!(ends, [40, 72, 93, 63].map(Some));
    }

    #[test]
    fn one_scan_ends_a_bounded_number() {
        let start = Instant::now();
        let leases: Vec<GrantedLease> = (1..=1200).map(|id| lease(id, 1)).collect();
        let mut deadlines = Deadlines::default();
        deadlines.reconcile(&leases, start);
        let up = start + SECOND;
        let sizes: Vec<usize> = (0..4).map(|_| deadlines.due(up, SCAN_MAX, RETRY).len()).collect();
        assert_eq!(sizes, [500, 500, 200, 0]);
    }

    #[test]
    fn only_long_leases_are_recorded_and_never_with_less_than_they_have() {
        let start = Instant::now();
        let mut deadlines = Deadlines::default();
        deadlines.reconcile(&[lease(1, 300), lease(2, 4000)], start);
        let found = deadlines.start_checkpoints(start + SECOND / 2, CHECKPOINT_INTERVAL);
        assert_eq!(found, [LeaseCheckpoint { id: 2, remaining_ttl: 4000 }]);
        let found = deadlines.start_checkpoints(start + SECOND, CHECKPOINT_INTERVAL);
        assert_eq!(found, [LeaseCheckpoint { id: 2, remaining_ttl: 3999 }]);
    }

    #[test]
    fn a_renewal_must_reach_the_log_if_less_was_recorded() {
        let start = Instant::now();
        let mut deadlines = Deadlines::default();
        let short = lease(1, 300);
        let long = lease(2, 4000);
        deadlines.reconcile(&[short, long], start);
        deadlines.start_checkpoints(start, CHECKPOINT_INTERVAL);
        // The checkpoint has no grant number, so it may be applied to a lease that is granted later
        // with the same id.
        assert_eq!(deadlines.renew(&again(1, 4000, 2), start), DeadlineRenewal::StaleCheckpoint);
        deadlines.checkpoints_settled(Term(0));
        assert_eq!(deadlines.renew(&long, start), DeadlineRenewal::StaleCheckpoint);
        deadlines.checkpoint_cleared(&long);
        assert_eq!(deadlines.renew(&long, start), DeadlineRenewal::Renewed);
        assert_eq!(deadlines.renew(&again(1, 4000, 2), start), DeadlineRenewal::StaleCheckpoint);
        let row = LeaseRow { id: 3, ttl: 4000, remaining_ttl: 7 };
        let found = GrantedLease { row, grant: 1 };
        deadlines.promote(Term(5), &[found], start, SECOND);
        assert_eq!(
            deadlines.renew(&found, start),
            DeadlineRenewal::StaleCheckpoint,
            "by the leader before"
        );
    }

    #[test]
    fn the_longest_ttl_does_not_overflow() {
        let start = Instant::now();
        let mut deadlines = Deadlines::default();
        let long = lease(1, 9_000_000_000);
        let endless = lease(2, i64::MAX);
        deadlines.reconcile(&[long, endless], start);
        assert_eq!(deadlines.left(&long, start).map(whole_seconds), Some(9_000_000_000));
        assert!(deadlines.left(&endless, start) > Some(365 * 24 * 3600 * SECOND));
    }
}
