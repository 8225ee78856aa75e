//! Short ways to write the requests of the matrix.

use kelson_api::authpb::Permission;
use kelson_api::authpb::permission::Type;
use kelson_api::etcdserverpb as pb;
use kelson_tests::request;
use pb::request_op::Request as Operation;

pub(crate) fn put(key: &str) -> pb::PutRequest {
    request::put(key, "")
}

pub(crate) fn delete(key: &str) -> pb::DeleteRangeRequest {
    request::delete(key, "")
}

pub(crate) fn then(operation: Operation) -> pb::TxnRequest {
    request::txn([operation])
}

pub(crate) fn watch(key: &str, range_end: &str) -> pb::WatchRequest {
    request::watch(request::watcher(key, range_end))
}

pub(crate) fn allow(
    name: &str,
    kind: Type,
    key: &str,
    range_end: &str,
) -> pb::AuthRoleGrantPermissionRequest {
    let key = key.to_owned().into();
    let range_end = range_end.to_owned().into();
    let perm = Some(Permission { perm_type: kind as i32, key, range_end });
    pb::AuthRoleGrantPermissionRequest { name: name.into(), perm }
}

pub(crate) fn add_user(name: &str) -> pb::AuthUserAddRequest {
    let password = "secret".into();
    pb::AuthUserAddRequest { name: name.into(), password, ..Default::default() }
}

pub(crate) fn grant_role(user: &str, role: &str) -> pb::AuthUserGrantRoleRequest {
    pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() }
}

pub(crate) const KV: [&str; 6] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/RangeStream",
    "/etcdserverpb.KV/Put",
    "/etcdserverpb.KV/DeleteRange",
    "/etcdserverpb.KV/Txn",
    "/etcdserverpb.KV/Compact",
];

pub(crate) trait IntoOp {
    fn into_op(self) -> Operation;
}

impl IntoOp for pb::PutRequest {
    fn into_op(self) -> Operation {
        Operation::RequestPut(self)
    }
}
