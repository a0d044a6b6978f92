//! Limits and timeouts that several modules share.
//!
//! Invariant: no buffer, window or queue of the core grows past a constant of this file or a field of
//! [`Resources`](crate::resources::Resources). Relations between constants
//! are checked when the core is compiled. Full means back-pressure, never growth.

use std::time::Duration;

/// Largest request frame of a client that carries records (Produce).
pub const PRODUCE_FRAME_BYTES_MAX: usize = 100 << 20;
/// Largest request frame of any other API. It holds the assignments of a large Streams application, or a fetch of 100,000 partitions.
pub const SMALL_FRAME_BYTES_MAX: usize = 4 << 20;
/// Memory for the arrays of one decoded request. A Produce has room for every partition of a cluster.
pub const REQUEST_ARRAYS_BYTES_MAX: usize = 17 << 20;
/// The longest string of a request times its array elements: handlers look a name up for each partition. The longest topic name
/// passes with any number of partitions.
pub const REQUEST_COMPARISON_BYTES_MAX: usize = 128 << 20;
/// Largest frame of a peer. Holds one maximal append message.
pub const PEER_FRAME_BYTES_MAX: usize = 128 << 20;
/// Largest first frame of a link: a hello and nothing else. Whoever opened the link may still be anybody.
pub const PEER_HELLO_BYTES_MAX: usize = 64 << 10;

/// The credit of a new connection. Requests up to this size never wait for memory that other connections hold.
pub const CLIENT_ALLOWANCE_BYTES: usize = 16 << 10;
/// Response bytes of one connection that may wait for its socket before further requests are left waiting.
pub const CLIENT_UNSENT_BYTES_MAX: usize = 4 << 20;
/// Different requests for an API or a version that this broker lacks of which a warning is logged, once each.
pub const UNSUPPORTED_REQUESTS_WARNED_MAX: usize = 100;
/// While there are too many, a client that has asked for nothing for so long gives its connection to another one.
pub const CLIENT_IDLE_CROWDED_MAX: Duration = Duration::from_secs(10);
/// All that a client may send before it has logged in. It holds a large token.
pub const LOGIN_BYTES_MAX: usize = 64 << 10;
/// A client must log in within this time. A TLS handshake has as long.
pub const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Of each: ACLs, users, and entities with quotas.
pub const SECURITY_ENTRIES_MAX: usize = 50_000;
/// All three in the image of the metadata.
pub const SECURITY_BYTES_MAX: usize = 16 << 20;
/// The name of a user, a resource in an ACL, a client id in a quota, or a salt.
pub const SECURITY_NAME_BYTES_MAX: usize = 1024;
/// The estimated work that one turn starts for a user who has logged in. Then other users, peers and the disk get their turn.
pub const USER_TURN: Duration = Duration::from_millis(5);
/// The same for the last requests of a user's closed connections, which cannot wait for another turn.
pub const USER_LAST_TURN: Duration = Duration::from_millis(100);
/// Requests of one connection in flight.
pub const CLIENT_REQUESTS_MAX: usize = 1024;

/// Largest record batch, whatever max.message.bytes allows. It exceeds most budgets, so each of them admits one batch of any size.
pub const BATCH_BYTES_MAX: usize = PRODUCE_FRAME_BYTES_MAX;
/// What the compressed records of a request may come to while they are checked: so much, and this many times its length.
/// Text that repeats itself packs to a hundredth and less, and clients fill batches by their packed size.
pub const UNPACKED_BYTES_FREE: usize = 16 << 20;
pub const UNPACKED_RATIO_MAX: usize = 64;
/// At most so much. A request is checked within one turn, and peers take a node for dead after half a second of silence.
pub const UNPACKED_BYTES_MAX: usize = 128 << 20;
/// When a turn has unpacked so much, further requests with records wait for the next one.
pub const UNPACKED_TURN_BYTES: usize = 16 << 20;
/// Records that one batch's refusal names as wrong, and about as many as all refusals of a response do.
pub const RECORD_ERRORS_MAX: usize = 1000;
/// Batches of at least this size are shared with the frame they came in; smaller ones are copied at most twice.
pub const BATCH_SHARED_BYTES_MIN: usize = 32 << 10;

/// What one WAL write gathers at most, unless a single batch of records is larger.
pub const WAL_WRITE_BYTES_MAX: usize = 8 << 20;
/// A WAL write starts on a multiple of this.
pub const WAL_BLOCK_BYTES: usize = 4 << 10;
/// Size of a WAL file, unless the configuration names another.
pub const WAL_FILE_BYTES: u64 = 64 << 20;
/// What all WAL files of a shard may take, unless the configuration names another budget.
pub const WAL_BUDGET_BYTES: u64 = 4 << 30;
/// The smallest budget, in files.
pub const WAL_FILES_MIN: u64 = 8;
/// Files of the budget that data does not count on: the one made ahead, and one each for two starts.
pub const WAL_RESERVED_FILES: u64 = 3;
/// Fill of the WAL, in thousandths, from which on producers are slowed down.
pub const WAL_SLOW_FROM: u32 = 700;
/// From here on producers have one part in [`WAL_SLOW_REST_PART`] of the budgets of proposals, and no less until the WAL
/// is full.
pub const WAL_SLOWEST_FROM: u32 = 950;
pub const WAL_SLOW_REST_PART: usize = 64;
/// A start writes what the start before it wrote once more, instead of keeping its file, unless that is more than this
/// part of a file.
pub const WAL_CARRIED_FILE_PART: u64 = 8;
/// A mark follows the last WAL write within this time.
pub const WAL_MARK_DELAY: Duration = Duration::from_millis(50);
/// How long the WAL waits before it asks a full disk for room again.
pub const WAL_FULL_RETRY: Duration = Duration::from_secs(1);
/// What recovery and replay read at once, unless a single payload is larger.
pub const WAL_READ_BYTES: usize = 1 << 20;
/// The smallest unit in which a device loses bytes.
pub const SECTOR_BYTES: usize = 512;
/// Sectors of the WAL that a start may find unreadable before it takes the device for broken: each may take seconds.
pub const WAL_UNREADABLE_SECTORS_MAX: usize = 2048;
/// What a checkpoint gives to the disk at once, and about what one turn adds to it, unless a single group is larger.
pub const CHECKPOINT_SLICE_BYTES: usize = 256 << 10;
/// Applied entries of a group that a checkpoint names by their places, for members that are a little behind.
pub const CHECKPOINT_LOCATED_ENTRIES_MAX: u64 = 4096;
/// A preferred leader takes over again when it has been able to for so long. Clients that could not reach its node wait
/// for up to 10 s (librdkafka's reconnect.backoff.max.ms) before they try again, and would miss what it leads meanwhile:
/// their coordinator for longer than their session.
pub const PREFERRED_LEADER_AFTER: Duration = Duration::from_secs(15);
/// One that does not take over is asked again after twice the time, up to this.
pub const PREFERRED_LEADER_AFTER_MAX: Duration = Duration::from_secs(120);
/// Time between two checkpoints if little changes.
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);
/// A checkpoint is due when the WAL has grown by so much, even if that is little of its budget, but not before some time
/// has passed: a start replays no more.
pub const CHECKPOINT_GROWTH_BYTES: u64 = 64 << 20;
pub const CHECKPOINT_GROWTH_INTERVAL: Duration = Duration::from_secs(5);
/// Checkpoints that recovery can start from once a newer one is done.
pub const CHECKPOINTS_KEPT: usize = 2;
/// What is read of a checkpoint at once, unless a single group is larger.
pub const CHECKPOINT_READ_BYTES: usize = 1 << 20;
/// The image of a state machine above this size gets a file of its own.
pub const IMAGE_INLINE_BYTES_MAX: usize = 1 << 20;
/// A node that starts takes no requests before it is registered; if that takes longer than this, it goes by what it knew.
pub const METADATA_TIMEOUT: Duration = Duration::from_secs(5);
/// A client waits for a node that starts; after so long it is sent away, because another node may serve it. A cluster that
/// starts as a whole needs less.
pub const START_PATIENCE: Duration = Duration::from_secs(5);
/// Largest identity file.
pub const IDENTITY_BYTES_MAX: usize = 128 << 10;
/// What is made ahead for the next change of the identity file: two blocks, enough for a cluster of many nodes.
pub const IDENTITY_AHEAD_BYTES: usize = 8 << 10;

/// Partitions whose files a start opens at the same time: enough to keep the disk's threads busy, and few descriptors.
pub const STARTUP_LOGS_MAX: usize = 64;

/// Groups whose files are removed at the same time.
pub const REMOVALS_MAX: usize = 16;

/// Unit of the side file of a segment: a checksum, and the position of the first batch, for so many bytes. A cold read
/// fetches and verifies whole chunks anyway, so a finer index would cost memory and save no read.
pub const SEGMENT_CHUNK_BYTES: usize = 64 << 10;
/// Bytes that a partition may ever have had: more than disks write in their lives.
pub const PARTITION_BYTES_MAX: u64 = 1 << 60;
/// Kafka's default of producer.id.expiration.ms.
pub const PRODUCER_ID_EXPIRATION: Duration = Duration::from_secs(24 * 3600);
/// Partitions that are looked at for idle producers in one turn, and the pause until the next ones: thousands of them may
/// have to forget the same producer.
pub const PRODUCER_EXPIRY_PARTITIONS: usize = 200;
pub const PRODUCER_EXPIRY_PAUSE: Duration = Duration::from_millis(10);
/// Kafka's default of offsets.retention.minutes.
pub const OFFSETS_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// A node whose clock differs by more from the median of a majority uses that instead.
pub const CLOCK_ERROR_MAX: Duration = Duration::from_secs(300);
/// Ways to share work that a member may name. Clients have one to four.
pub const GROUP_PROTOCOLS_MAX: usize = 32;
/// Ids for members that were given out by a partition's coordinator and not used yet.
pub const GROUP_IDS_GIVEN_MAX: usize = 10_000;
/// What groups are described with in one answer.
pub const GROUPS_DESCRIBED_BYTES_MAX: usize = 64 << 20;
/// Commands about consumer groups that are one entry: no more are added to one of this size.
pub const GROUP_BATCH_BYTES: usize = 1 << 20;
/// What the groups of one partition take in an image before they get no new members and offsets: what known members say
/// may grow a little more, and all of it has to fit into a transfer.
pub const GROUPS_BYTES_MAX: usize = 12 << 20;
/// Beyond this, known members cannot make the groups of a partition grow either.
pub const GROUPS_BYTES_HARD_MAX: usize = 2 * GROUPS_BYTES_MAX;
/// What the members of one consumer group take, so that one group cannot fill its partition.
pub const GROUP_MEMBERS_BYTES_MAX: usize = GROUPS_BYTES_MAX / 2;
/// A fetch waits only briefly if more of its partitions cannot be read: each costs memory meanwhile.
pub const FETCH_UNREADABLE_MAX: usize = 1000;
/// What a node tells of single groups when it is asked how it is.
pub const GROUP_SAMPLES_MAX: usize = 20_000;
/// A consumer group with a longer name has no samples: each one would repeat the name.
pub const GROUP_LABEL_BYTES_MAX: usize = 512;
/// Kafka's offset.metadata.max.bytes: what a client may remember with an offset.
pub const OFFSET_METADATA_BYTES_MAX: usize = 4096;
/// Largest segment: offsets and positions within one are kept in 32 bits.
pub const SEGMENT_BYTES_MAX: u64 = i32::MAX as u64;
/// A partition is written to its segment when this much waits to be written (or when memory is short).
pub const SEGMENT_FLUSH_BYTES: usize = 1 << 20;
/// One write to a segment.
pub const SEGMENT_WRITE_BYTES_MAX: usize = 8 << 20;
/// First allocation of a partition's tail; each further one is twice as large, up to [`SEGMENT_CHUNK_BYTES`].
pub const TAIL_CHUNK_BYTES_MIN: usize = 4 << 10;

/// Bytes proposed but not yet applied, per group and per shard; beyond it produce requests wait.
pub const GROUP_PROPOSED_BYTES_MAX: usize = 16 << 20;
pub const SHARD_PROPOSED_BYTES_MAX: usize = 64 << 20;
/// One Raft append message.
pub const RAFT_MESSAGE_BYTES_MAX: u64 = 1 << 20;
/// Append messages in flight per follower of a group.
pub const RAFT_INFLIGHT_MESSAGES_MAX: usize = 32;
/// Payload of one entry: the largest batch and what a command adds to it.
pub const RAFT_ENTRY_BYTES_MAX: usize = BATCH_BYTES_MAX + (1 << 16);
/// Bytes of entries a follower holds that are not applied yet; beyond it appends are dropped until apply has caught up.
pub const GROUP_UNAPPLIED_BYTES_MAX: usize = 48 << 20;
/// Reads of log entries from disk under way per group, and how many deliveries may wait for one of them.
pub const RAFT_FETCHES_MAX: usize = 8;
pub const RAFT_FETCH_WAITERS_MAX: usize = 16;
/// Linearizable reads of one group that wait for their confirmation.
pub const RAFT_READS_WAITING_MAX: usize = 4096;
/// Unacknowledged append bytes per peer.
pub const PEER_WINDOW_BYTES: usize = 32 << 20;

/// Unacknowledged append bytes per peer and group, unless a single message is larger.
pub const PEER_GROUP_WINDOW_BYTES: usize = 8 << 20;
/// Received append bytes that may wait for the WAL; beyond it appends are dropped before they reach Raft.
pub const PEER_BACKLOG_BYTES_MAX: usize = 64 << 20;
/// What is queued for one peer and lane in a turn becomes frames of this size, unless a single message is larger.
pub const PEER_FRAME_BYTES_TARGET: usize = 1 << 20;
/// Messages with more payload than this take the bulk lane.
pub const RAFT_LANE_PAYLOAD_BYTES_MAX: usize = 64 << 10;
/// Bytes on one link of the Raft lane that its socket did not take yet; beyond it messages are dropped.
pub const RAFT_LANE_UNSENT_BYTES_MAX: usize = 8 << 20;
/// Entries of one append message.
pub const RAFT_MESSAGE_ENTRIES_MAX: usize = 64 << 10;
/// A Raft message without its entries' payloads (a snapshot's data included).
pub const RAFT_MESSAGE_STRIPPED_BYTES_MAX: usize = 16 << 20;
/// Links that peers opened to us.
pub const PEER_ACCEPTED_LINKS_MAX: usize = 256;

/// One Raft tick.
pub const TICK: Duration = Duration::from_millis(100);
/// Ticks between heartbeats of an idle group.
pub const HEARTBEAT_TICKS: usize = 10;
/// The same while a member has not acknowledged everything, for something may have been lost on the way to it.
pub const ANXIOUS_HEARTBEAT_TICKS: u64 = 3;
/// Groups with neighbouring ids beat in the same tick, so many of them, and their heartbeats share frames; more would keep a
/// node busy for too long at once.
pub const HEARTBEAT_GROUPS: u64 = 64;
/// Ticks without a leader before a follower campaigns when the failure detector saw nothing.
pub const ELECTION_TICKS: usize = 50;
/// A hibernating leader renews the agreement with one round of heartbeats after this time.
pub const LEADER_HIBERNATION: Duration = Duration::from_secs(20);
/// A hibernating follower wakes up if its leader has not done so after this time.
pub const FOLLOWER_HIBERNATION: Duration = Duration::from_secs(22);
/// A frame goes to every peer at least this often.
pub const PING_INTERVAL: Duration = Duration::from_millis(100);
/// Without an echo for this long a pair of nodes counts as down.
pub const PEER_DOWN_AFTER: Duration = Duration::from_millis(500);
/// A pair of nodes that lost a connection proves within this time that it works in both directions, or counts as down.
pub const PEER_RELINK_AFTER: Duration = Duration::from_millis(200);
/// A limit doubled by a false alarm is halved each time the pair was up for this long.
pub const PEER_ALARM_DECAY: Duration = Duration::from_secs(30);
/// Time between two turns beyond this is our own pause: what a peer did meanwhile is unknown, not missing.
pub const PEER_OWN_PAUSE: Duration = Duration::from_millis(200);
/// A dial without an answer for this long counts as failed.
pub const PEER_DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause after the first failed dial; doubles up to the longest.
pub const PEER_DIAL_PAUSE_MIN: Duration = Duration::from_millis(50);
pub const PEER_DIAL_PAUSE_MAX: Duration = Duration::from_secs(1);
/// An accepted link without a valid hello for this long is closed.
pub const PEER_HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// A link to a peer that is down is dialled anew each time this has passed, for a connection made before a cut may
/// stay silent long after it.
pub const PEER_REDIAL_WHILE_DOWN: Duration = Duration::from_secs(2);
/// A bulk link on which nothing was acknowledged for this long, with bytes unacknowledged, is dialled anew.
pub const PEER_BULK_STALL: Duration = Duration::from_secs(10);
/// Replicas that miss a leader campaign in rank order, one each time this has passed.
pub const CAMPAIGN_INTERVAL: Duration = Duration::from_millis(200);
/// Groups for which a node campaigns at a time. Votes are asked for and answered in turns, and a turn for thousands of
/// groups takes so long that others take this node for dead and campaign as well.
pub const CAMPAIGNS_MAX: usize = 500;
/// While no majority is up nobody campaigns. What changes that is told; this is for what is not.
pub const CAMPAIGN_HOPELESS_PAUSE: Duration = Duration::from_secs(2);

/// A leader steps down when it has not reached a majority of its voters for so long, counted from the verdicts about their
/// nodes: they have missed it as long, and may have elected another one. Raft's CheckQuorum needs an election timeout.
pub const LEADER_WITHOUT_MAJORITY_MAX: Duration = Duration::from_millis(500);

/// Replicas that come to be on a node in one turn. Each writes a record and joins its group; heartbeats leave between turns.
pub const CREATIONS_MAX: usize = 200;

/// Vote requests kept for replicas that are about to be created.
pub const EARLY_VOTES_MAX: usize = 10_000;
/// Calls of one node to the metadata group that have not ended.
pub const CALLS_MAX: usize = 10_000;
/// Topics that one Metadata request creates.
pub const AUTO_CREATED_TOPICS_MAX: usize = 100;
/// Most partitions of one topic and of one CreateTopics request.
pub const TOPIC_PARTITIONS_MAX: i32 = 10_000;
/// Kafka's limit of a topic name.
pub const TOPIC_NAME_BYTES_MAX: usize = 249;
/// Replication factor.
pub const REPLICAS_MAX: usize = 5;
/// Data directories of a node that were replaced and are remembered.
pub const NODE_REPLACEMENTS_MAX: usize = 1000;
/// Voters of the metadata group.
pub const METADATA_VOTERS_MAX: usize = 5;

/// Partitions of all topics together, and so partition groups of a cluster.
pub const CLUSTER_PARTITIONS_MAX: usize = 200_000;
/// Nodes of a cluster.
pub const CLUSTER_NODES_MAX: usize = 1000;
/// A host name or rack name of a node.
pub const NODE_TEXT_BYTES_MAX: usize = 255;
/// The value of one topic configuration, as in Kafka.
pub const CONFIG_VALUE_BYTES_MAX: usize = i16::MAX as usize;
/// The values that are free text, of all topics together. They are part of the metadata, which has to fit into a snapshot.
pub const CONFIG_TEXT_BYTES_MAX: usize = 4 << 20;
/// What users who have logged in share of the metadata for their topics: names, configurations and partitions.
pub const TOPICS_BYTES_MAX: usize = 24 << 20;
/// Producer ids handed out in one block.
pub const PRODUCER_ID_BLOCK_MAX: u32 = 100_000;
/// Records of one leader gossip message; a digest is split into as many messages as it needs.
pub const LEADER_RECORDS_MAX: usize = 4096;

/// For responses with small batches, beyond the budget of responses. When it is used up too, only Produce requests start.
pub const RESPONSE_RESERVE_BYTES: usize = 16 << 20;
/// Batches of an answer from the reserve.
pub const RESPONSE_SMALL_BYTES: usize = 16 << 10;
/// A client that takes nothing of its answers for so long is closed.
pub const CLIENT_STALL_MAX: Duration = Duration::from_secs(30);
/// And so is one that takes nothing for so long while others wait for the memory.
pub const CLIENT_STALL_CROWDED_MAX: Duration = Duration::from_secs(3);
/// Records of one answer to a fetch, unless a single batch is larger, and what it reads from the disk for them: in one read
/// if a client wants so much of one partition. Kafka's default of fetch.max.bytes is 55 MiB; here a client that does not read
/// its answers keeps so much in memory for a while.
pub const FETCH_BYTES_MAX: usize = 16 << 20;

/// Leader epochs remembered per partition.
pub const LEADER_EPOCHS_MAX: usize = 1024;
/// Batches remembered per producer and leader epoch (Kafka's protocol allows five in flight).
pub const PRODUCER_BATCHES: usize = 5;
/// How often a batch is refused because earlier ones of its producer may still come. Clients wait 100, 200 and 400 ms in
/// between.
pub const SEQUENCE_GAP_REFUSALS: u8 = 3;
/// Producers remembered per partition.
pub const PRODUCERS_MAX: usize = 100_000;
/// Producers that one answer lists: all of any partition.
pub const PRODUCERS_LISTED_MAX: usize = PRODUCERS_MAX;
/// Open transactions of one partition. Further producers retry.
pub const OPEN_TRANSACTIONS_MAX: usize = 10_000;
/// Once a fetch response lists this many aborted transactions, its other partitions get their records in a later one.
pub const ABORTED_LISTED_MAX: usize = 1 << 16;
/// Producers whose last transaction marker a partition remembers.
pub const ENDED_TRANSACTIONS_MAX: usize = 50_000;
/// A partition remembers a marker at least this long, whatever `producer.id.expiration.ms` says.
pub const MARKER_MEMORY: Duration = Duration::from_secs(900);
/// Aborted transactions that a partition's state lists before an abort marker takes the list into the log, as a page.
pub const ABORTED_PAGE_ROWS: u16 = 512;
/// Such pages in one partition: 100 million aborted transactions. Beyond them it opens no transaction until records go.
pub const ABORTED_PAGES_MAX: usize = 200_000;
/// Kafka's transactional.id.expiration.ms.
pub const TRANSACTIONAL_ID_EXPIRATION: Duration = Duration::from_secs(7 * 24 * 3600);
/// Each partition of a transaction repeats the id in a call to the coordinator.
pub const TRANSACTIONAL_ID_BYTES_MAX: usize = 1024;
/// The image of one partition of `__transaction_state`. New ids are refused at two thirds of it.
pub const TRANSACTIONS_BYTES_MAX: usize = 24 << 20;
/// A write waits this long for its coordinator, and a command for the markers of the previous transaction.
pub const TRANSACTION_WAIT: Duration = Duration::from_secs(1);
/// Batches that wait for their coordinators on one node.
pub const TRANSACTION_WAITING_BYTES_MAX: usize = 64 << 20;
/// Uncompressed records that a search by time may produce from one batch; of a larger one it finds the first record.
pub const SEARCH_RECORDS_BYTES_MAX: usize = 4 << 20;
/// How long segments wait before they ask a full disk for room again.
pub const SEGMENT_FULL_RETRY: Duration = Duration::from_secs(1);
/// Syncs of segments and their side files that a shard spends while it has room in memory.
pub const SEGMENT_SYNCS_PER_SECOND: u32 = 5;
/// Entries of a side file that are worth a write of their own; until then a checkpoint holds them.
pub const SEGMENT_PROVE_CHUNKS: usize = 64;
/// Segments that a partition may begin for their age before the first of them is on disk, whatever other partitions do.
pub const SEGMENTS_UNSYNCED_OWN: usize = 4;
/// Further such segments, for all partitions of a shard together. Beyond them only its size ends a segment.
pub const SEGMENTS_UNSYNCED_SHARED: usize = 256;
/// Segments that a partition may have however small they are, and the bytes that pay for each further one. A segment has two
/// files, and ext4 has an inode for each 16 KiB.
pub const SEGMENTS_SMALL_OWN: usize = 16;
pub const SEGMENT_SMALL_BYTES: u64 = 64 << 10;
/// Further segments, for all partitions of a shard together. Beyond them, age ends no segment of the partitions that have most.
pub const SEGMENTS_SMALL_SHARED: usize = 50_000;
/// Segment files written at a time.
pub const SEGMENT_FILES_MAX: usize = 8;
/// Applied batches that a partition keeps in memory for readers that follow, although they are on disk.
pub const TAIL_KEEP_BYTES: usize = 256 << 10;
/// Entries proposed to Raft at once.
pub const PROPOSAL_ENTRIES_MAX: usize = 1024;

/// Uncompressed records of one batch that compaction looks into; a larger one stays as it is.
pub const COMPACTION_RECORDS_BYTES_MAX: usize = UNPACKED_BYTES_MAX;
/// A compacted file that another replica copies stays for so long after it was asked for last.
pub const COMPACTED_OFFER: Duration = Duration::from_secs(30);
/// Compactions of a partition that are remembered to know since when a tombstone can be seen alone.
pub const COMPACTIONS_MAX: usize = 8;

/// State transfers that a shard receives at a time; further ones wait for their turn.
pub const TRANSFERS_MAX: usize = 8;
/// Batches, or a part of an image, in one answer of a state transfer, unless a single batch is larger.
pub const TRANSFER_RESPONSE_BYTES_MAX: usize = 1 << 20;
/// The same after answers did not come in time: a slow path is not filled with answers that nobody waits for any more.
pub const TRANSFER_RESPONSE_BYTES_MIN: usize = 16 << 10;
/// A replica that is so close to its leader's end asks for a snapshot: what is left is fetched below that.
pub const TRANSFER_DELTA_BYTES_MAX: u64 = 8 << 20;
/// The image of one state machine that can be transferred: it becomes part of one record of the WAL.
pub const TRANSFER_IMAGE_BYTES_MAX: usize = 32 << 20;
/// All images that a shard keeps for others.
pub const TRANSFER_IMAGES_BYTES_MAX: usize = 128 << 20;
/// Bytes per second that one replica fetches at first, and at most.
pub const TRANSFER_RATE_MIN: u64 = 16 << 20;
pub const TRANSFER_RATE_MAX: u64 = 1 << 30;
/// Bytes per second that a node fetches for all moves together: at first, and at least unless the operator sets less.
pub const MOVE_RATE_FIRST: u64 = 16 << 20;
pub const MOVE_RATE_MIN: u64 = 4 << 20;
/// See [`crate::config::NodeConfig::formation_delay`]. Other nodes dial at least twice meanwhile.
pub const FORMATION_DELAY: Duration = Duration::from_secs(4);
/// Of the [`TRANSFERS_MAX`], those for moves. One repair or removal may run beyond them; the rest restore redundancy.
pub const MOVE_TRANSFERS_MAX: usize = 6;
/// Batches that all moves to a node have requested at a time. Large appends on the same link wait behind them.
pub const MOVE_RESPONSES_BYTES_MAX: usize = 2 << 20;
/// Of a node without a [`crate::config::NodeConfig::capacity`].
pub const DEFAULT_CAPACITY: u32 = 100;
/// Partitions in one command that reassigns them or reports on their moves.
pub const REASSIGNMENTS_MAX: usize = 10_000;
/// Nodes that a node talks to although its metadata does not name them.
pub const PEER_GUESTS_MAX: usize = 32;
/// Reads from the disk for other replicas' transfers under way.
pub const TRANSFER_READS_MAX: usize = 8;
/// A question without an answer for this long is asked again.
pub const TRANSFER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause after a refusal.
pub const TRANSFER_PAUSE: Duration = Duration::from_millis(100);
/// A transfer that did not get on for this long ends; the leader announces another if it is needed.
pub const TRANSFER_STUCK: Duration = Duration::from_secs(30);
/// A leader that did not hear from the receiver of its announcement for this long takes the transfer for failed.
pub const TRANSFER_SILENCE: Duration = Duration::from_secs(10);
/// A replica tells its leader of a switch for at most this long.
pub const TRANSFER_REPORT: Duration = Duration::from_secs(10);

/// A member that does not answer a question for a lost payload for so long is passed over.
pub const REPAIR_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Between two rounds in which all members are asked.
pub const REPAIR_PAUSE_MIN: Duration = Duration::from_millis(200);
pub const REPAIR_PAUSE_MAX: Duration = Duration::from_secs(5);
/// Questions of a node that are open at a time.
pub const REPAIR_REQUESTS_MAX: usize = 16;
/// Reads of a node under way for replicas that ask.
pub const REPAIR_READS_MAX: usize = 8;
/// Chunks of a segment that are repaired at once; a shard repairs one such run at a time.
pub const SEGMENT_REPAIR_CHUNKS_MAX: usize = 4;
/// What one answer of a repair holds at most.
pub const SEGMENT_REPAIR_RESPONSE_BYTES_MAX: usize = SEGMENT_REPAIR_CHUNKS_MAX * SEGMENT_CHUNK_BYTES;
/// Reads from the disk for other replicas' repairs under way.
pub const SEGMENT_REPAIR_READS_MAX: usize = 4;
/// A question of a repair without an answer for this long goes to another replica.
pub const SEGMENT_REPAIR_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for a question after whatever can be read: a disk may take seconds for each sector that it cannot read.
pub const SEGMENT_SALVAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pieces in which a chunk is read that cannot be read as a whole: a page, the least that a kernel reads.
pub const SEGMENT_SALVAGE_BYTES: usize = 4096;
/// Pause after no replica could help; doubles up to the longest.
pub const SEGMENT_REPAIR_PAUSE_MIN: Duration = Duration::from_millis(200);
pub const SEGMENT_REPAIR_PAUSE_MAX: Duration = Duration::from_secs(10);
/// Time between two rounds of scrubbing.
pub const SCRUB_INTERVAL: Duration = Duration::from_secs(3600);
/// The first round of a start begins after this time at the latest.
pub const SCRUB_FIRST_AFTER: Duration = Duration::from_secs(60);
/// Nothing is read to find damage while more than this waits for the WAL, and for so long when the node is busy.
pub const SCRUB_WAL_QUEUED_BYTES_MAX: usize = 1 << 20;
pub const SCRUB_BUSY_PAUSE: Duration = Duration::from_millis(100);
/// What is read of a checkpoint at once.
pub const SCRUB_READ_BYTES: usize = 256 << 10;

const _: () = assert!(CLIENT_STALL_CROWDED_MAX.as_nanos() < CLIENT_STALL_MAX.as_nanos());
const _: () = assert!(BATCH_BYTES_MAX < PEER_FRAME_BYTES_MAX, "the largest batch fits into a peer's frame");
const _: () = assert!(WAL_WRITE_BYTES_MAX as u64 * 2 < WAL_FILE_BYTES, "a file holds several writes");
const _: () = assert!(WAL_RESERVED_FILES < WAL_FILES_MIN, "a budget leaves room for data");
const _: () = assert!(WAL_SLOW_FROM < WAL_SLOWEST_FROM && WAL_SLOWEST_FROM < 1000);
const _: () = assert!(WAL_FILES_MIN * WAL_FILE_BYTES <= WAL_BUDGET_BYTES, "the defaults fit each other");
const _: () = assert!(NODE_TEXT_BYTES_MAX * 2 + 1024 < PEER_HELLO_BYTES_MAX, "a hello names a host and a rack");
const _: () = assert!(PEER_GROUP_WINDOW_BYTES <= PEER_WINDOW_BYTES);
const _: () = assert!(RAFT_MESSAGE_BYTES_MAX as usize <= PEER_GROUP_WINDOW_BYTES);
const _: () = assert!(RAFT_LANE_PAYLOAD_BYTES_MAX < PEER_FRAME_BYTES_TARGET);
const _: () = assert!(PEER_FRAME_BYTES_TARGET <= RAFT_LANE_UNSENT_BYTES_MAX);
const _: () = assert!(RAFT_MESSAGE_STRIPPED_BYTES_MAX + BATCH_BYTES_MAX < PEER_FRAME_BYTES_MAX);
const _: () = assert!(PEER_RELINK_AFTER.as_nanos() < PEER_DOWN_AFTER.as_nanos());
const _: () = assert!(PING_INTERVAL.as_nanos() * 4 < PEER_DOWN_AFTER.as_nanos(), "three lost pings are no alarm");
const _: () = assert!(PEER_DOWN_AFTER.as_nanos() < TICK.as_nanos() * ELECTION_TICKS as u128);
const _: () = assert!(RAFT_ENTRY_BYTES_MAX < PEER_FRAME_BYTES_MAX, "the largest entry fits into a peer's frame");
const _: () = assert!(GROUP_PROPOSED_BYTES_MAX < GROUP_UNAPPLIED_BYTES_MAX, "followers hold what a leader may propose");
const _: () = assert!(SEGMENT_CHUNK_BYTES > BATCH_SHARED_BYTES_MIN);
const _: () = assert!(TAIL_CHUNK_BYTES_MIN.is_power_of_two() && SEGMENT_CHUNK_BYTES.is_power_of_two());
const _: () = assert!(SEGMENT_WRITE_BYTES_MAX.is_multiple_of(SEGMENT_CHUNK_BYTES), "writes end between chunks");
const _: () = assert!(SEGMENT_FLUSH_BYTES <= SEGMENT_WRITE_BYTES_MAX);
const _: () = assert!(SEGMENT_BYTES_MAX + (BATCH_BYTES_MAX as u64) < u32::MAX as u64, "a position fits 32 bits");
const _: () = assert!(HEARTBEAT_TICKS * 3 < ELECTION_TICKS, "two lost heartbeats start no election");
const _: () = assert!(TRANSFER_RESPONSE_BYTES_MAX <= PEER_GROUP_WINDOW_BYTES);
const _: () =
    assert!(TRANSFER_RESPONSE_TIMEOUT.as_nanos() * 2 < TRANSFER_SILENCE.as_nanos(), "a lost answer is no failure");
const _: () = assert!(TRANSFER_SILENCE.as_nanos() < TRANSFER_STUCK.as_nanos());
const _: () = assert!(TRANSFER_RATE_MIN <= TRANSFER_RATE_MAX);
const _: () =
    assert!(TRANSFER_IMAGE_BYTES_MAX as u64 + (1 << 20) < WAL_FILE_BYTES, "the largest image fits into a WAL file");
const _: () = assert!(2 * GROUPS_BYTES_MAX < TRANSFER_IMAGE_BYTES_MAX, "there is room for what known members say");
const _: () = assert!(2 * SECURITY_BYTES_MAX <= TRANSFER_IMAGE_BYTES_MAX, "half of the image is left for topics");
