//! Local state: one ordered map of bytes for the instance, and its division into the partitions of stores.
//!
//! Invariant: the [`Storage`] holds only what a committed transaction has written to a changelog. Each partition of a
//! store has a [`Checkpoint`], which changes in the same atomic write as its entries.

#[cfg(feature = "disk")]
pub(crate) mod disk;
mod memory;
mod overlay;
mod partition;
mod short;
pub(crate) mod storage;
mod typed;

pub(crate) use self::{
    memory::Memory,
    overlay::{Overlay, TIMES_END},
    partition::{Checkpoint, StorePartition, instance_id, new_instance_id},
    storage::{Entry, Storage, Write},
    typed::{Encoded, Entries, EntryLayout, KEY_BYTES_MAX, KeyRange, PLAIN, Typed, split_value},
};
