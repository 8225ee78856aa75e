//! Describes each unary RPC: its path, its response type, and whether the request may be retried
//! when its outcome is unknown. The retry rules are those of `retry.go` in etcd's Go client.

use kelson_api::Message;
use kelson_api::etcdserverpb::*;

/// A request with one response.
pub trait Call: Message + Clone + 'static {
    /// What the server answers.
    type Response: Message + Default + 'static;
    /// The path of the method.
    const PATH: &'static str;
    /// Whether a client may repeat the request if the first attempt may have been applied.
    const IS_REPEATABLE: bool;
}

macro_rules! calls {
    ($($service:literal { $($method:literal $request:ident => $response:ident $repeat:literal;)* })*) => {$($(
        impl Call for $request {
            type Response = $response;
            const PATH: &'static str = concat!("/etcdserverpb.", $service, "/", $method);
            const IS_REPEATABLE: bool = $repeat;
        }
    )*)*};
}

calls! {
    "KV" {
        "Range" RangeRequest => RangeResponse true;
        "Put" PutRequest => PutResponse false;
        "DeleteRange" DeleteRangeRequest => DeleteRangeResponse false;
        "Txn" TxnRequest => TxnResponse false;
        "Compact" CompactionRequest => CompactionResponse false;
    }
    "Lease" {
        "LeaseGrant" LeaseGrantRequest => LeaseGrantResponse true;
        "LeaseRevoke" LeaseRevokeRequest => LeaseRevokeResponse true;
        "LeaseTimeToLive" LeaseTimeToLiveRequest => LeaseTimeToLiveResponse true;
        "LeaseLeases" LeaseLeasesRequest => LeaseLeasesResponse true;
    }
    "Cluster" {
        "MemberAdd" MemberAddRequest => MemberAddResponse false;
        "MemberRemove" MemberRemoveRequest => MemberRemoveResponse false;
        "MemberUpdate" MemberUpdateRequest => MemberUpdateResponse false;
        "MemberList" MemberListRequest => MemberListResponse true;
        "MemberPromote" MemberPromoteRequest => MemberPromoteResponse false;
    }
    "Maintenance" {
        "Alarm" AlarmRequest => AlarmResponse true;
        "Status" StatusRequest => StatusResponse true;
        "Defragment" DefragmentRequest => DefragmentResponse false;
        "HashKV" HashKvRequest => HashKvResponse true;
        "MoveLeader" MoveLeaderRequest => MoveLeaderResponse true;
        "Downgrade" DowngradeRequest => DowngradeResponse false;
    }
    "Auth" {
        "AuthEnable" AuthEnableRequest => AuthEnableResponse false;
        "AuthDisable" AuthDisableRequest => AuthDisableResponse false;
        "AuthStatus" AuthStatusRequest => AuthStatusResponse true;
        "Authenticate" AuthenticateRequest => AuthenticateResponse true;
        "UserAdd" AuthUserAddRequest => AuthUserAddResponse false;
        "UserGet" AuthUserGetRequest => AuthUserGetResponse true;
        "UserList" AuthUserListRequest => AuthUserListResponse true;
        "UserDelete" AuthUserDeleteRequest => AuthUserDeleteResponse false;
        "UserChangePassword" AuthUserChangePasswordRequest => AuthUserChangePasswordResponse false;
        "UserGrantRole" AuthUserGrantRoleRequest => AuthUserGrantRoleResponse false;
        "UserRevokeRole" AuthUserRevokeRoleRequest => AuthUserRevokeRoleResponse false;
        "RoleAdd" AuthRoleAddRequest => AuthRoleAddResponse false;
        "RoleGet" AuthRoleGetRequest => AuthRoleGetResponse true;
        "RoleList" AuthRoleListRequest => AuthRoleListResponse true;
        "RoleDelete" AuthRoleDeleteRequest => AuthRoleDeleteResponse false;
        "RoleGrantPermission" AuthRoleGrantPermissionRequest => AuthRoleGrantPermissionResponse false;
        "RoleRevokePermission" AuthRoleRevokePermissionRequest => AuthRoleRevokePermissionResponse false;
    }
}

impl Call for kelson_api::peer::ReportRequest {
    type Response = kelson_api::peer::ReportReply;
    const PATH: &'static str = "/kelson.peer.Insight/Report";
    const IS_REPEATABLE: bool = true;
}

impl Call for kelson_api::peer::HandBackRequest {
    type Response = kelson_api::peer::HandBackReply;
    const PATH: &'static str = "/kelson.peer.Migration/HandBack";
    const IS_REPEATABLE: bool = true;
}

impl Call for kelson_api::peer::FinalizeRequest {
    type Response = kelson_api::peer::FinalizeReply;
    const PATH: &'static str = "/kelson.peer.RollbackWindow/Finalize";
    const IS_REPEATABLE: bool = true;
}

impl Call for kelson_api::peer::BackupRequest {
    type Response = kelson_api::peer::BackupReply;
    const PATH: &'static str = "/kelson.peer.Backup/Now";
    const IS_REPEATABLE: bool = false;
}

impl Call for kelson_api::peer::BackupOffRequest {
    type Response = kelson_api::peer::BackupOffReply;
    const PATH: &'static str = "/kelson.peer.Backup/Off";
    const IS_REPEATABLE: bool = false;
}
