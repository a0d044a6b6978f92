//! Tracks the memory of network frames that stay allocated because record batches still point into them.
//!
//! A batch of 32 KiB or more is never copied: it is a slice of its frame and keeps the whole frame in memory. Other
//! budgets count only the slice, so large frames are also counted here in full, until nothing else refers to them. When
//! they exceed the tail and entry budgets together, all applied batches are flushed and dropped from memory.
//!
//! Invariant: an uncounted frame is smaller than the smallest shared batch, so no slice keeps it alive for long.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::limits::BATCH_SHARED_BYTES_MIN;

#[derive(Debug, Default)]
pub(super) struct Frames {
    alive: VecDeque<Bytes>,
}

impl Frames {
    pub(super) fn watch(&mut self, frame: &Bytes) {
        if frame.len() >= BATCH_SHARED_BYTES_MIN {
            self.alive.push_back(frame.clone());
        }
    }

    /// The total size of the frames that are still referenced elsewhere. Releases the others.
    pub(super) fn bytes(&mut self) -> usize {
        self.alive.retain(|frame| !frame.is_unique());
        self.alive.iter().map(Bytes::len).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_counts_whole_as_long_as_a_part_of_it_is_held() {
        let mut frames = Frames::default();
        let frame = Bytes::from(vec![0; 10 * BATCH_SHARED_BYTES_MIN]);
        frames.watch(&frame);
        let part = frame.slice(100..200);
        drop(frame);
        assert_eq!(frames.bytes(), 10 * BATCH_SHARED_BYTES_MIN);
        drop(part);
        assert_eq!(frames.bytes(), 0);
        assert!(frames.alive.is_empty());
    }
}
