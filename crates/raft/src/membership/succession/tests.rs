use std::time::{Duration, Instant};

use super::policy::{Evidence, Move, Policy, Reason, Voter};

const TICK: Duration = Duration::from_millis(250);

/// Member 1 leads a healthy cluster. Each tick adds ten entries, which all others acknowledge.
struct Leader {
    policy: Policy,
    evidence: Evidence,
    now: Instant,
    /// The voters that acknowledge no new entries.
    lagging: Vec<u64>,
}

impl Leader {
    fn of(voters: u64) -> Self {
        let others = (2..=voters).map(|id| Voter {
            id,
            answers: true,
            matched: 0,
            complains: false,
            calls: true,
            avoids: false,
            is_stalled: false,
            has_space: true,
        });
        let evidence = Evidence {
            term: 1,
            is_leader: true,
            voters: voters as usize,
            others: others.collect(),
            ..Evidence::default()
        };
        let policy = Policy::new(Duration::from_secs(1));
        Self { policy, evidence, now: Instant::now(), lagging: Vec::new() }
    }

    fn voter(&mut self, id: u64) -> &mut Voter {
        &mut self.evidence.others[id as usize - 2]
    }

    fn all(&mut self, change: impl Fn(&mut Voter)) {
        self.evidence.others.iter_mut().for_each(change);
    }

    /// Advances the time by `seconds`, and returns the transfers that the policy decides on, each
    /// with the second in which it was decided. None of the transfers succeeds.
    fn moves(&mut self, seconds: u32) -> Vec<(u32, Move)> {
        let mut moves = Vec::new();
        for tick in 0..4 * seconds {
            self.now += TICK;
            let Evidence { last_index, committed, others, voters, .. } = &mut self.evidence;
            *last_index += 10;
            for voter in others.iter_mut().filter(|voter| !self.lagging.contains(&voter.id)) {
                voter.matched = *last_index;
            }
            if 2 * (*voters - self.lagging.len()) > *voters {
                *committed = *last_index;
            }
            moves.extend(self.policy.decide(&self.evidence, self.now).map(|it| (tick / 4, it)));
        }
        moves
    }

    fn first_move(&mut self, seconds: u32) -> Option<(Reason, Vec<u64>)> {
        self.moves(seconds).into_iter().next().map(|(_, it)| (it.reason, it.targets))
    }
}

#[test]
fn a_leader_that_stops_asks_every_voter_that_answers_and_the_best_first() {
    let mut leader = Leader::of(5);
    assert_eq!(leader.first_move(600), None, "it is healthy");
    leader.voter(2).avoids = true;
    leader.voter(5).answers = false;
    leader.lagging = vec![3];
    leader.evidence.is_stopping = true;
    assert_eq!(leader.first_move(1), Some((Reason::Stop, vec![4, 3, 2])));
}

#[test]
fn a_stalled_leader_leaves_only_if_a_quorum_of_others_keeps_up() {
    let stalled = |change: fn(&mut Leader)| {
        let mut leader = Leader::of(3);
        leader.evidence.is_stuck = true;
        change(&mut leader);
        leader.first_move(60)
    };
    assert_eq!(stalled(|_| {}), Some((Reason::StalledDisk, vec![2, 3])));
    assert_eq!(stalled(|it| it.lagging = vec![2, 3]), None, "all are as slow");
    assert_eq!(stalled(|it| it.lagging = vec![3]), None, "one cannot commit alone");
    assert_eq!(stalled(|it| it.voter(3).is_stalled = true), None);
    assert_eq!(stalled(|it| it.voter(3).answers = false), None);
    assert_eq!(stalled(|it| it.voter(2).avoids = true), Some((Reason::StalledDisk, vec![3, 2])));
}

#[test]
fn a_full_leader_leaves_only_for_a_voter_with_space() {
    let mut leader = Leader::of(3);
    leader.evidence.is_full = true;
    leader.all(|voter| voter.has_space = false);
    assert_eq!(leader.first_move(60), None);
    leader.voter(3).has_space = true;
    leader.voter(3).avoids = true;
    assert_eq!(leader.first_move(1), Some((Reason::FullDisk, vec![3])));
}

#[test]
fn a_leader_that_is_not_called_leaves_only_if_the_silent_can_do_without_it() {
    for (voters, silent, leaves) in
        [(3, 2, true), (3, 1, false), (2, 1, false), (1, 0, false), (5, 3, true), (5, 2, false)]
    {
        let mut leader = Leader::of(voters);
        leader.all(|voter| voter.calls = voter.id > 1 + silent);
        assert_eq!(leader.first_move(3), None, "they have had no time to call");
        leader.now += Duration::from_secs(10);
        assert_eq!(leader.first_move(3), None, "it was suspended");
        assert_eq!(leader.first_move(3).is_some(), leaves, "{silent} of {voters}");
    }
}

#[test]
fn a_slow_leader_leaves_only_for_a_prompt_member_of_a_complaining_majority() {
    let slow = |change: fn(&mut Leader)| {
        let mut leader = Leader::of(3);
        leader.all(|voter| voter.complains = true);
        change(&mut leader);
        leader.first_move(60)
    };
    assert_eq!(slow(|it| it.lagging = vec![2]), Some((Reason::Slow, vec![3])));
    assert_eq!(slow(|it| it.lagging = vec![2, 3]), None);
    assert_eq!(slow(|it| it.voter(2).complains = false), None);
    assert_eq!(slow(|it| it.all(|voter| voter.avoids = true)), None);
}

#[test]
fn slowness_that_follows_the_role_moves_leadership_once() {
    let mut member = Leader::of(3);
    member.evidence.is_leader = false;
    member.evidence.complains = true;
    assert_eq!(member.first_move(5), None);
    member.evidence.is_leader = true;
    assert_eq!(member.first_move(70), None);
    member.all(|voter| voter.complains = true);
    assert_eq!(member.first_move(3600), None, "the move has not helped");
    member.all(|voter| voter.complains = false);
    assert_eq!(member.first_move(121), None);
    member.all(|voter| voter.complains = true);
    assert_eq!(member.first_move(1), Some((Reason::Slow, vec![2, 3])), "this is a new case");
}

#[test]
fn a_move_that_fails_is_repeated_ever_more_rarely_and_with_another_target() {
    let mut leader = Leader::of(3);
    leader.evidence.avoids = true;
    let moves = leader.moves(1200);
    let seconds = Vec::from_iter(moves.iter().map(|(second, _)| *second));
    assert_eq!(seconds, [2, 6, 14, 30, 62, 126, 254, 510, 810, 1110]);
    assert!(moves.windows(2).all(|pair| pair[0].1.targets[0] != pair[1].1.targets[0]));
    leader.evidence.is_stuck = true;
    assert_eq!(leader.first_move(1).map(|it| it.0), Some(Reason::StalledDisk), "it does not wait");
}

#[test]
fn a_leader_that_avoids_the_role_keeps_it_among_its_like() {
    let mut leader = Leader::of(3);
    leader.evidence.avoids = true;
    leader.voter(2).avoids = true;
    leader.lagging = vec![3];
    assert_eq!(leader.first_move(60), None);
    leader.lagging.clear();
    assert_eq!(leader.first_move(1), Some((Reason::Avoids, vec![3])));
}

#[test]
fn only_an_open_change_that_stands_still_ends_a_leadership() {
    let mut leader = Leader::of(3);
    for applied in 0..10 {
        leader.evidence.open_change = Some(applied);
        assert_eq!(leader.first_move(3), None);
    }
    assert_eq!(leader.first_move(2), Some((Reason::OpenChange, vec![2, 3])));
}
