//! A swap meets the rules by which the tools of docs/INSTALL.md replace members and wait for them.
//! tests/kube has kubeadm's.

use kelson_tests::server::kelson_binary;

use crate::{Mixed, retry};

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
    let before = mixed.log(member).len();
    mixed.cluster.spawn(member);
    let log = |mixed: &Mixed| mixed.log(member).split_off(before);
    retry(|| match log(mixed) {
        log if log.contains("established TCP streaming connection with remote peer") => Ok(()),
        log => Err(log),
    });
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
        retry(|| match mixed.kelson(0, &["endpoint", "--cluster", check]) {
            said if said.code == Some(0) => Ok(()),
            said => Err(format!("{said:?}")),
        });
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
