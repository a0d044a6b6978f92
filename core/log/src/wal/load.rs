//! Decides whether the WAL's load is one for which segments should refer to it instead of copying from it.
//!
//! Invariant: the decision affects only speed. A quiet node copies, and writes its WAL into files filled with zeros.

use std::time::Duration;

use kauri_base::time::Monotonic;

/// The least load. A volume of 60 MB/s reaches it while it still copies and fills new files with zeros.
const BYTES_PER_WINDOW: usize = 16 << 20;
const WINDOW: Duration = Duration::from_secs(1);
/// How long a decision lasts. Its end wastes the rest of two files, so a pause between bursts must not end it.
const LASTS: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Load {
    window_start: Monotonic,
    bytes: u64,
    short_run_bytes: u64,
    heavy_until: Option<Monotonic>,
}

impl Load {
    pub(super) fn add_write(&mut self, now: Monotonic, bytes: u64, short_run_bytes: u64) {
        if now.since(self.window_start) > WINDOW {
            self.begin_window(now);
        }
        self.bytes += bytes;
        self.short_run_bytes += short_run_bytes;
        if self.bytes < limit!(WalLoad, BYTES_PER_WINDOW) as u64 {
            return;
        }
        // Short runs are copied, and are dead bytes in a kept file from the start.
        if self.short_run_bytes <= self.bytes / 4 {
            self.heavy_until = Some(now + LASTS);
        }
        self.begin_window(now);
    }

    fn begin_window(&mut self, now: Monotonic) {
        *self = Self { window_start: now, heavy_until: self.heavy_until, ..Self::default() };
    }

    pub(super) fn expire(&mut self, now: Monotonic) {
        self.heavy_until.take_if(|until| *until <= now);
    }

    /// Whether the WAL has lately written much, and mostly in long runs.
    pub(super) fn is_heavy(&self) -> bool {
        self.heavy_until.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn after(writes_per_second: u32, short_run_bytes: u64) -> Load {
        let mut load = Load::default();
        for write in 0..3 * writes_per_second {
            load.add_write(Monotonic(0) + WINDOW * write / writes_per_second, MIB, short_run_bytes);
        }
        load
    }

    #[test]
    fn a_load_is_heavy_while_many_bytes_come_in_long_runs() {
        assert!(!after(10, 0).is_heavy());
        assert!(!after(100, MIB / 3).is_heavy());
        let mut load = after(20, MIB / 5);
        load.expire(Monotonic(0) + LASTS);
        assert!(load.is_heavy());
        load.expire(Monotonic(0) + 2 * LASTS);
        assert!(!load.is_heavy());
    }
}
