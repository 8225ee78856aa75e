//! Keeps repeated crashes of leaders from restarting a lease for ever.
//!
//! The times of a crashed leader are lost, so its successor must take each lease for just renewed. If that
//! happens for the second time within the TTL of a lease, the leader records in checkpoints for how long
//! nobody has renewed it, and later leaders count on from there.
//!
//! The count begins at one and a half TTLs, and no leader gives more than the TTL. So the first third shortens
//! nothing, and a client that renews in time never waits for the log.

use std::time::Duration;

use kelson_api::etcdserverpb::LeaseCheckpoint;
use kelson_storage::GrantedLease;

use super::deadlines::{Countdown, Deadlines, whole_seconds};

/// etcd imports no lease with more. Unit: seconds.
const SECONDS_MAX: i64 = 9_000_000_000;

/// What a round of checkpoints does to the running countdowns.
#[derive(Clone, Copy)]
pub(super) enum Round {
    /// It only clears those of renewed leases.
    Clear,
    /// It counts them down by the time since the election.
    Count(Duration),
    /// It ends them, because an etcd would keep the short time after a renewal.
    End,
}

impl Deadlines {
    /// Call it after [`Deadlines::promote`]. `since_restart` is the time for which the leases have run
    /// since the election before. Returns whether a countdown runs.
    pub(super) fn begin_countdowns(
        &mut self,
        leases: &[GrantedLease],
        since_restart: Duration,
    ) -> bool {
        let mut has_begun = false;
        for GrantedLease { row, .. } in leases {
            let is_resumed = row.remaining_ttl > 0;
            let is_repeated = whole_seconds(since_restart) < row.ttl;
            if (is_resumed || is_repeated)
                && self.may_expire(row.id)
                && let Some(deadline) = self.leases.get_mut(&row.id)
            {
                let whole = row.ttl.saturating_add(row.ttl / 2).min(SECONDS_MAX);
                let seconds = if is_resumed { row.remaining_ttl } else { whole };
                deadline.countdown = Some(Countdown { seconds, is_resumed });
                has_begun = true;
            }
        }
        has_begun
    }

    /// The checkpoints of a round, which may be applied until [`Deadlines::countdowns_settled`].
    pub(super) fn start_round(
        &mut self,
        round: Round,
        lease_of: impl Fn(i64) -> Option<GrantedLease>,
    ) -> Vec<LeaseCheckpoint> {
        let clear = |id| LeaseCheckpoint { id, remaining_ttl: 0 };
        let mut checkpoints = Vec::from_iter(self.stale_countdowns.drain().map(clear));
        if let Round::Clear = round {
            return checkpoints;
        }
        for (id, deadline) in &mut self.leases {
            let Some(Countdown { seconds, .. }) = deadline.countdown else { continue };
            let Round::Count(elapsed) = round else {
                deadline.countdown = None;
                checkpoints.push(clear(*id));
                continue;
            };
            let Some(lease) = lease_of(*id).filter(|it| it.grant == deadline.grant) else {
                continue;
            };
            // The next leader adds its own grace, so this is never less than the lease has.
            let remaining_ttl = seconds.saturating_sub(whole_seconds(elapsed)).max(1);
            deadline.has_checkpoint |= remaining_ttl < lease.row.ttl;
            self.open_proposals.countdowns.insert(*id, remaining_ttl);
            checkpoints.push(LeaseCheckpoint { id: *id, remaining_ttl });
        }
        checkpoints
    }

    /// No countdown that was proposed in this term can be applied any more.
    pub(super) fn countdowns_settled(&mut self, term: kelson_raft::Term) {
        if self.open_proposals.term == term {
            self.open_proposals.countdowns = Default::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use kelson_raft::Term;
    use kelson_storage::LeaseRow;
    use tokio::time::Instant;

    use super::super::deadlines::DeadlineRenewal;
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const GRACE: Duration = Duration::from_millis(1400);
    const TTL: i64 = 60;

    fn lease(remaining_ttl: i64) -> GrantedLease {
        GrantedLease { row: LeaseRow { id: 1, ttl: TTL, remaining_ttl }, grant: 1 }
    }

    fn elected(lease: GrantedLease, now: Instant, since_restart: u32) -> Deadlines {
        let mut deadlines = Deadlines::default();
        deadlines.promote(Term(2), &[lease], now, GRACE);
        deadlines.begin_countdowns(&[lease], since_restart * SECOND);
        deadlines
    }

    fn round(deadlines: &mut Deadlines, round: Round, lease: GrantedLease) -> Vec<i64> {
        let checkpoints = deadlines.start_round(round, |_| Some(lease));
        checkpoints.iter().map(|checkpoint| checkpoint.remaining_ttl).collect()
    }

    #[test]
    fn leaders_that_crash_one_after_the_other_end_a_lease_but_never_early() {
        for tenure in [3, 5, 17, 59] {
            let granted = Instant::now();
            let mut now = granted;
            let mut recorded = lease(0);
            loop {
                let mut deadlines = elected(recorded, now, tenure);
                let left = deadlines.left(&recorded, now).expect("it is known");
                assert!(now + left >= granted + TTL as u32 * SECOND, "tenures of {tenure} s");
                if left <= tenure * SECOND {
                    break;
                }
                let last_round = Round::Count((1 << tenure.ilog2()) * SECOND);
                recorded = lease(round(&mut deadlines, last_round, recorded)[0]);
                now += tenure * SECOND;
                assert!(now < granted + 3 * TTL as u32 * SECOND, "tenures of {tenure} s");
            }
        }
    }

    #[test]
    fn only_a_renewal_that_a_countdown_would_undo_waits_for_the_log() {
        let now = Instant::now();
        let mut deadlines = elected(lease(0), now, 10);
        assert_eq!(round(&mut deadlines, Round::Count(30 * SECOND), lease(0)), [TTL]);
        assert_eq!(deadlines.renew(&lease(0), now), DeadlineRenewal::Renewed);
        assert_eq!(round(&mut deadlines, Round::Count(32 * SECOND), lease(TTL)), [0]);

        let mut deadlines = elected(lease(TTL), now, 999);
        assert_eq!(round(&mut deadlines, Round::Count(SECOND), lease(TTL)), [TTL - 1]);
        assert_eq!(deadlines.renew(&lease(TTL), now), DeadlineRenewal::StaleCheckpoint);
        // The checkpoint names no grant, so it may be applied to the next lease with this id.
        let next = GrantedLease { grant: 2, ..lease(0) };
        assert_eq!(deadlines.renew(&next, now), DeadlineRenewal::StaleCheckpoint);
    }

    #[test]
    fn a_single_election_or_a_hand_over_writes_nothing() {
        let now = Instant::now();
        let mut deadlines = elected(lease(0), now, TTL as u32);
        assert_eq!(round(&mut deadlines, Round::Count(SECOND), lease(0)), [0; 0]);
        let mut deadlines = elected(lease(0), now, 1);
        deadlines.inherit(1, now + 20 * SECOND);
        assert_eq!(round(&mut deadlines, Round::Count(SECOND), lease(0)), [0; 0]);
    }

    #[test]
    fn no_countdown_stays_for_an_etcd() {
        let mut deadlines = elected(lease(7), Instant::now(), 1);
        assert_eq!(round(&mut deadlines, Round::End, lease(7)), [0]);
        assert_eq!(round(&mut deadlines, Round::Count(SECOND), lease(0)), [0; 0]);
    }
}
