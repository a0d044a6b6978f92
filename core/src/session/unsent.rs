//! The responses of one connection that are not yet written to its socket.
//!
//! Invariant: a response counts in full until its last byte is written, since any slice keeps its allocation alive.

use std::collections::VecDeque;

#[derive(Debug, Default)]
pub(super) struct Unsent {
    /// Responses handed to the driver, in order.
    queued: VecDeque<QueuedResponse>,
    /// The memory of all responses, including those that wait for an earlier one.
    held_bytes: usize,
}

#[derive(Debug)]
struct QueuedResponse {
    left_bytes: usize,
    held_bytes: usize,
}

impl Unsent {
    /// Counts a completed response.
    pub(super) fn on_response(&mut self, held_bytes: usize) {
        self.held_bytes += held_bytes;
    }

    /// Releases a response that will never be handed to the driver.
    pub(super) fn dropped(&mut self, held_bytes: usize) {
        self.held_bytes -= held_bytes;
    }

    /// Records that the next response was handed to the driver.
    pub(super) fn give(&mut self, bytes: usize, held_bytes: usize) {
        self.queued.push_back(QueuedResponse { left_bytes: bytes, held_bytes });
    }

    /// Records that `bytes` were written to the socket.
    pub(super) fn take(&mut self, mut bytes: usize) {
        while bytes > 0 {
            let first = self.queued.front_mut().expect("the socket writes only bytes that were queued");
            let taken = first.left_bytes.min(bytes);
            first.left_bytes -= taken;
            bytes -= taken;
            if first.left_bytes == 0 {
                self.held_bytes -= first.held_bytes;
                self.queued.pop_front();
            }
        }
    }

    /// Releases the responses that the driver will never write.
    pub(super) fn discard_queued(&mut self) {
        self.held_bytes -= self.queued.drain(..).map(|response| response.held_bytes).sum::<usize>();
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Whether the driver has written all its responses to the socket.
    pub(super) fn is_taken(&self) -> bool {
        self.queued.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_holds_its_memory_until_its_last_byte_is_written() {
        let mut unsent = Unsent::default();
        unsent.on_response(1000);
        unsent.on_response(50);
        unsent.give(100, 1000);
        unsent.take(99);
        assert_eq!(unsent.held_bytes(), 1050);
        unsent.give(50, 50);
        unsent.take(2);
        assert_eq!((unsent.held_bytes(), unsent.is_taken()), (50, false));
        unsent.take(49);
        assert_eq!((unsent.held_bytes(), unsent.is_taken()), (0, true));
    }
}
