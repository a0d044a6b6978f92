//! Limits decompression while batches are validated: a small request can expand to gigabytes.
//!
//! A request may decompress to a fixed size plus a multiple of its own size. Once a turn has decompressed
//! [`UNPACKED_TURN_BYTES`], further requests with records wait for the next turn, so that other requests get served.

use crate::{ids::RequestId, limits::UNPACKED_BYTES_MAX, session::RequestContext};

const UNPACKED_RATIO_MAX: usize = 64;
/// Validation may decompress a request to this many bytes plus [`UNPACKED_RATIO_MAX`] times its length. Repetitive text
/// compresses a hundredfold, and clients fill batches by their compressed size.
const UNPACKED_BYTES_FREE: usize = 16 << 20;
/// Once a turn has decompressed this many bytes, further produce requests wait for the next turn.
const UNPACKED_TURN_BYTES: usize = 16 << 20;

#[derive(Debug, Default)]
pub(crate) struct DecompressionBudget {
    /// The request being validated, and its decompressed bytes so far.
    request: Option<(RequestId, usize)>,
    turn_bytes: usize,
}

impl DecompressionBudget {
    /// The most bytes that the request's next batch may decompress to. Up to `message_bytes_max`, any ratio is allowed.
    pub(crate) fn allowance(&mut self, context: &RequestContext, message_bytes_max: usize) -> usize {
        let used = self.request.filter(|(request, _)| *request == context.id).map_or(0, |(_, used)| used);
        self.request = Some((context.id, used));
        let paid = context.frame_bytes.saturating_mul(UNPACKED_RATIO_MAX);
        paid.saturating_add(UNPACKED_BYTES_FREE.max(message_bytes_max)).min(UNPACKED_BYTES_MAX).saturating_sub(used)
    }

    /// Counts the decompressed bytes of a batch of the current request.
    pub(crate) fn unpacked(&mut self, bytes: usize) {
        if let Some((_, used)) = &mut self.request {
            *used += bytes;
        }
        self.turn_bytes = self.turn_bytes.saturating_add(bytes);
    }

    /// Whether a request with records may start in this turn.
    pub(crate) fn has_room(&self) -> bool {
        self.turn_bytes < UNPACKED_TURN_BYTES
    }

    /// Whether a disconnected client's request may start. It cannot wait for another turn, so its limit is higher.
    pub(crate) fn has_room_for_last(&self) -> bool {
        self.turn_bytes < UNPACKED_BYTES_MAX
    }

    /// Resets the budget. Returns whether it was exhausted, so that requests may be waiting.
    pub(crate) fn end_turn(&mut self) -> bool {
        let had_room = self.has_room();
        self.turn_bytes = 0;
        !had_room
    }
}
