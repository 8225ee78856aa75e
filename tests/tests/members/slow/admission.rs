//! Members whose data were emptied, reverted or restored, beside members whose data were not.

use std::fs;
use std::path::PathBuf;

use kelson_testkit::cluster::{CALM, Cluster, followers_of};
use kelson_testkit::eventually;
use kelson_testkit::http::http_ok;
use kelson_tests::tools::{Said, copy_dir, files, kelson};
use kelson_tests::{run, start};

pub(crate) fn command(line: &str) -> Said {
    kelson(line.split(' '))
}

/// Repeats a command of the client until it succeeds.
pub(crate) fn ctl(cluster: &Cluster, member: usize, line: &str) -> String {
    let line = format!("ctl --endpoints={} {line}", cluster.endpoint(member));
    eventually(&line, || command(&line).result())
}

pub(crate) fn status(cluster: &Cluster, member: usize, field: &str) -> u64 {
    let fields = ctl(cluster, member, "endpoint status -wfields");
    let value = fields.lines().find_map(|line| line.strip_prefix(&format!("\"{field}\" : ")));
    value.expect(field).parse().expect("a number")
}

pub(crate) fn wipe(cluster: &mut Cluster, member: usize) {
    cluster.kill(member);
    fs::remove_dir_all(cluster.data_dir(member)).expect("removed");
}

pub(crate) fn save(cluster: &Cluster, name: &str) {
    ctl(cluster, 0, &format!("snapshot save {}/{name}", cluster.dir().display()));
}

pub(crate) fn restore(cluster: &Cluster, member: usize, name: &str, to: PathBuf) {
    let words =
        [format!("{}/{name}", cluster.dir().display()), format!("--data-dir={}", to.display())];
    let words = [&words[..], &cluster.identity_flags(member)].concat();
    command(&format!("snapshot restore {}", words.join(" "))).ok();
}

/// Leaves the member stopped.
fn copy(cluster: &mut Cluster, member: usize) {
    cluster.stop(member);
    copy_dir(&cluster.data_dir(member), &cluster.data_dir(member).with_extension("copy"));
}

fn revert(cluster: &mut Cluster, member: usize) {
    wipe(cluster, member);
    copy_dir(&cluster.data_dir(member).with_extension("copy"), &cluster.data_dir(member));
}

pub(crate) fn ends_with(cluster: &mut Cluster, member: usize, words: &str) {
    let status = cluster.wait_end(member);
    let log = cluster.log_tail(member);
    assert!(!status.success() && log.contains(words) && !log.contains("panic"), "{status}: {log}");
    fs::write(cluster.log_path(member), "").expect("emptied");
}

fn grow_to_three(cluster: &mut Cluster) {
    for others in [&[0][..], &[0, 1]] {
        let new = cluster.reserve();
        ctl(cluster, 0, &format!("member add m{new} --peer-urls={}", cluster.peer_url(new)));
        cluster.join(new, others);
        cluster.wait_ready(new);
    }
}

fn wait_for_split(cluster: &Cluster, member: usize, side: &str) {
    eventually("doctor shows both sides", || {
        let said = command(&format!("doctor --endpoints={}", cluster.endpoint(member))).out;
        let text = Vec::from_iter(said.split_whitespace()).join(" ");
        text.contains("refuse each other") && text.contains(side) && !text.contains("member remove")
    });
}

#[test]
fn a_reverted_member_stays_out_without_its_witness_until_it_rejoins() {
    let mut cluster = start::cluster(3, &[CALM]);
    let leader = run(cluster.leader());
    let [victim, lagging] = followers_of(leader);
    copy(&mut cluster, victim);
    cluster.start_member(victim);
    cluster.pause(lagging);
    ctl(&cluster, leader, "put acknowledged 1");
    cluster.resume(lagging);
    revert(&mut cluster, victim);
    cluster.spawn(victim);
    ends_with(&mut cluster, victim, "older copy");
    cluster.kill(leader);
    cluster.spawn(victim);
    ends_with(&mut cluster, victim, "older copy");
    // With this code, systemd does not start it again.
    let socket = cluster.dir().join("notify");
    cluster.members[victim].env.push(("NOTIFY_SOCKET", socket));
    cluster.spawn(victim);
    assert_eq!(cluster.wait_end(victim).code(), Some(78));
    cluster.members[victim].env.pop();

    cluster.spawn(leader);
    ctl(&cluster, leader, "put later 1");
    let dir = cluster.data_dir(victim);
    assert_eq!(
        command(&format!("check --data-dir={}", dir.display())).code,
        Some(1),
        "it is fenced"
    );
    let export = format!("export --data-dir={0} --to={0}.etcd", dir.display());
    assert!(command(&export).failure(1).contains("--ignore-fence"));
    command(&format!("{export} --ignore-fence")).ok();
    command(&format!("recover --data-dir={} --rejoin={}", dir.display(), cluster.endpoint(leader)))
        .ok();
    cluster.spawn(victim);
    assert_eq!(ctl(&cluster, victim, "get acknowledged"), "acknowledged\n1\n");
}

#[test]
fn a_first_member_that_founded_its_cluster_again_yields_to_the_majority() {
    let mut cluster = start::cluster(1, &[]);
    grow_to_three(&mut cluster);
    ctl(&cluster, 2, "put old 1");
    [1, 2].into_iter().for_each(|member| cluster.kill(member));
    wipe(&mut cluster, 0);
    cluster.spawn(0);
    ctl(&cluster, 0, "put alone 1");
    cluster.spawn(1);
    ends_with(&mut cluster, 0, "already been bootstrapped");
    cluster.spawn(2);
    assert_eq!(ctl(&cluster, 1, "get old"), "old\n1\n");
    [1, 2].into_iter().for_each(|member| cluster.kill(member));
    cluster.spawn(0);
    ends_with(&mut cluster, 0, "already been bootstrapped");
}

#[test]
fn an_emptied_first_member_serves_nothing_beside_its_cluster_even_after_it_was_replaced() {
    // It listens for three heartbeats.
    let mut cluster = start::cluster(1, &["--heartbeat-interval=500", "--election-timeout=2500"]);
    grow_to_three(&mut cluster);
    for _ in 0..2 {
        let id = status(&cluster, 0, "MemberID");
        wipe(&mut cluster, 0);
        ctl(&cluster, 1, "put old 1");
        fs::write(cluster.log_path(0), "").expect("emptied");
        cluster.spawn(0);
        eventually("it is fenced", || cluster.log(0).contains("been bootstrapped"));
        assert!(!cluster.log(0).contains("ready to serve client requests"));
        ends_with(&mut cluster, 0, "already been bootstrapped");
        ctl(&cluster, 1, &format!("member remove {id:x}"));
        let dir = cluster.data_dir(0);
        let other = cluster.endpoint(1);
        eventually("it rejoins", || {
            command(&format!("recover --data-dir={} --rejoin={other}", dir.display())).code
                == Some(0)
        });
        cluster.spawn(0);
        assert_eq!(ctl(&cluster, 0, "get old"), "old\n1\n");
    }
}

/// kubeadm writes such flags when it generates a manifest again.
#[test]
fn an_emptied_member_whose_flags_list_only_itself_serves_nothing_until_it_rejoins() {
    // A sole founder listens for three heartbeats.
    let mut cluster = start::cluster(3, &["--heartbeat-interval=500", "--election-timeout=2500"]);
    let [victim, other] = followers_of(run(cluster.leader()));
    ctl(&cluster, other, "put old 1");
    let id = status(&cluster, victim, "MemberID");
    let alone = [format!("--initial-cluster=m{victim}={}", cluster.peer_url(victim))];
    wipe(&mut cluster, victim);
    fs::write(cluster.log_path(victim), "").expect("emptied");
    cluster.spawn_with(victim, &alone);
    eventually("the start ends", || {
        ["been bootstrapped", "ready to serve"].iter().any(|it| cluster.log(victim).contains(it))
    });
    assert!(!cluster.log(victim).contains("ready to serve client requests"));
    ends_with(&mut cluster, victim, "already been bootstrapped");
    // The fence holds although no member calls this address any more.
    ctl(&cluster, other, &format!("member remove {id:x}"));
    cluster.spawn_with(victim, &alone);
    ends_with(&mut cluster, victim, "already been bootstrapped");
    let dir = cluster.data_dir(victim);
    let survivor = command(&format!("recover --data-dir={} --survivor --yes", dir.display()));
    assert!(survivor.failure(1).contains("data directory was lost"));
    let rejoin =
        format!("recover --data-dir={} --rejoin={}", dir.display(), cluster.endpoint(other));
    eventually("the member rejoins", || command(&rejoin).result());
    cluster.spawn_with(victim, &alone);
    assert_eq!(ctl(&cluster, victim, "get old"), "old\n1\n");
}

#[test]
fn a_new_cluster_starts_at_the_address_of_a_removed_member() {
    let mut cluster = start::cluster(3, &[]);
    let leader = run(cluster.leader());
    let [victim, _] = followers_of(leader);
    let id = status(&cluster, victim, "MemberID");
    wipe(&mut cluster, victim);
    // The leader asks each voter to confirm this read.
    ctl(&cluster, leader, "get old");
    ctl(&cluster, leader, &format!("member remove {id:x}"));
    let alone = [format!("--initial-cluster=m{victim}={}", cluster.peer_url(victim))];
    // The leader tries for a moment to tell the member of its removal.
    eventually("the new cluster serves", || {
        cluster.kill(victim);
        let _may_be_missing = fs::remove_dir_all(cluster.data_dir(victim));
        cluster.spawn_with(victim, &alone);
        cluster.try_ready(victim)
    });
}

#[test]
fn a_sole_member_with_data_is_not_fenced_by_another_cluster() {
    let mut cluster = start::cluster(3, &[]);
    (0..3).for_each(|member| cluster.kill(member));
    wipe(&mut cluster, 0);
    cluster.spawn_with(0, &[format!("--initial-cluster=m0={}", cluster.peer_url(0))]);
    ctl(&cluster, 0, "put alone 1");
    [1, 2].into_iter().for_each(|member| cluster.spawn(member));
    ctl(&cluster, 1, "put old 1");
    cluster.wait_for_log(1, "cluster ID mismatch");
    cluster.kill(0);
    cluster.spawn(0);
    assert_eq!(ctl(&cluster, 0, "get alone"), "alone\n1\n");
}

#[test]
fn an_interrupted_recovery_serves_nothing_until_it_is_repeated() {
    let mut cluster = start::cluster(3, &[]);
    ctl(&cluster, 0, "put old 1");
    let seen = status(&cluster, 0, "Revision");
    (0..3).for_each(|member| cluster.kill(member));
    let dir = cluster.data_dir(0);
    let recover = "recover --survivor --data-dir";
    // These are the files between the two steps.
    command(&format!("{recover}={} --yes --bump-revision=0", dir.display())).ok();
    fs::write(dir.join("member/recovering"), "").expect("written");
    cluster.spawn(0);
    ends_with(&mut cluster, 0, "was interrupted: run it again");
    command(&format!("{recover}={}", dir.display())).ok();
    cluster.spawn(0);
    assert_eq!(ctl(&cluster, 0, "get old"), "old\n1\n");
    assert!(status(&cluster, 0, "Revision") > seen + 1_000_000);
}

#[test]
fn a_recovered_minority_ends_no_serving_majority() {
    let mut cluster = start::cluster(3, &[CALM]);
    let alone = (run(cluster.leader()) + 1) % 3;
    let others = [(alone + 1) % 3, (alone + 2) % 3];
    cluster.stop(alone);
    cluster.spawn_with(alone, &["--force-new-cluster".to_owned()]);
    cluster.wait_ready(alone);
    wait_for_split(&cluster, others[0], &format!("m{alone} at revision"));
    others.into_iter().for_each(|member| drop(ctl(&cluster, member, "put key 1")));
    assert!((0..3).all(|member| cluster.ended(member).is_none()));
}

#[test]
fn a_reverted_member_elects_nobody_who_lacks_what_a_restarted_witness_has_applied() {
    let mut cluster = start::cluster(3, &[]);
    copy(&mut cluster, 2);
    cluster.start_member(2);
    cluster.stop(1);
    ctl(&cluster, 0, "put acknowledged 1");
    cluster.kill(2);
    cluster.stop(0);
    revert(&mut cluster, 2);
    // The witness campaigns last, and the others hear from it before they campaign.
    cluster.spawn_with(0, &["--election-timeout=4000".to_owned()]);
    cluster.wait_for(0, "/livez");
    [1, 2].into_iter().for_each(|member| cluster.spawn(member));
    assert_eq!(ctl(&cluster, 1, "get acknowledged"), "acknowledged\n1\n");
}

#[test]
fn a_member_of_an_earlier_restore_of_the_same_snapshot_ends_nobody() {
    let mut cluster = start::cluster(3, &[]);
    save(&cluster, "snapshot");
    (0..3).for_each(|member| cluster.kill(member));
    for (pair, puts) in [([0, 1], 10), ([1, 2], 1)] {
        [0, 1].into_iter().for_each(|member| cluster.kill(member));
        for member in pair {
            wipe(&mut cluster, member);
            restore(&cluster, member, "snapshot", cluster.data_dir(member));
        }
        pair.into_iter().for_each(|member| cluster.spawn(member));
        pair.into_iter().for_each(|member| cluster.wait_ready(member));
        (0..puts).for_each(|_| drop(ctl(&cluster, pair[0], &format!("put key {puts}"))));
    }
    cluster.kill(1);
    cluster.spawn(0);
    let has_refused = || cluster.log(0).contains("has another data directory");
    eventually("the two refuse each other", has_refused);
    cluster.spawn(1);
    assert_eq!(ctl(&cluster, 2, "get key"), "key\n1\n");
}

#[test]
fn a_copy_without_empty_files_starts() {
    let mut cluster = start::cluster(1, &[]);
    ctl(&cluster, 0, "put key 1");
    save(&cluster, "snapshot");
    wipe(&mut cluster, 0);
    // A restored member has no log from which it could rebuild its state.
    restore(&cluster, 0, "snapshot", cluster.data_dir(0));
    for (path, _) in files(&cluster.data_dir(0)).iter().filter(|(_, bytes)| bytes.is_empty()) {
        fs::remove_file(path).expect("removed");
    }
    cluster.spawn(0);
    assert_eq!(ctl(&cluster, 0, "get key"), "key\n1\n");
}

#[test]
fn the_only_copy_is_neither_ended_nor_offered_for_removal() {
    let mut cluster = start::cluster(3, &[]);
    ctl(&cluster, 2, "put old 1");
    cluster.stop(2);
    (0..2).for_each(|member| wipe(&mut cluster, member));
    (0..2).for_each(|member| cluster.spawn(member));
    cluster.wait_ready(0);
    cluster.spawn(2);
    wait_for_split(&cluster, 0, "m2 at revision 2");
    assert!((0..3).all(|member| cluster.ended(member).is_none()));
}

#[test]
fn a_restored_cluster_ignores_its_former_leader_and_a_member_of_another_snapshot() {
    let mut cluster = start::cluster(3, &[]);
    save(&cluster, "early");
    ctl(&cluster, 0, "put undone 1");
    save(&cluster, "late");
    let old = run(cluster.leader());
    let restored = [(old + 1) % 3, (old + 2) % 3];
    cluster.pause(old);
    for member in restored {
        wipe(&mut cluster, member);
        restore(&cluster, member, "early", cluster.data_dir(member));
    }
    cluster.resume(old);
    restored.into_iter().for_each(|member| cluster.spawn(member));
    ctl(&cluster, restored[0], "put new 1");
    for (snapshot, is_last) in [("late", false), ("early", true)] {
        wait_for_split(&cluster, restored[0], &format!("other: m{old} at revision 2"));
        wipe(&mut cluster, old);
        restore(&cluster, old, snapshot, cluster.data_dir(old));
        cluster.spawn(old);
        let reader = if is_last { old } else { restored[1] };
        assert_eq!(ctl(&cluster, reader, "get a z"), "new\n1\n");
    }
}

#[test]
fn a_member_that_is_ahead_of_a_reverted_majority_ends_and_keeps_its_data() {
    let mut cluster = start::cluster(3, &["--auto-heal"]);
    (0..3).for_each(|member| copy(&mut cluster, member));
    (0..3).for_each(|member| cluster.spawn(member));
    (0..20).for_each(|key| drop(ctl(&cluster, 2, &format!("put {key} 1"))));
    cluster.stop(2);
    (0..2).for_each(|member| revert(&mut cluster, member));
    // Each round takes a term, so the reverted members get beyond that of the third.
    for _ in 0..4 {
        (0..2).for_each(|member| cluster.kill(member));
        (0..2).for_each(|member| cluster.spawn(member));
        cluster.wait_ready(0);
    }
    for _ in 0..2 {
        cluster.spawn(2);
        ends_with(&mut cluster, 2, "kelson export");
    }
    assert!(!cluster.data_dir(2).join("before-heal-1").exists());
    ctl(&cluster, 0, "put later 1");
}

#[test]
fn a_member_heals_after_each_lost_volume_even_if_it_starts_first() {
    let mut cluster = start::cluster(3, &["--auto-heal"]);
    ctl(&cluster, 2, "put key 1");
    for others in [&[0, 1][..], &[], &[0, 1]] {
        wipe(&mut cluster, 2);
        others.iter().for_each(|member| cluster.stop(*member));
        cluster.spawn(2);
        if !others.is_empty() {
            cluster.wait_for_log(2, "this member has no data, and waits");
            fs::write(cluster.log_path(2), "").expect("emptied");
        }
        others.iter().for_each(|member| cluster.spawn(*member));
        eventually("it is healed", || {
            if cluster.ended(2).is_some() {
                cluster.spawn(2);
            }
            command(&format!("get key --command-timeout=1s --endpoints={}", cluster.endpoint(2)))
                .out
                == "key\n1\n"
        });
    }
}

#[test]
fn with_auto_heal_an_emptied_majority_founds_no_cluster() {
    let mut cluster = start::cluster(3, &["--auto-heal"]);
    ctl(&cluster, 0, "put key 1");
    cluster.stop(0);
    [1, 2].into_iter().for_each(|member| wipe(&mut cluster, member));
    [1, 2].into_iter().for_each(|member| cluster.spawn(member));
    for member in [1, 2] {
        cluster.wait_for_log(member, "they bootstrap a new cluster only if none of them has data");
        assert!(http_ok(cluster.client_port(member), "/livez"));
        assert!(!cluster.data_dir(member).join("member").exists());
    }
    // Now none has any.
    wipe(&mut cluster, 0);
    cluster.spawn(0);
    assert_eq!(ctl(&cluster, 1, "get key"), "");
}

#[test]
fn with_auto_heal_a_new_member_waits_until_it_is_added_and_then_joins() {
    let mut cluster = start::cluster(1, &["--auto-heal"]);
    ctl(&cluster, 0, "put key 1");
    let new = cluster.reserve();
    cluster.spawn_finding(new, &[format!("--initial-cluster={}", cluster.initial_cluster())]);
    let advice = format!("member add m1 --peer-urls={}", cluster.peer_url(new));
    cluster.wait_for_log(new, &advice);
    ctl(&cluster, 0, &advice);
    assert_eq!(ctl(&cluster, new, "get key"), "key\n1\n");
}

#[test]
fn no_recovery_repeats_a_revision() {
    let mut cluster = start::cluster(3, &[]);
    ctl(&cluster, 2, "put old 1");
    copy(&mut cluster, 2);
    (0..5).for_each(|_| drop(ctl(&cluster, 0, "put lost 1")));
    let mut seen = status(&cluster, 0, "Revision");
    (0..2).for_each(|member| cluster.kill(member));
    for round in 0..4 {
        if round == 2 {
            cluster.stop(2);
            fs::remove_dir_all(cluster.data_dir(2).with_extension("copy")).expect("removed");
            copy_dir(&cluster.data_dir(2), &cluster.data_dir(2).with_extension("copy"));
        }
        revert(&mut cluster, 2);
        command(&format!("recover --survivor --yes --data-dir={}", cluster.data_dir(2).display()))
            .ok();
        cluster.spawn(2);
        assert!(status(&cluster, 2, "Revision") > seen);
        let resumed = command(&format!("get old --rev={seen} --endpoints={}", cluster.endpoint(2)));
        assert!(resumed.err.contains("compacted"), "{resumed:?}");
        ctl(&cluster, 2, "put new 1");
        seen = status(&cluster, 2, "Revision");
    }
    assert!(status(&cluster, 2, "RaftIndex") >= seen, "restore scripts derive their bump from it");
    command(&format!(
        "recover --rejoin={} --data-dir={}",
        cluster.endpoint(2),
        cluster.data_dir(0).display()
    ))
    .ok();
    cluster.spawn(0);
    assert_eq!(ctl(&cluster, 0, "get a z"), "new\n1\nold\n1\n");
    assert_eq!(status(&cluster, 0, "Revision"), seen);
}

#[test]
fn a_directory_from_before_a_restore_removes_nobody_and_can_rejoin() {
    let mut cluster = start::cluster(3, &[]);
    save(&cluster, "snapshot");
    (0..3).for_each(|member| cluster.stop(member));
    let former = cluster.data_dir(1);
    let dir = cluster.data_dir(2);
    command(&format!("recover --survivor --yes --data-dir={}", dir.display())).ok();
    copy_dir(&dir, &dir.with_extension("copy"));
    for member in [0, 2] {
        wipe(&mut cluster, member);
        restore(&cluster, member, "snapshot", cluster.data_dir(member));
        cluster.spawn(member);
    }
    ctl(&cluster, 2, "put new 1");
    command(&format!("recover --data-dir={} --rejoin={}", former.display(), cluster.endpoint(0)))
        .ok();
    cluster.start_member(1);
    revert(&mut cluster, 2);
    cluster.spawn(2);
    std::thread::sleep(std::time::Duration::from_secs(4));
    assert_eq!(ctl(&cluster, 0, "get new"), "new\n1\n");
}
