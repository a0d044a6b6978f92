//! What compressed records may come to while they are checked: a small request can unpack to gigabytes.
//!
//! A request has an allowance in proportion to its length, and a part that every request has. When a turn has unpacked
//! [`UNPACKED_TURN_BYTES`], no further request with records is started in it: whoever sends what is costly to check waits,
//! and everybody else is served in between.

use crate::{
    ids::RequestId,
    limits::{UNPACKED_BYTES_FREE, UNPACKED_BYTES_MAX, UNPACKED_RATIO_MAX, UNPACKED_TURN_BYTES},
    session::RequestContext,
};

#[derive(Debug, Default)]
pub(crate) struct DecompressionBudget {
    /// Whose batches are being checked, and what they came to so far.
    request: Option<(RequestId, usize)>,
    turn_bytes: usize,
}

impl DecompressionBudget {
    /// What the next batch of a request may come to. Records that the topic would take uncompressed, up to
    /// `message_bytes_max`, pass however well they compress.
    pub(crate) fn allowance(&mut self, context: &RequestContext, message_bytes_max: usize) -> usize {
        let used = self.request.filter(|(request, _)| *request == context.id).map_or(0, |(_, used)| used);
        self.request = Some((context.id, used));
        let paid = context.frame_bytes.saturating_mul(UNPACKED_RATIO_MAX);
        paid.saturating_add(UNPACKED_BYTES_FREE.max(message_bytes_max)).min(UNPACKED_BYTES_MAX).saturating_sub(used)
    }

    /// A batch of that request came to `bytes`.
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

    /// The same for requests of a client that is gone, which cannot wait.
    pub(crate) fn has_room_for_last(&self) -> bool {
        self.turn_bytes < UNPACKED_BYTES_MAX
    }

    /// Returns whether requests may wait for the next turn.
    pub(crate) fn end_turn(&mut self) -> bool {
        let had_room = self.has_room();
        self.turn_bytes = 0;
        !had_room
    }
}
