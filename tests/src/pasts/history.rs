//! What has happened to a cluster of etcd before the swap.

use super::stage::{Etcd, Stage};
use crate::tools::{etcdctl, peer, run};

/// How a cluster has come to its three members.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Past {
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

impl Past {
    /// Each past, with its heading in the table.
    pub const ALL: [(Past, &'static str); 7] = [
        (Past::Static, "static"),
        (Past::Learners, "learners"),
        (Past::Replaced, "replaced"),
        (Past::Restored, "restored"),
        (Past::Forced, "forced"),
        (Past::Upgraded, "upgraded"),
        (Past::WalDir, "wal-dir"),
    ];

    /// A running cluster with this past.
    pub fn make(self, etcd: &Etcd, before: Option<&Etcd>) -> Stage {
        let mut stage = match self {
            Past::Learners => grown(etcd),
            Past::Upgraded => grown(before.expect("a release to come from")),
            _ => Stage::found(etcd, 3, self == Past::WalDir),
        };
        match self {
            Past::Static | Past::Learners | Past::WalDir => return stage,
            Past::Replaced => {
                let id = stage.id(1);
                stage.cluster.kill(1);
                stage.members.remove(1);
                stage.remove(id);
                stage.add(false);
            }
            Past::Restored => restore(&mut stage),
            Past::Forced => {
                (0..3).for_each(|member| stage.cluster.stop(member));
                stage.members = vec![0];
                stage.cluster.spawn_with(0, &["--force-new-cluster".to_owned()]);
                stage.cluster.wait_ready(0);
                stage.add(false);
                stage.add(false);
            }
            Past::Upgraded => {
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
            format!("--data-dir={}", stage.cluster.data_dir(member).display()),
            stage.initial_cluster(),
            format!("--initial-advertise-peer-urls={}", stage.cluster.peer_url(member)),
        ];
        let words = ["snapshot", "restore", &file].into_iter();
        run(&tool, words.chain(flags.iter().map(String::as_str))).ok();
        stage.spawn_first(member, "new");
    }
}
