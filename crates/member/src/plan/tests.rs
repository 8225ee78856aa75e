//! Tests the start plan with every combination of facts and flags.

use std::collections::BTreeSet;

use super::facts::Answers;
use super::*;

const BOOLS: [bool; 2] = [false, true];

/// Lists the variants of an enum, and does not compile if one is missing.
macro_rules! all {
    ($($variant:path),+) => {{
        let all = [$($variant),+];
        match all[0] { $($variant)|+ => all }
    }};
}

fn all_flags() -> impl Iterator<Item = Flags> {
    (0..32).map(|bits: u8| {
        let [force_new_cluster, is_restart, auto_heal, is_existing, wants_window] =
            std::array::from_fn(|bit| bits >> bit & 1 == 1);
        Flags { force_new_cluster, is_restart, auto_heal, is_existing, wants_window }
    })
}

fn all_empty() -> Vec<Own> {
    let mut answers = vec![None];
    for cluster in
        all![Cluster::Unknown, Cluster::None, Cluster::Omits, Cluster::Awaits, Cluster::HasServed]
    {
        for id in all![Id::Unseen, Id::Awaited, Id::HasServed, Id::Removed] {
            answers.extend(BOOLS.map(|fits_flags| Some(Answers { cluster, id, fits_flags })));
        }
    }
    let mut all = Vec::new();
    for answers in answers {
        for is_fenced in BOOLS {
            all.extend(
                BOOLS.map(|is_healing| Own::Empty(Empty { answers, is_fenced, is_healing })),
            );
        }
    }
    all
}

fn all_members() -> Vec<Own> {
    let mut states = vec![State::Unknown, State::Absent, State::Damaged(None)];
    for at in all![Position::BeforeLog, Position::InLog, Position::Installed, Position::AfterLog] {
        states.extend([State::Sound(at), State::Damaged(Some(at))]);
    }
    let mut logs = vec![Log::Unknown, Log::Lost, Log::Whole, Log::Purged];
    logs.extend([None, Some(false), Some(true)].map(Log::Empty));
    let fences = all![Fence::Outdated, Fence::Diverged].map(Some);
    let mut all = Vec::new();
    for (&state, &log) in states.iter().flat_map(|state| logs.iter().map(move |log| (state, log))) {
        for fence in fences.into_iter().chain([None]) {
            for others in all![Others::None, Others::MayGive, Others::Refuse, Others::GaveTooOften]
            {
                all.extend((0..8).map(|bits: u8| {
                    let [has_identity, is_fetched, is_recovering] =
                        std::array::from_fn(|bit| bits >> bit & 1 == 1);
                    let member = Member {
                        has_identity,
                        fence,
                        log,
                        state,
                        is_fetched,
                        is_recovering,
                        others,
                    };
                    Own::Member(member)
                }));
            }
        }
    }
    all
}

fn for_all(mut check: impl FnMut(Facts, Plan)) {
    let owns = [vec![Own::Unknown], all_empty(), all_members()].concat();
    for etcd in all![
        Etcd::Unknown,
        Etcd::Moving,
        Etcd::None,
        Etcd::Remains,
        Etcd::Newest,
        Etcd::Stray,
        Etcd::Window,
        Etcd::BrokenWindow,
        Etcd::Ended
    ] {
        for flags in all_flags() {
            for &own in &owns {
                let facts = Facts { flags, etcd, own };
                check(facts, plan(&facts));
            }
        }
    }
}

fn member(facts: Facts) -> Option<Member> {
    if let Own::Member(member) = facts.own { Some(member) } else { None }
}

/// Whether log and state together have all that the member has acknowledged.
fn is_whole(member: Member) -> bool {
    let has_log = matches!(member.log, Log::Empty(_) | Log::Whole | Log::Purged);
    let has_rest = match member.state {
        State::Sound(at) => matches!(at, Position::InLog | Position::Installed),
        State::Absent => member.log != Log::Purged,
        State::Unknown | State::Damaged(_) => false,
    };
    member.has_identity && has_log && has_rest
}

#[test]
fn unknown_is_never_taken_for_absent() {
    for_all(|facts, plan| {
        // etcd's newer log supersedes Kelson's, whatever that has.
        let is_unknown = facts.etcd == Etcd::Unknown
            || facts.own == Own::Unknown
            || member(facts).is_some_and(|it| {
                it.state == State::Unknown || it.log == Log::Unknown && facts.etcd != Etcd::Newest
            });
        let refuses = matches!(plan, Plan::Refuse(Refusal::Unknown | Refusal::StrayDatabase));
        assert!(!is_unknown || refuses || plan == Plan::FinishMove, "{facts:?}: {plan:?}");
        assert_eq!(plan == Plan::FinishMove, facts.etcd == Etcd::Moving, "{facts:?}");
    });
}

#[test]
fn no_plan_gives_up_the_last_sound_copy() {
    for_all(|facts, plan| {
        let member = member(facts);
        let is_safe = match plan {
            Plan::TakeOver { .. } => facts.etcd == Etcd::Newest,
            // It removes a fetched state, and etcd's files sooner or later.
            Plan::Serve { .. } => {
                member
                    .is_some_and(|it| is_whole(it) && !(it.is_fetched && it.state == State::Absent))
                    && !matches!(facts.etcd, Etcd::Newest | Etcd::Stray)
            }
            Plan::Found | Plan::Join => {
                member.is_none() && matches!(facts.etcd, Etcd::None | Etcd::Remains)
            }
            Plan::Heal(Loss::Files) => facts.etcd != Etcd::Window && !member.is_some_and(is_whole),
            Plan::Heal(_) => !matches!(facts.etcd, Etcd::Newest | Etcd::Stray),
            // A transfer begins by removing what the last one has left.
            Plan::Fetch => member.is_some_and(|it| !is_whole(it) && !it.is_fetched),
            Plan::Rebuild => member.is_some_and(|it| !is_whole(it) && it.log != Log::Purged),
            Plan::PlaceFetched => member.is_some_and(|it| it.is_fetched),
            Plan::Refuse(Refusal::Lost(Loss::Files, way)) => {
                (way == Way::OldBinary) == (facts.etcd == Etcd::Window)
            }
            Plan::FinishMove | Plan::Ask | Plan::Wait | Plan::Refuse(_) => true,
        };
        assert!(is_safe, "{facts:?}: {plan:?}");
    });
}

#[test]
fn no_member_votes_with_less_log_than_it_has_acknowledged() {
    for_all(|facts, plan| {
        let keeps_its_id = matches!(
            plan,
            Plan::Serve { forces: false, .. } | Plan::Rebuild | Plan::Fetch | Plan::PlaceFetched
        );
        let is_safe = match facts.own {
            Own::Member(it) if keeps_its_id => {
                let at = |at| it.state == State::Sound(at) || it.state == State::Damaged(Some(at));
                let will_force = facts.flags.force_new_cluster && !facts.flags.is_restart;
                let is_unasked = matches!(it.log, Log::Empty(None | Some(true)));
                it.has_identity
                    && it.log != Log::Lost
                    && !at(Position::AfterLog)
                    && (it.fence.is_none() || will_force)
                    && !(plan == Plan::Rebuild && at(Position::Installed))
                    && !(matches!(plan, Plan::Serve { .. }) && is_unasked)
            }
            Own::Empty(Empty { answers, is_fenced, .. }) => match plan {
                Plan::Found => {
                    !is_fenced
                        && answers.is_some_and(|it| {
                            it.id == Id::Unseen
                                || it.id == Id::Awaited && it.cluster != Cluster::Awaits
                        })
                }
                Plan::Join => !is_fenced && answers.is_some_and(|it| it.cluster == Cluster::Awaits),
                _ => !keeps_its_id,
            },
            _ => !keeps_its_id,
        };
        assert!(is_safe, "{facts:?}: {plan:?}");
    });
}

#[test]
fn an_order_counts_once_and_silence_founds_nothing() {
    for_all(|facts, plan| {
        let flags = facts.flags;
        if flags.is_restart {
            let flags = Flags { force_new_cluster: false, ..flags };
            assert_eq!(plan, super::plan(&Facts { flags, ..facts }), "{facts:?}");
        }
        let is_right = match (plan, facts.own) {
            (Plan::Serve { forces, .. } | Plan::TakeOver { forces, .. }, _) => {
                forces == (flags.force_new_cluster && !flags.is_restart)
            }
            (Plan::Found, Own::Empty(Empty { answers: Some(answers), .. })) => {
                let may_found = !flags.is_existing && !flags.is_restart && facts.etcd == Etcd::None;
                may_found && (!flags.auto_heal || answers.cluster == Cluster::None)
            }
            (Plan::Heal(_) | Plan::Wait, _) => flags.auto_heal,
            _ => plan != Plan::Found,
        };
        assert!(is_right, "{facts:?}: {plan:?}");
    });
}

/// The rules above would also hold for a function that refuses everything.
#[test]
fn a_member_that_can_serve_does() {
    let mut plans = BTreeSet::new();
    for_all(|facts, plan| {
        let may_serve =
            matches!(facts.etcd, Etcd::None | Etcd::Window | Etcd::BrokenWindow | Etcd::Ended);
        let is_sound = member(facts).is_some_and(|it| {
            let is_plain = it.fence.is_none() && !it.is_recovering && !it.is_fetched;
            is_whole(it) && is_plain && !matches!(it.log, Log::Empty(_))
        });
        assert!(
            !(may_serve && is_sound) || matches!(plan, Plan::Serve { .. }),
            "{facts:?}: {plan:?}"
        );
        if let Own::Empty(Empty { answers: Some(answers), is_fenced: false, .. }) = facts.own
            && facts.etcd == Etcd::None
            && facts.flags.auto_heal
            && !facts.flags.force_new_cluster
        {
            assert_eq!(plan == Plan::Join, answers.cluster == Cluster::Awaits, "{facts:?}");
        }
        plans.insert(match plan {
            Plan::FinishMove => 0,
            Plan::TakeOver { .. } => 1,
            Plan::Ask => 2,
            Plan::Wait => 3,
            Plan::Found => 4,
            Plan::Join => 5,
            Plan::Heal(_) => 6,
            Plan::Rebuild => 7,
            Plan::Fetch => 8,
            Plan::PlaceFetched => 9,
            Plan::Serve { .. } => 10,
            Plan::Refuse(_) => 11,
        });
    });
    assert_eq!(plans.len(), 12);
}
