//! Translates the entries of etcd's log into commands: the requests of the v3 API, the requests of
//! the v2 API that still matter, and membership changes. If etcd checks the permissions of a
//! request when it applies the request, the command carries the user of that request, so that it
//! succeeds or fails in the same way in Kelson. `encode` translates commands into requests.

mod encode;
mod messages;
mod portable;
mod unknown;

use aws_lc_rs::digest::{Context, SHA256};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kelson_api::Message;
use kelson_api::command::command::Op;
use kelson_api::command::{AuthInfo, Batch, ClusterVersionSet, Command, Login, MemberPublish};
use kelson_api::etcdserverpb::Member;
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::nested::{decode_txn, entry_with};

pub(super) use self::messages::V2Write;
use self::messages::{
    Attributes, Authenticate, ClusterFields, EtcdRequest, KelsonNote, RequestHeader, RequestV2,
    VersionSet,
};
use super::metadata::parse_member;
use super::names;
use super::record::{CONF_CHANGE, ConfChangeRecord, NORMAL, RaftEntry};
use crate::error::{PASSWORDS_MAX, TranslateError};

/// Cost of the bcrypt hashes created here; etcd's default.
const PASSWORD_COST: u32 = 10;
/// Shortest time of a lease with etcd's default election timeout. Unit: seconds.
const LEASE_TTL_MIN: i64 = 2;

/// The effect of an entry.
#[derive(Clone, PartialEq, Debug)]
pub enum EtcdPayload {
    /// None: the first entry of a term, or a request that changes nothing in this store.
    Blank,
    /// A change of the store, as an encoded `Batch` with one command. Some commands take a hundred
    /// times as much memory when decoded, and a log may contain many.
    Commands(Bytes),
    /// A membership change.
    Members(ConfChange),
}

/// A membership change.
#[derive(Clone, PartialEq, Debug)]
pub struct ConfChange {
    /// The kind of change.
    pub kind: ConfChangeKind,
    /// Id of the affected member.
    pub member_id: u64,
    /// The description of the member in etcd's entry.
    pub member: Option<Member>,
    /// Whether a learner is promoted to a voter.
    pub is_promote: bool,
}

/// Kinds of membership changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfChangeKind {
    /// Adds a voter, or promotes a learner.
    AddVoter,
    /// Removes a member.
    Remove,
    /// Changes the peer URLs of a member.
    Update,
    /// Adds a learner.
    AddLearner,
}

/// A field that etcd adds to the JSON of a member.
#[derive(serde::Deserialize)]
struct ConfChangeContext {
    #[serde(rename = "isPromote", default)]
    is_promote: bool,
}

/// Translates the entries of one log.
pub struct RequestTranslator {
    /// bcrypt cost of the hashes created here.
    cost: u32,
    /// Number of passwords hashed so far.
    passwords: usize,
    /// etcd raises a shorter time of a lease to this when it applies the grant. Unit: seconds.
    lease_ttl_min: i64,
}

impl Default for RequestTranslator {
    fn default() -> Self {
        Self { cost: PASSWORD_COST, passwords: 0, lease_ttl_min: LEASE_TTL_MIN }
    }
}

impl RequestTranslator {
    /// For a cluster with this election timeout.
    #[must_use]
    pub fn new(election_timeout: std::time::Duration) -> Self {
        let lease_ttl_min = (election_timeout * 3 / 2).as_secs_f64().ceil() as i64;
        Self { lease_ttl_min, ..Self::default() }
    }

    /// Number of passwords that were found in plain text.
    pub(super) fn passwords(&self) -> usize {
        self.passwords
    }

    /// Whether an entry starts or ends a downgrade of etcd.
    #[must_use]
    pub fn is_downgrade(entry: &RaftEntry) -> bool {
        let request = EtcdRequest::decode(entry.data.as_slice());
        entry.kind == NORMAL && request.is_ok_and(|request| request.downgrade_set.is_some())
    }

    /// For tests: creates hashes quickly, which makes them useless for protection.
    pub(super) fn with_cheap_hashes() -> Self {
        Self { cost: 4, ..Self::default() }
    }

    /// The effect of an entry.
    ///
    /// # Errors
    /// Why it cannot be translated.
    pub fn translate(
        &mut self,
        cluster_id: u64,
        entry: &RaftEntry,
    ) -> Result<EtcdPayload, TranslateError> {
        match self.translate_strictly(cluster_id, entry) {
            Err(error @ (TranslateError::Request(_) | TranslateError::Txn(_))) => {
                let data = unknown::stripped(&entry.data).ok_or(error)?;
                self.translate_strictly(cluster_id, &RaftEntry { data, ..*entry })
            }
            translated => translated,
        }
    }

    fn translate_strictly(
        &mut self,
        cluster_id: u64,
        entry: &RaftEntry,
    ) -> Result<EtcdPayload, TranslateError> {
        match entry.kind {
            NORMAL if entry.data.is_empty() => Ok(EtcdPayload::Blank),
            NORMAL => match EtcdRequest::decode(&*names::in_request(&entry.data)) {
                Ok(request) => self.command(request, &Salt { cluster_id, index: entry.index }),
                // etcd 3.4 and 3.5 log v2 requests without the union.
                Err(source) => {
                    match RequestV2::decode(&*names::in_fields(&entry.data, &[3, 4], names::escape))
                    {
                        // Without a method it is a request of the union. To skip it would lose its
                        // writes.
                        Ok(request) if !request.method.is_empty() => v2_command(request),
                        _ => Err(TranslateError::Request(source)),
                    }
                }
            },
            CONF_CHANGE => members(&entry.data).map(EtcdPayload::Members),
            kind => Err(TranslateError::EntryKind(kind)),
        }
    }

    /// The effect of an entry on the members or the cluster version. Other requests are not decoded.
    pub(super) fn effect_on_cluster(
        &mut self,
        entry: &RaftEntry,
    ) -> Result<EtcdPayload, TranslateError> {
        if entry.kind != NORMAL {
            return self.translate(0, entry);
        }
        let fields = ClusterFields::decode(entry.data.as_slice()).unwrap_or_default();
        if fields == ClusterFields::default() {
            return Ok(EtcdPayload::Blank);
        }
        // Only the keys of clients in the old store can have values that do not decode.
        Ok(self.translate(0, entry).unwrap_or(EtcdPayload::Blank))
    }

    fn command(
        &mut self,
        mut request: EtcdRequest,
        salt: &Salt,
    ) -> Result<EtcdPayload, TranslateError> {
        let RequestHeader { user, auth_revision, .. } = request.header.take().unwrap_or_default();
        let auth_info = AuthInfo { user, auth_revision };
        let note = request.note.take();
        if let (Some(grant), None) = (&mut request.lease_grant, &note) {
            grant.ttl = grant.ttl.max(self.lease_ttl_min);
        }
        let note = note.unwrap_or_default();
        let op = match request {
            EtcdRequest { put: Some(request), .. } => Op::Put(request),
            EtcdRequest { delete_range: Some(request), .. } => Op::DeleteRange(request),
            EtcdRequest { txn: Some(outer), .. } if note.is_wrapped => {
                match decode_txn(outer)
                    .map_err(TranslateError::Txn)?
                    .success
                    .pop()
                    .and_then(|op| op.request)
                {
                    Some(Request::RequestTxn(inner)) => Op::Txn(inner),
                    _ => return Err(TranslateError::RequestKind),
                }
            }
            EtcdRequest { txn: Some(txn), .. } => match decode_txn(txn.clone()) {
                Ok(txn) => Op::Txn(txn),
                Err(error) => {
                    let entry = entry_with(txn, auth_info).ok_or(TranslateError::Txn(error));
                    return entry.map(EtcdPayload::Commands);
                }
            },
            EtcdRequest { lease_revoke: Some(request), .. } => {
                let auth_info = auth_info_of_revoke(auth_info);
                return Ok(note.command(Op::LeaseRevoke(request), Some(auth_info)));
            }
            EtcdRequest { auth_enable: Some(request), .. } => Op::AuthEnable(request),
            EtcdRequest { auth_disable: Some(request), .. } => Op::AuthDisable(request),
            EtcdRequest { user_add: Some(mut add), .. } => {
                // Without a password there is nothing to hash, even if the request contains one.
                if add.options.unwrap_or_default().no_password {
                    add.password.clear();
                }
                self.hash(salt, &add.name, &mut add.password, &mut add.hashed_password)?;
                Op::UserAdd(add)
            }
            EtcdRequest { user_delete: Some(request), .. } => Op::UserDelete(request),
            EtcdRequest { user_change_password: Some(mut change), .. } => {
                let password = &mut change.password;
                let hashed = &mut change.hashed_password;
                self.hash(salt, &change.name, password, hashed)?;
                Op::UserChangePassword(change)
            }
            EtcdRequest { user_grant_role: Some(request), .. } => Op::UserGrantRole(request),
            EtcdRequest { user_revoke_role: Some(request), .. } => Op::UserRevokeRole(request),
            EtcdRequest { role_add: Some(request), .. } => Op::RoleAdd(request),
            EtcdRequest { role_delete: Some(request), .. } => Op::RoleDelete(request),
            EtcdRequest { role_grant_permission: Some(request), .. } => {
                Op::RoleGrantPermission(request)
            }
            EtcdRequest { role_revoke_permission: Some(request), .. } => {
                Op::RoleRevokePermission(request)
            }
            other => return unchecked_request(other, &note),
        };
        Ok(note.command(op, Some(auth_info)))
    }

    /// Replaces a password by its hash. etcd 3.4 hashes it when the request is applied, with a
    /// different result on each member. Here all members get the same hash, because the salt is
    /// derived from the entry.
    fn hash(
        &mut self,
        salt: &Salt,
        user: &str,
        password: &mut String,
        hashed: &mut String,
    ) -> Result<(), TranslateError> {
        let password = std::mem::take(password);
        if password.is_empty() || !hashed.is_empty() {
            return Ok(());
        }
        self.passwords += 1;
        if self.passwords > PASSWORDS_MAX {
            return Err(TranslateError::TooManyPasswords);
        }
        let parts = bcrypt::hash_with_salt(password, self.cost, salt.bytes(user));
        let parts =
            parts.map_err(|source| TranslateError::Password { user: user.to_owned(), source })?;
        *hashed = STANDARD.encode(parts.format_for_version(bcrypt::Version::TwoA));
        Ok(())
    }
}

/// The entry that sets a password. It makes the salt unique.
struct Salt {
    cluster_id: u64,
    index: u64,
}

impl Salt {
    fn bytes(&self, user: &str) -> [u8; 16] {
        let mut hash = Context::new(&SHA256);
        hash.update(&self.cluster_id.to_be_bytes());
        hash.update(&self.index.to_be_bytes());
        hash.update(user.as_bytes());
        let digest = hash.finish();
        let mut salt = [0; 16];
        salt.copy_from_slice(&digest.as_ref()[..16]);
        salt
    }
}

impl KelsonNote {
    fn command(&self, op: Op, auth_info: Option<AuthInfo>) -> EtcdPayload {
        let request_id = self.request_id;
        let origin = self.origin;
        let command = Command { request_id, origin, auth_info, op: Some(op) };
        EtcdPayload::Commands(Batch { commands: vec![command] }.encode_to_vec().into())
    }
}

fn command(op: Op, auth_info: Option<AuthInfo>) -> EtcdPayload {
    KelsonNote::default().command(op, auth_info)
}

/// In etcd a user who may write all keys of a lease may revoke it, and anyone may revoke a lease
/// without keys, even unauthenticated clients. This store requires a user name or an auth revision
/// first. So unauthenticated clients get revision 1, which is too old for access to any key.
fn auth_info_of_revoke(auth_info: AuthInfo) -> AuthInfo {
    let auth_revision = if auth_info.user.is_empty() { 1 } else { auth_info.auth_revision };
    AuthInfo { auth_revision, ..auth_info }
}

/// Requests that etcd applies without a permission check, because they were checked earlier or come
/// from a member.
fn unchecked_request(
    request: EtcdRequest,
    note: &KelsonNote,
) -> Result<EtcdPayload, TranslateError> {
    let op = match request {
        EtcdRequest { compaction: Some(request), .. } => Op::Compaction(request),
        EtcdRequest { lease_grant: Some(request), .. } => Op::LeaseGrant(request),
        EtcdRequest { lease_checkpoint: Some(request), .. } => Op::LeaseCheckpoint(request),
        EtcdRequest { alarm: Some(request), .. } => Op::Alarm(request),
        EtcdRequest { authenticate: Some(Authenticate { name, simple_token }), .. } => {
            if simple_token.is_empty() {
                return Ok(EtcdPayload::Blank);
            }
            Op::Login(Login { user: name, token: simple_token })
        }
        EtcdRequest { version_set: Some(VersionSet { version }), .. } => version_set(version),
        EtcdRequest { attributes_set: Some(set), .. } => {
            let Attributes { name, client_urls } = set.attributes.unwrap_or_default();
            let id = set.member_id;
            let storage_uuid = note.storage_uuid.clone();
            Op::MemberPublish(MemberPublish { id, name, client_urls, storage_uuid })
        }
        EtcdRequest { v2: Some(v2), .. } => return v2_command(v2),
        other if has_no_effect(&other) => return Ok(EtcdPayload::Blank),
        _ => return Err(TranslateError::RequestKind),
    };
    Ok(note.command(op, None))
}

fn has_no_effect(request: &EtcdRequest) -> bool {
    let requests = [
        &request.range,
        &request.auth_status,
        &request.user_get,
        &request.user_list,
        &request.role_list,
        &request.role_get,
        // Only needed for a downgrade of etcd, which does not concern this store.
        &request.downgrade_set,
        &request.downgrade_test,
    ];
    requests.iter().any(|request| request.is_some())
}

fn version_set(version: String) -> Op {
    Op::ClusterVersionSet(ClusterVersionSet { version })
}

fn publish(id: u64, name: String, client_urls: Vec<String>) -> Op {
    Op::MemberPublish(MemberPublish { id, name, client_urls, storage_uuid: Default::default() })
}

impl V2Write {
    /// The request of an entry, if it changes keys of clients, which are below `/1`.
    pub(super) fn of(entry: &RaftEntry) -> Option<Self> {
        let write = Self::decode(entry.data.as_slice()).ok().filter(|_| entry.kind == NORMAL)?;
        let is_write = matches!(write.method.as_str(), "PUT" | "POST" | "DELETE");
        (is_write && write.path.starts_with(b"/1/")).then_some(write)
    }
}

/// Translates the only v2 requests that matter here: a member publishes its name and URLs, or the
/// leader sets the cluster version.
fn v2_command(request: RequestV2) -> Result<EtcdPayload, TranslateError> {
    #[derive(serde::Deserialize)]
    struct AttributesJson {
        #[serde(default)]
        name: String,
        #[serde(rename = "clientURLs", default)]
        client_urls: Option<Vec<String>>,
    }
    if request.method != "PUT" {
        return Ok(EtcdPayload::Blank);
    }
    if request.path == "/0/version" {
        return Ok(command(version_set(request.value), None));
    }
    let member = request.path.strip_prefix("/0/members/");
    let Some(id) = member.and_then(|path| path.strip_suffix("/attributes")) else {
        return Ok(EtcdPayload::Blank);
    };
    let id = u64::from_str_radix(id, 16)
        .map_err(|source| TranslateError::MemberId { text: id.to_owned(), source })?;
    let json: AttributesJson = serde_json::from_str(&request.value)
        .map_err(|source| TranslateError::Attributes { id, source })?;
    Ok(command(publish(id, json.name, json.client_urls.unwrap_or_default()), None))
}

fn members(data: &[u8]) -> Result<ConfChange, TranslateError> {
    let record = ConfChangeRecord::decode(data).map_err(TranslateError::ConfChange)?;
    let kind = match record.kind {
        0 => ConfChangeKind::AddVoter,
        1 => ConfChangeKind::Remove,
        2 => ConfChangeKind::Update,
        3 => ConfChangeKind::AddLearner,
        kind => return Err(TranslateError::ConfChangeKind(kind)),
    };
    let context: Option<ConfChangeContext> = serde_json::from_slice(&record.context).ok();
    Ok(ConfChange {
        kind,
        member_id: record.member_id,
        member: parse_member(&record.context),
        is_promote: context.is_some_and(|context| context.is_promote),
    })
}

/// For the fuzz target: makes log entries from arbitrary bytes. The first byte of each entry is its
/// length.
pub(super) fn entries_of(data: &[u8]) -> Vec<RaftEntry> {
    let mut entries = Vec::new();
    let mut rest = data;
    while let [len, after @ ..] = rest {
        let (body, after) = after.split_at(after.len().min(usize::from(*len)));
        rest = after;
        let index = entries.len() as u64 + 1;
        entries.push(RaftEntry { kind: NORMAL, term: 1, index, data: body.to_vec() });
    }
    entries
}

#[cfg(test)]
mod tests;
