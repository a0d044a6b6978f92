//! Tests of [`Group`](super::Group) with in-memory disks and network.
//!
//! Many are regression tests for pitfalls of raft-rs 0.7.0: without the wrapper, it panics, loses data or hangs.

mod cluster;
mod disk;
mod member;

mod chaos;
mod elections;
mod faulty;
mod hibernation;
mod histories;
mod log_reads;
mod memberships;
mod messages;
mod persistence;
mod proposals;
mod reads;
mod snapshots;
