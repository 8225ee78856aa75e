//! HTTP/2 frames: their headers, and how to write them.

/// What a client sends first.
pub const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Length of a frame header.
pub const HEADER_LEN: usize = 9;

/// Longest payload that a peer accepts by default.
pub const PAYLOAD_MAX: usize = 16_384;

/// Initial flow control window of a stream, and of a connection.
pub const WINDOW_DEFAULT: u32 = 65_535;

/// Largest flow control window.
pub(crate) const WINDOW_MAX: i64 = (1 << 31) - 1;

/// Frame types.
pub mod kind {
    #![allow(missing_docs, reason = "the names are those of RFC 9113")]
    pub const DATA: u8 = 0;
    pub const HEADERS: u8 = 1;
    pub const PRIORITY: u8 = 2;
    pub const RST_STREAM: u8 = 3;
    pub const SETTINGS: u8 = 4;
    pub(crate) const PUSH_PROMISE: u8 = 5;
    pub const PING: u8 = 6;
    pub const GOAWAY: u8 = 7;
    pub const WINDOW_UPDATE: u8 = 8;
    pub const CONTINUATION: u8 = 9;
}

/// Frame flags.
pub mod flag {
    #![allow(missing_docs, reason = "the names are those of RFC 9113")]
    pub const ACK: u8 = 0x1;
    pub const END_STREAM: u8 = 0x1;
    pub const END_HEADERS: u8 = 0x4;
    pub(crate) const PADDED: u8 = 0x8;
    pub const PRIORITY: u8 = 0x20;
}

/// Names of settings.
pub mod setting {
    #![allow(missing_docs, reason = "the names are those of RFC 9113")]
    pub const HEADER_TABLE_SIZE: u16 = 1;
    pub const ENABLE_PUSH: u16 = 2;
    pub const MAX_CONCURRENT_STREAMS: u16 = 3;
    pub const INITIAL_WINDOW_SIZE: u16 = 4;
    pub(crate) const MAX_FRAME_SIZE: u16 = 5;
    pub(crate) const MAX_HEADER_LIST_SIZE: u16 = 6;
}

/// Why a stream or a connection ends early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are those of RFC 9113")]
#[repr(u32)]
pub enum ErrorCode {
    NoError = 0,
    ProtocolError = 1,
    InternalError = 2,
    FlowControlError = 3,
    SettingsTimeout = 4,
    StreamClosed = 5,
    FrameSizeError = 6,
    RefusedStream = 7,
    Cancel = 8,
    CompressionError = 9,
    EnhanceYourCalm = 11,
}

/// The header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    /// Length of the payload.
    pub len: usize,
    /// One of [`kind`], or an unknown one.
    pub kind: u8,
    /// Bits of [`flag`].
    pub flags: u8,
    /// The stream; 0 for the connection.
    pub stream: u32,
}

impl FrameHeader {
    /// Reads the header at the start of `bytes`; `None` if it is not complete.
    #[must_use]
    pub fn read(bytes: &[u8]) -> Option<Self> {
        let &[a, b, c, kind, flags, s0, s1, s2, s3] = bytes.first_chunk::<HEADER_LEN>()?;
        let stream = u32::from_be_bytes([s0, s1, s2, s3]) & 0x7fff_ffff;
        Some(Self { len: u32::from_be_bytes([0, a, b, c]) as usize, kind, flags, stream })
    }

    /// Whether a flag is set.
    #[must_use]
    pub fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// The payload of DATA or HEADERS without its padding; `None` if the padding is too long.
    #[must_use]
    pub fn unpadded<'a>(&self, payload: &'a [u8]) -> Option<&'a [u8]> {
        if !self.has(flag::PADDED) {
            return Some(payload);
        }
        let (&padding, rest) = payload.split_first()?;
        rest.get(..rest.len().checked_sub(usize::from(padding))?)
    }
}

/// The settings in the payload of a SETTINGS frame.
pub fn settings(payload: &[u8]) -> impl Iterator<Item = (u16, u32)> + '_ {
    let (entries, _) = payload.as_chunks::<6>();
    entries.iter().map(|&[high, low, value @ ..]| {
        (u16::from_be_bytes([high, low]), u32::from_be_bytes(value))
    })
}

/// Appends a frame header. The payload must be shorter than 2^24 bytes.
pub fn put_header(out: &mut Vec<u8>, len: usize, kind: u8, flags: u8, stream: u32) {
    let len = u32::try_from(len).unwrap_or(u32::MAX).to_be_bytes();
    let stream = stream.to_be_bytes();
    let [_, a, b, c] = len;
    let [s0, s1, s2, s3] = stream;
    out.extend_from_slice(&[a, b, c, kind, flags, s0, s1, s2, s3]);
}

/// Writes the length of a frame into its header at `start`, after its payload was appended.
pub fn set_len(out: &mut [u8], start: usize) {
    let len = u32::try_from(out.len() - start - HEADER_LEN).unwrap_or(u32::MAX);
    out[start..start + 3].copy_from_slice(&len.to_be_bytes()[1..]);
}

/// Appends a SETTINGS frame.
pub fn put_settings(out: &mut Vec<u8>, settings: &[(u16, u32)]) {
    put_header(out, 6 * settings.len(), kind::SETTINGS, 0, 0);
    for (name, value) in settings {
        out.extend_from_slice(&name.to_be_bytes());
        out.extend_from_slice(&value.to_be_bytes());
    }
}

/// Appends a PING frame.
pub fn put_ping(out: &mut Vec<u8>, payload: &[u8; 8], flags: u8) {
    put_header(out, payload.len(), kind::PING, flags, 0);
    out.extend_from_slice(payload);
}

/// Appends a frame whose payload is one number: WINDOW_UPDATE or RST_STREAM.
pub fn put_number(out: &mut Vec<u8>, kind: u8, stream: u32, number: u32) {
    put_header(out, 4, kind, 0, stream);
    out.extend_from_slice(&number.to_be_bytes());
}

/// Appends a GOAWAY frame. `last` is the newest stream that is still served.
pub(crate) fn put_goaway(out: &mut Vec<u8>, last: u32, code: ErrorCode, reason: &str) {
    put_header(out, 8 + reason.len(), kind::GOAWAY, 0, 0);
    out.extend_from_slice(&last.to_be_bytes());
    out.extend_from_slice(&(code as u32).to_be_bytes());
    out.extend_from_slice(reason.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_is_read_as_it_was_written() {
        let mut out = Vec::new();
        put_header(&mut out, 0x01_02_03, kind::HEADERS, flag::END_HEADERS, 7);
        let header = FrameHeader::read(&out).expect("complete");
        let expected = FrameHeader { len: 0x01_02_03, kind: 1, flags: 4, stream: 7 };
        assert_eq!(header, expected);
        assert_eq!(FrameHeader::read(&out[..8]), None);
    }

    #[test]
    fn padding_is_removed_or_refused() {
        let padded = FrameHeader { len: 0, kind: kind::DATA, flags: flag::PADDED, stream: 1 };
        assert_eq!(padded.unpadded(&[2, 7, 0, 0]), Some(&[7][..]));
        assert_eq!(padded.unpadded(&[3, 7, 0]), None);
        assert_eq!(padded.unpadded(&[]), None);
    }
}
