//! Applies one command of the log. The result depends only on the state and the command: nothing
//! here reads a clock or a random source, proposes a command, or panics on a command that could be
//! decoded. A command that fails changes nothing.

use kelson_api::Error;
use kelson_api::command::command::Op;
use kelson_api::command::{ClusterVersionSet, Command, MemberPublish, MembersChange};
use kelson_api::etcdserverpb::alarm_request::AlarmAction;
use kelson_api::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, CompactionRequest, LeaseCheckpointRequest,
    LeaseGrantRequest, LeaseGrantResponse, PutRequest, TxnRequest,
};
use kelson_api::nested::select_flat;

use super::auth::check::{check_command, check_keys};
use super::auth::commands;
use super::compact::ticket;
use super::raise::raise;
use super::state::{RequestError, State};
use super::txn;
use super::write::CommandWriter;
use crate::base::failpoint;
use crate::base::types::{
    BACKUPS_MARK, BACKUPS_OFF, BACKUPS_ON, Delta, Fatal, LeaseRow, MetaChange, Outcome, Reply,
    WINDOW_END, WINDOW_END_MARK,
};

/// Longest TTL of a lease. Unit: seconds.
pub const TTL_MAX: i64 = 9_000_000_000;

/// Applies one command and adds its changes to `delta`, which collects the changes of the log
/// entry.
pub(crate) fn apply(
    state: &State,
    command: &Command,
    is_awaited: bool,
    delta: &mut Delta,
    scratch: &mut Vec<u8>,
) -> Result<Outcome, Fatal> {
    let mut writer = CommandWriter::new(state, delta, scratch, is_awaited);
    let result = match &command.op {
        Some(op) => check(state, command, op)
            .map_err(RequestError::from)
            .and_then(|()| run(&mut writer, op)),
        // Only a newer version of Kelson writes commands that this version cannot decode.
        None => Err(Error::UnknownMethod.into()),
    };
    if let (Err(RequestError::Refused(error)), true) = (&result, writer.has_changed()) {
        return Err(Fatal(format!("a command was refused half way: {error}")));
    }
    let revision = writer.publish()?;
    match result {
        Ok(reply) => Ok(Outcome { revision, result: Ok(reply) }),
        Err(RequestError::Refused(error)) => Ok(Outcome { revision, result: Err(error) }),
        Err(RequestError::Storage(fatal)) => Err(fatal),
    }
}

fn run(writer: &mut CommandWriter<'_>, op: &Op) -> Result<Reply, RequestError> {
    match op {
        Op::Put(request) => put(writer, request),
        Op::DeleteRange(request) => txn::delete_range(writer, request).map(Reply::DeleteRange),
        Op::Txn(request) => transact(writer, request),
        Op::Compaction(request) => compact(writer, request),
        Op::LeaseGrant(request) => grant(writer, request),
        Op::LeaseRevoke(request) => revoke(writer, request.id),
        Op::LeaseCheckpoint(request) => Ok(checkpoint(writer, request)),
        Op::Alarm(request) => Ok(Reply::Alarm(alarm(writer, request))),
        Op::MembersChange(change) => {
            change_members(writer.state, writer.delta, change);
            Ok(Reply::Members(writer.state.cluster.read().members()))
        }
        Op::MemberPublish(publish) => Ok(publish_member(writer, publish)),
        Op::ClusterVersionSet(set) => Ok(set_version(writer, set)),
        Op::RaiseRevision(request) => Ok(raise(writer, request)?),
        Op::AuthEnable(_)
        | Op::AuthDisable(_)
        | Op::Login(_)
        | Op::UserAdd(_)
        | Op::UserDelete(_)
        | Op::UserChangePassword(_)
        | Op::UserGrantRole(_)
        | Op::UserRevokeRole(_)
        | Op::RoleAdd(_)
        | Op::RoleDelete(_)
        | Op::RoleGrantPermission(_)
        | Op::RoleRevokePermission(_) => Ok(commands::apply(writer.state, writer.delta, op)?),
    }
}

/// Checks whether the permissions of the client or an alarm forbid a command. Commands that a
/// member proposed itself need no permissions.
fn check(state: &State, command: &Command, op: &Op) -> Result<(), Error> {
    let Some(auth_info) = &command.auth_info else { return check_alarms(state, op) };
    check_command(state, auth_info, op)?;
    check_alarms(state, op)?;
    check_keys(state, auth_info, op)
}

/// Checks whether an active alarm of any member forbids a command. CORRUPT forbids more, so it is
/// checked first.
fn check_alarms(state: &State, op: &Op) -> Result<(), Error> {
    let needs_space = match op {
        Op::Put(_) | Op::LeaseGrant(_) => true,
        Op::Txn(request) => txn::has_put(request),
        Op::DeleteRange(_) | Op::Compaction(_) | Op::LeaseRevoke(_) => false,
        _ => return Ok(()),
    };
    let cluster = state.cluster.read();
    if cluster.has_alarm(AlarmType::Corrupt as i32) {
        return Err(Error::Corrupt);
    }
    if needs_space && cluster.has_alarm(AlarmType::Nospace as i32) {
        return Err(Error::NoSpace);
    }
    Ok(())
}

fn put(writer: &mut CommandWriter<'_>, request: &PutRequest) -> Result<Reply, RequestError> {
    txn::check_lease(writer.state, request)?;
    txn::check_ignore_flags(writer.state, request, writer.revision_before())?;
    txn::put(writer, request).map(Reply::Put)
}

fn transact(writer: &mut CommandWriter<'_>, request: &TxnRequest) -> Result<Reply, RequestError> {
    let revision = writer.revision_before();
    let succeeds =
        |level: &_| txn::select_branch(writer.state, level, revision).map(|it| it.succeeded);
    let selected = select_flat(request, succeeds)?;
    let request = selected.as_ref().unwrap_or(request);
    let branch = txn::select_branch(writer.state, request, revision)?;
    txn::check(writer.state, request, &branch, revision)?;
    branch.count(writer.state, request, writer.is_awaited);
    txn::run(writer, request, &branch).map(Reply::Txn)
}

fn compact(
    writer: &mut CommandWriter<'_>,
    request: &CompactionRequest,
) -> Result<Reply, RequestError> {
    let state = writer.state;
    if request.revision <= state.compaction.compacted() {
        return Err(Error::Compacted.into());
    }
    if request.revision > writer.revision_before() {
        return Err(Error::FutureRevision.into());
    }
    failpoint::hit("compactBeforeCommitScheduledCompact");
    writer.delta.meta.push(MetaChange::ScheduledCompaction(request.revision));
    state.compaction.schedule(request.revision);
    failpoint::hit("compactAfterCommitScheduledCompact");
    Ok(Reply::Compact(request.physical.then(|| ticket(state, request.revision))))
}

fn grant(
    writer: &mut CommandWriter<'_>,
    request: &LeaseGrantRequest,
) -> Result<Reply, RequestError> {
    if request.id == 0 {
        // The proposing member always chooses the id of a lease, and 0 means no lease.
        return Err(Error::LeaseNotFound.into());
    }
    if request.ttl > TTL_MAX {
        return Err(Error::LeaseTtlTooLarge.into());
    }
    let row = LeaseRow { id: request.id, ttl: request.ttl, remaining_ttl: 0 };
    {
        let mut leases = writer.state.leases.write();
        if leases.contains(request.id) {
            return Err(Error::LeaseExists.into());
        }
        leases.put(row);
    }
    writer.delta.meta.push(MetaChange::LeasePut(row));
    writer.state.announce_lease_change();
    writer.state.times.granted(row.ttl);
    let response = LeaseGrantResponse { id: row.id, ttl: row.ttl, ..LeaseGrantResponse::default() };
    Ok(Reply::LeaseGrant(response))
}

fn revoke(writer: &mut CommandWriter<'_>, id: i64) -> Result<Reply, RequestError> {
    writer.revoke(id)?;
    writer.delta.meta.push(MetaChange::LeaseRemove(id));
    writer.state.announce_lease_change();
    Ok(Reply::LeaseRevoke)
}

/// Records remaining TTLs. Leases that no longer exist are ignored.
fn checkpoint(writer: &mut CommandWriter<'_>, request: &LeaseCheckpointRequest) -> Reply {
    let index = writer.delta.id.index.to_be_bytes();
    match request.checkpoints[..] {
        [WINDOW_END] => writer.set_mark(WINDOW_END_MARK, &index),
        [BACKUPS_ON] => writer.set_mark(BACKUPS_MARK, &index),
        [BACKUPS_OFF] => writer.set_mark(BACKUPS_MARK, &[]),
        _ => {}
    }
    let mut leases = writer.state.leases.write();
    for point in &request.checkpoints {
        if let Some(mut row) = leases.get(point.id) {
            row.remaining_ttl = point.remaining_ttl;
            leases.put(row);
            writer.delta.meta.push(MetaChange::LeasePut(row));
        }
    }
    Reply::LeaseCheckpoint
}

/// Lists, activates or deactivates alarms. Activating returns the alarm, even if it was already
/// active. Deactivating returns it only if it was active. An unknown action returns nothing.
fn alarm(writer: &mut CommandWriter<'_>, request: &AlarmRequest) -> AlarmResponse {
    let mut cluster = writer.state.cluster.write();
    let alarm = AlarmMember { member_id: request.member_id, alarm: request.alarm };
    let key = (request.alarm, request.member_id);
    let alarms = match AlarmAction::try_from(request.action) {
        Ok(AlarmAction::Get) => cluster.alarms(request.alarm),
        Ok(AlarmAction::Activate) if request.alarm != AlarmType::None as i32 => {
            if cluster.alarms.insert(key) {
                writer.delta.meta.push(MetaChange::AlarmPut(alarm));
            }
            vec![alarm]
        }
        Ok(AlarmAction::Deactivate) if cluster.alarms.remove(&key) => {
            writer.delta.meta.push(MetaChange::AlarmRemove(alarm));
            vec![alarm]
        }
        _ => Vec::new(),
    };
    AlarmResponse { header: None, alarms }
}

/// Changes the members table. The id of a removed member can never be used again.
pub(crate) fn change_members(state: &State, delta: &mut Delta, change: &MembersChange) {
    let mut cluster = state.cluster.write();
    for member in &change.put {
        if cluster.removed.contains(&member.id) {
            continue;
        }
        let mut member = member.clone();
        // Only the member itself sets its name and client URLs. It may have published them while
        // the membership change was in progress.
        if let Some(known) = cluster.members.get(&member.id) {
            member.name.clone_from(&known.name);
            member.client_ur_ls.clone_from(&known.client_ur_ls);
        }
        cluster.members.insert(member.id, member.clone());
        delta.meta.push(MetaChange::MemberPut(member));
    }
    for &id in &change.remove {
        cluster.members.remove(&id);
        cluster.uuids.remove(&id);
        if cluster.removed.insert(id) {
            delta.meta.push(MetaChange::MemberRemove(id));
        }
    }
}

/// Records what a member publishes about itself. An unknown or removed member is ignored.
fn publish_member(writer: &mut CommandWriter<'_>, publish: &MemberPublish) -> Reply {
    let mut cluster = writer.state.cluster.write();
    let Some(member) = cluster.members.get_mut(&publish.id) else { return Reply::Published };
    member.name.clone_from(&publish.name);
    member.client_ur_ls.clone_from(&publish.client_urls);
    writer.delta.meta.push(MetaChange::MemberPut(member.clone()));
    if !publish.storage_uuid.is_empty() {
        // The bytes are copied, because they are a slice of a whole log batch and would keep that
        // batch in memory.
        let uuid = bytes::Bytes::copy_from_slice(&publish.storage_uuid);
        cluster.uuids.insert(publish.id, uuid.clone());
        writer.delta.meta.push(MetaChange::MemberUuid(publish.id, uuid));
    } else if cluster.uuids.remove(&publish.id).is_some() {
        writer.delta.meta.push(MetaChange::MemberUuid(publish.id, bytes::Bytes::new()));
    }
    Reply::Published
}

fn set_version(writer: &mut CommandWriter<'_>, set: &ClusterVersionSet) -> Reply {
    writer.state.cluster.write().version = Some(set.version.clone());
    writer.delta.meta.push(MetaChange::ClusterVersion(set.version.clone()));
    Reply::ClusterVersion
}
