//! Reads and replaces single fields of a protobuf message or a JSON object. All other bytes stay as
//! they are, so unknown fields and long numbers survive a change.

use std::ops::Range;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use jiff::Timestamp;
use prost::Message;
use prost::encoding::{self, WireType, decode_key, decode_varint};
use serde::de::{DeserializeOwned, IgnoredAny};

/// The number and the name of a field.
#[derive(Clone, Copy)]
pub(crate) struct Field(pub(crate) u32, pub(crate) &'static str);

pub(crate) const METADATA: Field = Field(1, "metadata");
pub(crate) const SPEC: Field = Field(2, "spec");
pub(crate) const STATUS: Field = Field(3, "status");

/// A message or an object.
#[derive(Clone)]
pub(crate) enum Document {
    Protobuf(Bytes),
    Json(Bytes),
}

/// A new value of a field.
pub(crate) enum Content<'a> {
    Number(i64),
    Text(&'a str),
    Bytes(&'a [u8]),
    /// Since 1970.
    Time(Duration),
    Document(Document),
}

/// The value of a field in protobuf.
pub(crate) enum Wire {
    Number(u64),
    Bytes(Bytes),
}

/// A field of a message, and where it stands in it with its number.
pub(crate) struct WireField {
    pub(crate) number: u32,
    pub(crate) value: Wire,
    span: Range<usize>,
}

/// `None`: it is no message. Kubernetes uses no groups, and no numbers of 32 bits with a fixed length.
pub(crate) fn wire_fields(message: &Bytes) -> Option<Vec<WireField>> {
    let mut rest = &message[..];
    let mut fields = Vec::new();
    while !rest.is_empty() {
        let start = message.len() - rest.len();
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let value = match wire_type {
            WireType::Varint => Wire::Number(decode_varint(&mut rest).ok()?),
            WireType::SixtyFourBit => {
                let (bits, after) = rest.split_first_chunk()?;
                rest = after;
                Wire::Number(u64::from_le_bytes(*bits))
            }
            WireType::LengthDelimited => {
                let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                let (bytes, after) = rest.split_at_checked(length)?;
                rest = after;
                Wire::Bytes(message.slice_ref(bytes))
            }
            _ => return None,
        };
        fields.push(WireField { number, value, span: start..message.len() - rest.len() });
    }
    Some(fields)
}

/// The members of a JSON object, or the items of an array with empty names. `None`: it is neither.
pub(crate) fn json_members(text: &Bytes) -> Option<Vec<(String, Bytes)>> {
    let (open, mut rest) = text.trim_ascii().split_first()?;
    let is_object = match open {
        b'{' => true,
        b'[' => false,
        _ => return None,
    };
    let mut members = Vec::new();
    while !matches!(rest.trim_ascii(), b"}" | b"]") {
        let mut name = String::new();
        if is_object {
            name = serde_json::from_slice(json_token(&mut rest)?).ok()?;
            rest = rest.trim_ascii_start().strip_prefix(b":")?;
        }
        members.push((name, text.slice_ref(json_token(&mut rest)?)));
        rest = rest.trim_ascii_start().strip_prefix(b",").unwrap_or(rest);
    }
    Some(members)
}

/// Takes one value from the beginning of a text.
fn json_token<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let mut values = serde_json::Deserializer::from_slice(rest).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    let (token, after) = rest.split_at(values.byte_offset());
    *rest = after;
    Some(token.trim_ascii_start())
}

impl Document {
    pub(crate) fn bytes(&self) -> &Bytes {
        let (Self::Protobuf(bytes) | Self::Json(bytes)) = self;
        bytes
    }

    pub(crate) fn read<T: Message + Default + DeserializeOwned>(&self) -> Option<T> {
        match self {
            Self::Protobuf(message) => T::decode(message.clone()).ok(),
            Self::Json(text) => serde_json::from_slice(text).ok(),
        }
    }

    pub(crate) fn child(&self, Field(number, name): Field) -> Option<Self> {
        match self {
            Self::Protobuf(message) => {
                match wire_fields(message)?.into_iter().rfind(|it| it.number == number)?.value {
                    Wire::Bytes(bytes) => Some(Self::Protobuf(bytes)),
                    Wire::Number(_) => None,
                }
            }
            Self::Json(text) => {
                Some(Self::Json(json_members(text)?.into_iter().rfind(|it| it.0 == name)?.1))
            }
        }
    }

    /// A field of bytes, which JSON has in base64.
    pub(crate) fn binary(&self, field: Field) -> Option<Vec<u8>> {
        match self.child(field)? {
            Self::Protobuf(bytes) => Some(bytes.to_vec()),
            Self::Json(text) => {
                let text: Option<String> = serde_json::from_slice(&text).ok()?;
                BASE64_STANDARD.decode(text.unwrap_or_default()).ok()
            }
        }
    }

    /// Replaces a field in its place, or adds it at the end.
    pub(crate) fn with(&self, Field(number, name): Field, content: &Content<'_>) -> Option<Self> {
        match self {
            Self::Protobuf(message) => {
                let mut new = content.as_protobuf(number);
                let mut changed = Vec::new();
                for field in wire_fields(message)? {
                    match field.number == number {
                        true => changed.append(&mut new),
                        false => changed.extend_from_slice(&message[field.span]),
                    }
                }
                changed.append(&mut new);
                Some(Self::Protobuf(changed.into()))
            }
            Self::Json(text) => {
                let mut members = json_members(text)?;
                match members.iter_mut().rfind(|it| it.0 == name) {
                    Some((_, value)) => *value = content.as_json(),
                    None => members.push((name.to_owned(), content.as_json())),
                }
                let members = members.iter().map(|(name, value)| {
                    [&Content::Text(name).as_json()[..], b":", value].concat()
                });
                let members = Vec::from_iter(members).join(&b',');
                Some(Self::Json([b"{", &members[..], b"}"].concat().into()))
            }
        }
    }
}

impl Content<'_> {
    fn as_protobuf(&self, number: u32) -> Vec<u8> {
        let bytes = match self {
            Self::Number(value) => {
                let mut field = Vec::new();
                encoding::int64::encode(number, value, &mut field);
                return field;
            }
            Self::Text(text) => text.as_bytes().to_vec(),
            Self::Bytes(bytes) => bytes.to_vec(),
            Self::Time(time) => {
                let seconds = Self::Number(time.as_secs().cast_signed());
                let nanos = Self::Number(i64::from(time.subsec_micros()) * 1000);
                [seconds.as_protobuf(1), nanos.as_protobuf(2)].concat()
            }
            Self::Document(document) => document.bytes().to_vec(),
        };
        let mut field = Vec::new();
        encoding::bytes::encode(number, &bytes, &mut field);
        field
    }

    fn as_json(&self) -> Bytes {
        let value: serde_json::Value = match self {
            Self::Number(value) => (*value).into(),
            Self::Text(text) => (*text).into(),
            Self::Bytes(bytes) => BASE64_STANDARD.encode(bytes).into(),
            Self::Time(time) => {
                let time = Timestamp::UNIX_EPOCH.checked_add(*time).unwrap_or(Timestamp::MAX);
                format!("{time:.6}").into()
            }
            Self::Document(document) => return document.bytes().clone(),
        };
        value.to_string().into()
    }
}
