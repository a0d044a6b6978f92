//! Deliberate mistakes, which prove that the simulated tests can fail.
//!
//! Invariant: without the feature `planted` none of them is compiled.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mistake {
    StoreWrittenBeforeCommit,
    OverlayKeptAfterAbort,
    RestoreToLastStableOffset,
    StreamTimeForgotten,
    TimerWithoutOffsets,
}

#[cfg(feature = "planted")]
pub static PLANTED: std::sync::OnceLock<Mistake> = std::sync::OnceLock::new();

impl Mistake {
    pub(crate) fn is_planted(self) -> bool {
        #[cfg(feature = "planted")]
        return PLANTED.get() == Some(&self);
        #[cfg(not(feature = "planted"))]
        false
    }
}
