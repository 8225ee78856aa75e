//! Members join and leave a cluster of both kinds.

use std::path::Path;
use std::time::Duration;

use kelson_testkit::cluster::Cluster;
use kelson_testkit::http::http_get;
use kelson_testkit::page::Order;
use kelson_testkit::{eventually, retry};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::start;
use kelson_tests::tools::{kelson, peer, restore_member, temp_dir, try_etcdctl};

use super::{Mixed, etcd};

/// Without this, a cluster refuses each change for five seconds after a member has started.
pub(crate) const AT_ONCE: &str = "--strict-reconfig-check=false";

/// Adds a learner through a member, starts and promotes it.
fn join(mixed: &mut Mixed, through: usize, binary: &Path) -> usize {
    let new = mixed.cluster.reserve();
    let url = mixed.cluster.peer_url(new);
    let row = |mixed: &Mixed| {
        let list = mixed.ctl(through, &["member", "list"]);
        list.lines().find(|line| line.contains(&url)).map(str::to_owned)
    };
    // A request without an answer may have had its effect.
    let listed = retry(|| {
        let said =
            mixed.try_ctl(through, &["member", "add", "new", "--learner", "--peer-urls", &url]);
        row(mixed).ok_or_else(|| format!("{said:?}"))
    });
    let id = listed.split(',').next().expect("an id");
    // A new etcd asks any member for the list.
    mixed.members.iter().for_each(|member| drop(mixed.ctl(*member, &["get", "x"])));
    mixed.cluster.become_of(binary);
    mixed.cluster.join(new, &mixed.members);
    retry(|| {
        let said = mixed.try_ctl(through, &["member", "promote", id]);
        let voter = row(mixed).filter(|row| row.ends_with("false"));
        voter.ok_or_else(|| format!("{said:?}\n{}", mixed.cluster.log_tail(new)))
    });
    mixed.wait_healthy(new);
    mixed.members.push(new);
    new
}

fn remove_by_id(mixed: &Mixed, through: usize, id: &str) {
    retry(|| {
        let said = mixed.try_ctl(through, &["member", "remove", id]);
        let is_listed = mixed.ctl(through, &["member", "list"]).contains(id);
        if is_listed { Err(format!("{said:?}")) } else { Ok(()) }
    });
}

fn remove(mixed: &mut Mixed, through: usize, old: usize) {
    remove_by_id(mixed, through, &mixed.id(old));
    mixed.cluster.wait_end(old);
    mixed.members.retain(|member| *member != old);
}

#[test]
fn new_members_replace_those_of_etcd() {
    let mut mixed = Mixed::start("3.6", 3, &[AT_ONCE]);
    mixed.ctl(0, &["put", "before", "x"]);
    let mut through = 1;
    for old in 0..3 {
        let new = join(&mut mixed, through, &kelson_binary());
        mixed.lead(new);
        mixed.assert_same();
        remove(&mut mixed, new, old);
        through = new;
    }
    let new = join(&mut mixed, through, &kelson_binary());
    assert_eq!(mixed.ctl(new, &["get", "before"]), "before\nx\n");
    mixed.assert_same();
}

#[test]
fn an_etcd_joins_and_kelson_leaves_while_kelson_leads() {
    let mut mixed = Mixed::start("3.7", 3, &[AT_ONCE]);
    mixed.migrate(0);
    mixed.migrate(1);
    mixed.lead(0);
    mixed.ctl(0, &["put", "before", "x"]);
    let new = join(&mut mixed, 2, &etcd("3.7"));
    mixed.lead(0);
    remove(&mut mixed, new, 1);
    assert_eq!(mixed.ctl(new, &["get", "before"]), "before\nx\n");
    mixed.assert_same();
}

#[test]
fn the_last_etcd_is_removed_after_its_death() {
    let mut mixed = Mixed::start("3.5", 3, &[AT_ONCE]);
    mixed.migrate(0);
    mixed.migrate(1);
    let id = mixed.id(2);
    mixed.cluster.kill(2);
    mixed.members.pop();
    remove_by_id(&mixed, 0, &id);
    join(&mut mixed, 1, &kelson_binary());
    mixed.assert_same();
}

/// etcd adds a member only while it counts its connections to the others as healthy.
#[test]
fn etcd_takes_migrated_members_for_connected() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    mixed.migrate(0);
    mixed.migrate(1);
    mixed.add_learner(2);
}

/// A member that has forgotten the removal would wait for three of the former four voters.
#[test]
fn two_of_three_elect_after_a_kill_right_behind_a_removal() {
    let mut mixed = Mixed::start("3.7", 4, &[AT_ONCE]);
    mixed.migrate(1);
    mixed.migrate(2);
    mixed.lead(0);
    let id = mixed.id(3);
    remove_by_id(&mixed, 0, &id);
    for member in [1, 2] {
        assert!(!mixed.ctl(member, &["member", "list"]).contains(&id));
    }
    [1, 2, 0, 3].into_iter().for_each(|member| mixed.cluster.kill(member));
    mixed.cluster.spawn(1);
    mixed.cluster.spawn(2);
    mixed.wait_healthy(1);
}

#[test]
fn a_member_that_is_killed_right_behind_a_hand_back_accepts_the_etcd() {
    let mut mixed = Mixed::of_kelson("3.7", 3);
    mixed.kelson(0, &["hand-back", "m0"]).ok();
    (0..3).rev().for_each(|member| mixed.cluster.kill(member));
    mixed.cluster.spawn(2);
    mixed.start_etcd(0);
    mixed.ctl(2, &["put", "a", "b"]);
}

/// Restores three members, so many of them for Kelson and the rest for etcd. Returns them unstarted, with
/// their flag `--initial-cluster`.
fn restored(release: &'static str, kelsons: usize) -> (Mixed, String) {
    let source = Mixed::start("3.7", 1, &[]);
    let dir = temp_dir();
    let file = dir.path().join("backup.db").display().to_string();
    source.ctl(0, &["put", "a", "b"]);
    source.ctl(0, &["snapshot", "save", &file]);
    let mixed = Mixed::of(Cluster::reserved(&kelson_binary(), 3), release, 3);
    let list = format!("--initial-cluster={}", mixed.cluster.initial_cluster());
    for member in 0..3 {
        let tool = if member < kelsons { kelson_binary() } else { peer("etcdutl") };
        restore_member(&tool, file.as_ref(), &mixed.cluster, member, &[]);
    }
    (mixed, list)
}

/// The leader sets the first version within a second after the last member has answered.
#[test]
fn a_member_is_handed_back_before_the_cluster_has_a_version() {
    let (mut mixed, list) = restored(super::actual("3.6"), 3);
    (0..2).for_each(|member| mixed.cluster.spawn_finding(member, std::slice::from_ref(&list)));
    mixed.wait_healthy(0);
    mixed.cluster.spawn_finding(2, &[list]);
    retry(|| mixed.kelson(0, &["hand-back", "m0", "--etcd-version", mixed.release]).result());
    let version = retry(|| match http_get(mixed.cluster.client_port(0), "/version") {
        Some((_, text)) if !text.contains("not_decided") => Ok(text),
        other => Err(format!("{other:?}")),
    });
    assert!(version.contains(&format!("\"etcdcluster\":\"{}.", mixed.release)), "{version}");
    mixed.roll_back(0);
    mixed.assert_same();
}

#[test]
fn a_member_that_has_yet_to_publish_itself_is_not_handed_back() {
    let mut mixed = Mixed::of_kelson("3.7", 3);
    mixed.cluster.stop(2);
    mixed.ctl(0, &["put", "ahead", "x"]);
    // With these URLs it answers the others, but cannot call them.
    let nowhere = |name| format!("{name}=http://127.0.0.1:{}", kelson_testkit::free_port());
    let urls = format!("{},{},m2={}", nowhere("m0"), nowhere("m1"), mixed.cluster.peer_url(2));
    let dir = mixed.cluster.data_dir(2).display().to_string();
    kelson(["readdress", "--data-dir", &dir, &urls]).ok();
    mixed.cluster.spawn(2);
    let refusal = || format!("{:?}", mixed.kelson(0, &["hand-back", "m2"]));
    eventually("it is refused", || refusal().contains("is still starting"));
}

/// No member has published itself after a restore, so nothing but the restore tells that etcd may run.
#[test]
fn a_restored_cluster_has_both_kinds() {
    let (mut mixed, list) = restored("3.7", 2);
    (0..2).for_each(|member| mixed.cluster.spawn_finding(member, std::slice::from_ref(&list)));
    mixed.wait_healthy(0);
    mixed.ctl(0, &["put", "a", "before etcd starts"]);
    mixed.cluster.become_of(&etcd("3.7"));
    mixed.cluster.spawn_finding(2, &[list]);
    mixed.wait_healthy(2);
    mixed.assert_same();
}

#[test]
fn a_member_that_etcd_has_added_may_start_as_etcd_after_the_last_migration() {
    let mut mixed = Mixed::start("3.7", 1, &[]);
    let new = mixed.add_learner(0);
    mixed.migrate(0);
    mixed.ctl(0, &["put", "a", "b"]);
    mixed.cluster.become_of(&etcd("3.7"));
    mixed.cluster.join(new, &[0]);
    retry(|| match mixed.try_ctl(new, &["get", "a", "--consistency=s"]) {
        said if said.out == "a\nb\n" => Ok(()),
        said => Err(format!("{said:?}\n{}", mixed.cluster.log_tail(new))),
    });
}

/// etcd answers nothing while it defragments. A pause does the same, for as long as the test needs.
#[test]
fn a_dead_etcd_is_removed_while_the_other_is_silent() {
    let mut mixed = Mixed::start("3.7", 3, &[AT_ONCE, "--election-timeout=3000"]);
    mixed.migrate(0);
    mixed.lead(0);
    let id = mixed.id(2);
    mixed.cluster.kill(2);
    mixed.members.pop();
    let cluster = &mixed.cluster;
    let id = &id;
    cluster.pause(1);
    std::thread::scope(|scope| {
        scope.spawn(|| try_etcdctl(&cluster.endpoint(0), &["member", "remove", id]));
        std::thread::sleep(Duration::from_secs(2));
        cluster.resume(1);
    });
    remove_by_id(&mixed, 0, id);
    mixed.assert_same();
}

#[test]
fn kelson_keeps_the_lead_through_changes_that_either_kind_asks_for() {
    let mut mixed = Mixed::start("3.6", 3, &[AT_ONCE, "--election-timeout=3000"]);
    mixed.migrate(0);
    mixed.lead(0);
    let term =
        |mixed: &Mixed| mixed.json(0, &["endpoint", "status"])[0]["Status"]["raftTerm"].clone();
    let before = term(&mixed);
    let first = join(&mut mixed, 1, &kelson_binary());
    let second = join(&mut mixed, 0, &etcd("3.6"));
    remove(&mut mixed, 0, 1);
    remove(&mut mixed, second, first);
    let id = mixed.id(2);
    let urls = format!("--peer-urls={},http://127.0.0.1:1", mixed.cluster.peer_url(2));
    mixed.ctl(second, &["member", "update", &id, &urls]);
    remove(&mut mixed, 0, 2);
    mixed.assert_same();
    assert_eq!(term(&mixed), before);
    remove(&mut mixed, second, 0);
    mixed.assert_same();
}

#[test]
fn the_last_etcd_answers_the_request_for_its_own_removal() {
    let mut mixed = Mixed::start("3.7", 3, &[AT_ONCE, "--election-timeout=3000"]);
    mixed.migrate(0);
    mixed.migrate(1);
    mixed.lead(0);
    assert!(mixed.try_ctl(2, &["member", "remove", &mixed.id(2)]).ok().contains("removed"));
    mixed.cluster.wait_end(2);
}

/// The kill leaves etcd's database ahead of the commit index in its log.
#[test]
fn a_killed_etcd_and_a_member_that_needs_its_snapshot_are_a_majority() {
    for (release, has_learner, removes) in
        [("3.7", false, false), ("3.5", true, false), ("3.6", false, true)]
    {
        let mut mixed =
            Mixed::start(release, 3, &["--snapshot-count=20", "--strict-reconfig-check=false"]);
        if has_learner {
            mixed.add_learner(1);
        }
        mixed.migrate(0);
        mixed.lead(1);
        mixed.cluster.kill(0);
        (0..30).for_each(|_| drop(mixed.ctl(1, &["put", "ahead", "x"])));
        if removes {
            mixed.ctl(1, &["member", "remove", &mixed.id(2)]);
        }
        // etcd writes its database every 100 ms.
        std::thread::sleep(std::time::Duration::from_secs(1));
        (1..3).for_each(|member| mixed.cluster.kill(member));
        mixed.cluster.spawn(0);
        // After a start, etcd has only the entries behind its last snapshot.
        mixed.cluster.spawn_as(1, &etcd(mixed.release));
        mixed.ctl(0, &["put", "served", "x"]);
        assert_eq!(mixed.ctl(0, &["member", "list"]), mixed.ctl(1, &["member", "list"]));
        mixed.members.pop();
        mixed.assert_same();
    }
}

/// etcd's files do not say that the dead member runs Kelson.
#[test]
fn the_member_that_is_migrated_last_learns_that_no_etcd_is_left() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    crate::takeover::turn_window_off(&mut mixed.cluster);
    // In this order, member 1 has heard of member 0's migration when that one is killed.
    mixed.migrate(1);
    mixed.migrate(0);
    mixed.cluster.kill(0);
    mixed.ctl(2, &["put", "a", "b"]);
    mixed.migrate(2);
    // Only a mixed cluster answers etcd's questions.
    let port = mixed.cluster.peer_url(2).rsplit(':').next().and_then(|port| port.parse().ok());
    retry(|| match http_get(port.expect("a port"), "/downgrade/enabled") {
        Some((412, _)) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn with_users_a_learner_is_promoted_only_once_it_has_caught_up() {
    let mut mixed = Mixed::start("3.7", 2, &[AT_ONCE]);
    mixed.migrate(1);
    mixed.lead(0);
    mixed.enable_users(0);
    let new = mixed.cluster.reserve();
    let url = mixed.cluster.peer_url(new);
    let added = mixed.json(0, &["member", "add", "new", "--learner", "--peer-urls", &url]);
    let id = format!("{:x}", added["member"]["ID"].as_u64().expect("an id"));
    let page = start::preload_shim(&mut mixed.cluster, new);
    mixed.cluster.join(new, &mixed.members);
    eventually("it has started", || !mixed.ctl(1, &["member", "list"]).contains("unstarted"));
    page.set(Order::DelaySyncs, 8_000_000).expect("an order");
    (0..5).for_each(|_| drop(mixed.ctl(1, &["put", "ahead", "x"])));
    let said = mixed.try_ctl(1, &["member", "promote", &id]);
    assert!(said.err.contains("in sync with leader"), "{said:?}");
    page.set(Order::DelaySyncs, 0).expect("an order");
    mixed.ctl(1, &["member", "promote", &id]);
    mixed.members.push(new);
    let binary = super::etcd(mixed.release);
    join(&mut mixed, 1, &binary);
}
