//! Clusters of real etcd of each origin. Each is migrated under load, led by Kelson, split and given
//! back, or Kelson refuses it and changes nothing. `cargo xtask migrations` tries all of them.

mod origin;
mod stage;

pub use origin::Origin;
pub use stage::{Etcd, Stage};

use kelson_testkit::retry;

use crate::binaries::kelson_binary;
use crate::tools::{files, kelson};

/// How a cluster has ended. Everything else is a panic.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// It runs etcd again, and has every acknowledged write.
    Migrated,
    /// Kelson has refused the first member with this line, and etcd goes on there.
    Refused(String),
}

/// Makes a cluster of three members with this origin, and tries the migration. `before` is the release from which
/// [`Origin::Upgraded`] comes.
pub fn run(etcd: &Etcd, origin: Origin, before: Option<&Etcd>) -> Outcome {
    let mut stage = origin.make(etcd, before);
    let outcome =
        if etcd.release == "3.4" { all_together(&mut stage) } else { one_by_one(&mut stage) };
    stage.write_and_check();
    outcome
}

/// The steps of docs/SWAP.md.
fn one_by_one(stage: &mut Stage) -> Outcome {
    let members = stage.members.clone();
    let listed = stage.member_list(members[0]);
    for (done, &member) in members.iter().enumerate() {
        let loads = stage.load_beside(member);
        stage.cluster.stop(member);
        let dir = stage.cluster.data_dir(member);
        let before = (done == 0).then(|| files(&dir));
        stage.cluster.spawn_as(member, &kelson_binary());
        if let Err(log) = stage.cluster.try_ready(member) {
            assert!(log.starts_with("it ended with exit status: 1"), "member {member}: {log}");
            assert!(before == Some(files(&dir)), "member {member} is not untouched: {log}");
            stage.start_etcd(member);
            stage.finish(loads);
            return Outcome::Refused(log.lines().last().unwrap_or_default().to_owned());
        }
        assert_eq!(stage.member_list(member), listed, "the list of member {member}");
        stage.lead(member);
        stage.finish(loads);
        if done < 2 {
            split(stage, member);
        }
        stage.write_and_check();
    }
    let release = stage.etcd.release.clone();
    let name = format!("m{}", members[0]);
    let endpoint = format!("--endpoints={}", stage.cluster.endpoint(members[1]));
    let words = ["hand-back", &name, "--etcd-version", &release, &endpoint, "--command-timeout=1m"];
    retry(|| kelson(words).result());
    for &member in &members {
        let loads = stage.load_beside(member);
        stage.cluster.stop(member);
        stage.hand_back(member);
        stage.start_etcd(member);
        stage.finish(loads);
    }
    assert_eq!(stage.member_list(members[0]), listed, "the list of etcd");
    Outcome::Migrated
}

/// The steps of docs/SWAP.md for etcd 3.4, which shares no cluster with Kelson.
fn all_together(stage: &mut Stage) -> Outcome {
    let members = stage.members.clone();
    let listed = stage.member_list(members[0]);
    for (done, &member) in members.iter().enumerate() {
        let loads = stage.load_beside(member);
        stage.cluster.stop(member);
        stage.cluster.spawn_as(member, &kelson_binary());
        if done > 0 {
            members[..=done].iter().for_each(|member| stage.cluster.wait_ready(*member));
        }
        stage.finish(loads);
    }
    for &member in &members {
        assert_eq!(stage.member_list(member), listed, "the list of member {member}");
    }
    stage.lead(members[0]);
    split(stage, members[0]);
    stage.write_and_check();
    members.iter().for_each(|member| stage.cluster.stop(*member));
    let from = stage.cluster.data_dir(members[0]);
    let out = from.with_extension("out");
    let places = [format!("--data-dir={}", from.display()), format!("--to={}", out.display())];
    kelson(["export", "--each-member", "--etcd-version=3.4", &places[0], &places[1]]).ok();
    for &member in &members {
        let dir = stage.cluster.data_dir(member).join("member");
        std::fs::rename(&dir, dir.with_extension("kelson")).expect("rename");
        std::fs::rename(out.join(format!("m{member}/member")), &dir).expect("rename");
        stage.move_log_out(member);
        stage.cluster.spawn_as(member, &stage.etcd.binary.clone());
    }
    members.iter().for_each(|member| stage.cluster.wait_ready(*member));
    Outcome::Migrated
}

/// First the leader runs without the others, then they run without it. Clients write on both sides.
fn split(stage: &mut Stage, leader: usize) {
    let others: Vec<usize> = stage.members.iter().copied().filter(|m| *m != leader).collect();
    others.iter().for_each(|member| stage.cluster.pause(*member));
    let alone = stage.load(leader);
    assert!(stage.try_read(leader).is_err(), "member {leader} answers without a majority");
    stage.cluster.pause(leader);
    others.iter().for_each(|member| stage.cluster.resume(*member));
    stage.write(others[0]);
    stage.cluster.resume(leader);
    stage.finish(vec![alone]);
}
