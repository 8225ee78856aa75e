//! The messages of etcd's Raft library, and their frames on a stream. The simulation uses them,
//! too.
#![allow(missing_docs, reason = "kinds and fields have the names of the library")]

mod compact;

use bytes::{Buf, Bytes, BytesMut};
use compact::CompactStream;
use http_body_util::BodyExt;
use hyper::body::Body;
use kelson_etcd_files::{RaftEntry, RaftSnapshot};
use prost::Message as _;

/// Largest message. etcd cuts its entries at 1 MiB, but one entry may be as large as a request.
pub(super) const MESSAGE_BYTES_MAX: usize = 256 << 20;
/// A frame begins with the length of its message, big-endian.
const LENGTH_BYTES: usize = 8;

/// The context of a vote request whose candidate was named by the leader.
pub const CAMPAIGN_TRANSFER: &[u8] = b"CampaignTransfer";

/// The kinds of messages that travel between members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Kind {
    /// Also stands for unknown kinds.
    Local = 0,
    Propose = 2,
    Append = 3,
    AppendReply = 4,
    Vote = 5,
    VoteReply = 6,
    Snapshot = 7,
    Heartbeat = 8,
    HeartbeatReply = 9,
    TimeoutNow = 14,
    ReadIndex = 15,
    ReadIndexReply = 16,
    PreVote = 17,
    PreVoteReply = 18,
}

/// A message of any kind.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Message {
    #[prost(enumeration = "Kind", tag = "1")]
    pub kind: i32,
    #[prost(uint64, tag = "2")]
    pub to: u64,
    #[prost(uint64, tag = "3")]
    pub from: u64,
    /// 0 in proposals and reads, which are meant for the leader of any term.
    #[prost(uint64, tag = "4")]
    pub term: u64,
    /// The term of the entry at `index`.
    #[prost(uint64, tag = "5")]
    pub log_term: u64,
    #[prost(uint64, tag = "6")]
    pub index: u64,
    #[prost(message, repeated, tag = "7")]
    pub entries: Vec<RaftEntry>,
    #[prost(uint64, tag = "8")]
    pub commit: u64,
    #[prost(message, optional, tag = "9")]
    pub snapshot: Option<RaftSnapshot>,
    #[prost(bool, tag = "10")]
    pub reject: bool,
    /// The index at which a leader should try next.
    #[prost(uint64, tag = "11")]
    pub reject_hint: u64,
    #[prost(bytes = "vec", tag = "12")]
    pub context: Vec<u8>,
}

impl Message {
    pub fn new(kind: Kind, term: u64) -> Self {
        Self { kind: kind.into(), term, ..Self::default() }
    }

    pub(super) fn framed(&self) -> Bytes {
        let mut frame = (self.encoded_len() as u64).to_be_bytes().to_vec();
        frame.append(&mut self.encode_to_vec());
        frame.into()
    }

    pub(super) fn read(bytes: Bytes) -> Result<Self, String> {
        Self::checked(Self::decode(bytes).map_err(|error| error.to_string())?)
    }

    /// Checks that the numbers are small enough for any sum, and that the entries of a leader follow
    /// each other, as openraft requires.
    pub(super) fn checked(message: Self) -> Result<Self, String> {
        let at = message.snapshot.iter().flat_map(|s| [s.metadata.term, s.metadata.index]);
        let numbers = [message.term, message.log_term, message.index, message.commit];
        if at.chain(numbers).any(|number| number > u64::MAX / 4) {
            return Err("a message has an impossible term or index".to_owned());
        }
        if message.kind() == Kind::Append {
            let mut before = (message.log_term, message.index);
            for entry in &message.entries {
                if entry.index != before.1 + 1 || !(before.0..=message.term).contains(&entry.term) {
                    return Err(format!("entry {} is out of order", entry.index));
                }
                before = (entry.term, entry.index);
            }
        }
        Ok(message)
    }
}

/// Reads the frames of a body.
pub(super) struct Frames<B> {
    body: B,
    buffer: BytesMut,
    compact: Option<CompactStream>,
}

impl<B: Body<Data = Bytes, Error: ToString> + Unpin> Frames<B> {
    pub(super) fn new(body: B) -> Self {
        Self { body, buffer: BytesMut::new(), compact: None }
    }

    /// The same body, read in the format for entries.
    pub(super) fn compact(self) -> Self {
        Self { compact: Some(CompactStream::default()), ..self }
    }

    /// The next message. `silence` is the longest wait for more bytes.
    pub(super) async fn message(
        &mut self,
        silence: std::time::Duration,
    ) -> Result<Message, String> {
        loop {
            let taken = match &mut self.compact {
                Some(stream) => stream.take(&mut self.buffer),
                None => take_frame(&mut self.buffer),
            };
            if let Some(message) = taken? {
                return Ok(message);
            }
            let more = self.more(silence).await?.ok_or("the stream has ended")?;
            self.buffer.extend_from_slice(&more);
        }
    }

    /// The next bytes after the messages; `None` at the end.
    pub(super) async fn rest(
        &mut self,
        silence: std::time::Duration,
    ) -> Result<Option<Bytes>, String> {
        if self.buffer.is_empty() {
            self.more(silence).await
        } else {
            Ok(Some(self.buffer.split().freeze()))
        }
    }

    async fn more(&mut self, silence: std::time::Duration) -> Result<Option<Bytes>, String> {
        match tokio::time::timeout(silence, self.body.frame()).await {
            Ok(Some(Ok(frame))) => Ok(Some(frame.into_data().unwrap_or_default())),
            Ok(Some(Err(error))) => Err(error.to_string()),
            Ok(None) => Ok(None),
            Err(_) => Err(format!("nothing has come for {silence:?}")),
        }
    }
}

fn take_frame(buffer: &mut BytesMut) -> Result<Option<Message>, String> {
    let Some(length) = buffer.first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
    let length = usize::try_from(u64::from_be_bytes(*length)).unwrap_or(usize::MAX);
    if length > MESSAGE_BYTES_MAX {
        return Err(format!("a message of {length} bytes is too large"));
    }
    if buffer.len() < LENGTH_BYTES + length {
        return Ok(None);
    }
    buffer.advance(LENGTH_BYTES);
    Message::read(buffer.split_to(length).freeze()).map(Some)
}

/// Fuzz target: reads arbitrary bytes as a stream, and as one message whose entries are translated.
pub fn fuzz(data: &[u8]) {
    let mut stream = BytesMut::from(data);
    while let Ok(Some(_)) = take_frame(&mut stream) {}
    let mut stream = BytesMut::from(data);
    let mut compact = CompactStream::default();
    while let Ok(Some(_)) = compact.take(&mut stream) {}
    let Ok(message) = Message::read(Bytes::copy_from_slice(data)) else { return };
    let again = take_frame(&mut BytesMut::from(message.framed()));
    assert_eq!(again.as_ref(), Ok(&Some(message.clone())));
    let mut members = crate::entry::MembersAt::default();
    for entry in message.entries {
        if let Ok(payload) = kelson_etcd_files::RequestTranslator::default().translate(1, &entry) {
            drop(members.payload(payload, Some(entry)));
        }
    }
}

#[cfg(test)]
mod tests {
    use kelson_etcd_files::{ConfChange, ConfChangeKind};

    use super::*;

    fn append() -> Message {
        let kind = ConfChangeKind::AddVoter;
        let change = ConfChange { kind, member_id: 7, member: None, is_promote: false }.entry();
        let entries = (5..8).map(|index| RaftEntry { term: 2, index, ..change.clone() }).collect();
        Message { index: 4, log_term: 1, entries, ..Message::new(Kind::Append, 2) }
    }

    #[test]
    fn a_frame_is_read_once_it_is_whole() {
        let frame = append().framed();
        let mut buffer = BytesMut::new();
        for byte in &frame {
            assert_eq!(take_frame(&mut buffer), Ok(None));
            buffer.extend_from_slice(&[*byte]);
        }
        assert_eq!(take_frame(&mut buffer), Ok(Some(append())));
        assert!(take_frame(&mut BytesMut::from(&[0xff; 8][..])).is_err());
    }

    #[test]
    fn impossible_entries_are_refused() {
        let flaws: [fn(&mut Message); 4] = [
            |message| drop(message.entries.remove(1)),
            |message| message.entries[2].term = 1,
            |message| message.term = 1,
            |message| message.commit = u64::MAX,
        ];
        for flaw in flaws {
            let mut message = append();
            flaw(&mut message);
            assert!(Message::read(message.encode_to_vec().into()).is_err(), "{message:?}");
        }
    }

    #[test]
    fn damaged_messages_cause_no_panic() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..20_000 {
            let mut bytes = append().encode_to_vec();
            for _ in 0..random.usize(1..4) {
                let at = random.usize(..bytes.len());
                bytes[at] = random.u8(..);
            }
            fuzz(&bytes);
        }
    }
}
