//! Builds the header of a response: cluster, member, term and store revision. The service chooses
//! the revision; the rest is the member's current status.

use kelson_api::etcdserverpb::ResponseHeader;
use kelson_raft::Node;

/// Builds the header of a response that this member sends now.
///
/// `revision` is the store revision of the response; 0 where etcd omits it.
#[must_use]
pub(crate) fn header(node: &Node, revision: i64) -> ResponseHeader {
    let (cluster_id, member_id) = node.ids();
    ResponseHeader { cluster_id, member_id, revision, raft_term: node.term() }
}
