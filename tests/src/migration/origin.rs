//! What has happened to a cluster of etcd before the migration.

use super::stage::{Etcd, Stage};
use crate::tools::{etcdctl, peer, run};

/// How a cluster has come to its three members.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Origin {
    /// They have founded it together.
    Static,
    /// Two have joined as learners, as with kubeadm.
    Learners,
    /// One has died, and another has taken its place.
    Replaced,
    /// They were restored from the snapshot of other members.
    Restored,
    /// One has survived with `--force-new-cluster`, and two have joined it.
    Forced,
    /// They have grown by learners under the release before.
    Upgraded,
    /// Their logs are outside their data directories.
    WalDir,
}

impl Origin {
    /// A running cluster with this origin.
    pub fn make(self, etcd: &Etcd, before: Option<&Etcd>) -> Stage {
        let mut stage = match self {
            Origin::Learners => grown(etcd),
            Origin::Upgraded => grown(before.expect("a release to come from")),
            _ => Stage::found(etcd, 3, self == Origin::WalDir),
        };
        match self {
            Origin::Static | Origin::Learners | Origin::WalDir => return stage,
            Origin::Replaced => {
                let id = stage.id(1);
                stage.cluster.kill(1);
                stage.members.remove(1);
                stage.remove(id);
                stage.add(false);
            }
            Origin::Restored => restore(&mut stage),
            Origin::Forced => {
                (0..3).for_each(|member| stage.cluster.stop(member));
                stage.members = vec![0];
                stage.cluster.spawn_with(0, &["--force-new-cluster".to_owned()]);
                stage.cluster.wait_ready(0);
                stage.add(false);
                stage.add(false);
            }
            Origin::Upgraded => {
                stage.etcd = etcd.clone();
                for member in 0..3 {
                    stage.cluster.stop(member);
                    stage.start_etcd(member);
                }
            }
        }
        stage.settle();
        stage
    }
}

fn grown(etcd: &Etcd) -> Stage {
    let mut stage = Stage::found(etcd, 1, false);
    for _ in 0..2 {
        let learner = stage.add(true);
        stage.promote(learner);
    }
    stage.settle();
    stage
}

/// Restores with the tool of the same minor release, or with the newest one.
fn restore(stage: &mut Stage) {
    let file = stage.cluster.data_dir(0).with_extension("db").display().to_string();
    etcdctl(&stage.cluster.endpoint(0), &["snapshot", "save", &file]);
    (0..3).for_each(|member| stage.cluster.kill(member));
    stage.members = (0..3).map(|_| stage.cluster.reserve()).collect();
    let tool = match stage.etcd.release.as_str() {
        release @ ("3.4" | "3.5") => peer(&format!("etcdctl-{release}")),
        _ => peer("etcdutl"),
    };
    for member in stage.members.clone() {
        let flags = [
            format!("--name=m{member}"),
            stage.cluster.data_flag(member),
            stage.initial_cluster(),
            format!("--initial-advertise-peer-urls={}", stage.cluster.peer_url(member)),
        ];
        let words = ["snapshot", "restore", &file].into_iter();
        run(&tool, words.chain(flags.iter().map(String::as_str))).ok();
        stage.spawn_first(member, "new");
    }
}
