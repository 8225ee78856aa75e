//! Scheduled backups go on whichever kind leads.

use kelson_testkit::{eventually, retry};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::tools::{kelson, temp_dir};
use serde_json::Value;

use super::Mixed;

#[test]
fn one_member_makes_the_backups_while_an_etcd_leads() {
    let repo = temp_dir();
    let repo_path = repo.path().display().to_string();
    let flags = [
        format!("--backup-to={repo_path}"),
        "--backup-interval=2s".into(),
        "--backup-lag=1s".into(),
    ];
    let mut mixed = Mixed::start("3.7", 3, &[]);
    mixed.lead(2);
    mixed.cluster.become_of(&kelson_binary());
    for member in 0..2 {
        mixed.cluster.stop(member);
        mixed.cluster.spawn_with(member, &flags);
        mixed.wait_healthy(member);
    }
    let id = |member| u64::from_str_radix(&mixed.id(member), 16).expect("an id");
    let (lower, higher) = if id(0) < id(1) { (0, 1) } else { (1, 0) };
    for (leader, maker) in [(2, lower), (higher, higher), (2, lower)] {
        mixed.lead(leader);
        let revision = &mixed.json(2, &["put", "key", "x"])["header"]["revision"];
        let has_saved = |member| {
            let log = mixed.cluster.log(member);
            let mut made = log.lines().filter(|line| line.contains("made and verified a backup"));
            made.any(|line| line.contains(&format!("\"revision\":{revision},")))
        };
        retry(|| if has_saved(maker) { Ok(()) } else { Err(mixed.cluster.log_tail(maker)) });
        assert!(!has_saved(1 - maker), "two members make backups");
    }
    mixed.cluster.stop(lower);
    let revision = &mixed.json(2, &["put", "key", "y"])["header"]["revision"];
    mixed.cluster.wait_for_log(higher, &format!("\"revision\":{revision},"));
    kelson(["backup", "verify", "--from", &repo_path]).ok();
}

/// Each member takes the duty as it is migrated. Its log begins after the last saved change then.
#[test]
fn a_rolling_migration_keeps_one_timeline_without_a_gap() {
    let repo = temp_dir();
    let from = format!("--from={}", repo.path().display());
    let list = || -> Value {
        let said = kelson(["backup", "list", &from, "-w=json"]).ok();
        serde_json::from_str(&said).expect("JSON")
    };
    let mut mixed = Mixed::start("3.7", 3, &[]);
    let mut members = [0, 1, 2];
    members
        .sort_by_cached_key(|member| u64::from_str_radix(&mixed.id(*member), 16).expect("an id"));
    let [last, second, first] = members;
    mixed.lead(last);
    mixed.cluster.become_of(&kelson_binary());
    for (member, other) in [(first, last), (second, last), (last, first)] {
        mixed.cluster.stop(member);
        mixed.ctl(other, &["lease", "grant", "600"]);
        mixed.ctl(other, &["put", "meanwhile", "x"]);
        mixed.cluster.spawn_with(member, &[from.replace("--from", "--backup-to")]);
        mixed.wait_healthy(member);
        eventually("a backup", || list()["backups"][0]["verified"] == true);
        let revision = &mixed.json(other, &["put", "key", "x"])["header"]["revision"];
        retry(|| match list() {
            list if list["windows"][0]["until"]["revision"] == *revision => Ok(()),
            list => Err(list.to_string()),
        });
    }
    let list = list();
    assert!(list["timelines"][1].is_null() && list["gaps"][0].is_null(), "{list}");
}
