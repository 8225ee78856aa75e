use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::core::types::Peer;

fn membership(ids: &[u64]) -> Membership {
    let nodes: BTreeMap<u64, Peer> = ids.iter().map(|id| (*id, Peer::default())).collect();
    Membership::new(vec![ids.iter().copied().collect::<BTreeSet<u64>>()], nodes)
        .expect("every voter has a node")
}

#[test]
fn local_reads_need_sole_vote_leadership_and_an_entry_of_the_term() {
    let progress =
        Progress::new(MemberId(7), Term(1), LogId { term: 1, index: 5 }, LogId::default());
    assert_eq!(progress.sole_voter_read_index(), None);
    progress.set_membership(6, &membership(&[7]));
    progress.set_vote(&Vote::new(2, 7));
    assert_eq!(progress.sole_voter_read_index(), None, "a candidate does not lead");
    progress.set_vote(&Vote::new_committed(2, 7));
    assert_eq!(progress.sole_voter_read_index(), None, "nothing of term 2 is applied");
    progress.set_applied(LogId { term: 2, index: 6 });
    assert_eq!(progress.sole_voter_read_index(), Some(6));
    progress.set_membership(6, &membership(&[7, 8]));
    assert_eq!(progress.sole_voter_read_index(), None, "another voter may lead");
    progress.set_membership(6, &membership(&[7]));
    assert_eq!(progress.sole_voter_read_index(), Some(6));
    progress.set_vote(&Vote::new_committed(3, 8));
    assert_eq!(progress.sole_voter_read_index(), None, "deposed");
}

#[test]
fn a_sole_voter_reads_what_others_may_have_acknowledged() {
    let progress =
        Progress::new(MemberId(7), Term(1), LogId { term: 1, index: 5 }, LogId::default());
    progress.set_membership(6, &membership(&[7]));
    progress.set_vote(&Vote::new_committed(2, 7));
    progress.set_applied(LogId { term: 2, index: 6 });
    // A joining member learns that entry 7 is committed and applies it before this leader does.
    progress.set_committed(7);
    assert_eq!(progress.sole_voter_read_index(), Some(7));
}

#[test]
fn a_member_is_behind_until_it_has_applied_what_it_found() {
    let at = |term, index| LogId { term, index };
    let progress = Progress::new(MemberId(7), Term(3), at(2, 5), at(2, 9));
    assert!(progress.is_behind());
    progress.set_applied(at(2, 8));
    assert!(progress.is_behind());
    progress.set_applied(at(2, 9));
    assert!(!progress.is_behind());
    // The last entries of this member's log were never committed, and the other members continued
    // without them.
    let progress = Progress::new(MemberId(7), Term(3), at(2, 5), at(3, 90));
    progress.set_applied(at(4, 6));
    assert!(!progress.is_behind());
}

#[test]
fn a_quorum_lasts_for_two_round_trips_more_up_to_an_election_timeout() {
    let progress = Progress::new(MemberId(7), Term(1), LogId::default(), LogId::default());
    let second = Duration::from_secs(1);
    for (round_trip, timeout) in [(0, 10), (3, 16), (1, 16), (9, 20)] {
        progress.note_round_trip(round_trip * second);
        assert_eq!(progress.quorum_timeout(10 * second), timeout * second);
    }
}

#[test]
fn each_set_of_voters_must_agree() {
    let sets = [BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4])];
    let voters = Voters(sets.as_slice().into());
    assert_eq!(voters.ids(), BTreeSet::from([1, 2, 3, 4]));
    for (who, agreed) in
        [(&[1_u64, 2][..], false), (&[3, 4], false), (&[1, 3, 4], true), (&[1, 2, 3], false)]
    {
        assert_eq!(voters.have_quorum(|id| who.contains(&id)), agreed, "{who:?}");
    }
}

#[test]
fn a_leader_asks_the_voters_of_the_newest_membership() {
    let progress =
        Progress::new(MemberId(7), Term(1), LogId { term: 1, index: 5 }, LogId::default());
    progress.set_last_index(8);
    progress.set_vote(&Vote::new_committed(2, 7));
    progress.set_membership(6, &membership(&[7, 8, 9]));
    progress.set_last_index(20);
    let leading = progress.leadership().expect("it leads");
    assert_eq!(leading.committed, 8, "an earlier leader may have committed all it had");
    progress.set_applied(LogId { term: 2, index: 9 });
    let leading = progress.leadership().expect("it leads");
    assert_eq!((leading.term, leading.committed), (2, 9));
    assert_eq!(leading.voters.ids(), BTreeSet::from([7, 8, 9]));

    progress.set_membership(5, &membership(&[7]));
    let leading = progress.leadership().expect("it leads");
    assert_eq!(leading.voters.ids(), BTreeSet::from([7, 8, 9]), "an older one was learned late");
    progress.set_membership(8, &membership(&[7]));
    progress.forget_membership(8);
    assert!(progress.knows_voters() && progress.is_sole_voter());
    progress.forget_membership(7);
    assert!(!progress.knows_voters() && !progress.is_sole_voter(), "its entry is gone");
    assert_eq!(progress.leadership(), None);
    progress.set_membership(6, &membership(&[7, 8]));
    assert!(progress.leadership().is_some());

    assert_eq!(progress.voted_term(), 2);
    progress.set_vote(&Vote::new(3, 8));
    assert_eq!((progress.voted_term(), progress.leading_term()), (3, 0));
    assert_eq!(progress.leadership(), None, "deposed");
}
