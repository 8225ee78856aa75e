//! Scheduled backups go on whichever kind leads.

use kelson_tests::programs::kelson_binary;
use kelson_tests::tools::run;

use super::{Mixed, retry};

#[test]
fn one_member_makes_the_backups_while_an_etcd_leads() {
    let folder = tempfile::tempdir().expect("a folder");
    let place = folder.path().display().to_string();
    let flags =
        [format!("--backup-to={place}"), "--backup-interval=2s".into(), "--backup-lag=1s".into()];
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
            let log = mixed.log(member);
            let mut made = log.lines().filter(|line| line.contains("made and verified a backup"));
            made.any(|line| line.contains(&format!("\"revision\":{revision},")))
        };
        retry(|| if has_saved(maker) { Ok(()) } else { Err(mixed.cluster.log_tail(maker)) });
        assert!(!has_saved(1 - maker), "two members make backups");
    }
    mixed.cluster.stop(lower);
    let revision = &mixed.json(2, &["put", "key", "y"])["header"]["revision"];
    retry(|| match mixed.log(higher).contains(&format!("\"revision\":{revision},")) {
        true => Ok(()),
        false => Err(mixed.cluster.log_tail(higher)),
    });
    run(&kelson_binary(), ["backup", "verify", "--from", &place]).ok();
}
