//! Flow control for the data that the client sends.

/// How much the client may still send, on a stream or on the connection.
#[derive(Debug)]
pub(crate) struct Inflow {
    size: u32,
    left: i64,
    /// Consumed bytes by which the client's window has still to grow.
    consumed: u32,
}

impl Inflow {
    pub(crate) fn new(size: u32) -> Self {
        Self { size, left: i64::from(size), consumed: 0 }
    }

    /// Counts received bytes. Returns false if the client has sent more than it may.
    #[must_use]
    pub(crate) fn receive(&mut self, len: usize) -> bool {
        // A frame has less than 2^24 bytes.
        self.left -= len as i64;
        self.left >= 0
    }

    /// Received bytes that are not consumed.
    pub(crate) fn held(&self) -> usize {
        let held = i64::from(self.size) - self.left - i64::from(self.consumed);
        usize::try_from(held).unwrap_or_default()
    }

    /// Counts consumed bytes. Returns by how much to grow the client's window, if it is worth a
    /// frame.
    pub(crate) fn consume(&mut self, len: usize) -> Option<u32> {
        self.consumed += len as u32;
        if self.consumed < self.size / 2 {
            return None;
        }
        self.left += i64::from(self.consumed);
        Some(std::mem::take(&mut self.consumed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_is_given_back_by_halves() {
        let mut inflow = Inflow::new(100);
        assert!(inflow.receive(100));
        assert_eq!(inflow.consume(49), None);
        assert_eq!(inflow.consume(1), Some(50));
        assert_eq!(inflow.held(), 50);
        assert!(inflow.receive(50));
        assert!(!inflow.receive(1));
    }
}
