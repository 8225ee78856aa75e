//! What raft and the calls about the cluster read: members, alarms and marks.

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

    /// The revision at which the cluster was restored. Earlier versions and etcd do not record it.
    pub fn restored_at(&self) -> Option<i64> {
        Some(i64::from_be_bytes(self.storage_uuid(RESTORE_MARK)?[..].try_into().ok()?))
    }

    /// Whether the cluster has made a backup, and nobody has turned backups off since.
    pub fn expects_backups(&self) -> bool {
        self.storage_uuid(BACKUPS_MARK).is_some()
    }

    /// Whether the state comes from a restore or from an etcd, or was ever shared with one.
    pub fn is_imported(&self) -> bool {
        self.storage_uuid(ETCD_MARK).is_some()
    }

    /// Ids of the members that are no learners.
    pub fn voters(&self) -> Vec<u64> {
        let cluster = self.state.cluster.read();
        cluster.members.values().filter(|row| !row.is_learner).map(|row| row.id).collect()
    }

    /// Whether a member has published client URLs.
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

    /// Ids of the members that run etcd or may do so. They have published no data directory, but
    /// themselves, or nothing in a cluster whose members were last set in a way that etcd shares.
    pub fn etcd_members(&self) -> Vec<u64> {
        self.state.cluster.read().etcd_members().collect()
    }

    /// Whether there are [`Reader::etcd_members`]. Each new log entry must then have a form for etcd.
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
