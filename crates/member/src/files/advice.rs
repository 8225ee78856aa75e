//! The messages that explain why the plan refuses to start a member, and what the operator can do.
//! A starting member and the offline tools print the same messages.

use kelson_migration::{TakeoverError, migrated_release};
use kelson_raft::internals::REPLACE;
use kelson_raft::{NodeConfig, StartError};
use kelson_storage::Fence;

use super::gather::{Found, SET_ASIDE_MAX};
use crate::plan::facts::{Log, Member, Others, Own};
use crate::plan::{Loss, Refusal, Way};

pub(crate) const SALVAGE: &str = "restore a backup into another directory, or run `kelson recover \
    --data-dir DIR --survivor --skip-damaged`, which continues with the readable data, and lists \
    what is lost";

/// For damage that a start mends from the log.
pub(crate) const REBUILD: &str = "start this member: its log has all entries, so the member \
    rebuilds the damaged state at startup";

impl Found {
    /// The error for a refusal that rests on the files alone.
    pub(crate) fn refusal(&mut self, config: &NodeConfig, refusal: Refusal) -> StartError {
        let member = self.identity().map(|identity| identity.member_id);
        let path = self.path.display();
        let data_dir = config.data_dir.display();
        match refusal {
            Refusal::Unknown => self.unknown.remove(0),
            Refusal::StrayDatabase => StartError::Refused(format!(
                "{path} is an etcd database that this member has not written, and Kelson keeps \
                 its data elsewhere: to serve its keys, run `kelson snapshot restore` on it, \
                 into an empty directory; to serve this member's keys, move the file out of \
                 {data_dir}"
            )),
            Refusal::Remains => TakeoverError::Refused(format!(
                "{data_dir} has no member, but {path} shows that it had one: restore a snapshot \
                 there, or join the cluster with --initial-cluster-state=existing; to bootstrap \
                 a new cluster with an empty store, delete {path}"
            ))
            .into(),
            Refusal::NothingToForce => StartError::NothingToForce,
            Refusal::Vanished => StartError::Lost {
                member,
                damage: format!(
                    "the files in {data_dir} were moved or removed while this member ran"
                ),
                advice: "put them back, or restore a backup there; a start on the empty directory \
                     would bootstrap a new cluster with an empty store"
                    .to_owned(),
                needs_replacing: true,
            },
            Refusal::Recovering => StartError::Refused(
                "`kelson recover --survivor` was interrupted: run it again".to_owned(),
            ),
            Refusal::Diverged | Refusal::Lost(Loss::Fenced, _) => {
                StartError::fenced(member.unwrap_or_default(), self.fence.unwrap_or(Fence::Emptied))
            }
            Refusal::Lost(Loss::Files, way) => StartError::Lost {
                member,
                damage: self.damage.join("; "),
                advice: self.advice(config, way),
                needs_replacing: matches!(way, Way::Replace | Way::Salvage),
            },
            Refusal::NoCluster
            | Refusal::OtherCluster
            | Refusal::Removed
            | Refusal::Lost(Loss::Directory, _) => unreachable!("{refusal:?} rests on answers"),
        }
    }

    /// What to do about damaged files.
    pub(crate) fn advice(&self, config: &NodeConfig, way: Way) -> String {
        let is_alone = matches!(self.facts.own, Own::Member(Member { others: Others::None, .. }));
        let mut advice = match way {
            Way::OldBinary if is_alone => format!(
                "delete nothing: {}; only if etcd fails, too, {SALVAGE}",
                old_binary(config)
            ),
            Way::OldBinary => format!(
                "delete nothing: {}; only if etcd fails, too, {REPLACE}; if no other member is \
                 intact, {SALVAGE}",
                old_binary(config)
            ),
            Way::Fetch => format!(
                "delete nothing, and start this member as usual: it fetches the state of another \
                 member; if no member has an intact state, {SALVAGE}"
            ),
            Way::Replace => {
                format!("delete nothing, but {REPLACE}; if no other member is intact, {SALVAGE}")
            }
            Way::Salvage => format!("delete nothing, because this may be the only copy: {SALVAGE}"),
        };
        if let Own::Member(Member { log, others, .. }) = self.facts.own {
            if others == Others::GaveTooOften {
                advice += &format!(
                    "; after {SET_ASIDE_MAX} damaged states, the member fetches no new state: \
                     check the disk, then delete `member/state.bad-*`"
                );
            }
            if log == Log::Lost && way != Way::OldBinary {
                advice += "; a copy of the directory of a running member is not a backup: use \
                    `etcdctl snapshot save`";
            }
        }
        advice
    }
}

/// The way out of a member whose rollback window is whole.
fn old_binary(config: &NodeConfig) -> String {
    let release = migrated_release(&config.data_dir).ok().flatten();
    let etcd = release.map_or("etcd".to_owned(), |release| format!("etcd {release}"));
    format!(
        "etcd's files of the rollback window are current, so start the old binary, {etcd}, with the same \
         flags; a later start of Kelson migrates its data again"
    )
}
