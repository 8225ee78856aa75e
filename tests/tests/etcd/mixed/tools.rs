//! A migration meets the rules by which the tools of docs/INSTALL.md replace members and wait for them.
//! tests/kube has kubeadm's. Kelson's own tools say beforehand what a move needs.

use kelson_testkit::{eventually, retry};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::tools::kelson;

use super::{Mixed, etcd};

#[test]
fn each_tool_goes_on_after_each_step() {
    let mut mixed = Mixed::start("3.6", 5, &[]);
    mixed.ctl(0, &["put", "key", "x"]);
    mixed.cluster.become_of(&kelson_binary());
    // kubespray restarts as many members at once as the quorum can spare.
    for members in [&[0, 1][..], &[2, 3], &[4]] {
        members.iter().for_each(|member| mixed.cluster.stop(*member));
        bitnami_looks_for_a_peer(&mut mixed, members[0]);
        members.iter().for_each(|member| mixed.cluster.spawn(*member));
        kubespray_waits(&mut mixed, members);
        etcd_operator_waits(&mixed);
        talos_waits(&mixed);
    }
    mixed.assert_same();
}

/// The start script runs the member until it logs one of five lines, and stops it. After the other four it
/// deletes the data.
fn bitnami_looks_for_a_peer(mixed: &mut Mixed, member: usize) {
    let before = mixed.cluster.log(member).len();
    mixed.cluster.spawn(member);
    let log = |mixed: &Mixed| mixed.cluster.log(member).split_off(before);
    let line = "established TCP streaming connection with remote peer";
    eventually(line, || log(mixed).contains(line).then_some(()).ok_or_else(|| log(mixed)));
    mixed.cluster.stop(member);
    let log = log(mixed);
    for line in ["permanently removed", "ID mismatch", "\"level\":\"fatal\""] {
        assert!(!log.contains(line), "{log}");
    }
}

/// By then, `etcdctl` is Kelson's client.
fn kubespray_waits(mixed: &mut Mixed, members: &[usize]) {
    members.iter().for_each(|member| mixed.cluster.wait_for(*member, "/health"));
    for check in ["status", "health"] {
        retry(|| mixed.kelson(0, &["endpoint", "--cluster", check]).result());
    }
}

/// Each member answers a serializable read and has no errors in its status, and one says that it leads.
fn etcd_operator_waits(mixed: &Mixed) {
    for &member in &mixed.members {
        mixed.ctl(member, &["get", "health", "--consistency=s"]);
    }
    retry(|| {
        let all = mixed.json(0, &["endpoint", "status", "--cluster"]);
        let statuses = || all.as_array().into_iter().flatten().map(|row| &row["Status"]);
        let leaders = statuses().filter(|it| it["leader"] == it["header"]["member_id"]).count();
        let well =
            statuses().filter(|it| it["errors"].is_null() && it["isLearner"] != true).count();
        if (leaders, well) == (1, mixed.members.len()) { Ok(()) } else { Err(all.to_string()) }
    });
}

/// Before the next node goes down, each member has a name, and answers a linearizable read at the URL in
/// the list.
fn talos_waits(mixed: &Mixed) {
    let list = mixed.json(0, &["member", "list"]);
    for &member in &mixed.members {
        let mut rows = list["members"].as_array().into_iter().flatten();
        let row = rows.find(|row| row["name"] == format!("m{member}")).expect("a name");
        assert_eq!(row["clientURLs"][0], mixed.cluster.endpoint(member));
        assert_eq!(mixed.ctl(member, &["get", "key"]), "key\nx\n");
    }
}

/// Kelson's quota counts compressed files. etcd used to raise NOSPACE at its first write.
#[test]
fn the_rollback_names_the_quota_that_etcd_needs() {
    let mut mixed = Mixed::of_kelson("3.7", 2);
    mixed.cluster.stop(0);
    mixed.cluster.spawn_with(0, &["--quota-backend-bytes=3000000".to_owned()]);
    mixed.wait_healthy(0);
    for number in 0..32 {
        mixed.ctl(1, &["put", &format!("key{number}"), &"x".repeat(100_000)]);
    }
    let advised = |said: &str| {
        assert!(said.contains("the member's quota is 2.9 MiB"), "{said}");
        let flag = said.split(' ').find(|word| word.starts_with("--quota-backend-bytes="));
        flag.unwrap_or_else(|| panic!("{said}")).to_owned()
    };
    // The quota is that of the member that goes back, whichever is asked.
    advised(&mixed.kelson(0, &["hand-back", "m0"]).failure(1));
    let flag = advised(&mixed.kelson(1, &["hand-back", "m0"]).failure(1));
    assert!(!mixed.kelson(1, &["doctor"]).out.contains("etcd is expected"));
    let told = mixed.kelson(1, &["hand-back", "m0", &flag]).ok();
    assert!(told.contains("etcd needs a quota above 3."), "{told}");

    mixed.cluster.stop(0);
    let dir = mixed.cluster.data_dir(0);
    let to = mixed.cluster.data_dir(0).with_extension("out");
    let from = format!("--data-dir={}", dir.display());
    let to_flag = format!("--to={}", to.display());
    let export = |words: &[&str]| kelson([&["export", &from], words].concat());
    for form in [&[&to_flag[..]][..], &[&to_flag, "--each-member"], &["--in-place"]] {
        advised(&export(form).failure(1));
    }
    assert!(!to.exists() && !dir.join("member/export.part").exists());
    let forced = export(&[&to_flag, "--ignore-quota"]);
    assert!(forced.err.contains("NOSPACE") && to.join("member/snap/db").exists(), "{forced:?}");

    // The smallest quota that the export accepts is enough for etcd.
    let file = to.join("member/snap/db").metadata().expect("a database").len();
    let quotas = (0..16).map(|step| format!("--quota-backend-bytes={}", file + step * (64 << 10)));
    let mut accepted = quotas.filter(|quota| export(&["--in-place", quota]).code == Some(0));
    let least = accepted.next().expect("a quota near the size of the file is enough");
    mixed.cluster.become_of(&etcd(mixed.release));
    mixed.cluster.spawn_with(0, &[least]);
    mixed.wait_healthy(0);
    mixed.ctl(0, &["put", "small", "x"]);
    assert_eq!(mixed.ctl(0, &["alarm", "list"]), "");
}

#[test]
fn each_migration_is_told_once_and_outlives_a_time_with_etcd() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    (0..2).for_each(|member| mixed.migrate(member));
    mixed.roll_back(1);
    mixed.migrate(1);
    let told = mixed.kelson(0, &["events"]).ok();
    let count =
        |code, text| told.lines().filter(|it| it.contains(code) && it.contains(text)).count();
    assert_eq!(
        [count("Z  swap ", " m1 "), count("Z  start ", " m1 "), count("Z  crash ", "")],
        [2, 2, 0],
        "{told}"
    );
}
