//! etcd logs the unknown fields of a client's request as they came, and Go skips some that prost refuses:
//! deep or unbalanced groups, overlong numbers, and known fields of another wire type.

use kelson_api::Message;
use kelson_api::nested::{LEVELS_MAX, decode_txn};
use prost::encoding::encode_varint;

use super::messages::EtcdRequest;
use crate::etcd::names;

/// Below the limit of transactions, so that no level of one is taken for an unknown field.
const DEPTH_MAX: usize = 2 * (LEVELS_MAX - 2);

/// The request without such fields. `None` if Go could not read it either.
pub(super) fn stripped(request: &[u8]) -> Option<Vec<u8>> {
    strip(request, &mut Vec::new())
}

/// `path` has the keys of the enclosing messages.
fn strip(mut rest: &[u8], path: &mut Vec<u64>) -> Option<Vec<u8>> {
    let mut kept = Vec::new();
    while !rest.is_empty() {
        let start = rest;
        let (key, value) = take_field(&mut rest)?;
        let field = &start[..start.len() - rest.len()];
        if decodes(path, field) {
            kept.extend(field);
        } else if key & 7 == 2 && decodes(path, &enclosed(key, &[])) {
            (path.len() < DEPTH_MAX).then(|| path.push(key))?;
            kept.extend(enclosed(key, &strip(value, path)?));
            path.pop();
        } else if path.is_empty() {
            // No client has written this level.
            return None;
        }
    }
    Some(kept)
}

fn decodes(path: &[u64], field: &[u8]) -> bool {
    let request = path.iter().rfold(field.to_vec(), |inner, key| enclosed(*key, &inner));
    EtcdRequest::decode(&*names::in_request(&request))
        .is_ok_and(|request| request.txn.is_none_or(|txn| decode_txn(txn).is_ok()))
}

fn enclosed(key: u64, value: &[u8]) -> Vec<u8> {
    let mut field = Vec::new();
    encode_varint(key, &mut field);
    encode_varint(value.len() as u64, &mut field);
    field.extend(value);
    field
}

/// The last key and value of the next field.
fn take_field<'a>(rest: &mut &'a [u8]) -> Option<(u64, &'a [u8])> {
    let mut groups = 0_usize;
    loop {
        let key = take_varint(rest)?;
        let length = match key & 7 {
            0 => take_varint(rest).and(Some(0))?,
            1 => 8,
            2 => take_varint(rest)?.try_into().ok()?,
            3 | 4 => {
                groups = if key & 7 == 3 { groups + 1 } else { groups.checked_sub(1)? };
                0
            }
            5 => 4,
            _ => return None,
        };
        let value = rest.split_off(..length)?;
        if groups == 0 {
            return Some((key, value));
        }
    }
}

fn take_varint(rest: &mut &[u8]) -> Option<u64> {
    let bytes = rest.split_off(..=rest.iter().take(10).position(|byte| *byte < 0x80)?)?;
    Some(bytes.iter().rfold(0, |number, byte| number << 7 | u64::from(byte & 0x7f)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_go_skips_is_stripped() {
        let (key, groups) = (enclosed(0x0a, b"k"), [[0x7b; 150], [0x7c; 150]].concat());
        let overlong = [&[0x78][..], &[0xff; 9], &[0x7f]].concat();
        for path in [&[0x22][..], &[0x32, 0x12, 0x12]] {
            let put = |odd: &[u8]| {
                path.iter().rfold([&key, odd].concat(), |inner, key| enclosed(*key, &inner))
            };
            for odd in [&groups[..], &[0x7b, 0x74], &overlong, &[0x10, 1]] {
                assert_eq!(stripped(&put(odd)), Some(put(&[])));
            }
            assert_eq!(stripped(&put(&[0x12, 9])), None);
        }
    }
}
