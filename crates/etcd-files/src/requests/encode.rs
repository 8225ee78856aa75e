//! Encodes a command as a request for etcd's log. etcd panics on an unknown request, and panics
//! again at each restart. This module therefore writes only the kinds of request that are listed
//! here, all of which etcd 3.5 to 3.7 apply. As a check, each request is translated back into a
//! command before it may enter a log.

use bytes::Bytes;
use kelson_api::command::command::Op;
use kelson_api::command::{AuthInfo, Batch, Command};
use kelson_api::etcdserverpb::{AlarmType, Member};
use kelson_api::{Error, Message};
use kelson_storage::Reader;

use super::messages::{
    Attributes, AttributesSet, Authenticate, EtcdRequest, KelsonNote, RequestHeader, VersionSet,
};
use super::{ConfChange, ConfChangeKind, EtcdPayload, RequestTranslator, portable};
use crate::record::{CONF_CHANGE, ConfChangeRecord, NORMAL, RaftEntry};
use crate::snapshot::member_json;

impl RaftEntry {
    /// The entry of etcd's log for a command, without term and index.
    ///
    /// # Errors
    /// The client lacks a permission. etcd checks some permissions only before it proposes a request,
    /// so they must be checked here. `NotCapable`: etcd has no such request. `DuplicateKey`: etcd
    /// would not survive the transaction. `GrantCannotNarrow`: it would keep the wider permission.
    pub fn of(reader: &Reader, command: &Command) -> Result<Self, Error> {
        let mut op = command.op.clone().ok_or(Error::NotCapable)?;
        if let Op::Txn(txn) = &mut op {
            portable::straighten(txn);
        }
        let op = &op;
        let auth_info = match &command.auth_info {
            Some(client) => {
                reader.check_permissions(client, op)?;
                client.clone()
            }
            // etcd makes its own requests in the name of root.
            None => AuthInfo { user: "root".to_owned(), auth_revision: reader.auth_revision() },
        };
        if matches!(op, Op::RoleGrantPermission(it) if reader.etcd_may_not_narrow(it)) {
            return Err(Error::GrantCannotNarrow);
        }
        encode(command, op, auth_info)
    }
}

pub(super) fn encode(command: &Command, op: &Op, auth_info: AuthInfo) -> Result<RaftEntry, Error> {
    let request_id = command.request_id;
    let origin = command.origin;
    let mut note = KelsonNote { request_id, origin, ..KelsonNote::default() };
    let mut request = request_of(op.clone(), &mut note)?;
    let AuthInfo { user, auth_revision } = auth_info;
    request.header = Some(RequestHeader { id: request_id, user, auth_revision });
    request.note = Some(note);
    let entry = RaftEntry { kind: NORMAL, data: request.encode_to_vec(), ..RaftEntry::default() };
    let is_same = |batch: Bytes| {
        Batch::decode(batch).is_ok_and(|batch| match &batch.commands[..] {
            [back] => back.op.as_ref() == Some(op) && back.request_id == request_id,
            _ => false,
        })
    };
    match RequestTranslator::default().translate(0, &entry) {
        Ok(EtcdPayload::Commands(batch)) if is_same(batch.clone()) => Ok(entry),
        _ => Err(Error::NotCapable),
    }
}

fn request_of(op: Op, note: &mut KelsonNote) -> Result<EtcdRequest, Error> {
    let mut request = EtcdRequest::default();
    match op {
        Op::Put(put) => request.put = Some(put),
        Op::DeleteRange(delete) => request.delete_range = Some(delete),
        Op::Txn(txn) if portable::reuses_deleted_key(&txn) => return Err(Error::DuplicateKey),
        Op::Txn(txn) => {
            note.is_wrapped = portable::needs_wrapping(&txn);
            let txn = if note.is_wrapped { portable::wrap(txn) } else { txn };
            request.txn = Some(txn.encode_to_vec().into());
        }
        Op::Compaction(compaction) => request.compaction = Some(compaction),
        Op::LeaseGrant(grant) => request.lease_grant = Some(grant),
        Op::LeaseRevoke(revoke) => request.lease_revoke = Some(revoke),
        Op::LeaseCheckpoint(checkpoint) => request.lease_checkpoint = Some(checkpoint),
        // etcd 3.5 panics on an alarm that it does not know.
        Op::Alarm(alarm) if AlarmType::try_from(alarm.alarm).is_err() => {
            return Err(Error::NotCapable);
        }
        Op::Alarm(alarm) => request.alarm = Some(alarm),
        Op::MemberPublish(publish) => {
            note.storage_uuid = publish.storage_uuid;
            let attributes = Attributes { name: publish.name, client_urls: publish.client_urls };
            let set = AttributesSet { member_id: publish.id, attributes: Some(attributes) };
            request.attributes_set = Some(set);
        }
        Op::ClusterVersionSet(set) => {
            request.version_set = Some(VersionSet { version: set.version });
        }
        Op::AuthEnable(enable) => request.auth_enable = Some(enable),
        Op::AuthDisable(disable) => request.auth_disable = Some(disable),
        Op::Login(login) => {
            let login = Authenticate { name: login.user, simple_token: login.token };
            request.authenticate = Some(login);
        }
        Op::UserAdd(add) => request.user_add = Some(add),
        Op::UserDelete(delete) => request.user_delete = Some(delete),
        Op::UserChangePassword(change) => request.user_change_password = Some(change),
        Op::UserGrantRole(grant) => request.user_grant_role = Some(grant),
        Op::UserRevokeRole(revoke) => request.user_revoke_role = Some(revoke),
        Op::RoleAdd(add) => request.role_add = Some(add),
        Op::RoleDelete(delete) => request.role_delete = Some(delete),
        Op::RoleGrantPermission(grant) => request.role_grant_permission = Some(grant),
        Op::RoleRevokePermission(revoke) => request.role_revoke_permission = Some(revoke),
        Op::MembersChange(_) | Op::RaiseRevision(_) => return Err(Error::NotCapable),
    }
    Ok(request)
}

impl ConfChange {
    /// The entry of etcd's log for this change, without term and index.
    #[must_use]
    pub fn entry(&self) -> RaftEntry {
        let unnamed = Member { id: self.member_id, ..Member::default() };
        let mut context = member_json(self.member.as_ref().unwrap_or(&unnamed));
        if self.is_promote {
            context.pop();
            context.extend_from_slice(b",\"isPromote\":true}");
        }
        let kind = match self.kind {
            ConfChangeKind::AddVoter => 0,
            ConfChangeKind::Remove => 1,
            ConfChangeKind::Update => 2,
            ConfChangeKind::AddLearner => 3,
        };
        let data = ConfChangeRecord { kind, member_id: self.member_id, context }.encode_to_vec();
        RaftEntry { kind: CONF_CHANGE, data, ..RaftEntry::default() }
    }
}
