//! Scripted scenarios for whole clusters, in virtual time. The simulator explores other cases at random.

mod access;
mod administration;
mod background;
mod batches;
mod checkpoints;
mod client;
mod compaction;
mod compatibility;
mod conditions;
mod copies;
mod creations;
mod crowd;
mod cuts;
mod damage;
mod drills;
mod dynamic_configs;
mod early;
mod elastic;
mod fair_limits;
mod first_records;
mod follower_fetch;
mod group_configs;
mod groups;
mod health;
mod hibernation;
mod hostile;
mod hosts;
mod kept_files;
mod listeners;
mod liveness;
mod load;
mod logins;
mod lost_acks;
mod lost_majority;
mod managed_groups;
mod many_nodes;
mod mirrors;
mod producer_expiry;
mod quarantine;
mod racks;
mod reassignments;
mod recover;
mod requests;
mod restarts;
mod restored_disks;
mod restores;
mod retention;
mod segment_repair;
mod share_groups;
mod slowdown;
mod tiering;
mod topics;
mod transactions;
mod transfer;
mod upgrades;
mod wiped;
mod world;

use kauri_base::testing::disk;

/// Each WAL file is a large buffer. The C library's allocator returns those to the kernel, which doubles the run time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
