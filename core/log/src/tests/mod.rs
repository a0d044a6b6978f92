//! Tests of the WAL and the identity file, on a disk that loses unsynced changes.

mod crash;
mod damage;
mod format;
mod full_disk;
mod identity;
mod machine;
mod offline;
mod ring;

use kauri_base::testing::disk::Crash;

const MODES: [Crash; 4] = [Crash::Nothing, Crash::Prefix, Crash::Subset, Crash::Sectors];
