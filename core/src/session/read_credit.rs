//! A driver's count of the bytes that it may read from one connection. The node and the simulator both use it.
//!
//! Invariant: no byte of a frame is read without credit; only its length prefix is free. Decides nothing: the core
//! gives and recalls credit.

use kauri_protocol::frame::FrameSplitter;

use crate::{io::CreditReport, limits::CLIENT_ALLOWANCE_BYTES};

const PREFIX_BYTES: usize = 4;

/// A connection's read credit. Methods take the connection's splitter as `frames`, drained of complete frames.
#[derive(Debug)]
pub struct ReadCredit {
    /// The credit, including the bytes already received of the next frame.
    bytes: usize,
    is_reported: bool,
}

impl Default for ReadCredit {
    fn default() -> Self {
        Self { bytes: CLIENT_ALLOWANCE_BYTES, is_reported: false }
    }
}

impl ReadCredit {
    /// Bytes that may be read now.
    pub fn room(&self, frames: &FrameSplitter) -> usize {
        self.bytes + PREFIX_BYTES - frames.buffered_bytes()
    }

    /// Spends the credit of a frame that is delivered to the core.
    pub fn deliver(&mut self, length: usize) {
        self.bytes -= length;
    }

    /// Carries out one of [`Effects::client_credits`](crate::io::Effects::client_credits).
    pub fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.is_reported &= bytes == 0;
    }

    /// Carries out one of [`Effects::client_recalls`](crate::io::Effects::client_recalls).
    pub fn recall(&mut self, bytes: usize, frames: &FrameSplitter) -> Option<CreditReport> {
        let needed = frames.partial_frame().map_or(0, |(length, _)| length);
        let bytes = bytes.min(self.bytes.saturating_sub(needed));
        self.bytes -= bytes;
        (bytes > 0).then_some(CreditReport::Returned { bytes })
    }

    /// Returns a report for the core, once each time the credit runs out.
    pub fn exhausted(&mut self, frames: &FrameSplitter) -> Option<CreditReport> {
        let (length, head) = frames.partial_frame().filter(|_| !self.is_reported && self.room(frames) == 0)?;
        self.is_reported = true;
        let api_key = head.first_chunk().copied().map(i16::from_be_bytes);
        Some(CreditReport::Exhausted { length, received: head.len(), api_key })
    }
}
