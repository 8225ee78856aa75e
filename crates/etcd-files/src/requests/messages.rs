//! The requests in the entries of etcd's log.

use bytes::Bytes;
use kelson_api::etcdserverpb::{
    AlarmRequest, AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest, CompactionRequest, DeleteRangeRequest, LeaseCheckpointRequest,
    LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
};

/// A request of the v2 API. etcd 3.4 and 3.5 use it to publish member attributes and the cluster
/// version.
#[derive(Clone, PartialEq, kelson_api::Message)]
pub(super) struct RequestV2 {
    #[prost(string, tag = "2")]
    pub(super) method: String,
    #[prost(string, tag = "3")]
    pub(super) path: String,
    #[prost(string, tag = "4")]
    pub(super) value: String,
}

#[derive(Clone, PartialEq, kelson_api::Message)]
pub(super) struct VersionSet {
    #[prost(string, tag = "1")]
    pub(super) version: String,
}

#[derive(Clone, PartialEq, kelson_api::Message)]
pub(super) struct Attributes {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(string, repeated, tag = "2")]
    pub(super) client_urls: Vec<String>,
}

#[derive(Clone, PartialEq, kelson_api::Message)]
pub(super) struct AttributesSet {
    #[prost(uint64, tag = "1")]
    pub(super) member_id: u64,
    #[prost(message, optional, tag = "2")]
    pub(super) attributes: Option<Attributes>,
}

/// A login. etcd has checked the password before proposing this.
#[derive(Clone, PartialEq, kelson_api::Message)]
pub(super) struct Authenticate {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    /// The first part of the token; empty if etcd used signed tokens or none.
    #[prost(string, tag = "3")]
    pub(super) simple_token: String,
}

/// The user of the request. Empty if the client was not authenticated or authentication was off.
#[derive(Clone, PartialEq, kelson_api::Message)]
pub(super) struct RequestHeader {
    #[prost(uint64, tag = "1")]
    pub(super) id: u64,
    #[prost(string, tag = "2")]
    pub(super) user: String,
    #[prost(uint64, tag = "3")]
    pub(super) auth_revision: u64,
}

/// What a Kelson member adds to its requests. etcd skips the field, and keeps it in its log.
#[derive(Clone, PartialEq, kelson_api::Message)]
pub(super) struct KelsonNote {
    #[prost(uint64, tag = "1")]
    pub(super) request_id: u64,
    #[prost(uint64, tag = "2")]
    pub(super) origin: u64,
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) storage_uuid: Bytes,
    /// The transaction of the client is within the one in the request, see `portable`.
    #[prost(bool, tag = "4")]
    pub(super) is_wrapped: bool,
}

/// The fields by which a request may concern the members or the cluster version. A v2 request without
/// the union has its method in field 2.
#[derive(Clone, PartialEq, kelson_api::Message)]
pub(super) struct ClusterFields {
    #[prost(bytes = "vec", optional, tag = "2")]
    pub(super) v2: Option<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "1300")]
    pub(super) version_set: Option<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "1301")]
    pub(super) attributes_set: Option<Vec<u8>>,
}

/// etcd's `InternalRaftRequest`, a union of all requests. Read-only requests are not decoded; only
/// their presence matters.
#[derive(Clone, PartialEq, kelson_api::Message)]
pub(super) struct EtcdRequest {
    #[prost(message, optional, tag = "2")]
    pub(super) v2: Option<RequestV2>,
    #[prost(bytes = "vec", optional, tag = "3")]
    pub(super) range: Option<Vec<u8>>,
    #[prost(message, optional, tag = "4")]
    pub(super) put: Option<PutRequest>,
    #[prost(message, optional, tag = "5")]
    pub(super) delete_range: Option<DeleteRangeRequest>,
    /// Encoded, because it may have more levels than prost decodes.
    #[prost(bytes = "bytes", optional, tag = "6")]
    pub(super) txn: Option<Bytes>,
    #[prost(message, optional, tag = "7")]
    pub(super) compaction: Option<CompactionRequest>,
    #[prost(message, optional, tag = "8")]
    pub(super) lease_grant: Option<LeaseGrantRequest>,
    #[prost(message, optional, tag = "9")]
    pub(super) lease_revoke: Option<LeaseRevokeRequest>,
    #[prost(message, optional, tag = "10")]
    pub(super) alarm: Option<AlarmRequest>,
    #[prost(message, optional, tag = "11")]
    pub(super) lease_checkpoint: Option<LeaseCheckpointRequest>,
    #[prost(message, optional, tag = "100")]
    pub(super) header: Option<RequestHeader>,
    #[prost(message, optional, tag = "1000")]
    pub(super) auth_enable: Option<AuthEnableRequest>,
    #[prost(message, optional, tag = "1011")]
    pub(super) auth_disable: Option<AuthDisableRequest>,
    #[prost(message, optional, tag = "1012")]
    pub(super) authenticate: Option<Authenticate>,
    #[prost(bytes = "vec", optional, tag = "1013")]
    pub(super) auth_status: Option<Vec<u8>>,
    #[prost(message, optional, tag = "1100")]
    pub(super) user_add: Option<AuthUserAddRequest>,
    #[prost(message, optional, tag = "1101")]
    pub(super) user_delete: Option<AuthUserDeleteRequest>,
    #[prost(bytes = "vec", optional, tag = "1102")]
    pub(super) user_get: Option<Vec<u8>>,
    #[prost(message, optional, tag = "1103")]
    pub(super) user_change_password: Option<AuthUserChangePasswordRequest>,
    #[prost(message, optional, tag = "1104")]
    pub(super) user_grant_role: Option<AuthUserGrantRoleRequest>,
    #[prost(message, optional, tag = "1105")]
    pub(super) user_revoke_role: Option<AuthUserRevokeRoleRequest>,
    #[prost(bytes = "vec", optional, tag = "1106")]
    pub(super) user_list: Option<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "1107")]
    pub(super) role_list: Option<Vec<u8>>,
    #[prost(message, optional, tag = "1200")]
    pub(super) role_add: Option<AuthRoleAddRequest>,
    #[prost(message, optional, tag = "1201")]
    pub(super) role_delete: Option<AuthRoleDeleteRequest>,
    #[prost(bytes = "vec", optional, tag = "1202")]
    pub(super) role_get: Option<Vec<u8>>,
    #[prost(message, optional, tag = "1203")]
    pub(super) role_grant_permission: Option<AuthRoleGrantPermissionRequest>,
    #[prost(message, optional, tag = "1204")]
    pub(super) role_revoke_permission: Option<AuthRoleRevokePermissionRequest>,
    #[prost(message, optional, tag = "1300")]
    pub(super) version_set: Option<VersionSet>,
    #[prost(message, optional, tag = "1301")]
    pub(super) attributes_set: Option<AttributesSet>,
    #[prost(bytes = "vec", optional, tag = "1302")]
    pub(super) downgrade_set: Option<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "9900")]
    pub(super) downgrade_test: Option<Vec<u8>>,
    #[prost(message, optional, tag = "107101108")]
    pub(super) note: Option<KelsonNote>,
}

/// What a request of the v2 API does to the keys of clients.
#[derive(Clone, PartialEq, kelson_api::Message)]
pub(crate) struct V2Write {
    #[prost(string, tag = "2")]
    pub(crate) method: String,
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) path: Vec<u8>,
    #[prost(bool, tag = "5")]
    pub(crate) is_dir: bool,
    #[prost(bytes = "vec", tag = "6")]
    pub(crate) previous_value: Vec<u8>,
    #[prost(uint64, tag = "7")]
    pub(crate) previous_index: u64,
    #[prost(bool, tag = "12")]
    pub(crate) is_recursive: bool,
}
