//! Finds the members in etcd's files. The set of voters comes from Raft's own records: the newest
//! Raft snapshot, and the membership changes in the log after that snapshot.
//!
//! | cluster version | names, URLs, removed ids | why |
//! |---|---|---|
//! | up to 3.5 | the same snapshot and log | etcd never reads the table in its database. 3.5.1 to 3.5.19 update no row there, and a restore by 3.4 leaves the rows of the lost cluster |
//! | from 3.6 | the table in the database, unless a restore by 3.4 has just left it | etcd reads it, and takes promotions and publications from the log |
//!
//! The key `confState` in the database is not trusted on its own, because a restore leaves the
//! value of the lost cluster in place.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use kelson_api::Message;
use kelson_api::command::Batch;
use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::Member;
use kelson_etcd_files::{
    ConfState, DatabaseMetadata, EtcdLog, EtcdPayload, ImportPlan, RaftSnapshot, Release, V2Cluster,
};
use kelson_raft::internals::{Membership, codec};
use kelson_storage::LogId;

use crate::entry::MembersAt;
use crate::error::{SeedError, TakeoverError};
use crate::seed;

/// The first release that reads the members from its database, and can have several learners.
const READS_TABLE: Release = Release::v3(6);
/// The first release that starts without the files of its Raft snapshots.
const NEEDS_NO_SNAPSHOT: Release = Release::v3(7);

/// The cluster at one position of etcd's log.
#[derive(Default)]
pub(crate) struct Roster {
    pub(crate) at: MembersAt,
    pub(crate) cluster_version: Option<String>,
}

impl Roster {
    /// The cluster at a snapshot that a leader has sent with this database.
    pub(crate) fn of_snapshot(
        snapshot: &RaftSnapshot,
        database: &DatabaseMetadata,
    ) -> Result<Self, TakeoverError> {
        let listed = snapshot.cluster().unwrap_or_else(|| table(database));
        let raft = &snapshot.metadata.conf_state;
        refuse_strays(&listed.members, |id| roles(raft).any(|(known, _)| known == id))?;
        Self::new(listed, raft)
    }

    /// The cluster at the last entry that the database of a stopped member has applied.
    pub(crate) fn of_files(
        snap_dir: &Path,
        database: &DatabaseMetadata,
        log: &EtcdLog,
    ) -> Result<Self, TakeoverError> {
        let release = Release::of(&database.cluster_version);
        let raft = match replay(snap_dir, database, log)? {
            Some(roster) if release < Some(READS_TABLE) => return Ok(roster),
            Some(roster) if has_lost_table(database, log, &roster) => return Ok(roster),
            Some(roster) => ConfState::of(&Vec::from_iter(roster.at.members.into_values())),
            None if release >= Some(NEEDS_NO_SNAPSHOT) => ConfState::of(&database.members),
            None => {
                return Err(TakeoverError::Refused(format!(
                    "{} has no intact .snap file from which the log continues, so the voters are \
                     unknown: put the file back, or remove this member and add it again",
                    snap_dir.display()
                )));
            }
        };
        refuse_strays(&database.members, |id| roles(&raft).any(|(known, _)| known == id))?;
        let mut roster = Self::new(table(database), &raft)?;
        log.applied_to_cluster.iter().for_each(|entry| roster.publish(&entry.payload));
        roster.cluster_version = Some(database.cluster_version.clone());
        Ok(roster)
    }

    /// The cluster at the last entry of a database that is ahead of the snapshot with which it was sent.
    /// `noted` is its key `confState`. `None`: the records do not tell.
    pub(crate) fn of_later_database(
        snapshot: &RaftSnapshot,
        database: &DatabaseMetadata,
        noted: Option<ConfState>,
    ) -> Option<Self> {
        let sent = &snapshot.metadata.conf_state;
        let ids = |raft: &ConfState| BTreeSet::from_iter(roles(raft).map(|(id, _)| id));
        let in_table = BTreeSet::from_iter(database.members.iter().map(|row| row.id));
        // Each change rewrites the key. If it is missing or from before a restore, there has been none.
        let noted = noted.filter(|noted| [&ids(sent), &in_table].contains(&&ids(noted)));
        let mut raft = noted.or_else(|| (ids(sent) == in_table).then(|| sent.clone()))?;
        // No voter becomes a learner again.
        raft.voters.extend(raft.learners.extract_if(.., |id| sent.voters.contains(id)));
        let mut listed = table(database);
        let is_table_right = Release::of(&database.cluster_version) >= Some(READS_TABLE);
        if let Some(earlier) = snapshot.cluster().filter(|_| !is_table_right) {
            // Either the table is stale, or the member was updated in between.
            let has_moved = |old: &Member| {
                listed
                    .members
                    .iter()
                    .any(|row| row.id == old.id && row.peer_ur_ls != old.peer_ur_ls)
            };
            if earlier.members.iter().any(has_moved) {
                return None;
            }
            listed.members.splice(..0, earlier.members);
            listed.removed.extend(earlier.removed);
        }
        Self::new(listed, &raft).ok()
    }

    /// The plan for a state with this cluster, and its membership.
    pub(crate) fn plan(&self, applied: LogId) -> Result<(ImportPlan, Membership), SeedError> {
        let membership = seed::membership(&self.at.members)?;
        let plan = ImportPlan {
            applied,
            membership: codec::encode_membership(&membership),
            members: self.at.members.values().cloned().collect(),
            removed: self.at.removed.iter().copied().collect(),
            cluster_version: self.cluster_version.clone(),
            ..ImportPlan::default()
        };
        Ok((plan, membership))
    }

    /// The listed rows of the members that Raft counts, with the roles that they have there.
    fn new(listed: V2Cluster, raft: &ConfState) -> Result<Self, TakeoverError> {
        let mut members = BTreeMap::new();
        for (id, is_learner) in roles(raft) {
            let Some(row) = listed.members.iter().find(|row| row.id == id) else {
                return Err(TakeoverError::Refused(format!(
                    "etcd's Raft counts the member {id:x}, but its list of members lacks it: remove \
                     the member that has this list, and add it again"
                )));
            };
            members.insert(id, Member { is_learner, ..row.clone() });
        }
        let removed = listed.removed.into_iter().collect();
        Ok(Self {
            at: MembersAt { members, removed, ..MembersAt::default() },
            cluster_version: Some(listed.cluster_version).filter(|version| !version.is_empty()),
        })
    }

    /// Applies what a member publishes about itself, or the leader about the version.
    fn publish(&mut self, payload: &EtcdPayload) {
        let EtcdPayload::Commands(batch) = payload else { return };
        for command in Batch::decode(batch.clone()).unwrap_or_default().commands {
            match command.op {
                Some(Op::MemberPublish(publish)) => {
                    if let Some(row) = self.at.members.get_mut(&publish.id) {
                        row.name = publish.name;
                        row.client_ur_ls = publish.client_urls;
                    }
                }
                Some(Op::ClusterVersionSet(set)) => self.cluster_version = Some(set.version),
                _ => {}
            }
        }
    }
}

/// The limit for learners under which etcd has decided on the addition of this member. The limit is
/// not in its files, and the log also has the additions that it has rejected. But each accepted one
/// has left a trace in the database.
pub(crate) fn max_learners(database: &DatabaseMetadata, id: u64) -> usize {
    let is_listed = database.members.iter().any(|row| row.id == id);
    if is_listed || database.removed.contains(&id) { usize::MAX } else { 1 }
}

/// Whether an etcd of this cluster may have been started with a higher limit for learners than one.
pub(crate) fn may_have_more_learners(database: &DatabaseMetadata) -> bool {
    Release::of(&database.cluster_version) >= Some(READS_TABLE)
}

/// Whether the table of members is that of the cluster before a restore. etcdctl 3.4 leaves it, and the cluster
/// version, as they are in the snapshot. No member has run on such files: an election would have added an entry.
fn has_lost_table(database: &DatabaseMetadata, log: &EtcdLog, roster: &Roster) -> bool {
    let restored = LogId { term: 1, index: roster.at.members.len() as u64 };
    let is_fresh = log.last == restored && log.snapshots.last() == Some(&restored);
    let row = |row: &Member| (row.id, row.peer_ur_ls.clone());
    is_fresh
        && BTreeSet::from_iter(database.members.iter().map(row))
            != BTreeSet::from_iter(roster.at.members.values().map(row))
}

/// Raft's record; `None` if the log goes on from no snapshot that can be read.
fn replay(
    snap_dir: &Path,
    database: &DatabaseMetadata,
    log: &EtcdLog,
) -> Result<Option<Roster>, TakeoverError> {
    let Some((index, listed, raft)) = newest_snapshot(snap_dir, log)? else { return Ok(None) };
    let mut strays = listed.members.clone();
    let mut roster = Roster::new(listed, &raft)?;
    let mut counted: BTreeSet<u64> = roster.at.members.keys().copied().collect();
    for entry in log.applied_to_cluster.iter().filter(|entry| entry.id.index > index) {
        if let EtcdPayload::Members(change) = &entry.payload {
            roster.at.max_learners = max_learners(database, change.member_id);
            roster.at.change(change.clone());
            counted.extend(roster.at.members.keys());
        }
        roster.publish(&entry.payload);
    }
    // etcd 3.6 copies its table into the snapshot, also while the cluster version is still 3.5.
    strays.retain(|row| !database.removed.contains(&row.id));
    refuse_strays(&strays, |id| counted.contains(&id))?;
    Ok(Some(roster))
}

/// The index and the content of the snapshot from which etcd would start. Index 0 is the empty one.
fn newest_snapshot(
    snap_dir: &Path,
    log: &EtcdLog,
) -> Result<Option<(u64, V2Cluster, ConfState)>, TakeoverError> {
    for at in log.snapshots.iter().rev() {
        if at.index == 0 {
            return Ok(Some(Default::default()));
        }
        if let Some(snapshot) = RaftSnapshot::read(snap_dir, *at)?
            && let Some(listed) = snapshot.cluster()
        {
            return Ok(Some((at.index, listed, snapshot.metadata.conf_state)));
        }
    }
    Ok(None)
}

/// Refuses a row of a member that Raft does not count. etcd 3.6 would show it and keep its URLs from
/// others, and etcd 3.7 would give it a vote.
fn refuse_strays(rows: &[Member], is_counted: impl Fn(u64) -> bool) -> Result<(), TakeoverError> {
    match rows.iter().find(|row| !is_counted(row.id)) {
        None => Ok(()),
        Some(Member { id, .. }) => Err(TakeoverError::Refused(format!(
            "etcd lists the member {id:x}, but its Raft does not count it: run \
             `etcdctl member remove {id:x}` against this etcd, and try again"
        ))),
    }
}

fn table(database: &DatabaseMetadata) -> V2Cluster {
    V2Cluster {
        members: database.members.clone(),
        removed: database.removed.clone(),
        cluster_version: database.cluster_version.clone(),
    }
}

/// Each id, and whether it is that of a learner.
fn roles(raft: &ConfState) -> impl Iterator<Item = (u64, bool)> {
    let voters = raft.voters.iter().map(|id| (*id, false));
    voters.chain(raft.learners.iter().map(|id| (*id, true)))
}
