//! The compact format in which an etcd leader streams its entries. A message that directly
//! continues the previous message contains only the entries and the commit index.

use bytes::{Buf, BytesMut};
use kelson_etcd_files::RaftEntry;
use prost::Message as _;

use super::{Kind, MESSAGE_BYTES_MAX, Message};

/// The first byte of a frame. All numbers have eight bytes, big-endian.
const KEEP_ALIVE: u8 = 0;
/// The number of entries, each with its length, and the commit index follow.
const ENTRIES: u8 = 1;
/// The length of a whole message follows.
const WHOLE: u8 = 2;

/// What a stream has said so far.
#[derive(Default)]
pub(super) struct CompactStream {
    /// The next message without its entries, if it continues the last one.
    next: Message,
}

impl CompactStream {
    /// Takes the next message out of the buffer, if all of it has arrived.
    pub(super) fn take(&mut self, buffer: &mut BytesMut) -> Result<Option<Message>, String> {
        buffer.advance(buffer.iter().take_while(|byte| **byte == KEEP_ALIVE).count());
        let Some((kind, mut rest)) = buffer.split_first() else { return Ok(None) };
        let message = match *kind {
            WHOLE => sized(&mut rest).map(Message::decode),
            ENTRIES => self.continued(&mut rest),
            other => return Err(format!("a frame has the unknown type {other}")),
        };
        let Some(message) = message else {
            let is_too_large = buffer.len() > MESSAGE_BYTES_MAX;
            return if is_too_large { Err("a message is too large".to_owned()) } else { Ok(None) };
        };
        let message = Message::checked(message.map_err(|error| error.to_string())?)?;
        buffer.advance(buffer.len() - rest.len());
        let Message { from, to, term, .. } = message;
        let index = message.entries.last().map_or(message.index, |entry| entry.index);
        self.next = Message { from, to, index, log_term: term, ..Message::new(Kind::Append, term) };
        Ok(Some(message))
    }

    fn continued(&self, rest: &mut &[u8]) -> Option<Result<Message, prost::DecodeError>> {
        let count = rest.try_get_u64().ok()?;
        let mut entries = *rest;
        // Nothing is decoded before the end has arrived.
        (0..count).try_for_each(|_| sized(rest).map(drop))?;
        let commit = rest.try_get_u64().ok()?;
        let entries = (0..count).map_while(|_| sized(&mut entries)).map(RaftEntry::decode);
        let entries: Result<_, _> = entries.collect();
        Some(entries.map(|entries| Message { entries, commit, ..self.next.clone() }))
    }
}

/// Takes a length and so many bytes.
fn sized<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(rest.try_get_u64().ok()?).ok()?;
    rest.split_off(..length)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream_and_messages() -> (Vec<u8>, Vec<Message>) {
        let entry = |index| RaftEntry { term: 2, index, ..RaftEntry::default() };
        let head = Message { from: 8, to: 9, ..Message::new(Kind::Append, 2) };
        let first = Message { index: 4, log_term: 1, entries: vec![entry(5)], ..head.clone() };
        let entries = vec![entry(6), entry(7)];
        let mut bytes = [&[WHOLE][..], &first.framed(), &[KEEP_ALIVE, ENTRIES]].concat();
        bytes.extend(2u64.to_be_bytes());
        for entry in &entries {
            bytes.extend((entry.encoded_len() as u64).to_be_bytes());
            bytes.extend(entry.encode_to_vec());
        }
        bytes.extend(5u64.to_be_bytes());
        (bytes, vec![first, Message { index: 5, log_term: 2, entries, commit: 5, ..head }])
    }

    #[test]
    fn entries_continue_the_message_before_however_they_arrive() {
        let (bytes, messages) = stream_and_messages();
        let mut stream = CompactStream::default();
        let mut buffer = BytesMut::new();
        let read = bytes.iter().filter_map(|byte| {
            buffer.extend_from_slice(&[*byte]);
            stream.take(&mut buffer).expect("the stream is valid")
        });
        assert_eq!(read.collect::<Vec<_>>(), messages);
    }

    #[test]
    fn a_damaged_stream_causes_no_panic() {
        let (bytes, _) = stream_and_messages();
        for (at, byte) in (0..bytes.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let mut damaged = bytes.clone();
            damaged[at] = byte;
            super::super::fuzz(&damaged);
        }
    }
}
