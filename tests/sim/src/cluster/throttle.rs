//! Slows down what a member sends, so that a fault can interrupt a state transfer.
//!
//! A state of a few kilobytes fits into one DATA frame of HTTP/2, and the receiver sees nothing of a
//! frame until it is complete. So frames are split, and the parts leave the sender one by one.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kelson_raft::{PeerConnector, PeerIo};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// How much of a DATA frame is sent in a millisecond.
const PART_BYTES: usize = 256;
const BUFFER_BYTES: usize = 64 << 10;
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;

/// Throttles the connections that are opened while `is_on` is set, until it is cleared.
pub(super) fn connector(connect: PeerConnector, is_on: Arc<AtomicBool>) -> PeerConnector {
    Arc::new(move |url| {
        let connecting = connect(url);
        if !is_on.load(Ordering::Relaxed) {
            return connecting;
        }
        let is_on = is_on.clone();
        Box::pin(async move {
            let (mut answers, socket) = tokio::io::split(connecting.await?);
            let (near, far) = tokio::io::duplex(BUFFER_BYTES);
            let (requests, mut member) = tokio::io::split(far);
            tokio::spawn(async move {
                // The end of either direction closes the connection.
                tokio::select! {
                    biased;
                    _ = tokio::io::copy(&mut answers, &mut member) => {}
                    _ = forward(requests, socket, &is_on) => {}
                }
            });
            Ok(Box::new(near) as Box<dyn PeerIo>)
        })
    })
}

async fn forward(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    is_on: &AtomicBool,
) -> io::Result<()> {
    let mut start = [0; PREFACE.len()];
    from.read_exact(&mut start).await?;
    to.write_all(&start).await?;
    while &start == PREFACE && is_on.load(Ordering::Relaxed) {
        let mut header = [0; 9];
        from.read_exact(&mut header).await?;
        let [high, middle, low, kind, flags, stream @ ..] = header;
        let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
        from.read_exact(&mut payload).await?;
        let frame = |flags: u8, part: &[u8]| {
            let length = (part.len() as u32).to_be_bytes();
            [&length[1..], &[kind, flags], &stream, part].concat()
        };
        let mut rest = payload.as_slice();
        while kind == DATA && rest.len() > PART_BYTES {
            // Only the last part may end the stream.
            to.write_all(&frame(0, &rest[..PART_BYTES])).await?;
            rest = &rest[PART_BYTES..];
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        to.write_all(&frame(flags, rest)).await?;
    }
    tokio::io::copy(&mut from, &mut to).await.map(drop)
}
