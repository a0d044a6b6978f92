//! Carries out the effects of one node's core, and passes inputs to it.
//!
//! Threads of a node: one for the core (it owns the shard and never blocks on anything but its queue of events), one
//! for the WAL (strictly in order), one for large writes, a few for all other disk operations, and two small tokio
//! runtimes for sockets: one for clients, and one for peers, whose heartbeats must not wait behind clients. A node with
//! a cluster key has one more, for handshakes and logins, and a node with remote storage one for that. They talk through
//! queues, except that the core's thread writes small messages to idle sockets itself.
//!
//! Invariant: the core's thread never blocks on a full queue. The core itself bounds each queue, with credits for
//! clients, windows for peers and its count of disk operations in flight.
//!
//! Decides nothing: there is no branch on a Kafka request, a Raft message or the content of a file below this module.

mod clients;
mod clock;
mod core;
mod core_thread;
mod crypto;
mod data_directory;
mod direct_io;
mod disk;
mod disk_space;
mod disk_threads;
mod event;
mod exposition;
mod inbox;
mod job_threads;
mod keepalives;
mod links;
mod lost_page;
mod machine;
mod monitor;
mod node;
mod pacing;
mod process;
mod shard_load;
mod slots;
mod socket;
mod store;
mod thread;

pub use self::{
    clock::Clock,
    core::Core,
    data_directory::{DataDirectory, DataDirectoryError},
    disk::Disk,
    machine::share_of_machine,
    monitor::{Neighbours, serve_metrics},
    node::{Node, NodeEnd, NodeSetup, NodeState, listen},
    process::{allow_many_files, random_seed},
};
