//! Decides which RPCs are written to the audit log. A method that is not listed as read-only counts
//! as a change, so a new method is logged without being added here.

use kelson_api::Error;
use tonic::{Code, Status};

const READS: [&str; 21] = [
    "Range",
    "RangeStream",
    "Watch",
    "LeaseKeepAlive",
    "LeaseTimeToLive",
    "LeaseLeases",
    "MemberList",
    "Status",
    "Hash",
    "HashKV",
    "Snapshot",
    "AuthStatus",
    "Authenticate",
    "UserGet",
    "UserList",
    "RoleGet",
    "RoleList",
    "Check",
    "Leader",
    "Observe",
    "Report",
];

/// The methods whose operation name in the audit log is not derived from the method name.
const OPERATIONS: [(&str, &str); 9] = [
    ("DeleteRange", "delete"),
    ("UserChangePassword", "user passwd"),
    ("UserGrantRole", "user grant-role"),
    ("UserRevokeRole", "user revoke-role"),
    ("RoleGrantPermission", "role grant-permission"),
    ("RoleRevokePermission", "role revoke-permission"),
    ("HandBack", "hand-back"),
    ("Now", "backup now"),
    ("HashKV", "hashkv"),
];

pub(super) fn only_reads(method: &str) -> bool {
    READS.contains(&method)
}

/// Whether a call has failed for lack of a login or a permission. The election service shows that
/// only in the error text.
pub(super) fn is_denial(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated)
        || [Error::UserEmpty, Error::AuthFailed, Error::PermissionDenied, Error::InvalidAuthToken]
            .iter()
            .any(|error| error.text() == status.message())
}

/// Returns the operation name of a method, for example `member add` for `MemberAdd`.
pub(super) fn operation(method: &str) -> String {
    if let Some((_, operation)) = OPERATIONS.iter().find(|(known, _)| *known == method) {
        return (*operation).to_owned();
    }
    let mut words = String::new();
    for letter in method.chars() {
        if letter.is_ascii_uppercase() && !words.is_empty() {
            words.push(' ');
        }
        words.push(letter.to_ascii_lowercase());
    }
    words
}
