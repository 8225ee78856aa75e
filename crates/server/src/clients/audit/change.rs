//! Describes the changes that a command makes, for the audit log. Values and passwords are left
//! out.

use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::response_op::Response;
use kelson_api::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest, TxnResponse};
use kelson_storage::Reply;

/// The change that one line of the audit log describes.
#[derive(Default)]
pub(super) struct Change<'a> {
    pub(super) operation: &'a str,
    pub(super) key: &'a [u8],
    pub(super) range_end: &'a [u8],
    pub(super) lease: i64,
    pub(super) deleted: Option<i64>,
    /// The changed object if it is not a key, such as a user or a role.
    pub(super) target: String,
}

/// Returns the changes of a command. For a transaction without a reply, the changes of both
/// branches are returned.
pub(super) fn changes<'a>(op: &'a Op, reply: Option<&Reply>) -> Vec<Change<'a>> {
    let named = |operation, target: &str| Change {
        operation,
        target: target.to_owned(),
        ..Change::default()
    };
    let change = match (op, reply) {
        (Op::Txn(request), Some(Reply::Txn(response))) => return of_txn(request, Some(response)),
        (Op::Txn(request), _) => return of_txn(request, None),
        (Op::Put(request), _) => put(request),
        (Op::DeleteRange(request), Some(Reply::DeleteRange(done))) => {
            delete(request, Some(done.deleted))
        }
        (Op::DeleteRange(request), _) => delete(request, None),
        (Op::Compaction(request), _) => named("compact", &request.revision.to_string()),
        (Op::LeaseGrant(request), _) => Change { lease: request.id, ..named("lease grant", "") },
        (Op::LeaseRevoke(request), _) => Change { lease: request.id, ..named("lease revoke", "") },
        // Action 0 only lists the alarms.
        (Op::Alarm(request), _) if request.action != 0 => {
            let action = request.action().as_str_name();
            let alarm = request.alarm().as_str_name();
            named("alarm", &format!("{action} {alarm} {:x}", request.member_id))
        }
        (Op::AuthEnable(_), _) => named("auth enable", ""),
        (Op::AuthDisable(_), _) => named("auth disable", ""),
        (Op::UserAdd(request), _) => named("user add", &request.name),
        (Op::UserDelete(request), _) => named("user delete", &request.name),
        (Op::UserChangePassword(request), _) => named("user passwd", &request.name),
        (Op::UserGrantRole(request), _) => {
            named("user grant-role", &format!("{} {}", request.user, request.role))
        }
        (Op::UserRevokeRole(request), _) => {
            named("user revoke-role", &format!("{} {}", request.name, request.role))
        }
        (Op::RoleAdd(request), _) => named("role add", &request.name),
        (Op::RoleDelete(request), _) => named("role delete", &request.role),
        (Op::RoleGrantPermission(request), _) => {
            let Some(right) = &request.perm else { return Vec::new() };
            let target = format!("{} {}", request.name, right.perm_type().as_str_name());
            Change {
                key: &right.key,
                range_end: &right.range_end,
                ..named("role grant-permission", &target)
            }
        }
        (Op::RoleRevokePermission(request), _) => Change {
            key: &request.key,
            range_end: &request.range_end,
            ..named("role revoke-permission", &request.role)
        },
        _ => return Vec::new(),
    };
    vec![change]
}

fn put(request: &PutRequest) -> Change<'_> {
    Change { operation: "put", key: &request.key, lease: request.lease, ..Change::default() }
}

fn delete(request: &DeleteRangeRequest, deleted: Option<i64>) -> Change<'_> {
    let DeleteRangeRequest { key, range_end, .. } = request;
    Change { operation: "delete", key, range_end, deleted, ..Change::default() }
}

fn of_txn<'a>(request: &'a TxnRequest, response: Option<&TxnResponse>) -> Vec<Change<'a>> {
    let branches = [(true, &request.success), (false, &request.failure)].into_iter();
    let taken =
        branches.filter(|(holds, _)| response.is_none_or(|response| response.succeeded == *holds));
    let mut changes = Vec::new();
    for (at, operation) in taken.flat_map(|(_, operations)| operations).enumerate() {
        let result = response.and_then(|response| response.responses.get(at)?.response.as_ref());
        match (&operation.request, result) {
            (Some(Request::RequestPut(request)), _) => changes.push(put(request)),
            (
                Some(Request::RequestDeleteRange(request)),
                Some(Response::ResponseDeleteRange(done)),
            ) => {
                changes.push(delete(request, Some(done.deleted)));
            }
            (Some(Request::RequestDeleteRange(request)), _) => changes.push(delete(request, None)),
            (Some(Request::RequestTxn(nested)), Some(Response::ResponseTxn(done))) => {
                changes.extend(of_txn(nested, Some(done)));
            }
            (Some(Request::RequestTxn(nested)), _) => changes.extend(of_txn(nested, None)),
            _ => {}
        }
    }
    changes
}
