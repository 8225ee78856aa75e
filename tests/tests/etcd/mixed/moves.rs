//! All members of a cluster of both kinds move to new addresses.

use std::time::Duration;

use kelson_testkit::cluster::Cluster;
use kelson_testkit::page::{Count, Order};
use kelson_testkit::retry;
use kelson_tests::binaries::kelson_binary;
use kelson_tests::start;
use kelson_tests::tools::{kelson, try_etcdctl};

use super::members::AT_ONCE;
use super::{Mixed, etcd};

/// A member would write former URLs within an election timeout.
const WRITES_WITHIN: Duration = Duration::from_secs(3);

/// Tells the stopped Kelson members the present addresses of all.
fn readdress(mixed: &Mixed, kelsons: &[usize]) {
    let new = mixed.cluster.initial_cluster();
    for member in kelsons {
        let dir = mixed.cluster.data_dir(*member).display().to_string();
        kelson(["readdress", "--data-dir", &dir, &new]).ok();
    }
}

fn wait_for_new_addresses(mixed: &Mixed, at: usize) {
    retry(|| {
        let list = mixed.ctl(at, &["member", "list"]);
        let row = |member| format!("m{member}, {}, ", mixed.cluster.peer_url(member));
        mixed.members.iter().all(|member| list.contains(&row(*member))).then_some(()).ok_or(list)
    });
}

#[test]
fn members_of_both_kinds_exchange_their_addresses() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    mixed.migrate(0);
    mixed.migrate(1);
    (0..3).for_each(|member| mixed.cluster.kill(member));
    mixed.cluster.exchange_addresses();
    readdress(&mixed, &[0, 1]);
    // Without the second Kelson, each entry needs the etcd.
    mixed.cluster.spawn(0);
    mixed.start_etcd(2);
    wait_for_new_addresses(&mixed, 2);
    mixed.start_kelson(1);
    mixed.assert_same();
    mixed.roll_back(0);
    mixed.roll_back(1);
    mixed.assert_same();
}

/// The new Kelson member dials the former URLs first, and another member answers at each.
#[test]
fn a_member_is_migrated_before_it_has_learned_the_exchanged_addresses() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    (0..2).for_each(|member| mixed.migrate(member));
    (0..3).for_each(|member| mixed.cluster.kill(member));
    mixed.cluster.exchange_addresses();
    readdress(&mixed, &[0, 1]);
    (0..2).for_each(|member| mixed.cluster.spawn(member));
    wait_for_new_addresses(&mixed, 0);
    mixed.start_kelson(2);
    // One of the two has the former URL of the other.
    for leader in 0..2 {
        mixed.lead(leader);
        mixed.ctl(2, &["put", "forwarded", "x"]);
    }
    mixed.assert_same();
}

/// The member that has gone back cannot call the others, and their state says that it runs Kelson.
#[test]
fn an_etcd_that_nobody_expects_is_found_at_its_new_address() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    mixed.migrate(0);
    mixed.migrate(1);
    mixed.assert_same();
    (0..3).for_each(|member| mixed.cluster.kill(member));
    mixed.export(1);
    mixed.cluster.renew_addresses();
    readdress(&mixed, &[0]);
    mixed.cluster.spawn(0);
    mixed.start_etcd(1);
    wait_for_new_addresses(&mixed, 1);
    mixed.start_etcd(2);
    mixed.assert_same();
}

/// Only an etcd can win, and it needs the vote of another one, whose address it does not know.
#[test]
fn members_that_run_etcd_and_are_ahead_elect_each_other_at_new_addresses() {
    for release in ["3.5", "3.7"] {
        let mut mixed = Mixed::start(release, 5, &[]);
        mixed.migrate(0);
        mixed.cluster.kill(0);
        mixed.ctl(1, &["put", "ahead", &"x".repeat(7000)]);
        (1..5).for_each(|member| drop(mixed.ctl(member, &["get", "ahead"])));
        (1..5).for_each(|member| mixed.cluster.kill(member));
        mixed.cluster.renew_addresses();
        readdress(&mixed, &[0]);
        mixed.cluster.spawn(0);
        mixed.cluster.become_of(&etcd(mixed.release));
        (1..5).for_each(|member| mixed.cluster.spawn(member));
        wait_for_new_addresses(&mixed, 0);
        assert_eq!(mixed.ctl(0, &["get", "ahead", "--print-value-only"]).trim().len(), 7000);
        mixed.assert_same();

        // With nothing to write, Kelson leaves the streams between the others alone.
        mixed.cluster.stop(0);
        readdress(&mixed, &[0]);
        mixed.start_kelson(0);
        let taken = || mixed.cluster.log(1).matches("closed TCP streaming connection").count();
        let before = taken();
        std::thread::sleep(Duration::from_secs(4));
        assert!(taken() < before + 4, "{}", mixed.cluster.log_tail(1));
    }
}

/// Without it, the members that run etcd would never learn each other's addresses.
#[test]
fn the_only_kelson_member_leaves_only_after_it_has_written_the_new_addresses() {
    let mut mixed = Mixed::start("3.7", 3, &[AT_ONCE]);
    mixed.migrate(0);
    let leaving = mixed.id(0);
    (0..3).for_each(|member| mixed.cluster.kill(member));
    mixed.cluster.renew_addresses();
    readdress(&mixed, &[0]);
    mixed.cluster.spawn(0);
    // The removal and the addresses wait for the same election.
    let endpoint = mixed.cluster.endpoint(0);
    let removal = std::thread::spawn(move || {
        retry(|| try_etcdctl(&endpoint, &["member", "remove", &leaving]).result())
    });
    mixed.cluster.become_of(&etcd(mixed.release));
    (1..3).for_each(|member| mixed.cluster.spawn(member));
    removal.join().expect("the member is removed in the end");
    mixed.members.retain(|member| *member != 0);
    wait_for_new_addresses(&mixed, 1);
    mixed.assert_same();
}

/// The leader can send the snapshot only to the new address, and it has only some of the others then.
#[test]
fn the_only_kelson_member_needs_a_snapshot_at_its_new_address() {
    for moved in [Cluster::renew_addresses, Cluster::exchange_addresses] {
        let mut mixed =
            Mixed::start("3.7", 3, &["--snapshot-count=10", "--snapshot-catchup-entries=5"]);
        mixed.migrate(0);
        mixed.cluster.kill(0);
        (0..30).for_each(|_| drop(mixed.ctl(1, &["put", "ahead", "x"])));
        (1..3).for_each(|member| mixed.cluster.kill(member));
        moved(&mut mixed.cluster);
        readdress(&mixed, &[0]);
        mixed.cluster.spawn(0);
        mixed.cluster.become_of(&etcd(mixed.release));
        (1..3).for_each(|member| mixed.cluster.spawn(member));
        wait_for_new_addresses(&mixed, 0);
        mixed.assert_same();

        // What a request does that comes after the move has ended.
        mixed.ctl(1, &["member", "update", &mixed.id(2), "--peer-urls=http://127.0.0.1:0"]);
        wait_for_new_addresses(&mixed, 1);
    }
}

#[test]
fn a_member_that_has_missed_one_move_makes_the_next() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    (0..2).for_each(|member| mixed.migrate(member));
    for kelson in 0..2 {
        (0..3).for_each(|member| mixed.cluster.kill(member));
        mixed.cluster.renew_addresses();
        readdress(&mixed, &[0, 1]);
        mixed.cluster.spawn_as(kelson, &kelson_binary());
        mixed.cluster.spawn_as(2, &etcd(mixed.release));
        wait_for_new_addresses(&mixed, kelson);
        mixed.ctl(kelson, &["put", "served", "x"]);
    }
    // The updates are in its log, but not yet in its state on disk. The members still have their names.
    mixed.cluster.kill(1);
    readdress(&mixed, &[1]);
}

/// The cluster stops being mixed when the announced member starts as Kelson, in the middle of the move.
#[test]
fn a_move_is_finished_after_a_hand_back_was_given_up() {
    let mut mixed = Mixed::of_kelson("3.7", 3);
    mixed.kelson(0, &["hand-back", "m0"]).ok();
    (0..3).for_each(|member| mixed.cluster.kill(member));
    mixed.cluster.renew_addresses();
    readdress(&mixed, &[0, 1, 2]);
    (1..3).for_each(|member| mixed.cluster.spawn(member));
    mixed.wait_healthy(1);
    mixed.start_kelson(0);
    wait_for_new_addresses(&mixed, 0);
}

#[test]
fn an_update_counts_more_than_a_move_that_is_not_yet_written() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    mixed.migrate(0);
    (0..3).for_each(|member| mixed.cluster.kill(member));
    // Only a second URL is new, so the members that run etcd need no Kelson to find each other.
    let second = || format!("http://127.0.0.1:{}", kelson_testkit::free_port());
    let moved = format!("{},m2={}", mixed.cluster.initial_cluster(), second());
    let dir = mixed.cluster.data_dir(0).display().to_string();
    kelson(["readdress", "--data-dir", &dir, &moved]).ok();
    mixed.cluster.become_of(&etcd(mixed.release));
    (1..3).for_each(|member| mixed.cluster.spawn(member));
    let urls = format!("--peer-urls={},{}", mixed.cluster.peer_url(2), second());
    mixed.ctl(2, &["member", "update", &mixed.id(2), &urls]);
    let updated = mixed.ctl(2, &["member", "list"]);
    mixed.start_kelson(0);
    std::thread::sleep(WRITES_WITHIN);
    assert_eq!(mixed.ctl(2, &["member", "list"]), updated);
}

/// A cluster that has moved while member 1, which runs Kelson, has not started again.
fn moved_without_one() -> Mixed {
    let mut mixed =
        Mixed::start("3.7", 3, &["--snapshot-count=20", "--snapshot-catchup-entries=5"]);
    (0..2).for_each(|member| mixed.migrate(member));
    (0..3).for_each(|member| mixed.cluster.kill(member));
    mixed.cluster.renew_addresses();
    readdress(&mixed, &[0, 1]);
    mixed.cluster.spawn(0);
    mixed.cluster.spawn_as(2, &etcd(mixed.release));
    wait_for_new_addresses(&mixed, 2);
    mixed
}

fn update(mixed: &Mixed, member: usize, urls: &str) {
    let list = mixed.ctl(2, &["member", "list"]);
    let row = list.lines().find(|row| row.contains(&format!(", m{member}, ")));
    let id = row.and_then(|row| row.split(',').next()).expect("it is listed");
    mixed.ctl(2, &["member", "update", id, &format!("--peer-urls={urls}")]);
}

/// A second URL leaves the member within reach.
fn add_url(mixed: &Mixed, member: usize) {
    let url = mixed.cluster.peer_url(member);
    let port = kelson_testkit::free_port();
    update(mixed, member, &format!("{url},http://127.0.0.1:{port}"));
}

/// Updates these members while member 1 is away. It comes back by a snapshot of etcd, and must leave
/// the updates alone, also as the leader.
fn assert_updates_stay(mixed: &mut Mixed, updated: &[usize]) {
    updated.iter().for_each(|member| add_url(mixed, *member));
    mixed.members = vec![0, 2];
    mixed.lead(2);
    (0..50).for_each(|_| drop(mixed.ctl(2, &["put", "ahead", "x"])));
    let updated = mixed.ctl(2, &["member", "list"]);
    mixed.start_kelson(1);
    mixed.members.push(1);
    mixed.lead(1);
    std::thread::sleep(WRITES_WITHIN);
    assert_eq!(mixed.ctl(2, &["member", "list"]), updated);
}

#[test]
fn updates_after_a_move_count_for_a_member_that_gets_them_in_a_snapshot() {
    let mut mixed = moved_without_one();
    // Slow syncs give it time to act between the steps of the installation.
    let page = start::preload_shim(&mut mixed.cluster, 1);
    page.set(Order::DelaySyncs, 70_000).expect("an order");

    assert_updates_stay(&mut mixed, &[0, 2]);
    assert!(page.count(Count::SyncsInjected).expect("a word") > 0, "no sync was slow");
}

#[test]
fn a_member_that_was_away_keeps_an_update_of_its_own_urls() {
    assert_updates_stay(&mut moved_without_one(), &[1]);
}

#[test]
fn a_move_that_came_in_a_snapshot_does_not_undo_an_update_in_the_next() {
    let mut mixed = moved_without_one();
    assert_updates_stay(&mut mixed, &[]);
    mixed.cluster.stop(1);
    // After it has sent a snapshot, etcd keeps its log for 30 s.
    mixed.cluster.kill(2);
    mixed.start_etcd(2);
    assert_updates_stay(&mut mixed, &[0]);
}

#[test]
fn a_late_request_that_parks_a_member_undoes_no_update_of_another() {
    let mut mixed = moved_without_one();
    mixed.members = vec![0, 2];
    mixed.lead(0);
    add_url(&mixed, 2);
    let updated = mixed.ctl(2, &["member", "list"]);
    update(&mixed, 1, "http://127.0.0.1:0");
    let list = || mixed.ctl(2, &["member", "list"]);
    retry(|| list().contains(&mixed.cluster.peer_url(1)).then_some(()).ok_or_else(list));
    std::thread::sleep(WRITES_WITHIN);
    assert_eq!(list(), updated);
}
