//! A buffer for the bytes that are waiting to be written to a socket.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use kelson_client::Socket;

#[derive(Default)]
pub(super) struct Output {
    pub(super) bytes: Vec<u8>,
    written: usize,
    must_flush: bool,
}

impl Output {
    /// Writes as much as the socket takes. The task is woken when it takes more.
    pub(super) fn write(
        &mut self,
        io: &mut dyn Socket,
        context: &mut Context<'_>,
    ) -> io::Result<()> {
        while self.written < self.bytes.len() {
            match Pin::new(&mut *io).poll_write(context, &self.bytes[self.written..])? {
                Poll::Ready(written) => self.written += written,
                Poll::Pending => return Ok(()),
            }
            self.must_flush = true;
        }
        self.bytes.clear();
        self.written = 0;
        if self.must_flush {
            self.must_flush = Pin::new(io).poll_flush(context)?.is_pending();
        }
        Ok(())
    }
}
