//! The reads of cluster metadata that Raft and the cluster RPCs use: members, alarms and
//! cluster-wide markers.

use bytes::Bytes;
use kelson_api::etcdserverpb::{AlarmMember, AlarmType, Member};

use super::Reader;
use crate::base::types::{BACKUPS_MARK, ETCD_MARK, LogId, RESTORE_MARK};

impl Reader {
    /// All active alarms with their stored types, which include
    /// [`NOSPACE_WITH_RESERVE`](crate::NOSPACE_WITH_RESERVE).
    pub fn stored_alarms(&self) -> Vec<AlarmMember> {
        self.state.cluster.read().stored_alarms().collect()
    }

    /// Whether any member has an alarm of this stored type.
    pub fn has_alarm(&self, kind: i32) -> bool {
        self.state.cluster.read().has_alarm(kind)
    }

    /// All active alarms, as clients see them.
    pub fn alarms(&self) -> Vec<AlarmMember> {
        self.state.cluster.read().alarms(AlarmType::None as i32)
    }

    /// All members by ascending id.
    pub fn members(&self) -> Vec<Member> {
        self.state.cluster.read().members()
    }

    /// Ids of removed members, which can never be used again.
    pub fn removed_members(&self) -> Vec<u64> {
        self.state.cluster.read().removed.iter().copied().collect()
    }

    /// The revision at which the cluster was restored. Neither etcd nor earlier versions of Kelson
    /// record it.
    pub fn restored_at(&self) -> Option<i64> {
        Some(i64::from_be_bytes(self.storage_uuid(RESTORE_MARK)?[..].try_into().ok()?))
    }

    /// Whether the cluster has made a backup, and nobody has turned backups off since.
    pub fn expects_backups(&self) -> bool {
        self.storage_uuid(BACKUPS_MARK).is_some()
    }

    /// Whether the state was restored or imported from etcd, or was ever shared with an etcd
    /// member.
    pub fn is_imported(&self) -> bool {
        self.storage_uuid(ETCD_MARK).is_some()
    }

    /// The ids of the members that are not learners.
    pub fn voters(&self) -> Vec<u64> {
        let cluster = self.state.cluster.read();
        cluster.members.values().filter(|row| !row.is_learner).map(|row| row.id).collect()
    }

    /// Whether a member has ever served clients, which its published client URLs show.
    pub fn has_served(&self, member: u64) -> bool {
        self.state
            .cluster
            .read()
            .members
            .get(&member)
            .is_some_and(|row| !row.client_ur_ls.is_empty())
    }

    /// Identity of a member's data directory, if it has published one.
    pub fn storage_uuid(&self, member: u64) -> Option<Bytes> {
        self.state.cluster.read().uuids.get(&member).cloned()
    }

    /// The ids of the members that run etcd or may do so. None of them has published the identity
    /// of a data directory. A member without published client URLs is included only if an etcd
    /// could have joined, that is, if the latest membership is in a format that etcd shares.
    pub fn etcd_members(&self) -> Vec<u64> {
        self.state.cluster.read().etcd_members().collect()
    }

    /// Whether there are any [`Reader::etcd_members`]. Each new log entry must then be in a format
    /// that etcd can apply.
    pub fn is_mixed(&self) -> bool {
        self.state.cluster.read().etcd_members().next().is_some()
    }

    /// The last applied raft membership, and the log position of that change.
    pub fn membership(&self) -> Option<(LogId, Bytes)> {
        self.state.cluster.read().membership.clone()
    }

    /// The cluster version that the members agreed on.
    pub fn cluster_version(&self) -> Option<String> {
        self.state.cluster.read().version.clone()
    }
}
