//! Finds the memory, cores and file descriptors that this process may use, within the limits of its container.
//!
//! [`kauri_core::resources`] derives the node's budgets from them.

use std::{fs, num::NonZero, path::Path, thread};

use kauri_core::resources::Machine;
use rustix::process::{Resource, getrlimit};

/// The open file limit to assume if the system's limit is higher or unlimited.
const OPEN_FILES_MAX: u64 = 1 << 24;

/// The default share of each of the `nodes` nodes in this process.
pub(crate) fn share_of_machine(nodes: usize) -> Machine {
    let memory_bytes = default_memory(|path| fs::read_to_string(path).ok());
    // `available_parallelism` respects the cgroup's CPU quota.
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    // Use the hard limit, because the node raises its soft limit to match.
    let open_files = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX).min(OPEN_FILES_MAX) as usize;
    Machine {
        memory_bytes: (memory_bytes / nodes).max(Machine::MEMORY_BYTES_MIN),
        cores: cores.div_ceil(nodes),
        open_files: open_files / nodes,
    }
}

/// A quarter of the machine's memory, at most half of the cgroup's. The rest is for page cache and socket buffers.
fn default_memory(read: impl Fn(&Path) -> Option<String>) -> usize {
    let physical = read(Path::new("/proc/meminfo")).and_then(|text| {
        let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        line.split_whitespace().next()?.parse::<usize>().ok()?.checked_mul(1024)
    });
    let of_machine = physical.map_or(Machine::REFERENCE.memory_bytes, |bytes| bytes / 4);
    cgroup_limit(&read).map_or(of_machine, |bytes| of_machine.min(bytes / 2))
}

/// The lowest limit of this process's cgroup and its ancestors. A container may see its own cgroup as the root.
fn cgroup_limit(read: &impl Fn(&Path) -> Option<String>) -> Option<usize> {
    let mut limits = Vec::new();
    for line in read(Path::new("/proc/self/cgroup"))?.lines() {
        let [_, controllers, group] = line.splitn(3, ':').collect::<Vec<_>>()[..] else { continue };
        let (root, files): (_, &[_]) = match controllers {
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => continue,
        };
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let texts = files.iter().filter_map(|file| read(&Path::new(root).join(group).join(file)));
            limits.extend(texts.filter_map(|text| text.trim().parse::<usize>().ok()));
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The default memory in MiB, on a machine with 64 GiB.
    fn mebibytes(cgroup: &str, files: &[(&str, &str)]) -> usize {
        let system = [("/proc/meminfo", "MemTotal:       67108864 kB\nMemFree: 1 kB\n"), ("/proc/self/cgroup", cgroup)];
        let read = |path: &Path| {
            system.iter().chain(files).find(|file| Path::new(file.0) == path).map(|file| file.1.to_owned())
        };
        default_memory(read) >> 20
    }

    #[test]
    fn the_default_respects_the_limits_of_containers_and_services() {
        assert_eq!(mebibytes("0::/\n", &[("/sys/fs/cgroup/memory.max", "max\n")]), 16 << 10);
        assert_eq!(mebibytes("0::/\n", &[("/sys/fs/cgroup/memory.max", "2147483648\n")]), 1024);
        let nested =
            [("/sys/fs/cgroup/a/b/memory.max", "4294967296\n"), ("/sys/fs/cgroup/a/memory.high", "1073741824\n")];
        assert_eq!(mebibytes("0::/a/b\n", &nested), 512);
        let version_1 = |limit| {
            mebibytes("5:cpu:/x\n4:memory:/docker/1\n", &[("/sys/fs/cgroup/memory/memory.limit_in_bytes", limit)])
        };
        assert_eq!((version_1("2147483648\n"), version_1("9223372036854771712\n")), (1024, 16 << 10));
    }
}
