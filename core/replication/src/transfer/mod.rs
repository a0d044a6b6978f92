//! State transfer: how a replica catches up after the leader has compacted entries that it lacks.
//!
//! Raft's snapshot message only starts a transfer; the receiver pulls the data. It first fetches the applied batches
//! after its own log end, while it keeps ticking and voting on its old state. When few are missing, it requests a
//! snapshot (the state machine's image, the membership and the log position) and fetches the remaining batches. It then
//! switches to that committed state.
//!
//! Owns the [`message`]s and both sides, as sans-I/O state machines. Invariants: a receiver has at most one request in
//! flight and accepts only its response. A leader learns the outcome of every announced transfer, or times it out.
//!
//! Does not know what an image or a batch means; does not touch Raft.

pub mod message;
pub mod receiver;
pub mod sender;
mod source_choice;
pub mod throttle;
