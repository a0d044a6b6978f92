//! Injects the faults of a plan into the world and counts their effects.
//!
//! Invariant: only the plan decides which fault happens when. The budget may skip damage, but never adds any.

pub(crate) mod budget;
pub(crate) mod disaster;
pub(crate) mod disk;
pub mod effect;
pub(crate) mod inject;
mod intruder;
pub(crate) mod message;
pub(crate) mod restore;
pub(crate) mod role;
