//! Escapes the names of users and roles. etcd up to 3.6 accepts any bytes as such a name, but the
//! API defines names as UTF-8 strings. Each byte that is not valid UTF-8 is therefore mapped to the
//! private-use character U+10FF00 plus its value, and is mapped back in files for etcd. If a name
//! already contains such characters, they are escaped too, so that different names never collide.

use std::borrow::Cow;

use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field,
};

const BASE: u32 = 0x10_FF00;

/// The fields of a user or a role that have names.
pub(super) const OF_USER_OR_ROLE: &[u32] = &[1, 3];

fn byte_of(character: char) -> Option<u8> {
    u8::try_from(u32::from(character).checked_sub(BASE)?).ok().filter(|byte| !byte.is_ascii())
}

pub(super) fn escape(name: &[u8]) -> Vec<u8> {
    let escaped = |byte: u8| char::from_u32(BASE + u32::from(byte));
    let mut text = String::new();
    for chunk in name.utf8_chunks() {
        for character in chunk.valid().chars() {
            match byte_of(character) {
                Some(_) => text.extend(character.to_string().bytes().filter_map(escaped)),
                None => text.push(character),
            }
        }
        text.extend(chunk.invalid().iter().copied().filter_map(escaped));
    }
    text.into_bytes()
}

/// A name that [`escape`] cannot have made stays as it is.
pub(super) fn unescape(name: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for character in String::from_utf8_lossy(name).chars() {
        match byte_of(character) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend(character.encode_utf8(&mut [0; 4]).bytes()),
        }
    }
    if escape(&bytes) == name { bytes } else { name.to_vec() }
}

/// An encoded message with `convert` applied to these fields.
pub(super) fn in_fields<'a>(
    message: &'a [u8],
    tags: &[u32],
    convert: fn(&[u8]) -> Vec<u8>,
) -> Cow<'a, [u8]> {
    let field =
        |tag, value: &[u8]| (tags.contains(&tag) && !value.is_ascii()).then(|| convert(value));
    rewritten(message, field).map_or(message.into(), Cow::Owned)
}

/// An encoded request of etcd's log with all texts of clients escaped.
pub(super) fn in_request(request: &[u8]) -> Cow<'_, [u8]> {
    let field = |tag, value: &[u8]| {
        let texts: &[u32] = match tag {
            2 => &[3, 4],
            100 => &[2],
            1012 => &[1, 3],
            1100 => &[1, 2, 4],
            1103 => &[1, 2, 3],
            1104 | 1105 => &[1, 2],
            1101 | 1200 | 1201 | 1203 | 1204 => &[1],
            _ => return None,
        };
        match in_fields(value, texts, escape) {
            Cow::Owned(changed) => Some(changed),
            Cow::Borrowed(_) => None,
        }
    };
    rewritten(request, field).map_or(request.into(), Cow::Owned)
}

/// `None` if no field is replaced, or the message is malformed, which its decoder will report.
fn rewritten(message: &[u8], replace: impl Fn(u32, &[u8]) -> Option<Vec<u8>>) -> Option<Vec<u8>> {
    let mut rest = message;
    let mut out = Vec::new();
    let mut copied = 0;
    while !rest.is_empty() {
        let start = message.len() - rest.len();
        let (tag, wire_type) = decode_key(&mut rest).ok()?;
        if wire_type != WireType::LengthDelimited {
            skip_field(wire_type, tag, &mut rest, DecodeContext::default()).ok()?;
            continue;
        }
        let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
        if let Some(value) = replace(tag, rest.split_off(..length)?) {
            out.extend(&message[copied..start]);
            encode_key(tag, wire_type, &mut out);
            encode_varint(value.len() as u64, &mut out);
            out.extend(value);
            copied = message.len() - rest.len();
        }
    }
    (copied > 0).then(|| [&out, &message[copied..]].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_becomes_text_and_comes_back() {
        let parts: [&[u8]; 6] =
            [b"a", "ü".as_bytes(), b"\xfc", b"\xc3", b"\xbc", "\u{10fffc}".as_bytes()];
        for number in 0..6 * 6 * 6 {
            let name = [1, 6, 36].map(|digit| parts[number / digit % 6]).concat();
            let text = String::from_utf8(escape(&name)).expect("text");
            assert_eq!(unescape(text.as_bytes()), name);
        }
        assert_eq!(escape("büro".as_bytes()), "büro".as_bytes());
    }
}
