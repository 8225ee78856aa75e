//! Proposes the commands of clients through the Raft log. Each method returns the response to its
//! command, and the store revision for the response header.

use std::time::Instant;

use kelson_api::Error;
use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::alarm_request::AlarmAction;
use kelson_api::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, CompactionRequest, DeleteRangeRequest,
    DeleteRangeResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, PutRequest,
    PutResponse, TxnRequest, TxnResponse,
};
use kelson_raft::{MemberChange, ProposeError};
use kelson_storage::{CompactionTicket, NOSPACE_WITH_RESERVE, Outcome, Reply, public_alarm};
use tonic::Status;

use super::caller::Caller;
use crate::app::App;
use crate::clients::call::Call;
use crate::clients::limited::{DELAY_MIN, Limit};

/// Extracts the response of the expected kind and the store revision from the outcome of a command.
macro_rules! response {
    ($outcome:expr, $kind:ident $(($response:ident))?) => {{
        let outcome = $outcome;
        match outcome.result? {
            Reply::$kind $(($response))? => Ok((($($response)?), outcome.revision)),
            other => Err(unexpected_reply(stringify!($kind), &other)),
        }
    }};
}

/// Each method fails if the command was not proposed, if its outcome is unknown, or if it was
/// refused when it was applied.
impl Caller {
    pub(super) async fn put(&self, request: PutRequest) -> Result<(PutResponse, i64), Status> {
        response!(self.propose(Op::Put(request)).await?, Put(response))
    }

    pub(super) async fn delete_range(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<(DeleteRangeResponse, i64), Status> {
        response!(self.propose(Op::DeleteRange(request)).await?, DeleteRange(response))
    }

    pub(super) async fn txn(&self, request: TxnRequest) -> Result<(TxnResponse, i64), Status> {
        response!(self.propose(Op::Txn(request)).await?, Txn(response))
    }

    /// Compacts the history. If the request is for a physical compaction, this waits until the rows
    /// are removed from the disk.
    pub(super) async fn compact(&self, request: CompactionRequest) -> Result<(), Status> {
        let is_physical = request.physical;
        let outcome = self.propose(Op::Compaction(request)).await?;
        // A client that requests a physical compaction may rely on the rows being removed from
        // disk, even if another client has already compacted the revision.
        if is_physical && matches!(outcome.result, Err(Error::Compacted)) {
            wait_for_compaction(self.app.reader.compaction_ticket()).await?;
        }
        let (ticket, _) = response!(outcome, Compact(ticket))?;
        if let Some(ticket) = ticket {
            wait_for_compaction(ticket).await?;
        }
        Ok(())
    }

    pub(super) async fn grant_lease(
        &self,
        request: LeaseGrantRequest,
    ) -> Result<(LeaseGrantResponse, i64), Status> {
        response!(self.propose(Op::LeaseGrant(request)).await?, LeaseGrant(response))
    }

    /// Revokes a lease. Returns the store revision.
    pub(super) async fn revoke_lease(&self, request: LeaseRevokeRequest) -> Result<i64, Status> {
        let outcome = self.propose(Op::LeaseRevoke(request)).await?;
        response!(outcome, LeaseRevoke).map(|((), revision)| revision)
    }

    pub(super) async fn alarm(
        &self,
        request: AlarmRequest,
    ) -> Result<(AlarmResponse, i64), Status> {
        let (mut response, mut revision): (AlarmResponse, i64) =
            response!(self.propose(Op::Alarm(request)).await?, Alarm(response))?;
        // Clients see the ordinary NOSPACE alarm and the variant that still admits vital Kubernetes
        // writes as one alarm, so a disarm clears both. Applying the first command has brought this
        // member's alarms up to date.
        let with_reserve =
            AlarmMember { member_id: request.member_id, alarm: NOSPACE_WITH_RESERVE };
        if request.action == AlarmAction::Deactivate as i32
            && request.alarm == AlarmType::Nospace as i32
            && self.app.reader.stored_alarms().contains(&with_reserve)
        {
            let request = AlarmRequest { alarm: NOSPACE_WITH_RESERVE, ..request };
            (_, revision) = response!(self.propose(Op::Alarm(request)).await?, Alarm(response))?;
            response.alarms = vec![public_alarm(with_reserve)];
        }
        Ok((response, revision))
    }

    /// Changes users, roles or permissions, or turns authentication on or off. Returns the store
    /// revision.
    pub(super) async fn change_auth(&self, op: Op) -> Result<i64, Status> {
        response!(self.propose(op).await?, Auth).map(|((), revision)| revision)
    }

    /// Changes the members on behalf of the caller, whose permission the service has checked.
    pub(super) async fn change_members(&self, change: MemberChange) -> Result<u64, ProposeError> {
        change_members(&self.app, Some(&self.call), change).await
    }

    async fn propose(&self, op: Op) -> Result<Outcome, Error> {
        let pending = self.app.activity.audit.as_ref().map(|audit| audit.command(&self.call, &op));
        let auth_info = match self.auth_info().await {
            Ok(auth_info) => auth_info,
            Err(error) => {
                pending.into_iter().for_each(|pending| pending.refuse(error));
                return Err(error);
            }
        };
        let written = if matches!(op, Op::Put(_) | Op::Txn(_)) { op.encoded_len() } else { 0 };
        let start = Instant::now();
        let result = self.app.node.propose_for(auth_info, self.flow(), op).await;
        let end = Instant::now();
        self.app.activity.throttle.note_request(start, end);
        if matches!(result, Err(ProposeError::NotProposed(Error::TooManyRequests))) {
            self.call.report(Limit::ReplicationRefusal);
        } else if end - start >= DELAY_MIN && self.app.node.is_backlogged(self.flow(), written) {
            self.call.report(Limit::ReplicationDelay);
        }
        if let Some(pending) = pending {
            pending.finish(result.as_ref().map(|(outcome, _)| Some(outcome)));
        }
        let (outcome, times) = result?;
        let mut notes = self.call.notes();
        notes.replication = times.replication;
        notes.apply = times.apply;
        notes.written += if outcome.result.is_ok() { written } else { 0 };
        Ok(outcome)
    }
}

/// Changes the cluster membership, and records the change in the audit log.
pub(super) async fn change_members(
    app: &App,
    call: Option<&Call>,
    change: MemberChange,
) -> Result<u64, ProposeError> {
    let pending = app.activity.audit.as_ref().map(|audit| audit.members(call, &change));
    let result = app.node.change_members(change).await;
    if let Some(pending) = pending {
        pending.finish(result.as_ref().map(|_| None));
    }
    result
}

async fn wait_for_compaction(ticket: CompactionTicket) -> Result<(), Error> {
    if ticket.wait().await { Ok(()) } else { Err(Error::Stopped) }
}

/// Returns the error for a reply of the wrong kind from the store. Such a reply can only result
/// from a bug in applying commands, and the client must not mistake it for a success.
fn unexpected_reply(asked: &str, reply: &Reply) -> Status {
    // Log only the kind: a reply may contain values of clients, or a token.
    let kind = std::mem::discriminant(reply);
    tracing::error!(asked, ?kind, "the store gave the wrong kind of reply");
    Status::internal("wrong kind of reply")
}
