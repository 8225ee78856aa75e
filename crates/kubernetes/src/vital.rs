//! The writes without which a cluster cannot stay alive or free space, and which a full store therefore accepts.

use bytes::Bytes;

use crate::object::Value;

/// kube-apiserver writes this key before each compaction, and does not compact if the write fails.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";
/// The largest value that counts as a Lease or as a compaction revision. A node's Lease has about 500 bytes.
const SMALL_BYTES_MAX: usize = 8 << 10;

/// A put that a cluster needs in order to stay alive or to free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VitalWrite {
    /// An update of an object whose deletion has begun. An encrypted object does not show its deletion.
    Deletion,
    /// A write of a Lease object.
    LeaseRenewal,
    /// The write with which kube-apiserver announces a compaction.
    Compaction,
}

impl VitalWrite {
    /// Returns the kind of a put, or `None` if the put is not vital.
    #[must_use]
    pub fn of(key: &[u8], value: &Bytes) -> Option<Self> {
        // The key of a Lease is `PREFIX/leases/NAMESPACE/NAME`.
        let is_lease = key.rsplit(|byte| *byte == b'/').nth(2) == Some(b"leases");
        match value.len() <= SMALL_BYTES_MAX {
            true if key == COMPACTION_KEY => Some(Self::Compaction),
            true if is_lease => Some(Self::LeaseRenewal),
            _ => Value::of(value).is_terminating().then_some(Self::Deletion),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::VitalWrite::{Compaction, Deletion, LeaseRenewal};
    use super::*;

    #[test]
    fn only_leases_compactions_and_deletions_are_vital() {
        let object = |metadata: &str| {
            format!(r#"{{"apiVersion":"a.io/v1","kind":"A","metadata":{{"uid":"u"{metadata}}}}}"#)
        };
        let terminating = object(r#","deletionTimestamp":"2027-01-01T00:00:00Z""#);
        for (key, value, kind) in [
            ("/registry/leases/kube-node-lease/node", "x".repeat(500), Some(LeaseRenewal)),
            ("/kubernetes.io/leases/kube-system/scheduler", "x".repeat(500), Some(LeaseRenewal)),
            ("/registry/leases/default/large", "x".repeat(10_000), None),
            ("/registry/configmaps/leases/name", object(""), None),
            ("compact_rev_key", "123".to_owned(), Some(Compaction)),
            ("/registry/a.io/as/default/name", terminating, Some(Deletion)),
        ] {
            assert_eq!(VitalWrite::of(key.as_bytes(), &value.into()), kind, "{key}");
        }
    }
}
