//! Which calls have a line. A method that is not known to only read counts as a change, so a new one
//! is logged without a word about it here.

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

/// The methods whose operation has another name than their words.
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

/// Whether a call has failed for want of a login or a permission. Elections tell that only by the text.
pub(super) fn is_denial(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated)
        || [Error::UserEmpty, Error::AuthFailed, Error::PermissionDenied, Error::InvalidAuthToken]
            .iter()
            .any(|error| error.text() == status.message())
}

/// `member add` for `MemberAdd`.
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
