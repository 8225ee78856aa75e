//! Header compression (RFC 7541).

mod decode;
mod encode;
mod huffman;
mod table;

use bytes::Bytes;

pub use decode::Decoder;
pub(crate) use decode::Memo;
pub use encode::Encoder;

/// Largest table of recent fields, in both directions. It is the protocol's default.
const TABLE_SIZE: usize = 4096;

/// What a field counts in a table or a list, beyond its name and value.
const FIELD_OVERHEAD: usize = 32;

/// A header field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Field {
    /// The name, in lower case if the sender follows the protocol.
    pub name: Bytes,
    /// The value.
    pub value: Bytes,
}

impl Field {
    /// The size that limits count.
    #[must_use]
    pub(crate) fn size(&self) -> usize {
        self.name.len() + self.value.len() + FIELD_OVERHEAD
    }
}

/// A header block that breaks the format. The connection cannot continue, because both sides no
/// longer have the same table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed;
