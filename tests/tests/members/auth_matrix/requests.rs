//! Short ways to write the requests of the matrix.

use kelson_api::authpb::{Permission, permission::Type};
use kelson_api::etcdserverpb as pb;
use pb::request_op::Request as Operation;
use pb::watch_request::RequestUnion;

pub(crate) fn put(key: &str) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), ..Default::default() }
}

pub(crate) fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_owned().into(), ..Default::default() }
}

pub(crate) fn delete(key: &str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() }
}

pub(crate) fn then(operation: Operation) -> pb::TxnRequest {
    let success = vec![pb::RequestOp { request: Some(operation) }];
    pb::TxnRequest { success, ..Default::default() }
}

pub(crate) fn watch(key: &str, range_end: &str) -> pb::WatchRequest {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    let create = pb::WatchCreateRequest { key, range_end, ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

pub(crate) fn allow(
    name: &str,
    kind: Type,
    key: &str,
    range_end: &str,
) -> pb::AuthRoleGrantPermissionRequest {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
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
