//! Reads the buckets other than the rows from a database of etcd 3.4 to 3.7: leases, alarms,
//! members, users and roles.

use kelson_api::Message;
use kelson_api::authpb::{Role, User};
use kelson_api::etcdserverpb::{AlarmMember, Member};
use kelson_storage::hooks::{TTL_MAX, decode_lease};
use kelson_storage::{AuthRows, LeaseRow, LogId};

use super::EtcdFileError;
use super::database::{Compactions, Database, count};
use super::names::{OF_USER_OR_ROLE, escape, in_fields};
use super::record::ConfState;

/// Everything except the rows.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct DatabaseMetadata {
    /// The last applied entry of etcd's log. The term is 0 in files of etcd 3.4.
    pub applied: LogId,
    /// Compactions.
    pub compactions: Compactions,
    /// Leases by ascending id.
    pub leases: Vec<LeaseRow>,
    /// Active alarms.
    pub alarms: Vec<AlarmMember>,
    /// The table of members, by ascending id. etcd may have left it stale.
    pub members: Vec<Member>,
    /// Ids of removed members.
    pub removed: Vec<u64>,
    /// `clusterVersion`; empty if the members never agreed on one.
    pub cluster_version: String,
    /// Users and roles.
    pub auth: AuthRows,
}

/// A member in etcd's JSON.
#[derive(serde::Deserialize)]
struct MemberJson {
    id: u64,
    #[serde(rename = "peerURLs", default)]
    peer_urls: Option<Vec<String>>,
    #[serde(rename = "isLearner", default)]
    is_learner: bool,
    #[serde(default)]
    name: String,
    #[serde(rename = "clientURLs", default)]
    client_urls: Option<Vec<String>>,
}

/// Reads a member from etcd's JSON.
pub fn parse_member(json: &[u8]) -> Option<Member> {
    let member: MemberJson = serde_json::from_slice(json).ok()?;
    Some(Member {
        id: member.id,
        name: member.name,
        peer_ur_ls: member.peer_urls.unwrap_or_default(),
        client_ur_ls: member.client_urls.unwrap_or_default(),
        is_learner: member.is_learner,
    })
}

impl Database {
    /// The members that Raft counted after the last change that etcd 3.5 or later has applied. A restore leaves
    /// those of the lost cluster.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn conf_state(&self) -> Result<Option<ConfState>, EtcdFileError> {
        #[derive(Default, serde::Deserialize)]
        #[serde(default)]
        struct Json {
            voters: Vec<u64>,
            learners: Vec<u64>,
        }
        let mut found = None;
        self.pairs("meta", |key, value| {
            if key == b"confState" {
                let read = serde_json::from_slice(value);
                let Json { voters, learners } =
                    read.map_err(|error| self.invalid("meta", key, error.to_string()))?;
                found = Some(ConfState { voters, learners });
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// Reads everything except the rows into memory.
    ///
    /// # Errors
    /// The file is damaged, or it contains data that etcd 3.4 to 3.7 does not write.
    pub fn metadata(&self) -> Result<DatabaseMetadata, EtcdFileError> {
        let (applied, compactions) = self.applied_and_compactions()?;
        let mut metadata = DatabaseMetadata { applied, compactions, ..DatabaseMetadata::default() };
        self.pairs("lease", |key, value| {
            let id: Result<[u8; 8], _> = key.try_into();
            let id = id.map_err(|_| self.invalid("lease", key, "it is not a lease ID"))?;
            let lease = decode_lease(i64::from_be_bytes(id), value).filter(is_lease);
            metadata
                .leases
                .push(lease.ok_or_else(|| self.invalid("lease", key, "it is not a lease"))?);
            Ok(())
        })?;
        self.pairs("alarm", |key, _| {
            let alarm = AlarmMember::decode(key);
            metadata
                .alarms
                .push(alarm.map_err(|_| self.invalid("alarm", key, "it is not an alarm"))?);
            Ok(())
        })?;
        self.pairs("members", |key, value| {
            let member = parse_member(value).filter(|member| hex_id(key) == Some(member.id));
            let member =
                member.ok_or_else(|| self.invalid("members", key, "it is not a member"))?;
            metadata.members.push(member);
            Ok(())
        })?;
        metadata.members.sort_unstable_by_key(|member| member.id);
        self.pairs("members_removed", |key, _| {
            let id = hex_id(key);
            let id =
                id.ok_or_else(|| self.invalid("members_removed", key, "it is not a member ID"))?;
            metadata.removed.push(id);
            Ok(())
        })?;
        self.pairs("cluster", |key, value| {
            if key == b"clusterVersion" {
                let version = str::from_utf8(value).ok().filter(|version| is_version(version));
                let version =
                    version.ok_or_else(|| self.invalid("cluster", key, "it is not a version"))?;
                metadata.cluster_version = version.to_owned();
            }
            Ok(())
        })?;
        metadata.auth = self.auth()?;
        Ok(metadata)
    }

    fn auth(&self) -> Result<AuthRows, EtcdFileError> {
        let mut auth = AuthRows::default();
        self.pairs("auth", |key, value| {
            match key {
                b"authEnabled" => {
                    auth.enabled = Some(match value {
                        [1] => true,
                        [0] => false,
                        // Treating another value as "off" would give everyone access.
                        _ => {
                            return Err(self.invalid("auth", key, "it is neither 0 nor 1"));
                        }
                    });
                }
                b"authRevision" => {
                    let number = count(value);
                    let number =
                        number.ok_or_else(|| self.invalid("auth", key, "it is not a revision"))?;
                    // 0 = no revision yet; etcd counts from 1.
                    auth.revision = (number > 0).then_some(number);
                }
                _ => {}
            }
            Ok(())
        })?;
        self.pairs("authUsers", |key, value| {
            let value = in_fields(value, OF_USER_OR_ROLE, escape);
            let user = User::decode(&*value).ok().filter(|user| is_name(key, &user.name));
            let user = user.ok_or_else(|| self.invalid("authUsers", key, "it is not a user"))?;
            auth.users.push(user);
            Ok(())
        })?;
        self.pairs("authRoles", |key, value| {
            let value = in_fields(value, OF_USER_OR_ROLE, escape);
            let role = Role::decode(&*value).ok().filter(|role| is_name(key, &role.name));
            let role = role.ok_or_else(|| self.invalid("authRoles", key, "it is not a role"))?;
            auth.roles.push(role);
            Ok(())
        })?;
        Ok(auth)
    }
}

/// Whether etcd would have granted this lease.
fn is_lease(lease: &LeaseRow) -> bool {
    let times = 0..=TTL_MAX;
    lease.id != 0 && times.contains(&lease.ttl) && times.contains(&lease.remaining_ttl)
}

/// Whether the text is a version with three numbers, such as `3.7.0`.
fn is_version(text: &str) -> bool {
    let parts = text.split('.').filter(|part| part.parse::<u32>().is_ok());
    parts.count() == 3 && text.matches('.').count() == 2
}

/// Whether the key of a user or a role equals its name.
fn is_name(key: &[u8], name: &[u8]) -> bool {
    escape(key) == name && !name.is_empty()
}

fn hex_id(key: &[u8]) -> Option<u64> {
    u64::from_str_radix(str::from_utf8(key).ok()?, 16).ok()
}
