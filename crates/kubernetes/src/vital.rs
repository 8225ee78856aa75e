//! The writes without which a cluster cannot stay alive or free space, and which a full store therefore accepts.

use bytes::Bytes;

use crate::object::Value;

/// kube-apiserver writes this key before each compaction, and does not compact if the write fails.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";
/// The largest value that counts as a Lease or as a compaction revision. A node's Lease has about 500 bytes.
const SMALL_BYTES_MAX: usize = 8 << 10;

/// Whether a put renews a Lease, announces a compaction, or updates an object whose deletion has begun. An encrypted
/// object does not show its deletion.
#[must_use]
pub fn is_vital_write(key: &[u8], value: &Bytes) -> bool {
    // The key of a Lease is `PREFIX/leases/NAMESPACE/NAME`.
    let is_lease = key.rsplit(|byte| *byte == b'/').nth(2) == Some(b"leases");
    (is_lease || key == COMPACTION_KEY) && value.len() <= SMALL_BYTES_MAX
        || Value::of(value).is_terminating()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_leases_compactions_and_deletions_are_vital() {
        let object = |metadata: &str| {
            format!(r#"{{"apiVersion":"a.io/v1","kind":"A","metadata":{{"uid":"u"{metadata}}}}}"#)
        };
        let terminating = object(r#","deletionTimestamp":"2027-01-01T00:00:00Z""#);
        for (key, value, is_vital) in [
            ("/registry/leases/kube-node-lease/node", "x".repeat(500), true),
            ("/kubernetes.io/leases/kube-system/scheduler", "x".repeat(500), true),
            ("/registry/leases/default/large", "x".repeat(10_000), false),
            ("/registry/configmaps/leases/name", object(""), false),
            ("compact_rev_key", "123".to_owned(), true),
            ("/registry/a.io/as/default/name", terminating, true),
        ] {
            assert_eq!(is_vital_write(key.as_bytes(), &value.into()), is_vital, "{key}");
        }
    }
}
