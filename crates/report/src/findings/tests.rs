//! Tests each finding with a synthetic report that triggers it.

use super::*;
use crate::model::{Backups, Cut, Event, Member, Prefix, Requests, Sample};

/// The codes for three healthy members after a change of the report and of the leader.
fn codes(change: impl FnOnce(&mut Report, &mut State)) -> String {
    Vec::from_iter(findings(change).into_iter().map(|finding| finding.code)).join(" ")
}

fn findings(change: impl FnOnce(&mut Report, &mut State)) -> Vec<Finding> {
    let ids = ["a", "b", "c"].map(str::to_owned);
    let round_trips_ms = ids.clone().map(|id| (id, 1.0)).into();
    let state = State { has_leader: true, quota_bytes: 100, round_trips_ms, ..State::default() };
    let members = ids.map(|id| Member {
        name: id.clone(),
        id,
        state: Some(state.clone()),
        ..Member::default()
    });
    let mut report = Report { members: members.into(), ..Report::default() };
    let mut leader = State { is_leader: true, ..state };
    change(&mut report, &mut leader);
    report.members[0].state = Some(leader);
    find(&report)
}

#[test]
fn a_database_above_its_quota_is_not_near_it() {
    let title = |bytes| findings(|_, leader| leader.database_bytes = bytes).remove(0).title;
    assert!(
        title(99).ends_with("is near its quota") && title(120).ends_with("has reached its quota")
    );
}

#[test]
fn the_advice_for_a_full_database_frees_space_in_a_running_cluster() {
    let found = findings(|report, leader| {
        leader.database_bytes = 120;
        report.alarms.push(("NOSPACE".to_owned(), "a".to_owned()));
    });
    let fix = |code| &found.iter().find(|it| it.code == code).expect("a finding").fix;
    // `kelson defrag` takes the directory of a stopped member.
    assert!(fix("alarm").contains("`kelson ctl defrag --cluster`"), "{}", fix("alarm"));
    // A compaction to the present revision keeps the values that are deleted later.
    assert!(fix("quota").ends_with("a revision after the deletion."), "{}", fix("quota"));
}

#[test]
fn nospace_names_its_member_and_the_room_that_it_has() {
    let found = findings(|report, leader| {
        report.members[0].name = "m1".to_owned();
        report.alarms.push(("NOSPACE".to_owned(), "a".to_owned()));
        leader.database_bytes = 7;
        leader.disk_free_bytes = Some(30);
    });
    assert_eq!(found[0].title, "Member m1 has the alarm NOSPACE");
    assert!(
        found[0].evidence.ends_with("has 7 B of a quota of 100 B, and its disk has 30 B free.")
    );
}

#[test]
fn nospace_is_disarmed_only_if_that_ends_no_other_alarm() {
    let advises_disarm = |id: &str, other: &str| {
        let found = findings(|report, _| {
            report.members[1].state = None;
            let alarms = [("NOSPACE", id), (other, "c")];
            report.alarms = alarms.map(|(alarm, id)| (alarm.to_owned(), id.to_owned())).into();
        });
        let fix = &found.iter().find(|it| it.title.contains("NOSPACE")).expect("a finding").fix;
        assert!(fix.starts_with("If ") && fix.contains("delete keys"), "{fix}");
        fix.contains("alarm disarm")
    };
    for id in ["a", "b", "restored"] {
        assert_eq!(["NOSPACE", "CORRUPT"].map(|other| advises_disarm(id, other)), [true, false]);
    }
}

#[test]
fn a_member_that_only_calls_has_its_direction_named() {
    let found = findings(|report, leader| {
        report.members[1].state = None;
        leader.only_calling.push("b".to_owned());
    });
    assert_eq!(found[0].title, "Connections to b are blocked");
    assert_eq!(found[0].evidence, "b reaches a, but a cannot connect to b.");
}

#[test]
fn a_member_that_has_not_started_is_urgent_only_as_a_voter() {
    let found = |is_learner| {
        let id = "d".to_owned();
        let added = Member { id, is_learner, is_unstarted: true, ..Member::default() };
        let Finding { title, is_urgent, .. } =
            findings(|report, _| report.members.push(added)).remove(0);
        (title, is_urgent)
    };
    assert_eq!(found(true), ("Learner d has not started yet".to_owned(), false));
    assert_eq!(found(false), ("Voter d has not started yet".to_owned(), true));
}

#[test]
fn each_problem_is_found_by_itself() {
    assert_eq!(codes(|_, _| {}), "");
    assert_eq!(codes(|report, _| report.members.truncate(2)), "membership");
    assert_eq!(codes(|report, _| report.members[1].state = None), "member-down");
    assert_eq!(codes(|report, _| report.members[1].clock_offset_ms = -5000), "clock");
    assert_eq!(codes(|_, leader| leader.round_trips_ms.retain(|id, _| id != "b")), "lonely-member");
    assert_eq!(codes(|_, leader| leader.version.push('2')), "versions");
    assert_eq!(codes(|_, leader| leader.database_bytes = 80), "quota");
}

#[test]
fn each_problem_of_backups_is_found_by_itself() {
    let of_leader = |own: Backups| {
        codes(|report, leader| {
            let others = report.members.iter_mut().flat_map(|member| &mut member.state);
            let usual = Backups {
                flags: [("--backup-keep".to_owned(), "24".to_owned())].into(),
                ..Backups::default()
            };
            others.for_each(|state| state.backups = Some(usual.clone()));
            leader.backups = Some(Backups { on_duty: true, ..own });
        })
    };
    let aged = |age| Backups {
        interval_seconds: 10,
        age_seconds: Some(age),
        failures: 1,
        ..Backups::default()
    };
    let text = || Some("a text".to_owned());
    let flags = [("--backup-keep".to_owned(), "1".to_owned())].into();
    for (own, code) in [
        (aged(30), ""),
        (aged(31), "old-backup"),
        (Backups { failing_seconds: Some(20), ..Backups::default() }, "backup-failure"),
        (Backups { gaps: 1, ..Backups::default() }, "backup-gap"),
        (Backups { unshared: text(), ..Backups::default() }, "backup-repository"),
        (Backups { held_retention: text(), ..Backups::default() }, "backup-retention"),
        (Backups { flags, ..Backups::default() }, "backup-flags"),
    ] {
        assert_eq!(of_leader(own), code);
    }
    assert_eq!(codes(|_, leader| leader.backups = Some(Backups::default())), "backup-flags");
}

#[test]
fn slow_syncs_are_not_blamed_on_the_disk_of_a_member_that_its_limit_stops() {
    let found = |sync_ms, processor_stops| {
        let history = vec![Sample { processor_stops, ..Sample::default() }; 9];
        codes(|_, leader| (leader.sync_ms, leader.history) = (sync_ms, history))
    };
    assert_eq!(
        [found(74.0, 10), found(74.0, 1), found(2.0, 10)],
        ["processor-limit", "slow-disk", ""]
    );
}

#[test]
fn a_refusal_counts_only_from_a_member_that_answers() {
    let found = |answers: bool| {
        codes(|report, leader| {
            leader.refused_by.insert("b".to_owned(), "cluster ID mismatch".to_owned());
            report.members[1].state.take_if(|_| !answers);
        })
    };
    assert_eq!([found(true), found(false)], ["refused", "member-down"]);
}

#[test]
fn ordinary_load_is_no_finding() {
    let cuts = |ago: [u64; 3]| {
        ago.map(|seconds_ago| Cut { seconds_ago, idle_seconds: 60, ..Cut::default() }).into()
    };
    assert_eq!(codes(|_, leader| leader.load.cuts = cuts([5, 5, 6])), "");
    assert_eq!(codes(|_, leader| leader.load.cuts = cuts([5, 65, 125])), "idle-cut");
    let busy = |times: u64, new_keys_per_second| {
        codes(|report, leader| {
            let keys = Prefix {
                bytes: 1 << 30,
                writes_per_second: 500.0,
                new_keys_per_second,
                new_bytes_per_second: new_keys_per_second / 1000.0,
                ..Prefix::default()
            };
            report.fill.kinds = vec![keys.clone()];
            report.fill.busiest = vec![keys];
            let method = "List".to_owned();
            leader.load.requests.push(Requests {
                method,
                recent_calls: 1000,
                recent_bytes: times << 30,
                ..Requests::default()
            });
        })
    };
    assert_eq!(busy(1, 0.0), "", "a list in pages, beside updates");
    assert_eq!(busy(6, 400.0), "write-flood list-loop");
}

/// Kubernetes gives many events one lease, so they expire at once.
#[test]
fn events_that_expire_are_no_flood() {
    let events = |new_keys_per_second| {
        codes(|report, _| {
            let keys = Prefix {
                prefix: "/registry/events/default/".to_owned(),
                writes_per_second: 110.0,
                new_keys_per_second,
                ..Prefix::default()
            };
            report.fill.kinds = vec![keys.clone()];
            report.fill.busiest = vec![keys];
        })
    };
    assert_eq!([-100.0, -10.0, 100.0].map(events), ["", "write-flood", "write-flood"]);
}

#[test]
fn keys_that_expire_hide_no_flood() {
    let found = codes(|report, _| {
        let keys = |prefix: &str, writes_per_second, new_keys_per_second| Prefix {
            prefix: prefix.to_owned(),
            writes_per_second,
            new_keys_per_second,
            ..Prefix::default()
        };
        let flood = keys("/registry/events/default/", 100.0, 100.0);
        report.fill.kinds = vec![flood.clone(), keys("/registry/leases/", 900.0, -900.0)];
        report.fill.busiest = vec![flood];
    });
    assert_eq!(found, "write-flood");
}

#[test]
fn new_keys_are_a_flood_only_if_they_soon_fill_the_quota() {
    let growing = |new_bytes_per_second| {
        codes(|report, _| {
            let keys = Prefix {
                writes_per_second: 70.0,
                new_keys_per_second: 70.0,
                new_bytes_per_second,
                ..Prefix::default()
            };
            report.fill.kinds = vec![keys.clone()];
            report.fill.busiest = vec![keys];
        })
    };
    assert_eq!([0.0, 0.01, 0.1].map(growing), ["", "", "write-flood"]);
}

#[test]
fn elections_and_crashes_count_for_ten_minutes() {
    let after = |code: &str, minutes: &[i64]| {
        codes(|_, leader| {
            let event = |(ago, term)| Event {
                unix_ms: -60_000 * ago,
                code: code.to_owned(),
                term,
                ..Event::default()
            };
            leader.events = minutes.iter().copied().zip(1..).map(event).collect();
        })
    };
    assert_eq!(after("election", &[9, 5, 1]), "elections");
    assert_eq!(after("crash", &[9, 5, 1]), "restarts");
    assert_eq!([after("start", &[9, 5, 3, 1]), after("damage", &[9])], ["starts", "damage"]);
    for (code, first) in [("election", 11), ("crash", 11), ("leader", 9), ("start", 9)] {
        assert_eq!(after(code, &[first, 5, 1]), "");
    }
}

#[test]
fn without_a_leader_no_finding_tells_of_a_replaced_one() {
    let has_failover = |has_leader: bool| {
        let found = codes(|report, leader| {
            report.members.truncate(1);
            leader.has_leader = has_leader;
            leader.events = vec![Event { code: "retry".to_owned(), ..Event::default() }];
        });
        found.contains("failover")
    };
    assert_eq!([true, false].map(has_failover), [true, false]);
}

#[test]
fn a_failover_is_known_by_its_cause() {
    let count = |code: &str, cause: &str| {
        let event = Event { code: code.to_owned(), cause: cause.to_owned(), ..Event::default() };
        let mut found = Findings(Vec::new());
        found.past("a", &State { events: vec![event], ..State::default() });
        found.0.len()
    };
    for (code, cause) in [
        ("election", "host-vanished"),
        ("leader-lost", "leader-crashed"),
        ("hand-over", "leader-slow"),
        ("hand-over", "leadership-avoided"),
    ] {
        assert_eq!(count(code, cause), 1, "{cause}");
        assert_eq!(count(code, ""), 0);
        assert_eq!(count(code, "a cause of a newer version"), 0);
    }
}
