//! Ranges of keys, as etcd's Go client forms them.

use bytes::Bytes;
pub(super) use kelson_api::prefix_end;

/// The first possible key. As the end of a range, it means that the range has no upper end.
pub(super) const ZERO: Bytes = Bytes::from_static(b"\0");
