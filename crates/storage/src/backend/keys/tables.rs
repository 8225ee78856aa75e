//! The decoded contents of all tables except the rows, and their conversion from and to pairs.

use bytes::Bytes;
use kelson_api::Message;
use kelson_api::authpb::{Role, User};
use kelson_api::etcdserverpb::{AlarmMember, Member};

use super::{
    ALARM, APPLIED, AUTH_ENABLED, AUTH_REVISION, CHAIN, CLUSTER_VERSION, FINISHED, INSTALLED,
    LEASE, MEMBER, MEMBERSHIP, META, Malformed, REMOVED, ROLE, SCHEDULED, SCHEMA, TALLY, Tally,
    USER, UUID, array, decode_chain, decode_lease, decode_log_id, decode_two, encode_meta, id_of,
    verified_payload,
};
use crate::backend::engine::Pair;
use crate::base::types::{AuthRows, HashChain, LeaseRow, LogId, MetaChange};

/// The contents of all tables except the rows.
#[derive(Default, Debug)]
pub struct Tables {
    /// The last applied entry.
    pub applied: LogId,
    /// The log ID of the last Raft membership entry, and the encoded membership.
    pub membership: Option<(LogId, Bytes)>,
    /// The leases, without their keys.
    pub leases: Vec<LeaseRow>,
    /// The active alarms.
    pub alarms: Vec<AlarmMember>,
    /// The members, as clients see them.
    pub members: Vec<Member>,
    /// The ids of removed members.
    pub removed: Vec<u64>,
    /// The storage UUID of each member's data directory, by member ID. The table also stores a few
    /// cluster-wide facts under reserved IDs such as `RESTORE_MARK`.
    pub uuids: Vec<(u64, Bytes)>,
    /// Users and roles.
    pub auth: AuthRows,
    /// The cluster version, or `None` until the members have agreed on a version.
    pub cluster_version: Option<String>,
    /// The revision of the last compaction that has begun.
    pub scheduled_compaction: Option<i64>,
    /// The revision of the last compaction that has ended.
    pub finished_compaction: Option<i64>,
    /// The format version of the state, or `None` if the state has no checkpoint.
    pub schema: Option<u32>,
    /// The number and the checksum of the rows.
    pub tally: Tally,
    /// If set, the rows after this revision belong to a partly written log entry and must be
    /// ignored.
    pub unfinished_after: Option<i64>,
    /// The hash chain at `applied`. `None` in a state with format version 1, which has no chain.
    pub chain: Option<HashChain>,
    /// The log position at which the state was last received from another member, or (0, 0) if it
    /// never was.
    pub installed: LogId,
    /// The total length in bytes of the long rows that are still stored in sled's tree, as in
    /// format version 3. The current format stores such rows in value files.
    pub long_bytes: u64,
}

impl Tables {
    /// Returns the store revision, given the revision of the newest row. The store revision is
    /// never lower than the last compaction, and an empty store is at revision 1.
    pub(crate) fn revision(&self, newest_row: i64) -> i64 {
        newest_row.max(self.compacted().unwrap_or(1)).max(1)
    }

    /// Returns the revision of the last compaction, or `None` if the store was never compacted.
    pub(crate) fn compacted(&self) -> Option<i64> {
        self.scheduled_compaction.max(self.finished_compaction)
    }

    /// Returns the state's hash chain. If the state has no chain, a new chain begins at the applied
    /// position.
    pub(crate) fn hash_chain(&self) -> HashChain {
        self.chain.unwrap_or(HashChain::beginning(self.applied.index))
    }

    /// Adds a pair of any table except the rows.
    pub(crate) fn add_pair(&mut self, key: &[u8], value: &[u8]) -> Result<(), Malformed> {
        let payload = verified_payload(key, value)?;
        let (&table, name) = key.split_first().ok_or(Malformed::Key)?;
        match table {
            META => return self.add_meta_pair(key, payload),
            LEASE => self
                .leases
                .push(decode_lease(id_of(name)?.cast_signed(), payload).ok_or(Malformed::Value)?),
            MEMBER => {
                let member = Member::decode(payload).map_err(|_| Malformed::Value)?;
                self.members.push(member);
            }
            REMOVED => self.removed.push(id_of(name)?),
            UUID => self.uuids.push((id_of(name)?, Bytes::copy_from_slice(payload))),
            USER => {
                let user = User::decode(payload).map_err(|_| Malformed::Value)?;
                check_name(name, &user.name)?;
                self.auth.users.push(user);
            }
            ROLE => {
                let role = Role::decode(payload).map_err(|_| Malformed::Value)?;
                check_name(name, &role.name)?;
                self.auth.roles.push(role);
            }
            ALARM => self.alarms.push(AlarmMember::decode(name).map_err(|_| Malformed::Key)?),
            _ => return Err(Malformed::Key),
        }
        Ok(())
    }

    fn add_meta_pair(&mut self, key: &[u8], payload: &[u8]) -> Result<(), Malformed> {
        match key {
            APPLIED => self.applied = decode_log_id(payload)?,
            MEMBERSHIP => {
                let (at, bytes) = payload.split_at_checked(16).ok_or(Malformed::Value)?;
                self.membership = Some((decode_log_id(at)?, Bytes::copy_from_slice(bytes)));
            }
            CLUSTER_VERSION => {
                let text = str::from_utf8(payload).map_err(|_| Malformed::Value)?;
                self.cluster_version = Some(text.to_owned());
            }
            SCHEDULED => self.scheduled_compaction = Some(i64::from_be_bytes(array(payload)?)),
            FINISHED => self.finished_compaction = Some(i64::from_be_bytes(array(payload)?)),
            SCHEMA => self.schema = Some(u32::from_be_bytes(array(payload)?)),
            TALLY => {
                let (tally, revision) = payload.split_at_checked(16).ok_or(Malformed::Value)?;
                let [rows, sum] = decode_two(tally)?;
                self.tally = Tally { rows, sum };
                if !revision.is_empty() {
                    self.unfinished_after = Some(i64::from_be_bytes(array(revision)?));
                }
            }
            INSTALLED => self.installed = decode_log_id(payload)?,
            CHAIN => self.chain = Some(decode_chain(payload)?),
            AUTH_ENABLED => {
                self.auth.enabled = Some(match payload {
                    [0] => false,
                    [1] => true,
                    _ => return Err(Malformed::Value),
                });
            }
            AUTH_REVISION => self.auth.revision = Some(u64::from_be_bytes(array(payload)?)),
            _ => return Err(Malformed::Key),
        }
        Ok(())
    }
}

/// Checks that a user or role is stored under its own name, and that the name is valid UTF-8.
fn check_name(key_name: &[u8], name: &[u8]) -> Result<(), Malformed> {
    let is_valid = key_name == name && str::from_utf8(name).is_ok();
    is_valid.then_some(()).ok_or(Malformed::Value)
}

/// Encodes all tables as pairs in key order, except the pairs that each member writes for itself.
pub(crate) fn encode_tables(tables: &Tables) -> Vec<Pair> {
    let mut changes = Vec::new();
    changes.extend(tables.leases.iter().map(|lease| MetaChange::LeasePut(*lease)));
    changes.extend(tables.members.iter().cloned().map(MetaChange::MemberPut));
    // Only the puts of `MemberRemove` are used. Its removals can be ignored, because a removed
    // member is in no other table.
    changes.extend(tables.removed.iter().map(|id| MetaChange::MemberRemove(*id)));
    let uuids = tables.uuids.iter();
    changes.extend(uuids.map(|(id, uuid)| MetaChange::MemberUuid(*id, uuid.clone())));
    changes.extend(tables.alarms.iter().map(|alarm| MetaChange::AlarmPut(*alarm)));
    let membership = tables.membership.iter();
    changes.extend(membership.map(|(at, bytes)| MetaChange::Membership(*at, bytes.clone())));
    let version = tables.cluster_version.iter();
    changes.extend(version.map(|text| MetaChange::ClusterVersion(text.clone())));
    changes.extend(tables.scheduled_compaction.map(MetaChange::ScheduledCompaction));
    changes.extend(tables.finished_compaction.map(MetaChange::FinishedCompaction));
    changes.extend(tables.auth.enabled.map(MetaChange::AuthEnabled));
    changes.extend(tables.auth.revision.map(MetaChange::AuthRevision));
    changes.extend(tables.auth.users.iter().cloned().map(MetaChange::UserPut));
    changes.extend(tables.auth.roles.iter().cloned().map(MetaChange::RolePut));
    let mut pairs: Vec<_> = changes.iter().flat_map(|change| encode_meta(change).puts).collect();
    pairs.sort_unstable();
    pairs
}
