//! Handles unknown protobuf fields in etcd's log. etcd logs the unknown fields of a client's
//! request unchanged, and Go's decoder skips some fields that prost rejects: deeply nested or
//! unbalanced groups, overlong varints, and known fields with another wire type.

use kelson_api::Message;
use kelson_api::nested::decode_txn;
use prost::encoding::encode_varint;

use super::messages::EtcdRequest;
use crate::names;

/// The keys of a request's transaction, of its branches, and of an operation's transaction.
const TXN: u64 = 0x32;
const SUCCESS: u64 = 0x12;
const FAILURE: u64 = 0x1a;
const INNER_TXN: u64 = 0x22;

/// Lengths are padded to this size, so that they can be filled in after their messages.
const LENGTH_BYTES: usize = 5;

/// A message that is being copied.
struct OpenMessage<'a> {
    rest: &'a [u8],
    /// The keys that lead to a message of its type by the shortest way.
    path: Vec<u64>,
    /// Where its length goes in the copy.
    length_at: Option<usize>,
}

/// The request without such fields. `None` if Go could not read it either.
pub(super) fn stripped(request: &[u8]) -> Option<Vec<u8>> {
    let mut kept = Vec::new();
    let mut open = vec![OpenMessage { rest: request, path: Vec::new(), length_at: None }];
    while let Some(OpenMessage { rest, path, length_at }) = open.last_mut() {
        if rest.is_empty() {
            if let Some(at) = *length_at {
                fill_in_length(&mut kept[at..]);
            }
            open.pop();
            continue;
        }
        let start = *rest;
        let (key, value) = take_field(rest)?;
        let field = &start[..start.len() - rest.len()];
        let path = match (&path[..], key) {
            ([], TXN) | ([TXN, SUCCESS | FAILURE], INNER_TXN) => vec![TXN],
            ([TXN], SUCCESS | FAILURE) => vec![TXN, key],
            _ if decodes(path, field) => {
                kept.extend(field);
                continue;
            }
            _ if key & 7 == 2 && decodes(path, &enclosed(key, &[])) => [path, &[key][..]].concat(),
            // No client has written this level.
            ([], _) => return None,
            _ => continue,
        };
        encode_varint(key, &mut kept);
        open.push(OpenMessage { rest: value, path, length_at: Some(kept.len()) });
        kept.extend([0; LENGTH_BYTES]);
    }
    Some(kept)
}

fn fill_in_length(message: &mut [u8]) {
    let length = message.len() - LENGTH_BYTES;
    for (position, byte) in message[..LENGTH_BYTES].iter_mut().enumerate() {
        let continues = u8::from(position + 1 < LENGTH_BYTES) << 7;
        *byte = (length >> (7 * position) & 0x7f) as u8 | continues;
    }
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
    use kelson_api::command::Batch;
    use kelson_api::nested::decode_batch;

    use super::super::{EtcdPayload, RequestTranslator};
    use super::*;
    use crate::record::{NORMAL, RaftEntry};

    fn decoded(request: &[u8]) -> Batch {
        let entry = RaftEntry { kind: NORMAL, term: 1, index: 1, data: request.to_vec() };
        match RequestTranslator::default().translate(1, &entry) {
            Ok(EtcdPayload::Commands(bytes)) => decode_batch(bytes).expect("commands"),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_what_go_skips_is_stripped() {
        let key = enclosed(0x0a, b"k");
        let groups = [[0x7b; 150], [0x7c; 150]].concat();
        let overlong = [&[0x78][..], &[0xff; 9], &[0x7f]].concat();
        let in_txn = |levels: usize| {
            let inner = [SUCCESS, INNER_TXN, FAILURE, INNER_TXN].repeat(levels / 2);
            [&[TXN], &inner[..], &[SUCCESS, 0x12]].concat()
        };
        for path in [vec![0x22], in_txn(1), in_txn(199), in_txn(3001)] {
            let put = |odd: &[u8]| {
                path.iter().rfold([&key, odd].concat(), |inner, key| enclosed(*key, &inner))
            };
            for odd in [&groups[..], &[0x7b, 0x74], &overlong, &[0x10, 1]] {
                assert_eq!(decoded(&put(odd)), decoded(&put(&[])));
            }
            assert_eq!(stripped(&put(&[0x12, 9])), None);
        }
    }
}
