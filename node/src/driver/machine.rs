//! Finds the memory, cores and file descriptors that this process may use, within the limits of its container.
//!
//! [`kauri_core::resources`] derives the node's budgets from them.

use std::{num::NonZero, thread};

use kauri_core::resources::Machine;

use crate::os;

/// The open file limit to assume if the system's limit is higher or unlimited.
const OPEN_FILES_MAX: u64 = 1 << 24;

/// The default share of each of the `nodes` nodes in this process.
pub fn share_of_machine(nodes: usize) -> Machine {
    let memory_bytes = default_memory(os::memory_bytes(), os::memory_limit_bytes());
    // `available_parallelism` respects the cgroup's CPU quota.
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    // Use the highest limit, because the node raises its soft limit to match.
    let open_files = os::open_files_max().unwrap_or(u64::MAX).min(OPEN_FILES_MAX) as usize;
    Machine {
        memory_bytes: (memory_bytes / nodes).max(Machine::MEMORY_BYTES_MIN),
        cores: cores.div_ceil(nodes),
        open_files: open_files / nodes,
    }
}

/// A quarter of the machine's memory, at most half of the cgroup's. The rest is for page cache and socket buffers.
fn default_memory(physical_bytes: Option<usize>, limit_bytes: Option<usize>) -> usize {
    let of_machine = physical_bytes.map_or(Machine::REFERENCE.memory_bytes, |bytes| bytes / 4);
    limit_bytes.map_or(of_machine, |bytes| of_machine.min(bytes / 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_respects_the_limits_of_containers_and_services() {
        let gibibytes = |limit_bytes| default_memory(Some(64 << 30), limit_bytes) >> 30;
        // The last is how version 1 of cgroups says that there is no limit.
        assert_eq!([None, Some(2 << 30), Some(9_223_372_036_854_771_712)].map(gibibytes), [16, 1, 16]);
    }
}
