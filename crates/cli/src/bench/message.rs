//! The wire format of a gRPC message: a length prefix, followed by the protobuf fields.

use bytes::Buf;
use kelson_api::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};

/// Length of what stands before each message: whether it is compressed, and its length.
pub(super) const PREFIX_LEN: usize = 5;

/// A response is long from this size on. Unit: bytes.
const LONG: usize = 64 << 10;

pub(super) fn put_message(out: &mut Vec<u8>, message: &impl Message) {
    let len = u32::try_from(message.encoded_len()).unwrap_or(u32::MAX).to_be_bytes();
    out.push(0);
    out.extend_from_slice(&len);
    // A vector always has room.
    let _ = message.encode(out);
}

/// Removes the items of a repeated field from a long response that is still arriving. The lists of
/// all clients would otherwise fill the memory, and slow down a server on the same machine.
pub(super) fn take_items(response: &mut Vec<u8>, field: u32, mut each: impl FnMut(&[u8])) {
    if response.len() < LONG {
        return;
    }
    let mut kept = Vec::new();
    let mut rest = &response[PREFIX_LEN..];
    while let Some((number, len)) = whole_field(rest) {
        if number == field {
            each(&rest[..len]);
        } else {
            kept.extend_from_slice(&rest[..len]);
        }
        rest = &rest[len..];
    }
    let end = response.len() - rest.len();
    let dropped = (end - PREFIX_LEN - kept.len()) as u32;
    let len = (&response[1..]).get_u32().saturating_sub(dropped);
    response[1..PREFIX_LEN].copy_from_slice(&len.to_be_bytes());
    // `splice` visits each removed byte, unless the build is fully optimized.
    let start = PREFIX_LEN + kept.len();
    response[PREFIX_LEN..start].copy_from_slice(&kept);
    response.copy_within(end.., start);
    response.truncate(response.len() - dropped as usize);
}

/// The number and the length of the protobuf field that `bytes` begin with, if it is complete.
fn whole_field(bytes: &[u8]) -> Option<(u32, usize)> {
    let mut rest = bytes;
    let (number, wire_type) = decode_key(&mut rest).ok()?;
    skip_field(wire_type, number, &mut rest, DecodeContext::default()).ok()?;
    Some((number, bytes.len() - rest.len()))
}

#[cfg(test)]
mod tests {
    use kelson_api::etcdserverpb::{RangeResponse, ResponseHeader};
    use kelson_api::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn a_long_list_takes_little_memory_and_keeps_its_other_fields() {
        for (keys, value, chunk) in [(3000, 1000, 16_384), (20, 300_000, 7001), (50_000, 0, 999)] {
            let kv =
                KeyValue { key: "k".into(), value: vec![7; value].into(), ..KeyValue::default() };
            let header = Some(ResponseHeader { revision: 7, ..ResponseHeader::default() });
            let list = RangeResponse { header, kvs: vec![kv; keys], more: true, count: 9 };
            let mut whole = Vec::new();
            let mut response = Vec::new();
            put_message(&mut whole, &list);
            let mut taken = 0;
            for chunk in whole.chunks(chunk) {
                response.extend(chunk);
                take_items(&mut response, 2, |_| taken += 1);
                assert!(response.len() < LONG + value);
            }
            assert_eq!((&response[1..]).get_u32() as usize, response.len() - PREFIX_LEN);
            let read = RangeResponse::decode(&response[PREFIX_LEN..]).expect("valid");
            assert_eq!((read.header, read.more, read.count), (header, true, 9));
            assert_eq!(taken + read.kvs.len(), keys);
        }
    }
}
