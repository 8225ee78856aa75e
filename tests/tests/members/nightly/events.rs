//! The record of events: in the log, in `kelson events`, on the page and for the doctor.

use std::path::Path;
use std::time::{Duration, Instant};

use kelson_testkit::http::{get, http_get};
use kelson_testkit::member::Member;
use kelson_testkit::{eventually, free_port};
use kelson_tests::binaries::{kelson_binary, root};
use kelson_tests::start;
use kelson_tests::tools::{kelson, kelson_at, kelson_script, temp_dir};
use serde_json::Value;

fn stored(data_dir: &Path) -> String {
    kelson(["events", &format!("--data-dir={}", data_dir.display())]).ok()
}

#[track_caller]
fn assert_in_order(text: &str, parts: &[&str]) {
    parts.iter().fold(text, |rest, part| {
        rest.split_once(part)
            .unwrap_or_else(|| panic!("{part:?} is missing or early in:\n{text}"))
            .1
    });
}

/// A member that is slow to find the port of a killed leader closed waits for its election timeout.
fn has_election_after(events: &str, leader: usize) -> bool {
    assert!(!events.contains(" for 0.0 s"), "{events}");
    ["ended", "for"].iter().any(|cause| events.contains(&format!("leader m{leader} {cause}")))
}

#[tokio::test]
async fn elections_have_their_cause_and_three_of_them_fail_the_doctor() {
    let mut cluster = start::cluster(3, &["--log-level=info"]);
    let all = [0, 1, 2].map(|member| cluster.endpoint(member)).join(",");
    let tells = |text: String| eventually(&text, || kelson_at(&all, "events").out.contains(&text));
    let first = cluster.leader().await;
    cluster.restart(first);
    tells(format!("m{first} transferred leadership to"));
    for _ in 0..3 {
        let leader = cluster.leader().await;
        cluster.kill(leader);
        let next = cluster.leader().await;
        cluster.start_member(leader);
        eventually("the election has a cause", || {
            has_election_after(&kelson_at(&all, "events").out, leader)
        });
        assert_in_order(&cluster.log(next), &["became leader at term", "is elected for"]);
    }
    let events: Vec<Value> =
        serde_json::from_str(&kelson_at(&all, "events -wjson").ok()).expect("JSON");
    let of = |code: &'static str| events.iter().filter(move |event| event["code"] == code);
    assert_eq!([of("start").count(), of("stop").count(), of("crash").count()], [4, 1, 3]);
    assert!(of("election").all(|it| it["seen_by"].as_array().is_some_and(|by| by.len() > 1)));
    let said = kelson_at(&all, "doctor");
    assert!(said.code == Some(1) && said.out.contains("leader changes frequently"), "{said:?}");
}

#[test]
fn events_outlive_restarts_at_any_level_and_a_damaged_file() {
    let mut member = start::member(&["--log-level=error"]);
    let added =
        kelson_at(&member.endpoint(), "member add x --learner --peer-urls=http://127.0.0.1:1").ok();
    let id = added.split_whitespace().nth(1).expect("an id").trim_start_matches('0');
    eventually("it is told", || stored(&member.data_dir).contains("is added as a learner"));
    kelson_script(&member.endpoint(), &format!("member remove {id}"));
    eventually("it is told", || stored(&member.data_dir).contains("is removed"));
    member.kill();
    let file = member.data_dir.join("member/events");
    let cut = [&std::fs::read(&file).expect("reads")[..], b"\n{\"unix_ms\":1,\"co\0\0"].concat();
    std::fs::write(&file, cut).expect("writes");
    member.spawn();
    member.stop();
    let story = [
        "starts with",
        "m1 leads in",
        id,
        "is removed",
        "killed or has crashed",
        "is shutting down",
    ];
    assert_in_order(&stored(&member.data_dir), &story);
    assert_eq!(member.log(), "");

    std::fs::remove_file(&file).and_then(|()| std::fs::create_dir(&file)).expect("replaces it");
    member.spawn();
    assert_in_order(&kelson_at(&member.endpoint(), "events").ok(), &["starts with"]);
}

#[test]
fn the_file_of_an_earlier_version_is_read() {
    let dir = temp_dir();
    let member = dir.path().join("member");
    std::fs::create_dir(&member)
        .and_then(|()| std::fs::write(member.join("identity"), ""))
        .expect("writes");
    std::fs::copy(root().join("tests/samples/events"), member.join("events")).expect("copies");
    assert_in_order(
        &stored(dir.path()),
        &["Z  start ", "Z  election ", "Z  member-removed ", "Z  stop "],
    );
}

#[test]
fn a_restore_and_a_backup_are_told() {
    let [dir, backups] = [(); 2].map(|()| temp_dir());
    let mut member = start::member(&[&format!("--backup-to={}", backups.path().display())]);
    let snapshot = dir.path().join("snapshot").display().to_string();
    kelson_script(&member.endpoint(), &format!("put a b; ctl snapshot save {snapshot}"));
    eventually("it is told", || stored(&member.data_dir).contains("is made and verified"));
    member.kill();
    member.data_dir = dir.path().join("restored");
    let to = member.data_dir.display();
    let url = member.peer_url();
    let restore = format!(
        "snapshot restore {snapshot} --data-dir={to} --name=m1 --initial-cluster=m1={url} \
         --initial-advertise-peer-urls={url}"
    );
    kelson(restore.split(' ')).ok();
    member.spawn();
    let told = kelson_at(&member.endpoint(), "events").ok();
    assert_in_order(&told, &["m1 is restored, and begins at revision 2", "Z  start "]);
}

#[test]
fn only_root_sees_changes_of_users() {
    let member = start::member(&["--log-level=info", "--bcrypt-cost=4"]);
    kelson_script(
        &member.endpoint(),
        "user add ann\x1b:hush; user add root:hush; user grant-role root root; auth enable",
    );
    kelson_at(&member.endpoint(), "user delete nobody --user=root:hush").failure(1);
    let told = kelson_at(&member.endpoint(), "events --user=root:hush").ok();
    assert_in_order(&told, &[r"ann\x1b is added", "root gets the role root", "is enabled"]);
    assert!(!told.contains("nobody") && !told.contains("hush"), "{told}");
    assert_in_order(
        &member.log(),
        &["added a user", "granted a role to", "enabled authentication"],
    );
    let refusal = kelson_at(&member.endpoint(), "events -wjson").failure(1);
    assert!(refusal.contains("--user root if authentication is on"), "{refusal}");
    let seen = kelson_at(&member.endpoint(), "top -wjson").ok();
    assert!(seen.contains("revision") && !seen.contains("ann"), "{seen}");
}

#[test]
fn keys_are_browsed_by_folder_and_by_those_who_may_read_them() {
    let mut member = Member::new(&kelson_binary(), &["--bcrypt-cost=4".to_owned()]);
    member.metrics_port = free_port();
    member.flags.push("--status-on-client-urls".to_owned());
    member.spawn();
    let port = member.client_port;
    let lease = kelson_at(&member.endpoint(), "lease grant 600").ok();
    let lease = lease.split(' ').nth(1).expect("an id");
    kelson_script(
        &member.endpoint(),
        &format!("put a hush; put a/1 hush; put a/b/2 hush --lease={lease}; put b hush"),
    );
    let page = |path: &str| -> Value {
        let text = http_get(port, &format!("/status/{path}")).expect("a page").1;
        assert!(!text.contains("hush"), "{text}");
        serde_json::from_str(&text).expect("JSON")
    };
    let column = |page: &Value, at: usize| {
        let rows = page["table"]["rows"].as_array().expect("rows").iter();
        rows.map(|row| row[at][0].as_str().expect("a text").to_owned())
            .collect::<Vec<_>>()
            .join(" ")
    };
    let top = page("keys.json");
    assert_eq!([column(&top, 0), column(&top, 1)], ["a a/ b", "1 2 1"]);
    let below = format!("keys.json?prefix={}", top["folders"][1].as_str().expect("a folder"));
    assert_eq!(column(&page(&below), 0), "a/1 a/b/");
    assert_eq!([0, 3].map(|at| column(&page("leases.json"), at)), [lease, "a/b/2"]);
    (0..100).for_each(|at| kelson_script(&member.endpoint(), &format!("put c{at:02} 1")));
    let next = format!("keys.json?from={}", page("keys.json")["next"].as_str().expect("more"));
    assert_eq!(
        (column(&page(&next), 0), page(&next)["next"].is_null()),
        ("c97 c98 c99".to_owned(), true)
    );
    assert_eq!(get(member.metrics_port, "/").expect("an answer").status, 307);

    kelson_script(&member.endpoint(), "user add root:x; user grant-role root root; auth enable");
    for path in ["keys.json", &below, "leases.json"] {
        assert!(page(path)["table"].is_null() && page(path)["refusal"].is_string());
    }
}

#[test]
fn the_level_debug_has_a_line_for_each_call_and_none_of_the_libraries() {
    let member = start::member(&["--log-level=debug"]);
    let before = member.log().lines().count();
    (0..10).for_each(|_| kelson_script(&member.endpoint(), "put a b"));
    eventually("each is logged", || {
        member.log().lines().filter(|line| line.contains("KV/Put")).count() == 10
    });
    assert!(member.log().lines().count() < before + 100, "{}", member.log_tail());
}

#[test]
fn the_doctor_finds_nothing_under_the_load_of_kubernetes() {
    let cluster = start::cluster(3, &[]);
    let all = [0, 1, 2].map(|member| cluster.endpoint(member)).join(",");
    let nodes = std::env::var("KELSON_REPLAY_NODES").unwrap_or("100".to_owned());
    let line =
        format!("bench kube --nodes={nodes} --duration=60s --cycle=30s --plot= --endpoints={all}");
    let mut said = Vec::new();
    std::thread::scope(|threads| {
        let replay = threads.spawn(|| kelson(line.split(' ')).ok());
        while !replay.is_finished() {
            said.push((Instant::now(), kelson_at(&all, "doctor").out));
            std::thread::sleep(Duration::from_secs(1));
        }
    });
    // The replay first writes all objects at once, which is a flood. The rates have it for 10 s more.
    said.retain(|(time, _)| time.elapsed() < Duration::from_secs(45));
    assert!(
        !said.is_empty() && said.iter().all(|(_, text)| text == "No problem found.\n"),
        "{said:?}"
    );
}

#[test]
fn a_login_is_no_obstacle_without_a_leader_and_only_closed_ports_lead_to_a_recovery() {
    let mut cluster = start::cluster(3, &["--bcrypt-cost=4"]);
    kelson_script(
        &cluster.members[0].endpoint(),
        "user add root:hush; user grant-role root root; auth enable",
    );
    // Without a login, the report has no URLs of the others.
    let endpoint =
        format!("--endpoints={}", [0, 1, 2].map(|member| cluster.endpoint(member)).join(","));
    let doctor = |user: &str| kelson(["doctor", &endpoint, "--user", user]).out;
    assert!(doctor("root:wrong").contains("authentication failed"));
    (1..3).for_each(|member| cluster.pause(member));
    let said = eventually("it tells of the leader", || {
        Some(doctor("root:hush")).filter(|it| it.contains("There is no leader"))
    });
    assert!(!said.contains("kelson recover") && !said.contains("member remove"), "{said}");
    (1..3).for_each(|member| cluster.kill(member));
    eventually("it names the way out", || doctor("root:hush").contains("kelson recover"));
}

#[test]
fn an_emptied_member_that_starts_first_ends_once_the_others_run() {
    let mut cluster = start::cluster(3, &[]);
    (0..3).for_each(|member| kelson_script(&cluster.members[member].endpoint(), "put a b"));
    (0..3).for_each(|member| cluster.stop(member));
    std::fs::remove_dir_all(cluster.data_dir(0)).expect("removes it");
    cluster.spawn(0);
    eventually("it has founded a cluster", || cluster.data_dir(0).join("member/events").exists());
    (1..3).for_each(|member| cluster.spawn(member));
    let log = cluster.expect_exit(0, 1);
    assert!(log.contains("its data directory was lost") && log.contains("--rejoin"), "{log}");
}

#[tokio::test]
async fn a_member_at_the_address_of_its_predecessor_tells_no_trouble_of_the_past() {
    let mut cluster = start::cluster(3, &[]);
    let old = cluster.id(2).await;
    let url = cluster.peer_url(2);
    cluster.stop(2);
    std::fs::remove_dir_all(cluster.data_dir(2)).expect("removes it");
    // The new member needs some time to apply these.
    let puts = "bench put --total=3000 --clients=20 --val-size=4000 --endpoints";
    kelson(puts.split(' ').chain([&*cluster.endpoint(0)])).ok();
    for line in [format!("member remove {old:x}"), format!("member add m2 --peer-urls={url}")] {
        eventually(&line, || kelson_at(&cluster.endpoint(0), &line).code == Some(0));
    }
    cluster.join(2, &[0, 1]);
    cluster.wait_ready(2);
    eventually("it has its vote", || {
        kelson_at(&cluster.endpoint(0), "events").out.contains("promoted to voter")
    });
    let leader = cluster.leader().await;
    cluster.kill(if leader == 2 { 0 } else { leader });
    eventually("it is told", || stored(&cluster.data_dir(2)).contains("does not answer"));
    cluster.leader().await;
    eventually("it names the leader", || {
        leader == 2 || has_election_after(&stored(&cluster.data_dir(2)), leader)
    });
    let told = stored(&cluster.data_dir(2));
    assert!(!told.contains("refuses requests"), "{told}");
}
