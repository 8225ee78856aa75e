//! The keys that a request selects with `key` and `range_end`, by etcd's rules.

use std::ops::Bound;

use bytes::Bytes;

/// The lower and the upper bound for a walk over the keys of the index.
pub(crate) type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// The keys that a request selects.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct KeySpan {
    start: Bytes,
    end: SpanEnd,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum SpanEnd {
    /// The span contains only the start key.
    Single,
    /// The span contains the start key and all greater keys.
    Open,
    /// Up to but excluding this key. The span is empty if this key is not above the start key.
    Before(Bytes),
}

impl KeySpan {
    /// Interprets `key` and `range_end` as etcd does.
    pub(crate) fn new(key: &Bytes, range_end: &Bytes) -> Self {
        let end = match range_end.as_ref() {
            [] => SpanEnd::Single,
            [0] => SpanEnd::Open,
            _ => SpanEnd::Before(range_end.clone()),
        };
        Self { start: key.clone(), end }
    }

    /// Returns the key if the span selects only a single key.
    pub(crate) fn single(&self) -> Option<&[u8]> {
        matches!(self.end, SpanEnd::Single).then_some(self.start.as_ref())
    }

    /// Whether the span contains `key`.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        match &self.end {
            SpanEnd::Single => key == self.start,
            SpanEnd::Open => key >= self.start.as_ref(),
            SpanEnd::Before(end) => key >= self.start.as_ref() && key < end.as_ref(),
        }
    }

    /// Bounds for a walk that continues after `after`, or starts at the beginning. `None` if no
    /// keys are left. Otherwise the lower bound is not above the upper one, as `Index::range`
    /// requires.
    pub(crate) fn bounds<'a>(&'a self, after: Option<&'a [u8]>) -> Option<Bounds<'a>> {
        let start = after.map_or(Bound::Included(self.start.as_ref()), Bound::Excluded);
        let first = after.unwrap_or(self.start.as_ref());
        match &self.end {
            SpanEnd::Single if after.is_some() => None,
            SpanEnd::Single => Some((start, Bound::Included(self.start.as_ref()))),
            SpanEnd::Open => Some((start, Bound::Unbounded)),
            SpanEnd::Before(end) if first >= end.as_ref() => None,
            SpanEnd::Before(end) => Some((start, Bound::Excluded(end.as_ref()))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(key: &'static [u8], end: &'static [u8]) -> KeySpan {
        KeySpan::new(&Bytes::from_static(key), &Bytes::from_static(end))
    }

    #[test]
    fn spans_contain_the_keys_that_etcd_selects() {
        assert!(span(b"b", b"").contains(b"b") && !span(b"b", b"").contains(b"b\0"));
        assert!(span(b"b", b"d").contains(b"c") && !span(b"b", b"d").contains(b"d"));
        assert!(span(b"b", b"\0").contains(b"\xff") && !span(b"b", b"\0").contains(b"a"));
        assert!(span(b"\0", b"\0").contains(b"\0"));
        for end in [&b"b"[..], b"a"] {
            let empty = KeySpan::new(&Bytes::from_static(b"b"), &Bytes::from_static(end));
            assert!(!empty.contains(b"b") && empty.bounds(None).is_none());
        }
    }
}
