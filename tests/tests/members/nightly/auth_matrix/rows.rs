//! The table: each call of the API with its requests, and what it requires of its caller.

use kelson_api::Message;
use kelson_api::authpb::permission::Type;
use kelson_api::etcdserverpb as pb;
use kelson_api::health::{HealthCheckRequest, HealthListRequest};
use kelson_api::{v3electionpb as election, v3lockpb as lock};
use kelson_tests::request::get;
use pb::request_op::Request as Operation;
use tonic::Code;

use super::requests::{IntoOp, KV, add_user, allow, delete, grant_role, put, then, watch};

/// What a call requires of its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// No authentication. Even a wrong token is ignored.
    Open,
    /// No token is required, but a token that is sent must be valid.
    Anybody,
    /// Any user.
    User,
    /// Permission for a key that the plain user may not use.
    Key,
    /// The role root.
    Root,
    /// Like `Key`, but the services return the error without its code, as etcd's do.
    Contest,
}

/// One call with one request.
pub(crate) struct Row {
    pub(crate) path: String,
    /// What distinguishes this request from others, for failure messages.
    pub(crate) what: &'static str,
    pub(crate) request: Vec<u8>,
    pub(crate) rule: Rule,
    /// The status code of the call if it is authorized.
    pub(crate) passed: Code,
}

fn row(path: &'static str, what: &'static str, rule: Rule, request: impl Message) -> Row {
    // etcd's own services have no package in the tables.
    let path =
        if path.starts_with('/') { path.to_owned() } else { format!("/etcdserverpb.{path}") };
    Row { path, what, request: request.encode_to_vec(), rule, passed: Code::Ok }
}

impl Row {
    /// Sets the code of a call that is authorized but fails for another reason.
    fn then(mut self, passed: Code) -> Row {
        self.passed = passed;
        self
    }
}

/// Reads and writes of keys. The plain user may read and write `p`, read `r` and write `w`, but has
/// no permission for `k` or for lease 1, which `k` is attached to.
fn key_rows() -> Vec<Row> {
    let [range, stream, put_path, del, txn, compact] = KV;
    let with_prev = |key| pb::PutRequest { prev_kv: true, ..put(key) };
    let with_lease = |key| pb::PutRequest { lease: 1, ..put(key) };
    let del_prev = |key| pb::DeleteRangeRequest { prev_kv: true, ..delete(key) };
    let compare = |key: &str| pb::Compare { key: key.to_owned().into(), ..Default::default() };
    let guess = |key| pb::TxnRequest { compare: vec![compare(key)], ..Default::default() };
    let otherwise = pb::TxnRequest { failure: then(put("k").into_op()).success, ..guess("p") };
    let nested = |inner: pb::TxnRequest| then(Operation::RequestTxn(inner));
    vec![
        row(range, "", Rule::Key, get("k")),
        row(range, "serializable", Rule::Key, pb::RangeRequest { serializable: true, ..get("k") }),
        row(range, "his own", Rule::User, get("p")),
        row(
            range,
            "more than his own",
            Rule::Key,
            pb::RangeRequest { range_end: "q".into(), ..get("p") },
        ),
        row(stream, "", Rule::Key, get("k")),
        row(put_path, "", Rule::Key, put("k")),
        row(put_path, "his own", Rule::User, put("w")),
        row(put_path, "prev_kv", Rule::Key, with_prev("w")),
        row(put_path, "lease", Rule::Key, with_lease("w")),
        row(del, "", Rule::Key, delete("k")),
        row(del, "prev_kv", Rule::Key, del_prev("w")),
        row(txn, "reads", Rule::Key, then(Operation::RequestRange(get("k")))),
        row(txn, "compares", Rule::Key, guess("k")),
        row(txn, "writes", Rule::Key, then(put("k").into_op())),
        row(txn, "writes his own", Rule::User, then(put("w").into_op())),
        row(txn, "else", Rule::Key, otherwise),
        row(txn, "prev_kv", Rule::Key, then(with_prev("w").into_op())),
        row(txn, "lease", Rule::Key, then(with_lease("w").into_op())),
        row(txn, "deletes", Rule::Key, then(Operation::RequestDeleteRange(delete("k")))),
        row(txn, "delete prev_kv", Rule::Key, then(Operation::RequestDeleteRange(del_prev("w")))),
        row(txn, "nested read", Rule::Key, nested(then(Operation::RequestRange(get("k"))))),
        row(txn, "nested write", Rule::Key, nested(then(put("k").into_op()))),
        row(txn, "nested twice", Rule::Key, nested(nested(then(put("k").into_op())))),
        row(txn, "nested compare", Rule::Key, nested(guess("k"))),
        row(txn, "nested prev_kv", Rule::Key, nested(then(with_prev("w").into_op()))),
        row(txn, "nested lease", Rule::Key, nested(then(with_lease("w").into_op()))),
        row(txn, "no key", Rule::Anybody, pb::TxnRequest::default()),
        row(compact, "", Rule::Root, pb::CompactionRequest { revision: 2, physical: true }),
        row("Watch/Watch", "one key", Rule::Key, watch("k", "")),
        row("Watch/Watch", "open end", Rule::Key, watch("p", "\0")),
        row("Watch/Watch", "everything", Rule::Key, watch("", "\0")),
        row("Watch/Watch", "his own", Rule::User, watch("p", "")),
    ]
}

fn lease_rows() -> Vec<Row> {
    let ttl = |keys| pb::LeaseTimeToLiveRequest { id: 1, keys };
    vec![
        row("Lease/LeaseGrant", "", Rule::User, pb::LeaseGrantRequest { ttl: 100, id: 0 }),
        row("Lease/LeaseKeepAlive", "", Rule::Key, pb::LeaseKeepAliveRequest { id: 1 }),
        row("Lease/LeaseKeepAlive", "no keys", Rule::User, pb::LeaseKeepAliveRequest { id: 2 }),
        row("Lease/LeaseTimeToLive", "", Rule::User, ttl(false)),
        row("Lease/LeaseTimeToLive", "keys", Rule::Key, ttl(true)),
        row("Lease/LeaseLeases", "", Rule::Key, pb::LeaseLeasesRequest {}),
        row("Lease/LeaseRevoke", "", Rule::Key, pb::LeaseRevokeRequest { id: 1 }),
        row("Lease/LeaseRevoke", "unknown", Rule::User, pb::LeaseRevokeRequest { id: 99 })
            .then(Code::NotFound),
    ]
}

fn member_rows() -> Vec<Row> {
    let urls = || vec!["http://127.0.0.1:9".to_owned()];
    let alarm = |action| pb::AlarmRequest { action, member_id: 1, alarm: 0 };
    let update = pb::MemberUpdateRequest { id: 1, peer_ur_ls: urls() };
    let add = pb::MemberAddRequest { peer_ur_ls: urls(), is_learner: true };
    let list = |linearizable| pb::MemberListRequest { linearizable };
    let downgrade = pb::DowngradeRequest { action: 0, version: "1.0".into() };
    vec![
        row("Cluster/MemberList", "", Rule::User, list(true)),
        row("Cluster/MemberList", "local", Rule::User, list(false)),
        row("Cluster/MemberRemove", "", Rule::Root, pb::MemberRemoveRequest { id: 1 })
            .then(Code::NotFound),
        row("Cluster/MemberUpdate", "", Rule::Root, update).then(Code::NotFound),
        row("Cluster/MemberPromote", "", Rule::Root, pb::MemberPromoteRequest { id: 1 })
            .then(Code::NotFound),
        row("Cluster/MemberAdd", "", Rule::Root, add),
        row("Maintenance/Alarm", "list", Rule::User, alarm(0)),
        row("Maintenance/Alarm", "raise", Rule::Root, alarm(1)),
        row("Maintenance/Alarm", "clear", Rule::Root, alarm(2)),
        row("Maintenance/Status", "", Rule::User, pb::StatusRequest {}),
        row("Maintenance/Defragment", "", Rule::Root, pb::DefragmentRequest {}),
        row("Maintenance/Hash", "", Rule::Root, pb::HashRequest {}),
        row("Maintenance/HashKV", "", Rule::Root, pb::HashKvRequest { revision: 0 }),
        row("Maintenance/Snapshot", "", Rule::Root, pb::SnapshotRequest {}),
        row("Maintenance/MoveLeader", "", Rule::Root, pb::MoveLeaderRequest { target_id: 1 })
            .then(Code::FailedPrecondition),
        row("Maintenance/Downgrade", "", Rule::Root, downgrade).then(Code::InvalidArgument),
        row("/grpc.health.v1.Health/Check", "", Rule::Open, HealthCheckRequest::default()),
        row("/grpc.health.v1.Health/List", "", Rule::Open, HealthListRequest {}),
        row("/grpc.health.v1.Health/Watch", "", Rule::Open, HealthCheckRequest::default()),
    ]
}

fn auth_rows() -> Vec<Row> {
    let get_user = |name: &str| pb::AuthUserGetRequest { name: name.into() };
    let get_role = |role: &str| pb::AuthRoleGetRequest { role: role.into() };
    let login = pb::AuthenticateRequest { name: "plain".into(), password: "wrong".into() };
    let password = pb::AuthUserChangePasswordRequest {
        name: "gone".into(),
        password: "new".into(),
        ..Default::default()
    };
    let revoke = pb::AuthRoleRevokePermissionRequest {
        role: "spare".into(),
        key: "x".into(),
        range_end: Default::default(),
    };
    let revoke_role = pb::AuthUserRevokeRoleRequest { name: "gone".into(), role: "spare".into() };
    vec![
        row("Auth/AuthStatus", "", Rule::Anybody, pb::AuthStatusRequest {}),
        // While auth is disabled, this call fails for every caller.
        row("Auth/Authenticate", "", Rule::Open, login).then(Code::InvalidArgument),
        row("Auth/UserGet", "another", Rule::Root, get_user("gone")),
        row("Auth/UserGet", "himself", Rule::User, get_user("plain")),
        row("Auth/UserList", "", Rule::Root, pb::AuthUserListRequest {}),
        row("Auth/RoleGet", "another", Rule::Root, get_role("spare")),
        row("Auth/RoleGet", "his own", Rule::User, get_role("plain")),
        row("Auth/RoleList", "", Rule::Root, pb::AuthRoleListRequest {}),
        row("Auth/UserAdd", "", Rule::Root, add_user("new")),
        row("Auth/UserChangePassword", "", Rule::Root, password),
        row("Auth/UserRevokeRole", "", Rule::Root, revoke_role),
        row("Auth/UserGrantRole", "", Rule::Root, grant_role("gone", "spare")),
        row("Auth/UserDelete", "", Rule::Root, pb::AuthUserDeleteRequest { name: "gone".into() }),
        row("Auth/RoleAdd", "", Rule::Root, pb::AuthRoleAddRequest { name: "new".into() }),
        row("Auth/RoleGrantPermission", "", Rule::Root, allow("spare", Type::Read, "y", "")),
        row("Auth/RoleRevokePermission", "", Rule::Root, revoke),
        row("Auth/RoleDelete", "", Rule::Root, pb::AuthRoleDeleteRequest { role: "spare".into() }),
        row("Auth/AuthEnable", "", Rule::Root, pb::AuthEnableRequest {}),
        // Must come last, because it disables auth.
        row("Auth/AuthDisable", "", Rule::Root, pb::AuthDisableRequest {}),
    ]
}

/// Locks and elections with existing leases, under names for which the plain user has no
/// permission.
fn contest_rows() -> Vec<Row> {
    let leader = election::LeaderKey { name: "e".into(), key: "e/2".into(), rev: 1, lease: 2 };
    let name = || election::LeaderRequest { name: "e".into() };
    vec![
        row(
            "/v3lockpb.Lock/Lock",
            "",
            Rule::Contest,
            lock::LockRequest { name: "l".into(), lease: 1 },
        ),
        row("/v3lockpb.Lock/Unlock", "", Rule::Contest, lock::UnlockRequest { key: "l/1".into() }),
        row(
            "/v3electionpb.Election/Campaign",
            "",
            Rule::Contest,
            election::CampaignRequest { name: "e".into(), lease: 2, value: "v".into() },
        ),
        row("/v3electionpb.Election/Leader", "", Rule::Contest, name()),
        row("/v3electionpb.Election/Observe", "", Rule::Contest, name()),
        row(
            "/v3electionpb.Election/Proclaim",
            "of another time",
            Rule::Contest,
            election::ProclaimRequest { leader: Some(leader.clone()), value: "w".into() },
        )
        .then(Code::Unknown),
        row(
            "/v3electionpb.Election/Resign",
            "of another time",
            Rule::Contest,
            election::ResignRequest { leader: Some(leader) },
        ),
    ]
}

pub(crate) fn rows() -> Vec<Row> {
    [key_rows(), contest_rows(), lease_rows(), member_rows(), auth_rows()]
        .into_iter()
        .flatten()
        .collect()
}
