//! Assembles the request message of a unary call from the bytes in which it arrives.

use bytes::Bytes;
use kelson_api::Message;
use tonic::Status;

use super::MESSAGE_HEADER;

/// A request message that has only partly arrived.
#[derive(Debug, Default)]
pub(crate) struct PartialMessage {
    bytes: Vec<u8>,
}

impl PartialMessage {
    /// Returns the memory that the receive buffer occupies, in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.bytes.capacity()
    }

    /// Appends received bytes. Returns the message once the request has ended, and `None` until
    /// then.
    ///
    /// # Errors
    /// The message is too large, missing or truncated. No further bytes of the request need to be
    /// added after an error.
    pub(crate) fn add(
        &mut self,
        received: &[u8],
        is_end: bool,
        bytes_max: usize,
    ) -> Option<Result<Bytes, Status>> {
        if self.bytes.is_empty() && is_end {
            return Some(message_in(received, bytes_max));
        }
        // The buffer doubles like any vector, but does not grow far beyond the length in the
        // message header.
        if let Some(&[_, a, b, c, d]) = self.bytes.first_chunk()
            && self.bytes.capacity() < self.bytes.len() + received.len()
        {
            let whole = MESSAGE_HEADER + u32::from_be_bytes([a, b, c, d]) as usize;
            let missing = whole.saturating_sub(self.bytes.len());
            self.bytes.reserve_exact(missing.min(self.bytes.len()).max(received.len()));
        }
        self.bytes.extend_from_slice(received);
        let is_wrong = self.bytes.first_chunk().is_some_and(|&[flag, a, b, c, d]| {
            let len = u32::from_be_bytes([a, b, c, d]) as usize;
            check_header(flag, len, bytes_max).is_err()
        });
        // A request that already exceeds the largest allowed message is not buffered any further.
        if is_end || is_wrong || self.bytes.len() > bytes_max + MESSAGE_HEADER {
            return Some(message_in(&self.bytes, bytes_max));
        }
        None
    }
}

fn message_in(bytes: &[u8], bytes_max: usize) -> Result<Bytes, Status> {
    let Some((&[flag, a, b, c, d], rest)) = bytes.split_first_chunk::<MESSAGE_HEADER>() else {
        return Err(Status::internal("the request has no message"));
    };
    let len = u32::from_be_bytes([a, b, c, d]) as usize;
    check_header(flag, len, bytes_max)?;
    let message = rest.get(..len).ok_or_else(|| Status::internal("unexpected EOF"))?;
    Ok(Bytes::copy_from_slice(message))
}

/// Checks that a gRPC message header announces an uncompressed message of at most `bytes_max`
/// bytes.
pub(super) fn check_header(flag: u8, len: usize, bytes_max: usize) -> Result<(), Status> {
    if flag != 0 {
        let text = "grpc: compressed flag set with identity or empty encoding";
        return Err(Status::internal(text));
    }
    if len > bytes_max {
        let text = format!("grpc: received message larger than max ({len} vs. {bytes_max})");
        return Err(Status::resource_exhausted(text));
    }
    Ok(())
}

/// Start of prost's text for bytes that do not decode as the message.
pub(crate) const NOT_PROTOBUF: &str = "failed to decode Protobuf message: ";

/// Decodes a message.
///
/// # Errors
/// The bytes are not a valid `T`. The error has the same text as in grpc-go.
pub(crate) fn decode<T: Message + Default>(message: Bytes) -> Result<T, Status> {
    T::decode(message).map_err(|error| {
        let text = error.to_string();
        let cause = text.strip_prefix(NOT_PROTOBUF).unwrap_or(&text);
        Status::internal(format!("grpc: error unmarshalling request: {cause}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_put_together_however_it_is_cut() {
        let request = [0, 0, 0, 0, 4, b't', b'e', b'x', b't'];
        for size in 1..=request.len() {
            let mut message = PartialMessage::default();
            let mut parts = request.chunks(size).peekable();
            let mut found = None;
            while let Some(part) = parts.next() {
                assert!(found.is_none());
                found = message.add(part, parts.peek().is_none(), 4);
            }
            assert_eq!(found.expect("complete").expect("valid"), "text", "cut into {size}");
        }
    }

    #[test]
    fn wrong_messages_have_a_status() {
        let status = |bytes: &[u8]| {
            let answer = PartialMessage::default().add(bytes, true, 4).expect("an answer");
            let status = answer.expect_err("an error");
            (status.code(), status.message().to_owned())
        };
        let too_large = "grpc: received message larger than max (5 vs. 4)".to_owned();
        assert_eq!(status(&[0, 0, 0, 0, 5]), (tonic::Code::ResourceExhausted, too_large));
        for wrong in [&[][..], &[0, 0, 0, 0, 1], &[1, 0, 0, 0, 1, 7]] {
            assert_eq!(status(wrong).0, tonic::Code::Internal);
        }
    }

    #[test]
    fn an_endless_message_is_refused_early() {
        let mut message = PartialMessage::default();
        assert!(message.add(&[0, 0xff, 0, 0, 0], false, 4).is_some());
    }
}
