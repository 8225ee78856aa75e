//! One member after the other changes its binary, while the cluster serves.

use kelson_testkit::ledger::Ledger;
use kelson_testkit::{eventually, retry};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::tools::{assert_contains, kelson};
use kelson_tests::users;

use super::{Mixed, actual};

/// Changes each member, under writes through all the others. Each one leads before the next changes.
fn change_all(mixed: &mut Mixed, ledger: &mut Ledger, change: impl Fn(&mut Mixed, usize)) {
    let runtime = kelson_tests::runtime();
    let _entered = runtime.enter();
    for member in mixed.members.clone() {
        let others = mixed.members.iter().filter(|other| **other != member);
        let loads: Vec<_> =
            others.map(|other| ledger.start(&mixed.cluster.endpoint(*other), 1)).collect();
        change(mixed, member);
        mixed.lead(member);
        loads.into_iter().for_each(|load| runtime.block_on(ledger.finish(load)));
        for writer in &mixed.members {
            let load = ledger.start(&mixed.cluster.endpoint(*writer), 2);
            runtime.block_on(ledger.finish(load));
        }
        assert_eq!(runtime.block_on(ledger.check(&mixed.cluster.endpoint(member))), Ok(()));
    }
}

fn migrates_and_rolls_back(release: &'static str, size: usize, flags: &[&str]) {
    let mut mixed = Mixed::start(release, size, flags);
    let mut ledger = Ledger::default();
    let members = mixed.ctl(0, &["member", "list"]);
    change_all(&mut mixed, &mut ledger, Mixed::migrate);
    mixed.kelson(1, &["hand-back", "m0", "--etcd-version", mixed.release]).ok();
    change_all(&mut mixed, &mut ledger, Mixed::roll_back);
    assert!(ledger.acknowledged() > 2 * size * size, "{}", ledger.acknowledged());
    assert_eq!(mixed.ctl(0, &["member", "list"]), members);
    mixed.assert_same();
}

#[test]
fn etcd_3_5_is_migrated_and_comes_back() {
    migrates_and_rolls_back("3.5", 3, &[]);
}

#[test]
fn etcd_3_6_is_migrated_and_comes_back_over_tls() {
    migrates_and_rolls_back("3.6", 3, &["--peer-auto-tls"]);
}

#[test]
fn five_members_of_etcd_3_7_are_migrated_and_come_back() {
    migrates_and_rolls_back("3.7", 5, &[]);
}

#[test]
fn a_cluster_that_kelson_has_founded_goes_to_etcd() {
    let mut mixed = Mixed::of_kelson("3.6", 3);
    let mut ledger = Ledger::default();
    change_all(&mut mixed, &mut ledger, |_, _| {});
    assert_contains(mixed.kelson(0, &["hand-back", "m7"]).failure(1), "m7");
    mixed.kelson(1, &["hand-back", "m0", "--etcd-version", "3.6"]).ok();
    change_all(&mut mixed, &mut ledger, Mixed::roll_back);
    mixed.assert_same();
}

#[test]
fn a_rollback_goes_to_the_release_that_was_migrated() {
    let mut mixed = Mixed::start("3.5", 1, &[]);
    let release = mixed.release;
    mixed.ctl(0, &["put", "a", "b"]);
    let dir = mixed.cluster.data_dir(0);
    let export = |words: &[&str]| {
        kelson([&["export", "--data-dir", &dir.display().to_string()], words].concat())
    };
    let migrate = |mixed: &mut Mixed| {
        mixed.migrate(0);
        mixed.kelson(0, &["finalize"]).ok();
        mixed.cluster.wait_for_release(0, "3.7");
    };
    migrate(&mut mixed);
    mixed.cluster.stop(0);
    let copy = export(&["--to", &mixed.cluster.dir().join("copy").display().to_string()]);
    assert!(copy.err.contains(&format!("is for etcd {release}")), "{copy:?}");
    mixed.start_kelson(0);
    assert!(
        mixed.kelson(0, &["hand-back", "m0"]).ok().contains(&format!("accepts etcd {release} now"))
    );
    mixed.cluster.stop(0);
    assert!(export(&["--in-place"]).ok().starts_with(&format!("start etcd {release} on")));
    mixed.start_etcd(0);
    assert_eq!(mixed.ctl(0, &["get", "a"]), "a\nb\n");

    migrate(&mut mixed);
    mixed.kelson(0, &["hand-back", "m0", "--etcd-version=3.7"]).ok();
    mixed.cluster.stop(0);
    export(&["--in-place"]).ok();
    let refused = export(&["--in-place", "--etcd-version=3.5"]).failure(1);
    assert!(refused.contains("etcd 3.5 does not start on these files"), "{refused}");
}

#[test]
fn users_work_on_both_kinds() {
    let mut mixed = Mixed::start("3.6", 3, &[]);
    mixed.migrate(0);
    mixed.lead(0);
    mixed.enable_users(0);
    mixed.migrate(1);
    for (leader, name) in [(0, "kim"), (2, "lee")] {
        mixed.lead(leader);
        mixed.ctl(2 - leader, &["user", "add", &format!("{name}:pass")]);
        mixed.ctl(leader, &["user", "grant-role", name, "plain"]);
        for member in 0..3 {
            mixed.ctl(member, &["get", "ann/x"]);
            users::check(&mixed.cluster.endpoint(member));
            users::log_in(&mixed.cluster.endpoint(member), name, "pass");
        }
    }
    let described = users::describe(&mixed.cluster.endpoint(2));
    assert_eq!(users::describe(&mixed.cluster.endpoint(1)), described);
    mixed.roll_back(0);
    assert_eq!(users::describe(&mixed.cluster.endpoint(0)), described);
    mixed.assert_same();
}

#[test]
fn leases_are_renewed_and_expire_under_both_kinds() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    mixed.migrate(0);
    for (leader, follower) in [(0, 1), (1, 0)] {
        mixed.lead(leader);
        let grant = |ttl| mixed.ctl(follower, &["lease", "grant", ttl]);
        let [long, short] =
            ["600", "3"].map(|ttl| grant(ttl).split(' ').nth(1).expect("an id").to_owned());
        // The short lease may have expired by now.
        mixed.try_ctl(follower, &["put", "short", "x", "--lease", &short]);
        mixed.ctl(follower, &["put", "long", "x", "--lease", &long]);
        assert!(
            mixed.ctl(follower, &["lease", "keep-alive", "--once", &long]).contains("TTL(600)")
        );
        let told = mixed.ctl(follower, &["lease", "timetolive", "--keys", &long]);
        assert!(told.contains("TTL(600s)") && told.contains("keys([long])"), "{told}");
        let told = || mixed.ctl(follower, &["lease", "timetolive", &short]);
        eventually("the lease expires", || told().contains("already expired"));
        assert_eq!(mixed.ctl(leader, &["get", "short"]), "");
        mixed.assert_same();
    }
}

#[test]
fn each_kind_catches_up_from_a_snapshot_of_the_other() {
    let keep_few = match actual("3.7") {
        "3.5" => "--experimental-snapshot-catchup-entries=5",
        _ => "--snapshot-catchup-entries=5",
    };
    let mut mixed = Mixed::start("3.7", 3, &["--snapshot-count=10", keep_few]);
    mixed.migrate(0);
    mixed.ctl(0, &["lease", "grant", "600"]);
    for (leader, away, received) in
        [(1, 0, "received database snapshot"), (0, 1, "received and saved database snapshot")]
    {
        mixed.lead(leader);
        retry(|| {
            mixed.cluster.stop(away);
            for number in 0..40 {
                mixed.ctl(leader, &["put", &format!("key{}", number % 30), "x"]);
            }
            if away == 0 {
                mixed.start_kelson(away)
            } else {
                mixed.start_etcd(away)
            }
            mixed.lead(leader);
            // The leader may still have had the entries.
            let is_received = mixed.cluster.log(away).contains(received);
            if is_received { Ok(()) } else { Err(mixed.cluster.log_tail(away)) }
        });
        mixed.assert_same();
        // The snapshot is enough for a restart.
        mixed.cluster.kill(away);
        if away == 0 {
            mixed.start_kelson(away)
        } else {
            mixed.start_etcd(away)
        }
        mixed.assert_same();
    }
}

/// The same command gives the member back before, while and after Kelson takes etcd's files over.
#[test]
fn a_member_that_is_killed_during_its_migration_goes_back() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    let mut ledger = Ledger::default();
    let runtime = kelson_tests::runtime();
    let _entered = runtime.enter();
    mixed.lead(1);
    for millis in [0, 30, 100, 200, 400, 800] {
        let load = ledger.start(&mixed.cluster.endpoint(1), 1);
        mixed.cluster.stop(0);
        mixed.cluster.spawn_as(0, &kelson_binary());
        std::thread::sleep(std::time::Duration::from_millis(millis));
        mixed.cluster.kill(0);
        mixed.start_etcd(0);
        runtime.block_on(ledger.finish(load));
    }
    assert_eq!(runtime.block_on(ledger.check(&mixed.cluster.endpoint(0))), Ok(()));
    mixed.assert_same();
}

mod slow {
    use super::*;

    /// The member that stays is no majority, so it cannot learn of the etcd again from a leader.
    #[test]
    fn one_of_two_goes_back_although_the_other_is_killed_at_once() {
        for asked in 0..2 {
            let mut mixed = Mixed::of_kelson("3.7", 2);
            mixed.kelson(asked, &["hand-back", "m0"]).ok();
            mixed.cluster.kill(1);
            mixed.cluster.stop(0);
            mixed.cluster.spawn(1);
            mixed.start_etcd(0);
            mixed.ctl(1, &["put", "a", "b"]);
            mixed.assert_same();
        }
    }

    /// The cluster is no longer mixed when the second member returns, so it checks the data directory.
    #[test]
    fn an_exported_member_returns_after_the_rollback_was_given_up() {
        for has_etcd_run in [false, true] {
            let mut mixed = Mixed::of_kelson("3.7", 3);
            crate::takeover::turn_window_off(&mut mixed.cluster);
            mixed.kelson(2, &["hand-back", "m0"]).ok();
            mixed.roll_back(0);
            mixed.lead(2);
            if has_etcd_run {
                mixed.roll_back(1);
            }
            mixed.cluster.stop(1);
            mixed.export(1);
            let dir = mixed.cluster.data_dir(1).display().to_string();
            let advice = kelson(["recover", "--data-dir", &dir]).failure(1);
            assert!(advice.contains("--force-new-cluster"), "{advice}");
            mixed.migrate(0);
            mixed.start_kelson(1);
            mixed.cluster.kill(0);
            mixed.ctl(1, &["put", "two", "of three"]);

            // The exported files lack that write, so the others must not recognize them again.
            mixed.cluster.kill(1);
            let member = mixed.cluster.data_dir(1).join("member");
            let identity =
                std::fs::read_to_string(member.join("identity")).expect("it has run Kelson");
            let known = identity.lines().find(|line| line.starts_with("uuid ")).expect("a uuid");
            std::fs::remove_dir_all(&member).expect("removed");
            std::fs::rename(member.with_extension("etcd"), &member).expect("put back");
            kelson(["import", "--data-dir", &dir]).ok();
            let part = member.with_file_name("import.part/member/identity");
            assert!(!std::fs::read_to_string(part).expect("imported").contains(known));
        }
    }
}
