//! The key ranges that a user may read and write: the union of the permissions of all roles of that
//! user. A request for a range is allowed if this union covers the whole range, even if no single
//! permission does.

use bytes::Bytes;
use kelson_api::authpb::{Permission, permission};

/// The kind of access to keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

/// The keys from `start` up to but excluding `end`. If `end` is `None`, the range has no upper
/// bound.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PermittedRange {
    start: Bytes,
    end: Option<Bytes>,
}

/// The permissions of one user. The ranges of each list are sorted and neither touch nor overlap.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Rights {
    read: Vec<PermittedRange>,
    write: Vec<PermittedRange>,
}

fn is_open(range_end: &[u8]) -> bool {
    range_end == b"\0"
}

/// Whether a permission may have this range: a single key, a non-empty range, or a range with an
/// open end.
pub(crate) fn is_valid_range(key: &[u8], range_end: &[u8]) -> bool {
    let is_range = range_end.is_empty() || is_open(range_end) || key < range_end;
    !key.is_empty() && is_range
}

/// Converts a range end from etcd's encoding to an exclusive upper bound. An empty `range_end`
/// selects a single key. A single zero byte means an open end, for which this returns `None`.
fn end_of(key: &[u8], range_end: &[u8]) -> Option<Bytes> {
    if is_open(range_end) {
        None
    } else if range_end.is_empty() {
        Some(Bytes::from([key, b"\0"].concat()))
    } else {
        Some(Bytes::copy_from_slice(range_end))
    }
}

impl PermittedRange {
    fn of(permission: &Permission) -> Self {
        let end = end_of(&permission.key, &permission.range_end);
        Self { start: permission.key.clone(), end }
    }

    fn reaches(&self, key: &[u8]) -> bool {
        self.end.as_deref().is_none_or(|end| end >= key)
    }
}

/// Sorts the ranges and merges those that touch or overlap.
fn merge(mut ranges: Vec<PermittedRange>) -> Vec<PermittedRange> {
    ranges.sort_unstable();
    let mut merged: Vec<PermittedRange> = Vec::new();
    for range in ranges {
        match merged.last_mut().filter(|last| last.reaches(&range.start)) {
            None => merged.push(range),
            Some(last) => {
                // If either range has an open end (`None`), the merged range has an open end too.
                let ends = last.end.take().zip(range.end);
                last.end = ends.map(|(last_end, range_end)| last_end.max(range_end));
            }
        }
    }
    merged
}

impl Rights {
    /// Builds the union of the given permissions.
    pub(crate) fn of<'a>(permissions: impl Iterator<Item = &'a Permission>) -> Self {
        let mut read = Vec::new();
        let mut write = Vec::new();
        for permission in permissions {
            let range = PermittedRange::of(permission);
            // Stores written by other versions may contain empty ranges, which can no longer be
            // granted.
            if range.end.as_ref().is_some_and(|end| *end <= range.start) {
                continue;
            }
            let kind = permission::Type::try_from(permission.perm_type);
            if matches!(kind, Ok(permission::Type::Read | permission::Type::Readwrite)) {
                read.push(range.clone());
            }
            if matches!(kind, Ok(permission::Type::Write | permission::Type::Readwrite)) {
                write.push(range);
            }
        }
        Self { read: merge(read), write: merge(write) }
    }

    /// Whether the permissions cover a whole range.
    pub(crate) fn covers(&self, key: &[u8], range_end: &[u8], access: Access) -> bool {
        let ranges = match access {
            Access::Read => &self.read,
            Access::Write => &self.write,
        };
        let after = ranges.partition_point(|range| range.start <= key);
        let Some(range) = after.checked_sub(1).map(|last| &ranges[last]) else { return false };
        let Some(end) = &range.end else { return true };
        // As in etcd, an empty range, whose end is not after its start, is allowed if its start key
        // is allowed.
        key < end.as_ref() && end_of(key, range_end).is_some_and(|requested| requested <= *end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rights(permissions: &[(&str, &str, permission::Type)]) -> Rights {
        let permissions: Vec<Permission> = permissions
            .iter()
            .map(|(key, end, kind)| Permission {
                perm_type: *kind as i32,
                key: Bytes::copy_from_slice(key.as_bytes()),
                range_end: Bytes::copy_from_slice(end.as_bytes()),
            })
            .collect();
        Rights::of(permissions.iter())
    }

    use permission::Type::{Read, Readwrite, Write};

    #[test]
    fn a_permission_for_one_key_covers_only_that_key() {
        let rights = rights(&[("a", "", Read)]);
        assert!(rights.covers(b"a", b"", Access::Read));
        assert!(!rights.covers(b"a", b"", Access::Write));
        assert!(!rights.covers(b"a\0", b"", Access::Read));
        assert!(!rights.covers(b"", b"", Access::Read));
        assert!(!rights.covers(b"a", b"b", Access::Read));
        assert!(!rights.covers(b"a", b"\0", Access::Read), "one key is no open end");
        assert!(rights.covers(b"a", b"a\0", Access::Read), "the same, said as a range");
    }

    #[test]
    fn adjacent_ranges_are_merged() {
        let rights = rights(&[("c", "e", Read), ("a", "c", Readwrite), ("e", "", Read)]);
        assert!(rights.covers(b"a", b"e\0", Access::Read));
        assert!(!rights.covers(b"a", b"e\x01", Access::Read));
        assert!(rights.covers(b"a", b"c", Access::Write));
        assert!(!rights.covers(b"a", b"d", Access::Write));
        assert_eq!(rights.read.len(), 1);
    }

    #[test]
    fn ranges_with_a_gap_do_not_cover_it() {
        let rights = rights(&[("a", "b", Write), ("b\0", "z", Write), ("a", "aa", Write)]);
        assert!(!rights.covers(b"a", b"c", Access::Write), "the key b is missing");
        assert!(rights.covers(b"a", b"b", Access::Write));
        assert!(!rights.covers(b"b", b"", Access::Write));
        assert!(rights.covers(b"bb", b"z", Access::Write));
        assert!(!rights.covers(b"z", b"", Access::Write));
    }

    #[test]
    fn only_an_open_end_covers_an_open_end() {
        let open = rights(&[("b", "\0", Read), ("a", "\u{7f}", Read)]);
        assert!(open.covers(b"a", b"\0", Access::Read));
        assert!(open.covers(b"\xff\xff", b"", Access::Read));
        assert!(!open.covers(b"\0", b"\0", Access::Read));
        let closed = rights(&[("\0", "\u{7f}", Read)]);
        assert!(!closed.covers(b"\0", b"\0", Access::Read));
    }

    #[test]
    fn an_empty_range_must_start_in_a_permitted_one() {
        let rights = rights(&[("b", "m", Read)]);
        assert!(rights.covers(b"g", b"d", Access::Read));
        assert!(rights.covers(b"g", b"a", Access::Read));
        assert!(!rights.covers(b"x", b"d", Access::Read));
    }

    #[test]
    fn only_keys_and_non_empty_ranges_are_valid() {
        assert!(is_valid_range(b"a", b"") && is_valid_range(b"a", b"b"));
        assert!(is_valid_range(b"b", b"\0"));
        assert!(!is_valid_range(b"", b"b") && !is_valid_range(b"b", b"b"));
        assert!(!is_valid_range(b"b", b"a") && !is_valid_range(b"", b""));
    }
}
