//! Limits and timeouts that several modules share.
//!
//! Invariant: a constant here or a field of [`Resources`](crate::resources::Resources) bounds every buffer, window and
//! queue of the core; a full one causes back-pressure. Relations between constants are checked at compile time.

use std::time::Duration;

/// Largest request frame of a client that carries records (Produce and Import).
pub const PRODUCE_FRAME_BYTES_MAX: usize = 100 << 20;
/// Largest frame of other requests. Fits a large Streams application's assignments, or a 100,000-partition fetch.
pub const SMALL_FRAME_BYTES_MAX: usize = 4 << 20;
/// Largest frame of a peer. Holds one maximal append message.
pub const PEER_FRAME_BYTES_MAX: usize = 128 << 20;
/// Largest first frame of a link. It holds only the hello, and its sender is not verified yet.
pub const PEER_HELLO_BYTES_MAX: usize = 64 << 10;

/// The read credit of a new connection. Requests up to this size never wait for memory that other connections hold.
pub const CLIENT_ALLOWANCE_BYTES: usize = 16 << 10;
/// Unsent response bytes of one connection, beyond which its further requests wait.
pub const CLIENT_UNSENT_BYTES_MAX: usize = 4 << 20;
/// At the connection limit, a connection that was idle for this long is closed to admit a new one.
pub const CLIENT_IDLE_LOADED_MAX: Duration = Duration::from_secs(10);
/// Bytes that a client may send before it has logged in. Enough for a large token.
pub const LOGIN_BYTES_MAX: usize = 64 << 10;
/// A client must log in within this time. The TLS handshake has the same timeout.
pub const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of ACLs, of users, and of entities with quotas, each.
pub const SECURITY_ENTRIES_MAX: usize = 50_000;
/// Bytes of ACLs, users and quotas together in the metadata image.
pub const SECURITY_BYTES_MAX: usize = 16 << 20;
/// The longest user name, ACL resource name, quota client id, or salt.
pub const SECURITY_NAME_BYTES_MAX: usize = 1024;
/// The estimated work that one turn starts for a logged-in user before it serves other users, peers and the disk.
pub const USER_TURN: Duration = Duration::from_millis(5);

/// Largest record batch, whatever max.message.bytes says. Smaller memory budgets still admit one such batch.
pub const BATCH_BYTES_MAX: usize = PRODUCE_FRAME_BYTES_MAX;
/// The hard limit of decompressed bytes per request. Validating a request blocks the event loop, and peers consider a
/// node down after half a second of silence.
pub const DECOMPRESSED_BYTES_MAX: usize = 128 << 20;
/// Record errors reported for one batch, and approximately for a whole response.
pub const RECORD_ERRORS_MAX: usize = 1000;
/// Batches of at least this size keep using their frame's buffer. Smaller ones are copied, at most twice.
pub const BATCH_SHARED_BYTES_MIN: usize = 32 << 10;
/// From this size up to [`BATCH_SHARED_BYTES_MIN`], a replica copies a produced batch once, into an allocation that its
/// Raft log and its tail share. Smaller ones cost less as parts of a larger buffer.
pub const BATCH_DETACHED_BYTES_MIN: usize = 4 << 10;

/// Largest WAL write, unless a single batch is larger.
pub const WAL_WRITE_BYTES_MAX: usize = 8 << 20;
/// A WAL write starts on a multiple of this.
pub const WAL_BLOCK_BYTES: usize = 4 << 10;
/// Size of a WAL file, unless the configuration names another.
pub const WAL_FILE_BYTES: u64 = 64 << 20;
/// The default total size of the WAL files.
pub const WAL_BUDGET_BYTES: u64 = 4 << 30;
/// The smallest WAL budget, in files.
pub const WAL_FILES_MIN: u64 = 8;
/// Files of the WAL budget that are reserved: the preallocated next file, and one each for two restarts.
pub const WAL_RESERVED_FILES: u64 = 3;
/// WAL usage, in thousandths, at which throttling of producers begins.
pub const WAL_THROTTLE_FROM: u32 = 700;
/// From this WAL usage until the WAL is full, producers get 1/[`WAL_THROTTLE_DIVISOR_MAX`] of the proposal budgets.
pub const WAL_FULL_THROTTLE_FROM: u32 = 950;
pub const WAL_THROTTLE_DIVISOR_MAX: usize = 64;
/// An idle WAL appends an empty write within this time, which proves to recovery that the previous one was synced.
pub const WAL_MARK_DELAY: Duration = Duration::from_millis(50);
/// The read size of recovery and replay, unless a single payload is larger.
pub const WAL_READ_BYTES: usize = 1 << 20;
/// The smallest unit in which a device loses bytes.
pub const SECTOR_BYTES: usize = 512;
/// The size of one checkpoint write, and roughly the bytes that one turn encodes, unless a single group is larger.
pub const CHECKPOINT_SLICE_BYTES: usize = 256 << 10;
/// How long a preferred replica must be eligible before leadership returns to it. Clients that could not reach its node
/// back off for up to 10 s (librdkafka's reconnect.backoff.max.ms), and could otherwise lose their coordinator for
/// longer than their session timeout.
pub const PREFERRED_LEADER_AFTER: Duration = Duration::from_secs(15);
/// Each failed leadership transfer to the preferred replica doubles the wait for the next, up to this limit.
pub const PREFERRED_LEADER_AFTER_MAX: Duration = Duration::from_secs(120);
/// Time between two checkpoints if little changes.
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);
/// How many completed checkpoints are kept, so that recovery can fall back if the newest is damaged.
pub const CHECKPOINTS_KEPT: usize = 2;
/// The read size for checkpoints, unless a single group is larger.
pub const CHECKPOINT_READ_BYTES: usize = 1 << 20;
/// How long a starting node waits for its registration before it serves requests from its stored metadata.
pub const METADATA_TIMEOUT: Duration = Duration::from_secs(5);
/// A node still starting after this time disconnects clients so they try another. A normal cluster start is faster.
pub const START_WAIT_MAX: Duration = Duration::from_secs(5);

/// A segment's `.crc` file has a checksum and a batch position for each chunk of this size. Disk reads verify whole
/// chunks anyway, so a finer index would cost memory and save no read.
pub const SEGMENT_CHUNK_BYTES: usize = 64 << 10;

/// [`SEGMENT_CHUNK_BYTES`], or less in a simulation. Code that reads or writes the format uses this.
#[inline]
pub fn segment_chunk_bytes() -> usize {
    crate::limit!(SegmentChunk, SEGMENT_CHUNK_BYTES)
}

/// The part of a segment that one reference list covers: whole chunks. Part of the format.
#[inline]
pub fn segment_stripe_bytes() -> usize {
    segment_chunk_bytes() * crate::limit!(SegmentStripe, 8)
}

/// The shortest *run*, the bytes of one partition in one WAL write, that may stay in the WAL. Shorter runs would cost
/// too many operations to read.
#[inline]
pub fn long_run_bytes() -> usize {
    crate::limit!(LongRun, 32 << 10)
}

/// Bounds the bytes ever written to a partition. No disk reaches it.
pub const PARTITION_BYTES_MAX: u64 = 1 << 60;
/// Kafka's default of producer.id.expiration.ms.
pub const PRODUCER_ID_EXPIRATION: Duration = Duration::from_secs(24 * 3600);
/// Kafka's default of offsets.retention.minutes.
pub const OFFSETS_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// A node whose clock differs by more than this from the median of a majority uses that median instead.
pub const CLOCK_ERROR_MAX: Duration = Duration::from_secs(300);
/// The limit, per coordinator partition, of member ids issued to consumers that have not joined with them yet.
pub const PENDING_MEMBER_IDS_MAX: usize = 10_000;
/// The size of its serialized state at which a coordinator partition refuses new members and offsets. Existing members
/// may add more, and the whole state must fit into a snapshot.
pub const GROUPS_BYTES_MAX: usize = 12 << 20;
/// The size of its serialized state at which a coordinator partition refuses growth even from existing members.
pub const GROUPS_BYTES_HARD_MAX: usize = 2 * GROUPS_BYTES_MAX;
/// Bytes of all members of one consumer group, so that one group cannot fill its partition.
pub const GROUP_MEMBERS_BYTES_MAX: usize = GROUPS_BYTES_MAX / 2;
/// A consumer group with a longer name gets no metrics, because every sample would repeat the name.
pub const GROUP_LABEL_BYTES_MAX: usize = 512;
/// The longest name of a share group or of its member. Every partition of the group repeats the group's name.
pub const SHARE_NAME_BYTES_MAX: usize = 1024;
/// Kafka's offset.metadata.max.bytes: the largest metadata string of a committed offset.
pub const OFFSET_METADATA_BYTES_MAX: usize = 4096;
/// Largest segment: offsets and positions within one are kept in 32 bits.
pub const SEGMENT_BYTES_MAX: u64 = i32::MAX as u64;
/// A partition is flushed to its segment when it has buffered this many bytes, or when memory is short.
pub const SEGMENT_FLUSH_BYTES: usize = 1 << 20;
/// Largest write to a segment.
pub const SEGMENT_WRITE_BYTES_MAX: usize = 8 << 20;
/// The first allocation for a partition's in-memory batches. Each further one doubles, up to [`SEGMENT_CHUNK_BYTES`].
pub const TAIL_CHUNK_BYTES_MIN: usize = 4 << 10;

/// Bytes that a group has proposed to Raft but not yet applied.
pub const GROUP_PROPOSED_BYTES_MAX: usize = 16 << 20;
/// The same for all groups, with their queues; beyond it produce requests wait. One WAL write syncs while the next one
/// gathers. More would only wait, in the memory of every replica, and make long turns when it is applied.
pub const SHARD_PROPOSED_BYTES_MAX: usize = 2 * WAL_WRITE_BYTES_MAX;
/// Largest Raft append message.
pub const RAFT_MESSAGE_BYTES_MAX: u64 = 1 << 20;
/// Largest payload of one entry: the largest batch plus the command's overhead.
pub const RAFT_ENTRY_BYTES_MAX: usize = BATCH_BYTES_MAX + (1 << 16);
/// Unapplied entry bytes on a follower, beyond which appends are dropped until apply catches up.
pub const GROUP_UNAPPLIED_BYTES_MAX: usize = 48 << 20;
/// Unacknowledged append bytes per peer.
pub const PEER_WINDOW_BYTES: usize = 32 << 20;

/// Unacknowledged append bytes per peer and group, unless a single message is larger.
pub const PEER_GROUP_WINDOW_BYTES: usize = 8 << 20;
/// Received append bytes that may wait for the WAL; beyond it appends are dropped before they reach Raft.
pub const PEER_BACKLOG_BYTES_MAX: usize = 64 << 20;
/// One turn's messages for a peer and lane are packed into frames of this size, unless a single message is larger.
pub const PEER_FRAME_BYTES_TARGET: usize = 1 << 20;
/// Messages with more payload than this take the bulk lane.
pub const RAFT_LANE_PAYLOAD_BYTES_MAX: usize = 64 << 10;
/// Unsent bytes on one link of the Raft lane, beyond which messages are dropped.
pub const RAFT_LANE_UNSENT_BYTES_MAX: usize = 8 << 20;
/// Entries of one append message.
pub const RAFT_MESSAGE_ENTRIES_MAX: usize = 64 << 10;
/// Largest Raft message, counting snapshot data but not entry payloads.
pub const RAFT_MESSAGE_STRIPPED_BYTES_MAX: usize = 16 << 20;
/// Inbound connections that a node accepts beyond those of the peers that it knows.
pub const PEER_SPARE_LINKS: usize = 256;

/// One Raft tick.
pub const TICK: Duration = Duration::from_millis(100);
/// Ticks between heartbeats of an idle group.
pub const HEARTBEAT_TICKS: usize = 10;
/// The election timeout in ticks. It is the fallback if the failure detector does not report the leader as down.
pub const ELECTION_TICKS: usize = 50;
/// A hibernating follower wakes up if its leader has not renewed the hibernation within this time.
pub const FOLLOWER_HIBERNATION: Duration = Duration::from_secs(22);
/// A frame goes to every peer at least this often.
pub const PING_INTERVAL: Duration = Duration::from_millis(100);
/// Keepalives begin when no turn has ended for this long. An idle node has a turn for each ping.
pub const KEEPALIVE_AFTER: Duration = Duration::from_millis(150);
/// A peer counts as down after this long without a frame.
pub const PEER_DOWN_AFTER: Duration = Duration::from_millis(500);
/// After a lost connection, a peer counts as down unless both directions work again within this time.
pub const PEER_RECONNECT_AFTER: Duration = Duration::from_millis(200);
/// An accepted link without a valid hello for this long is closed.
pub const PEER_HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to redial a down peer. A connection may stay silent long after a network partition heals.
pub const PEER_REDIAL_WHILE_DOWN: Duration = Duration::from_secs(2);
/// A bulk link with unacknowledged bytes is redialled after this long without an acknowledgement.
pub const PEER_BULK_STALL: Duration = Duration::from_secs(10);
/// The limit of concurrent campaigns per node. Handling votes for thousands of groups at once would block the event
/// loop for so long that peers would consider the node down and campaign too.
pub const CAMPAIGNS_MAX: usize = 500;

/// Replicas that a node creates in one turn, so that heartbeats are not delayed.
pub const CREATIONS_MAX: usize = 200;

/// Pending calls of one node to the metadata group.
pub const CALLS_MAX: usize = 10_000;
/// Most partitions of one topic and of one CreateTopics request.
pub const TOPIC_PARTITIONS_MAX: i32 = 10_000;
/// The highest replication factor.
pub const REPLICAS_MAX: usize = 5;
/// How many replaced data directories are remembered per node.
pub const NODE_REPLACEMENTS_MAX: usize = 1000;
/// Voters of the metadata group.
pub const METADATA_VOTERS_MAX: usize = 5;

/// Partitions of all topics together, and so partition groups of a cluster.
pub const CLUSTER_PARTITIONS_MAX: usize = 200_000;
/// Nodes of a cluster.
pub const CLUSTER_NODES_MAX: usize = 1000;
/// The maximum length of a node's host name or rack name.
pub const NODE_TEXT_BYTES_MAX: usize = 255;
/// The most listeners for clients that a node has.
pub const LISTENERS_MAX: usize = 16;
/// The maximum length of a topic configuration value, as in Kafka.
pub const CONFIG_VALUE_BYTES_MAX: usize = i16::MAX as usize;
/// Total bytes of free-text config values of all topics. They are metadata, which must fit into a snapshot.
pub const CONFIG_TEXT_BYTES_MAX: usize = 4 << 20;
/// Producer ids handed out in one block.
pub const PRODUCER_ID_BLOCK_MAX: u32 = 100_000;

/// Memory on top of the response budget, for small responses. When it runs out too, only Produce requests start.
pub const RESPONSE_RESERVE_BYTES: usize = 16 << 20;
/// A client that reads no response bytes for this long is disconnected.
pub const CLIENT_STALL_MAX: Duration = Duration::from_secs(30);
/// The shorter timeout for a client that reads nothing while other clients wait for response memory.
pub const CLIENT_STALL_LOADED_MAX: Duration = Duration::from_secs(3);
/// Bytes of records in one fetch response, and of the disk reads for it, unless a single batch is larger. It is below
/// Kafka's default of 55 MiB, because a client that does not read holds this much memory.
pub const FETCH_BYTES_MAX: usize = 16 << 20;

/// Batches remembered per producer and leader epoch (Kafka's protocol allows five in flight).
pub const PRODUCER_BATCHES: usize = 5;
/// Producers remembered per partition.
pub const PRODUCERS_MAX: usize = 100_000;
/// Producers listed in one response: enough for any single partition.
pub const PRODUCERS_LISTED_MAX: usize = PRODUCERS_MAX;
/// Open transactions of one partition. Further producers retry.
pub const OPEN_TRANSACTIONS_MAX: usize = 10_000;
/// Once a fetch response lists this many aborted transactions, its remaining partitions wait for the next fetch.
pub const ABORTED_LISTED_MAX: usize = 1 << 16;
/// Once a partition's state lists this many aborted transactions, an abort marker moves the list into the log.
pub const ABORTED_PAGE_ROWS: u16 = 512;
/// Kafka's transactional.id.expiration.ms.
pub const TRANSACTIONAL_ID_EXPIRATION: Duration = Duration::from_secs(7 * 24 * 3600);
/// Longest transactional id. Each partition of a transaction repeats the id in a call to the coordinator.
pub const TRANSACTIONAL_ID_BYTES_MAX: usize = 1024;
/// How long a transactional write waits for its coordinator to respond, and how long a coordinator command waits for
/// the previous transaction's markers to be written.
pub const TRANSACTION_WAIT: Duration = Duration::from_secs(1);
/// How long segment writes wait before they retry on a full disk.
pub const SEGMENT_FULL_RETRY: Duration = Duration::from_secs(1);
/// The rate of syncs of segments and their `.crc` files, unless memory is short.
pub const SEGMENT_SYNCS_PER_SECOND: u32 = 5;
/// Chunk checksums go to a segment's `.crc` file once this many are pending. Until then checkpoints store them.
pub const SEGMENT_PENDING_CHECKSUMS_MAX: usize = 64;
/// How many unsynced segments each partition may have before rolling by age draws on a shared allowance.
pub const SEGMENTS_UNSYNCED_OWN: usize = 4;
/// Additional unsynced segments that all partitions of a shard share. Beyond this, segments roll by size only.
pub const SEGMENTS_UNSYNCED_SHARED: usize = 256;
/// Each partition's allowance of segments: this many, plus one per [`SEGMENT_SMALL_BYTES`] of data. This keeps tiny
/// segments from using up inodes: a segment has two files, and ext4 has one inode per 16 KiB.
pub const SEGMENTS_SMALL_OWN: usize = 16;
pub const SEGMENT_SMALL_BYTES: u64 = 64 << 10;
/// Segment files written at a time.
pub const SEGMENT_FILES_MAX: usize = 8;
/// The same while memory is short. A flush takes several turns, and each turn of a busy node applies megabytes. So with
/// hundreds of partitions, eight small flushes at a time fall behind however fast the disk is.
pub const SEGMENT_FILES_URGENT_MAX: usize = 64;

/// Bytes that compaction may decompress from one batch. A larger batch is kept unchanged.
pub const COMPACTION_RECORDS_BYTES_MAX: usize = DECOMPRESSED_BYTES_MAX;

/// Snapshots that a shard receives concurrently. Further transfers are queued.
pub const TRANSFERS_MAX: usize = 8;
/// Bytes of batches or image data in one snapshot transfer response, unless a single batch is larger.
pub const TRANSFER_RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Transfer responses shrink to this size after timeouts, so that expired responses do not fill a slow link.
pub const TRANSFER_RESPONSE_BYTES_MIN: usize = 16 << 10;
/// Largest transferable image of a state machine. It becomes part of one WAL record.
pub const TRANSFER_IMAGE_BYTES_MAX: usize = 32 << 20;
/// The initial and the maximum fetch rate of one transfer, in bytes per second.
pub const TRANSFER_RATE_MIN: u64 = 16 << 20;
pub const TRANSFER_RATE_MAX: u64 = 1 << 30;
/// See [`crate::config::NodeConfig::formation_delay`]. Long enough for an existing cluster to dial the node twice.
pub const FORMATION_DELAY: Duration = Duration::from_secs(4);
/// The capacity of a node without a [`crate::config::NodeConfig::capacity`].
pub const DEFAULT_CAPACITY: u32 = 100;
/// Partitions in one command that reassigns them or reports on their moves.
pub const REASSIGNMENTS_MAX: usize = 10_000;
/// How many peers a node accepts that its metadata does not list, such as nodes that are joining.
pub const PEER_GUESTS_MAX: usize = 32;
/// Concurrent disk reads for outgoing transfers.
pub const TRANSFER_READS_MAX: usize = 8;
/// A transfer request without a response is repeated after this time.
pub const TRANSFER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The backoff after a refused transfer request.
pub const TRANSFER_PAUSE: Duration = Duration::from_millis(100);
/// A transfer without progress for this long is abandoned. The leader announces another if needed.
pub const TRANSFER_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A leader considers a transfer failed if the receiver is silent for this long.
pub const TRANSFER_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Chunks of a segment that are repaired at once; a shard repairs one such run at a time.
pub const SEGMENT_REPAIR_CHUNKS_MAX: usize = 4;
/// Largest response to a segment repair request.
pub const SEGMENT_REPAIR_RESPONSE_BYTES_MAX: usize = SEGMENT_REPAIR_CHUNKS_MAX * SEGMENT_CHUNK_BYTES;
/// A segment repair request without a response goes to another replica after this time.
pub const SEGMENT_REPAIR_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// An unreadable chunk is salvaged in reads of this size: one page, the smallest unit that a kernel reads.
pub const SEGMENT_SALVAGE_BYTES: usize = 4096;
/// The backoff after no replica could repair a segment. It doubles up to the maximum.
pub const SEGMENT_REPAIR_PAUSE_MIN: Duration = Duration::from_millis(200);
pub const SEGMENT_REPAIR_PAUSE_MAX: Duration = Duration::from_secs(10);
/// Time between two rounds of scrubbing.
pub const SCRUB_INTERVAL: Duration = Duration::from_secs(3600);

const _: () = assert!(CLIENT_STALL_LOADED_MAX.as_nanos() < CLIENT_STALL_MAX.as_nanos());
const _: () = assert!(BATCH_BYTES_MAX < PEER_FRAME_BYTES_MAX, "the largest batch fits into a peer's frame");
const _: () = assert!(WAL_WRITE_BYTES_MAX as u64 * 2 < WAL_FILE_BYTES, "a WAL file holds several writes");
const _: () = assert!(WAL_RESERVED_FILES < WAL_FILES_MIN, "the smallest WAL has unreserved files");
const _: () = assert!(WAL_THROTTLE_FROM < WAL_FULL_THROTTLE_FROM && WAL_FULL_THROTTLE_FROM < 1000);
const _: () =
    assert!(WAL_FILES_MIN * WAL_FILE_BYTES <= WAL_BUDGET_BYTES, "the default WAL budget holds the smallest WAL");
const _: () = assert!(NODE_TEXT_BYTES_MAX * 2 + 1024 < PEER_HELLO_BYTES_MAX, "a host and a rack fit into a hello");
const _: () = assert!(PEER_GROUP_WINDOW_BYTES <= PEER_WINDOW_BYTES);
const _: () = assert!(RAFT_MESSAGE_BYTES_MAX as usize <= PEER_GROUP_WINDOW_BYTES);
const _: () = assert!(RAFT_LANE_PAYLOAD_BYTES_MAX < PEER_FRAME_BYTES_TARGET);
const _: () = assert!(PEER_FRAME_BYTES_TARGET <= RAFT_LANE_UNSENT_BYTES_MAX);
const _: () = assert!(RAFT_MESSAGE_STRIPPED_BYTES_MAX + BATCH_BYTES_MAX < PEER_FRAME_BYTES_MAX);
const _: () = assert!(PEER_RECONNECT_AFTER.as_nanos() < PEER_DOWN_AFTER.as_nanos());
const _: () =
    assert!(PING_INTERVAL.as_nanos() * 4 < PEER_DOWN_AFTER.as_nanos(), "three lost pings do not mark a peer down");
const _: () = assert!(PEER_DOWN_AFTER.as_nanos() < TICK.as_nanos() * ELECTION_TICKS as u128);
const _: () = assert!(RAFT_ENTRY_BYTES_MAX < PEER_FRAME_BYTES_MAX, "the largest entry fits into a peer's frame");
const _: () = assert!(GROUP_PROPOSED_BYTES_MAX < GROUP_UNAPPLIED_BYTES_MAX, "followers hold what a leader may propose");
const _: () = assert!(SEGMENT_CHUNK_BYTES > BATCH_SHARED_BYTES_MIN);
const _: () = assert!(TAIL_CHUNK_BYTES_MIN.is_power_of_two() && SEGMENT_CHUNK_BYTES.is_power_of_two());
const _: () = assert!(SEGMENT_WRITE_BYTES_MAX.is_multiple_of(SEGMENT_CHUNK_BYTES), "writes end at chunk boundaries");
const _: () = assert!(SEGMENT_FLUSH_BYTES <= SEGMENT_WRITE_BYTES_MAX);
const _: () = assert!(SEGMENT_BYTES_MAX + (BATCH_BYTES_MAX as u64) < u32::MAX as u64, "a position fits 32 bits");
const _: () = assert!(HEARTBEAT_TICKS * 3 < ELECTION_TICKS, "two lost heartbeats start no election");
const _: () = assert!(TRANSFER_RESPONSE_BYTES_MAX <= PEER_GROUP_WINDOW_BYTES);
const _: () = assert!(
    TRANSFER_RESPONSE_TIMEOUT.as_nanos() * 2 < TRANSFER_IDLE_TIMEOUT.as_nanos(),
    "a lost response can be retried"
);
const _: () = assert!(TRANSFER_IDLE_TIMEOUT.as_nanos() < TRANSFER_STALL_TIMEOUT.as_nanos());
const _: () = assert!(TRANSFER_RATE_MIN <= TRANSFER_RATE_MAX);
const _: () =
    assert!(TRANSFER_IMAGE_BYTES_MAX as u64 + (1 << 20) < WAL_FILE_BYTES, "the largest image fits into a WAL file");
const _: () = assert!(2 * GROUPS_BYTES_MAX < TRANSFER_IMAGE_BYTES_MAX, "a snapshot has room for full groups to grow");
const _: () = assert!(2 * SECURITY_BYTES_MAX <= TRANSFER_IMAGE_BYTES_MAX, "half of the image is left for topics");
