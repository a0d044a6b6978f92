//! How a node divides its memory, cores and file descriptors.
//!
//! Invariant: every limit that depends on the machine is derived here, from a [`Machine`]. Replicas need not agree on
//! any of them. Does not look at the machine: a driver does.

const MIB: usize = 1 << 20;

/// The share of a machine that one node may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Machine {
    /// The `memory` setting. It does not include the page cache.
    pub memory_bytes: usize,
    pub cores: usize,
    /// File descriptors, for sockets and files together.
    pub open_files: usize,
}

impl Machine {
    /// The minimum memory. A request of the largest size must fit.
    pub const MEMORY_BYTES_MIN: usize = 256 * MIB;
    /// The machine of tests and simulations.
    pub const REFERENCE: Self = Self { memory_bytes: 1024 * MIB, cores: 2, open_files: 1 << 16 };
}

/// The limits of one node. Memory is allocated when it is needed, not ahead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resources {
    pub machine: Machine,
    /// Connections of clients (Kafka's max.connections).
    pub connections: usize,
    /// Kafka's max.incremental.fetch.session.cache.slots.
    pub fetch_sessions: usize,
    /// Partitions in all fetch sessions together.
    pub fetch_session_partitions: usize,
    /// Requests that are arriving or have no response yet (Kafka's queued.max.request.bytes).
    pub request_bytes: usize,
    /// Memory for unsent responses and their disk reads.
    pub response_bytes: usize,
    /// Batches that jobs convert to their topic's `compression.type`, until their requests start.
    pub conversion_bytes: usize,
    /// Payloads of Raft entries that are kept for followers and apply.
    pub entry_cache_bytes: usize,
    /// Applied batches that are not in segments yet.
    pub tail_bytes: usize,
    /// Indexes and checksums of segments that are kept in memory.
    pub segment_index_bytes: usize,
    /// Keys that compaction remembers (Kafka's log.cleaner.dedupe.buffer.size).
    pub compaction_key_bytes: usize,
    /// Records of tiered storage that are loaded for consumers, with their indexes.
    pub tier_cache_bytes: usize,
    /// Objects that are being built or uploaded. Those that are read back get as much again.
    pub tier_upload_bytes: usize,
    /// Consumer groups and share groups, with their offsets.
    pub group_bytes: usize,
    /// The replicas of partitions that this node adds to the cluster's limit.
    pub replicas: usize,
    /// Partitions that are compacted at a time (Kafka's log.cleaner.threads).
    pub compaction_threads: usize,
    /// Produce requests whose batches are decompressed or compressed at a time.
    pub validation_threads: usize,
    /// The base rate of background work that has no setting of its own, such as repair.
    pub background_bytes_per_second: u64,
    /// Threads for the sockets of clients (Kafka's num.network.threads).
    pub network_threads: usize,
    /// Threads for disk operations other than the WAL's (Kafka's num.io.threads).
    pub io_threads: usize,
    /// Threads for TLS handshakes. Password hashing gets twice as many.
    pub crypto_threads: usize,
}

impl Resources {
    pub const REFERENCE: Self = Self::of(Machine::REFERENCE);
    /// The minimum memory for requests: enough for one of the largest size, plus some small ones.
    pub const REQUEST_BYTES_MIN: usize = 128 * MIB;
    /// The memory of a replica without records, rounded up.
    pub const REPLICA_BYTES: usize = 16 << 10;

    /// The defaults for a machine. docs/reference/settings.md lists those that a setting overrides.
    pub const fn of(machine: Machine) -> Self {
        let memory = at_least(machine.memory_bytes, Machine::MEMORY_BYTES_MIN);
        let connections = clamp(memory / (64 << 10), 1, Self::connections_max(machine));
        Self {
            machine,
            connections,
            fetch_sessions: at_least(connections, 1000),
            fetch_session_partitions: at_least(memory / MIB * 200_000 / 1024, 200_000),
            request_bytes: at_least(memory / 8, Self::REQUEST_BYTES_MIN),
            response_bytes: memory / 16,
            conversion_bytes: memory / 16,
            // Cap these two buffers: they hold data only until it is written, so the page cache uses memory better.
            entry_cache_bytes: clamp(memory / 16, 0, 256 * MIB),
            tail_bytes: clamp(memory / 16, 0, 96 * MIB),
            segment_index_bytes: memory / 32,
            compaction_key_bytes: memory / 8,
            tier_cache_bytes: memory / 16,
            tier_upload_bytes: memory / 32,
            group_bytes: memory / 4,
            replicas: memory / Self::REPLICA_BYTES,
            compaction_threads: clamp(machine.cores / 2, 1, 8),
            validation_threads: clamp(machine.cores.saturating_sub(1), 1, 32),
            background_bytes_per_second: (clamp(machine.cores, 2, 16) * 8 * MIB) as u64,
            // The core has one thread, so more network threads would add no throughput.
            network_threads: clamp(machine.cores / 2, 2, 8),
            io_threads: clamp(machine.cores, 4, 32),
            crypto_threads: clamp(machine.cores / 4, 1, 8),
        }
    }

    /// Bytes of unflushed batches that a checkpoint may store, which saves a segment sync for each of thousands of
    /// small partitions. It is capped regardless of memory, because every checkpoint writes these bytes again.
    pub const fn checkpoint_tail_bytes(&self) -> u64 {
        clamp(self.tail_bytes / 2, 0, 32 * MIB) as u64
    }

    /// The highest connection limit that leaves enough descriptors for files, peers, handshakes and refusals.
    pub const fn connections_max(machine: Machine) -> usize {
        let reserved = clamp(machine.open_files / 8, 2048, 8192);
        at_least(machine.open_files.saturating_sub(reserved), machine.open_files / 4 + 1)
    }
}

const fn at_least(value: usize, min: usize) -> usize {
    if value < min { min } else { value }
}

const fn clamp(value: usize, min: usize, max: usize) -> usize {
    if value > max { max } else { at_least(value, min) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scarcer_of_memory_and_descriptors_limits_connections() {
        let connections = |mebibytes: usize, open_files| {
            Resources::of(Machine { memory_bytes: mebibytes * MIB, cores: 2, open_files }).connections
        };
        assert_eq!(connections(256, 1 << 20), 4096);
        assert_eq!(connections(8192, 1 << 20), 131_072);
        assert_eq!(connections(8192, 20_000), 17_500);
        assert_eq!(connections(8192, 1024), 257);
    }

    #[test]
    fn the_budgets_leave_half_of_the_memory_to_connections_groups_and_partitions() {
        for memory_bytes in (10..20).map(|power| MIB << power) {
            let it = Resources::of(Machine { memory_bytes, ..Machine::REFERENCE });
            let caches = it.entry_cache_bytes + it.tail_bytes + it.segment_index_bytes;
            assert!(it.request_bytes + it.response_bytes + it.compaction_key_bytes + caches <= memory_bytes / 2);
        }
    }
}
