//! Converts the messages of a response to JSON as their bytes arrive. A long message is converted
//! field by field, so the memory use depends on the message's longest value and not on its total
//! size.

use bytes::{Buf, BytesMut};
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{FieldDescriptor, MessageDescriptor};
use tonic::Status;

use super::json;
use crate::clients::budget::{CHUNK, Reservation, SMALL};
use crate::net::fast_path::MESSAGE_HEADER;

/// A part of a JSON value or line.
pub(super) struct Text {
    pub(super) json: String,
    pub(super) is_last: bool,
    /// The memory reservation for a long text, which is held until the text is sent.
    pub(super) reservation: Option<std::sync::Arc<Reservation>>,
}

impl Text {
    pub(super) fn whole(json: String) -> Self {
        Self { json, is_last: true, reservation: None }
    }
}

impl AsRef<[u8]> for Text {
    fn as_ref(&self) -> &[u8] {
        self.json.as_bytes()
    }
}

pub(super) struct Transcoder {
    message: MessageDescriptor,
    /// The protobuf bytes that have arrived and are not converted yet.
    pub(super) bytes: BytesMut,
    json: String,
    /// The nested messages whose conversion has begun but not ended, the outermost first.
    open: Vec<Object>,
}

struct Object {
    message: MessageDescriptor,
    /// The total length in bytes of the fields that are still to be converted, not counting the
    /// current field.
    left: usize,
    last_field: Option<FieldDescriptor>,
}

impl Object {
    /// Writes the JSON punctuation and the field name that precede a value of the field `next`. If
    /// `next` is `None`, this method closes the object.
    fn separate(&mut self, next: Option<FieldDescriptor>, json: &mut String) {
        let last = std::mem::replace(&mut self.last_field, next.clone());
        if last.as_ref().is_some_and(FieldDescriptor::is_list) {
            if last == next {
                return json.push(',');
            }
            json.push(']');
        }
        let Some(next) = next else { return json.push('}') };
        let comma = if last.is_some() { "," } else { "" };
        let bracket = if next.is_list() { "[" } else { "" };
        json.extend([comma, "\"", next.name(), "\":", bracket]);
    }
}

impl Transcoder {
    pub(super) fn new(message: MessageDescriptor) -> Self {
        Self { message, bytes: BytesMut::new(), json: String::new(), open: Vec::new() }
    }

    /// Returns the next part of the JSON text, or `None` if more bytes must arrive first.
    pub(super) fn next(&mut self) -> Result<Option<Text>, Status> {
        if self.open.is_empty() {
            let Some(mut len) = self.bytes.get(1..MESSAGE_HEADER) else { return Ok(None) };
            let len = len.get_u32() as usize;
            if len <= CHUNK {
                if self.bytes.len() < MESSAGE_HEADER + len {
                    return Ok(None);
                }
                self.bytes.advance(MESSAGE_HEADER);
                return Ok(Some(Text::whole(json::to_json(
                    &self.message,
                    self.bytes.split_to(len).freeze(),
                )?)));
            }
            self.bytes.advance(MESSAGE_HEADER);
            self.begin(self.message.clone(), len);
        }
        while !self.open.is_empty() && self.json.len() < SMALL {
            if !self.step()? {
                return Ok(None);
            }
        }
        // An idle stream keeps no long buffer.
        self.bytes =
            if self.open.is_empty() { BytesMut::from(&self.bytes[..]) } else { self.bytes.split() };
        let json = std::mem::take(&mut self.json);
        Ok(Some(Text { json, is_last: self.open.is_empty(), reservation: None }))
    }

    /// The bytes of the current message that are not converted yet.
    pub(super) fn left(&self) -> usize {
        self.open.iter().map(|object| object.left).sum()
    }

    fn begin(&mut self, message: MessageDescriptor, left: usize) {
        self.json.push('{');
        self.open.push(Object { message, left, last_field: None });
    }

    /// Converts one field, begins a long nested message, or ends the current message. Returns false
    /// if more bytes must arrive first.
    fn step(&mut self) -> Result<bool, Status> {
        let malformed = || Status::internal("an answer cannot be shown as JSON");
        let object = self.open.last_mut().ok_or_else(malformed)?;
        if object.left == 0 {
            object.separate(None, &mut self.json);
            self.open.pop();
            return Ok(true);
        }
        let Some((number, head, len)) = field_start(&self.bytes) else { return Ok(false) };
        let field = object.message.get_field(number).ok_or_else(malformed)?;
        let size = len.saturating_add(head);
        let inner = field.kind().as_message().filter(|_| len > CHUNK).cloned();
        if inner.is_none() && self.bytes.len() < size {
            return Ok(false);
        }
        object.left = object.left.checked_sub(size).ok_or_else(malformed)?;
        if let Some(inner) = inner {
            object.separate(Some(field), &mut self.json);
            self.bytes.advance(head);
            self.begin(inner, len);
            return Ok(true);
        }
        let alone = json::to_json(&object.message, self.bytes.split_to(size).freeze())?;
        if let Some((_, value)) = alone.split_once(':') {
            let bracket = usize::from(field.is_list());
            object.separate(Some(field), &mut self.json);
            self.json += &value[bracket..value.len() - 1 - bracket];
        }
        Ok(true)
    }
}

/// Parses the start of the first protobuf field in `bytes`. Returns the field number, the length of
/// the field's header, and the length of its content. A varint value counts as part of the header.
fn field_start(bytes: &[u8]) -> Option<(u32, usize, usize)> {
    let mut rest = bytes;
    let (number, kind) = decode_key(&mut rest).ok()?;
    let len = match kind {
        WireType::LengthDelimited => usize::try_from(decode_varint(&mut rest).ok()?).ok()?,
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        _ => decode_varint(&mut rest).map(|_| 0).ok()?,
    };
    Some((number, bytes.len() - rest.len(), len))
}

#[cfg(test)]
mod tests {
    use kelson_api::Message;
    use kelson_api::etcdserverpb::response_op::Response;
    use kelson_api::etcdserverpb::{RangeResponse, ResponseOp, TxnResponse};
    use kelson_api::mvccpb::KeyValue;

    use super::*;

    fn draw(random: &mut fastrand::Rng, depth: u8) -> TxnResponse {
        let mut txn = TxnResponse { succeeded: random.bool(), ..Default::default() };
        for _ in 0..random.u8(..4) {
            let mut range = RangeResponse { count: random.i64(0..2), ..Default::default() };
            for _ in 0..random.u8(..5) {
                let value = vec![b':'; [0, 9, 7000, 70_000][random.usize(..4)]].into();
                range.kvs.push(KeyValue { value, lease: random.i64(-1..2), ..Default::default() });
            }
            let response = match depth > 0 && random.bool() {
                true => Response::ResponseTxn(draw(random, depth - 1)),
                false => Response::ResponseRange(range),
            };
            txn.responses.push(ResponseOp { response: Some(response) });
        }
        txn
    }

    #[test]
    fn the_parts_are_the_json_of_the_whole_however_the_bytes_arrive() {
        let message = &crate::gateway::routes::find("kv/txn").expect("a route").output;
        let mut random = fastrand::Rng::with_seed(1);
        let mut transcoder = Transcoder::new(message.clone());
        for round in 0..40 {
            let bytes = draw(&mut random, 2).encode_to_vec();
            let framed = [&[0], &(bytes.len() as u32).to_be_bytes()[..], &bytes].concat();
            let mut text = String::new();
            for chunk in framed.chunks([7, 1000, CHUNK, usize::MAX][round % 4]) {
                transcoder.bytes.extend_from_slice(chunk);
                while let Some(part) = transcoder.next().expect("valid") {
                    assert!(part.json.len() < SMALL + 100_000);
                    text += &(part.json + if part.is_last { "\n" } else { "" });
                }
            }
            assert!(text == json::to_json(message, bytes.into()).expect("valid") + "\n", "{round}");
        }
    }
}
