//! JSON on its way to a client. It stays in the account until its last byte is written.

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use hyper::body::Frame;
use tonic::Status;

use crate::activity::budget::{Hold, SMALL, Use};

/// A value or a line of a response.
pub(super) struct Text {
    pub(super) json: String,
    _hold: Option<Hold>,
}

impl Text {
    /// `room` is the hold under which the JSON was made; `None` for a short message.
    pub(super) fn new(mut json: String, room: Option<Hold>) -> Self {
        let counted = |room: Hold| {
            json.shrink_to_fit();
            let mut hold = room.holder().hold(Use::Response);
            hold.set(json.len());
            hold
        };
        Self { _hold: room.map(counted), json }
    }
}

impl AsRef<[u8]> for Text {
    fn as_ref(&self) -> &[u8] {
        self.json.as_bytes()
    }
}

pub(super) fn frames(
    texts: impl Stream<Item = Text>,
) -> impl Stream<Item = Result<Frame<Bytes>, Status>> {
    let pieces = texts.map(Bytes::from_owner).flat_map(|bytes| {
        let starts = (0..bytes.len()).step_by(SMALL);
        stream::iter(starts.map(move |at| bytes.slice(at..bytes.len().min(at + SMALL))))
    });
    pieces.map(|piece| Ok(Frame::data(piece)))
}
