//! The encodings in which kube-apiserver writes a value.

use std::io::Read;

use bytes::Bytes;
use flate2::read::DeflateDecoder;
use prost::encoding::decode_varint;

use crate::document::{Content, Document, Field};

const PROTOBUF: &[u8] = b"k8s\0";
const ENCRYPTED: &[u8] = b"k8s:enc:";
const CBOR: &[u8] = &[0xd9, 0xd9, 0xf7];
/// Since Kubernetes 1.38. The algorithm, a CRC-32C of all other bytes, and the plain length follow it.
const COMPRESSED: &[u8] = b"\0k8s";
const DEFLATE: u8 = 1;
/// Ten times what kube-apiserver accepts in a request. Unit: bytes.
const INFLATED_MAX: u64 = 32 << 20;

/// The fields of `runtime.Unknown`, which holds each object in protobuf.
const TYPE_META: Field = Field(1, "");
const RAW: Field = Field(2, "");

/// Why a value is no [`Stored`].
pub(crate) enum Unreadable {
    /// It is encrypted, in CBOR, or compressed in an unknown way.
    Opaque,
    Other,
}

/// A value that may be an object.
pub(crate) struct Stored {
    pub(crate) object: Document,
    envelope: Option<Document>,
}

impl Stored {
    pub(crate) fn read(value: &Bytes) -> Result<Self, Unreadable> {
        let value = match value.starts_with(COMPRESSED) {
            true => inflated(value)?,
            false => value.clone(),
        };
        if value.starts_with(ENCRYPTED) || value.starts_with(CBOR) {
            return Err(Unreadable::Opaque);
        }
        if !value.starts_with(PROTOBUF) {
            return Ok(Self { object: Document::Json(value), envelope: None });
        }
        let envelope = Document::Protobuf(value.slice(PROTOBUF.len()..));
        let object = envelope.child(RAW).ok_or(Unreadable::Other)?;
        Ok(Self { object, envelope: Some(envelope) })
    }

    /// `apiVersion` and `kind`, if they stand outside the object.
    pub(crate) fn type_meta(&self) -> Option<Document> {
        self.envelope.as_ref()?.child(TYPE_META)
    }

    /// The value with another object in it. It is not compressed, which kube-apiserver always reads.
    pub(crate) fn with(&self, object: Document) -> Option<Bytes> {
        let Some(envelope) = &self.envelope else { return Some(object.bytes().clone()) };
        Some([PROTOBUF, envelope.with(RAW, &Content::Document(object))?.bytes()].concat().into())
    }
}

/// The provider and the name of the key that a value is encrypted with, such as `aescbc:v1:key1`.
#[must_use]
pub fn encryption_key(value: &[u8]) -> Option<&[u8]> {
    let rest = value.strip_prefix(ENCRYPTED)?;
    let colons = rest.iter().enumerate().filter(|(_, byte)| **byte == b':');
    Some(&rest[..colons.map(|(at, _)| at).nth(2).unwrap_or(0)])
}

fn inflated(value: &[u8]) -> Result<Bytes, Unreadable> {
    let (head, rest) = value.split_at_checked(COMPRESSED.len() + 1).ok_or(Unreadable::Other)?;
    if head[COMPRESSED.len()] != DEFLATE {
        return Err(Unreadable::Opaque);
    }
    let inflate = || {
        let (checksum, mut rest) = rest.split_first_chunk()?;
        let is_sound =
            crc32c::crc32c_append(crc32c::crc32c(head), rest) == u32::from_le_bytes(*checksum);
        let length = decode_varint(&mut rest).ok().filter(|it| is_sound && *it <= INFLATED_MAX)?;
        let mut plain = Vec::new();
        DeflateDecoder::new(rest).take(length + 1).read_to_end(&mut plain).ok()?;
        (plain.len() as u64 == length).then(|| plain.into())
    };
    inflate().ok_or(Unreadable::Other)
}
