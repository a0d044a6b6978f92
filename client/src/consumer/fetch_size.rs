//! Adapts the size of a broker's fetch responses so that they arrive before the timeout.
//!
//! Invariant: each timeout halves the size, because on a slow network the same size would time out forever. Only large
//! responses that arrive in time raise it again.

/// The size doubles after this many large responses without a timeout.
const TRUSTED_AFTER: u32 = 20;
/// A broker sends at least one batch, so more halvings would not help.
const HALVINGS_MAX: u32 = 16;

#[derive(Debug, Default)]
pub(super) struct FetchSizeLimit {
    halvings: u32,
    /// Large responses without a timeout since the size last changed.
    timely_responses: u32,
}

impl FetchSizeLimit {
    /// Returns the configured fetch size `bytes`, halved `halvings` times.
    pub(super) fn limit(&self, bytes: usize) -> usize {
        (bytes >> self.halvings).max(1)
    }

    /// Notes a timely fetch response that held `bytes` of records when the size limit was `allowed`.
    pub(super) fn note_response(&mut self, bytes: usize, allowed: usize) {
        if bytes < allowed / 2 {
            return;
        }
        self.timely_responses += 1;
        if self.timely_responses >= TRUSTED_AFTER {
            *self = Self { halvings: self.halvings.saturating_sub(1), timely_responses: 0 };
        }
    }

    pub(super) fn note_timeout(&mut self) {
        *self = Self { halvings: (self.halvings + 1).min(HALVINGS_MAX), timely_responses: 0 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_halve_the_fetch_size_and_it_recovers_slowly() {
        let mut size_limit = FetchSizeLimit::default();
        assert_eq!(size_limit.limit(1 << 20), 1 << 20);
        size_limit.note_timeout();
        size_limit.note_timeout();
        assert_eq!(size_limit.limit(1 << 20), 1 << 18);
        (1..TRUSTED_AFTER).for_each(|_| size_limit.note_response(1 << 17, 1 << 18));
        assert_eq!(size_limit.limit(1 << 20), 1 << 18);
        (0..100).for_each(|_| size_limit.note_response(0, 1 << 18));
        assert_eq!(size_limit.limit(1 << 20), 1 << 18, "small responses do not raise the fetch size");
        size_limit.note_response(1 << 18, 1 << 18);
        assert_eq!(size_limit.limit(1 << 20), 1 << 19);
        (0..100).for_each(|_| size_limit.note_timeout());
        assert_eq!(size_limit.limit(100), 1, "the fetch size never falls to zero");
    }
}
