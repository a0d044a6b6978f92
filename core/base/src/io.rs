//! The complete interface between the core and its driver.
//!
//! A driver (the node's threads, or the simulator) passes its [`Input`]s to `Shard::handle`, calls `Shard::poll` once
//! unless all of them can wait ([`Urgency`]), and carries out the [`Effects`]. Drivers decide nothing: every external
//! action of a node is a field of [`Effects`].
//!
//! Order is kept per stream only: the bytes of one connection or link, and the operations in [`Effects::wal`]. If any
//! other operation depends on an earlier one, the core issues it only after that one completes. So a driver may run
//! [`Effects::disk`] in any order.

use core::{any::Any, fmt, net::IpAddr, ops::Range};

use bytes::Bytes;

use crate::{
    ids::{
        BootNumber, CheckpointNumber, ConnectionId, FileSequence, GroupId, LinkId, NodeId, Offset, OperationId,
        ReplicaId, RequestId,
    },
    security::{Transport, Verification, Verified},
};

/// An event that the driver passes to the core.
#[derive(Debug)]
pub enum Input {
    /// A client connected. The driver may read [`crate::limits::CLIENT_ALLOWANCE_BYTES`] of frames before it needs
    /// credit (see [`Effects::client_credits`]). `listener` is a position in [`crate::config::NodeConfig::listeners`].
    ClientConnected { connection: ConnectionId, listener: usize, address: IpAddr, transport: Transport },
    /// One complete frame of a client, without its length prefix.
    ClientFrame { connection: ConnectionId, frame: Bytes },
    /// A report about a connection's read credit, ordered with the frames of that connection.
    ClientCredit { connection: ConnectionId, report: CreditReport },
    /// This many response bytes were written to the client's socket.
    ClientWritten { connection: ConnectionId, bytes: usize },
    /// The connection is gone; nothing sent to it arrives any more.
    ClientClosed { connection: ConnectionId },
    /// One of [`Effects::verifications`] ended.
    Verified { request: RequestId, result: Verified },

    /// A link dialled by [`PeerDial`] is established; the core sends the first frame.
    LinkUp { link: LinkId },
    /// A peer opened a link and sends the first frame. The driver chooses the id, with the top bit clear.
    LinkAccepted { link: LinkId },
    /// One complete frame of a peer, without its length prefix.
    LinkFrame { link: LinkId, frame: Bytes },
    /// This many bytes were written to the link's socket.
    LinkWritten { link: LinkId, bytes: usize },
    /// A link is gone, or a dial failed.
    LinkDown { link: LinkId },

    /// A disk operation ended.
    Disk { operation: OperationId, result: DiskResult },
    /// The size of the file system that holds the data directory. A driver reports it every few seconds; without it,
    /// the balancer counts replicas only.
    DiskSpace(DiskSpace),
    /// How busy the core's thread has been lately. It only serves to advise the operator.
    ShardLoad(ShardLoad),
    /// One of [`Effects::jobs`] ended.
    JobDone { job: OperationId, output: JobOutput },
    /// One of [`Effects::store`] ended.
    Store { operation: OperationId, result: StoreResult },

    /// Hand over leaderships, then ask for [`Exit::Stopped`].
    Shutdown,
}

/// The load of the last half minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardLoad {
    /// The share of the time in which the core's thread was not waiting for an input.
    pub busy_percent: u8,
    /// Whole cores that the process could have used, and that had nothing to run. Zero if that is unknown.
    pub idle_cores: u16,
}

/// A change in a connection's read credit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CreditReport {
    /// Read credit ran out `received` bytes into a frame of `length` bytes. `api_key` is set once two bytes are read.
    Exhausted { length: usize, received: usize, api_key: Option<i16> },
    /// The result of one of [`Effects::client_recalls`].
    Returned { bytes: usize },
}

crate::record! {
    /// The size of a file system, and the space available to this process.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct DiskSpace {
        pub total_bytes: u64,
        pub free_bytes: u64,
    }
}

impl DiskSpace {
    /// Whether less than a fifth is free.
    pub fn is_short(self) -> bool {
        self.free_bytes < self.total_bytes / 5
    }
}

/// How soon `Shard::poll` must follow an input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// The input changed nothing except perhaps `Shard::next_deadline`. Poll at that deadline or after the next input.
    CanWait,
    Now,
}

/// The actions that the driver must carry out. One value is reused for every turn, and the driver empties it.
#[derive(Debug, Default)]
pub struct Effects {
    /// Operations on WAL files: carried out strictly in order, one after the other.
    pub wal: Vec<DiskOperation>,
    /// All other disk operations: any order, any concurrency.
    pub disk: Vec<DiskOperation>,
    /// Partitions that serve consumers on this node: it leads them, or a fetch has read their segments. A hint that their
    /// next writes are worth a place in the page cache. Apply it before `disk`.
    pub served: Vec<GroupId>,
    /// Computations for other threads, in any order and with any concurrency.
    pub jobs: Vec<Job>,
    /// Requests to the object store of tiered storage, in any order and with any concurrency.
    pub store: Vec<StoreOperation>,
    pub client_sends: Vec<ClientSend>,
    /// Additional bytes of frames that the driver may read from each connection.
    pub client_credits: Vec<(ConnectionId, usize)>,
    /// Read credit that the driver must give back, unless a partly read frame needs it. Apply after `client_credits`.
    pub client_recalls: Vec<(ConnectionId, usize)>,
    /// Connections to close once everything sent to them so far was written.
    pub client_closes: Vec<ConnectionId>,
    /// Connections to close at once, dropping unwritten bytes.
    pub client_aborts: Vec<ConnectionId>,
    /// Connections that have logged in; apply this before `client_sends`. If logins are required, the driver reads at
    /// most [`crate::limits::LOGIN_BYTES_MAX`] from a connection until it is listed here.
    pub client_logins: Vec<ConnectionId>,
    pub verifications: Vec<Verification>,
    pub peer_dials: Vec<PeerDial>,
    pub peer_sends: Vec<PeerSend>,
    /// Links to close at once.
    pub peer_closes: Vec<LinkId>,
    /// Milestones for operators, tests and `kauri dev`. Correctness never depends on them.
    pub notices: Vec<Notice>,
    /// The process must end. Nothing else in this value needs to be carried out.
    pub exit: Option<Exit>,
}

impl Effects {
    pub fn is_empty(&self) -> bool {
        self.wal.is_empty()
            && self.disk.is_empty()
            && self.served.is_empty()
            && self.jobs.is_empty()
            && self.store.is_empty()
            && self.client_sends.is_empty()
            && self.client_credits.is_empty()
            && self.client_recalls.is_empty()
            && self.client_closes.is_empty()
            && self.client_aborts.is_empty()
            && self.client_logins.is_empty()
            && self.verifications.is_empty()
            && self.peer_dials.is_empty()
            && self.peer_sends.is_empty()
            && self.peer_closes.is_empty()
            && self.notices.is_empty()
            && self.exit.is_none()
    }
}

/// Bytes for a client: whole responses, length prefixes included, as slices to be written in order.
#[derive(Debug)]
pub struct ClientSend {
    pub connection: ConnectionId,
    pub slices: Vec<Bytes>,
}

/// Bytes for a peer: whole frames, length prefixes included, as slices to be written in order.
#[derive(Debug)]
pub struct PeerSend {
    pub link: LinkId,
    pub slices: Vec<Bytes>,
    /// From now on the driver sends a [`KEEPALIVE`] on this link once no turn has ended for
    /// [`crate::limits::KEEPALIVE_AFTER`], and then one for each ping that is due.
    pub keeps_alive: bool,
}

/// A frame of length zero. It tells a peer that this process runs, although its core is too busy to send a ping.
pub const KEEPALIVE: &[u8] = &[0; 4];

/// One connection attempt, ending in `LinkUp` or `LinkDown`. The core retries, and picks the link id (top bit set).
#[derive(Debug)]
pub struct PeerDial {
    pub link: LinkId,
    /// `None`: any node of the cluster that this node wants to join.
    pub node: Option<NodeId>,
    /// `host:port`, as configured or registered.
    pub address: String,
}

#[derive(Clone, Debug)]
pub struct DiskOperation {
    pub id: OperationId,
    pub action: DiskAction,
}

/// A request to the object store. It ends within a bounded time, and the driver does not repeat it.
#[derive(Clone, Debug)]
pub struct StoreOperation {
    pub id: OperationId,
    pub action: StoreAction,
}

/// Names are relative to the `remote_storage` location, with `/` between their parts.
#[derive(Clone, Debug)]
pub enum StoreAction {
    /// Store all slices durably, or nothing. Once it has succeeded, every read and list shows the object.
    Put { name: String, slices: Vec<Bytes> },
    /// Read a range that is not empty; less of it only at the end of the object.
    Get { name: String, range: Range<u64> },
    /// List one page of a directory. `page` is the [`StorePage::next`] of the one before. A missing directory is empty.
    List { directory: String, page: Option<String> },
    /// Remove an object; not an error if it does not exist.
    Delete { name: String },
}

/// How a [`StoreOperation`] ended.
pub type StoreResult = Result<StoreOutput, StoreError>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreOutput {
    Done,
    Bytes(Bytes),
    Page(StorePage),
}

/// A part of a directory. Names are sorted, also across pages, and lack the directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StorePage {
    /// With their sizes in bytes.
    pub objects: Vec<(String, u64)>,
    pub directories: Vec<String>,
    /// `None` on the last page.
    pub next: Option<String>,
}

/// The messages contain no secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    #[error("the object does not exist")]
    NotFound,
    /// The request had no effect, and will fail again until somebody changes the store or the credentials.
    #[error("{0}")]
    Denied(String),
    /// A write may have taken effect, or may still do so.
    #[error("{0}")]
    Unavailable(String),
}

/// A pure computation that is too slow for the core's thread. It owns its inputs.
pub struct Job {
    pub id: OperationId,
    work: Box<dyn FnOnce() -> JobOutput + Send>,
}

/// The result of a [`Job`]. Only the job's creator knows the type.
pub type JobOutput = Box<dyn Any + Send + Sync>;

impl Job {
    pub fn new<T: Any + Send + Sync>(id: OperationId, work: impl FnOnce() -> T + Send + 'static) -> Self {
        Self { id, work: Box::new(move || Box::new(work())) }
    }

    /// Computes the input that the driver hands to the core.
    pub fn run(self) -> Input {
        Input::JobDone { job: self.id, output: (self.work)() }
    }
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "job {}", self.id.number)
    }
}

/// Allocates the ids of disk operations. The shard owns it and lends it to the parts that use the disk.
#[derive(Debug, Default)]
pub struct OperationIds {
    last: u64,
}

impl OperationIds {
    pub fn next_id(&mut self, issuer: Issuer) -> OperationId {
        self.last += 1;
        OperationId { number: self.last, issuer }
    }
}

/// The component that waits for the result of a disk operation or a job. Drivers do not interpret it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Issuer {
    Wal,
    Identity,
    /// Start-up and `kauri recover`.
    Recovery,
    /// Loads a checkpoint, at start-up or for a quarantined replica.
    CheckpointReader,
    /// Writes checkpoints and removes obsolete ones.
    CheckpointWriter,
    CheckpointScrub,
    /// Reads Raft entries that are no longer in memory.
    EntryReads,
    /// A partition log changes its files.
    Log(LogComponent),
    /// Carries out a read that a partition log has planned.
    LogRead(LogReader),
    /// Deletes the files of a removed replica.
    Removal,
    /// Reads the entries from which a quarantined replica rebuilds its state.
    Quarantine,
    /// Deletes files in `previous/`.
    PreviousFiles,
    /// Writes and lists `diverged/`.
    DivergedFiles,
    /// Copies records out of kept WAL files.
    KeptFiles,
    /// Allocates and removes [`FileName::Reserve`].
    Reserve,
    ValidationJob,
    CompactionJob,
    UploadJob,
    ReadBackJob,
    Store(StoreUser),
}

/// The part of tiered storage that waits for the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreUser {
    Cache,
    Upload,
    LocalStart,
    Deletion,
    Description,
    Ownership,
    Scrub,
    Findings,
    ReadBack,
}

/// The part of a partition log that changes a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogComponent {
    SegmentData,
    SegmentChecksums,
    Repair,
    Trimming,
    Compaction(CompactionFile),
}

/// The file that an operation of compaction is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CompactionFile {
    Output,
    Scratch,
    Obsolete,
}

/// The task for which a partition log is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogReader {
    Fetch,
    Transfer,
    Search,
    Repair,
    /// The segment repair of another replica.
    PeerRepair,
    Verification,
    Scrub,
    Compaction,
    CompactedCopy,
    Upload,
}

/// A disk operation. Files and directories are named relative to the data directory (see [`FileName::path`]).
#[derive(Clone, Debug)]
pub enum DiskAction {
    /// Create a file of `size` zero bytes, really written, not sparse; an existing file of that name is overwritten.
    /// Not durable before a `Sync` of the file and a `SyncDirectory` of its directory.
    Create { file: FileName, size: u64 },
    /// Like `Create`, but the blocks are only reserved (fallocate), so their first write also changes metadata. An
    /// existing file may keep its contents.
    Allocate { file: FileName, size: u64 },
    /// Write the slices consecutively from `offset`, creating or extending the file if needed. A partial write to an
    /// unreadable page (4 KiB) succeeds: the rest of the page then reads as zeros, and the file may end with the page.
    Write { file: FileName, offset: u64, slices: Vec<Bytes> },
    /// fdatasync: makes the file's size durable, and every write that completed before this operation was issued.
    Sync { file: FileName },
    /// fsync of the directory: creations, renames and removals in it that completed before are durable.
    SyncDirectory { directory: Directory },
    /// Read up to `length` bytes; fewer only at the end of the file.
    Read { file: FileName, offset: u64, length: usize },
    /// Cut or extend the file to `length` bytes.
    Truncate { file: FileName, length: u64 },
    /// Atomically rename a file, replacing any file with the new name.
    Rename { from: FileName, to: FileName },
    /// Remove a file; not an error if it does not exist.
    Remove { file: FileName },
    /// List a directory's files with their sizes, sorted by name, omitting unknown names. A missing directory is empty.
    /// [`Directory::Groups`] lists the files of all groups.
    List { directory: Directory },
    /// Change `previous/`, the files of earlier incarnations. Durable on completion, and repeatable after a crash.
    Previous(PreviousFiles),
}

/// An operation on `previous/`, which holds the files of the node's earlier incarnations. `boot` is the boot number at
/// which an incarnation ended, and `directory` is one of [`Directory::DATA`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PreviousFiles {
    /// Atomically move the directory to `previous/<boot>/<directory>`, unless that exists, and leave an empty one.
    SetAside { boot: BootNumber, directory: Directory },
    /// Replace the directory with `previous/<boot>/<directory>`, if that exists.
    Restore { boot: BootNumber, directory: Directory },
    /// Remove one group's files from all previous incarnations.
    RemoveGroup(GroupId),
    /// Remove `previous/`.
    RemoveAll,
    /// Hard-link the files of a group into `diverged/<group>-<replica>/`, so that they survive the replica's removal.
    KeepDiverged { group: GroupId, replica: ReplicaId },
}

impl PreviousFiles {
    /// Relative to the data directory.
    pub const PATH: &str = "previous";
}

/// How a [`DiskOperation`] ended.
pub type DiskResult = Result<DiskOutput, DiskError>;

#[derive(Clone, Debug)]
pub enum DiskOutput {
    Done,
    Read(Bytes),
    List(Vec<(FileName, u64)>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiskError {
    #[error("the file does not exist")]
    NotFound,
    #[error("the disk is full")]
    Full,
    #[error("the device reported an error (errno {errno})")]
    Io { errno: i32 },
}

/// A directory below the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Directory {
    /// The data directory itself: identity files.
    Root,
    /// `wal/`
    Wal,
    /// `checkpoints/`
    Checkpoints,
    /// `images/`: large states of state machines.
    Images,
    /// `groups/`: one directory per group that has segments.
    Groups,
    /// `groups/<group>/`
    Group(GroupId),
    /// `diverged/`: the files of discarded replicas. Only an operator removes them.
    Diverged,
}

/// A file below the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FileName {
    /// `identity`: cluster id, node id, directory id, boot number.
    Identity,
    /// `identity.new`: the next version of the identity file, until it is renamed.
    IdentityNew,
    /// `wal/<sequence>.wal`
    Wal(FileSequence),
    /// `checkpoints/<number>.checkpoint`
    Checkpoint(CheckpointNumber),
    /// `images/<group>-<checkpoint>.image`: a large state machine image. Later checkpoints reuse it while unchanged.
    Image { group: GroupId, checkpoint: CheckpointNumber },
    /// `groups/<group>/<base offset>.<kind>`
    Segment { group: GroupId, base: Offset, kind: SegmentFile },
    /// `groups/<group>/<replica>-<number>.compacted`: the compacted prefix of a partition's log.
    Compacted { group: GroupId, replica: ReplicaId, number: u64 },
    /// `diverged/<group>-<replica>-<from>-<to>.rest`: a discarded replica's unapplied batches, or its state if it has
    /// no records.
    Diverged(DiscardedReplica),
    /// `reserve`: room for copying records out of kept WAL files on a full disk. It has no contents.
    Reserve,
}

/// A replica that was discarded because its history differed from that of its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DiscardedReplica {
    pub group: GroupId,
    pub replica: ReplicaId,
    /// The first offset at which the replica differs from its group. A Raft index if the group stores no records.
    pub from: u64,
    /// The replica's end offset or index, exclusive.
    pub to: u64,
}

/// The files of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SegmentFile {
    /// `.log`: record batches back to back, in Kafka's format.
    Log,
    /// `.crc`: a CRC-32C and an index entry for each finished chunk of raw bytes.
    Checksums,
    /// `.ref`: where the WAL has the bytes that the `.log` lacks. Most segments have none.
    References,
}

impl Directory {
    /// The directories that hold all files except the identity and `diverged/`.
    pub const DATA: [Self; 4] = [Self::Wal, Self::Checkpoints, Self::Images, Self::Groups];

    /// Whether [`DiskAction::List`] of this directory names the file.
    pub fn lists(self, file: FileName) -> bool {
        match self {
            Self::Groups => matches!(file.directory(), Self::Group(_)),
            Self::Root | Self::Wal | Self::Checkpoints | Self::Images | Self::Group(_) | Self::Diverged => {
                file.directory() == self
            }
        }
    }

    /// Path relative to the data directory; empty for the root.
    pub fn path(self) -> String {
        match self {
            Self::Root => String::new(),
            Self::Wal => "wal".to_owned(),
            Self::Checkpoints => "checkpoints".to_owned(),
            Self::Images => "images".to_owned(),
            Self::Groups => "groups".to_owned(),
            Self::Diverged => "diverged".to_owned(),
            Self::Group(group) => format!("groups/{group}"),
        }
    }
}

impl FileName {
    pub fn directory(self) -> Directory {
        match self {
            Self::Identity | Self::IdentityNew | Self::Reserve => Directory::Root,
            Self::Wal(_) => Directory::Wal,
            Self::Checkpoint(_) => Directory::Checkpoints,
            Self::Image { .. } => Directory::Images,
            Self::Diverged(_) => Directory::Diverged,
            Self::Segment { group, .. } | Self::Compacted { group, .. } => Directory::Group(group),
        }
    }

    /// The name within [`FileName::directory`].
    pub fn name(self) -> String {
        match self {
            Self::Identity => "identity".to_owned(),
            Self::IdentityNew => "identity.new".to_owned(),
            Self::Reserve => "reserve".to_owned(),
            Self::Wal(sequence) => format!("{:016}.wal", sequence.0),
            Self::Checkpoint(number) => format!("{:016}.checkpoint", number.0),
            Self::Image { group, checkpoint } => format!("{:020}-{:016}.image", group.0, checkpoint.0),
            Self::Segment { base, kind, .. } => format!("{:020}.{}", base.0, kind.extension()),
            Self::Compacted { replica, number, .. } => format!("{:020}-{number:016}.compacted", replica.0),
            Self::Diverged(DiscardedReplica { group, replica, from, to }) => {
                format!("{group}-{replica}-{from}-{to}.rest")
            }
        }
    }

    /// Path relative to the data directory.
    pub fn path(self) -> String {
        let directory = self.directory().path();
        if directory.is_empty() { self.name() } else { format!("{directory}/{}", self.name()) }
    }

    /// Parses a name in a directory. Returns `None` for files that are not Kauri's.
    pub fn parse(directory: Directory, name: &str) -> Option<Self> {
        let (stem, extension) = name.split_once('.').unwrap_or((name, ""));
        let number = |digits: usize| (stem.len() == digits).then(|| stem.parse::<u64>().ok()).flatten();
        let file = match directory {
            Directory::Root if name == "identity" => Self::Identity,
            Directory::Root if name == "identity.new" => Self::IdentityNew,
            Directory::Root if name == "reserve" => Self::Reserve,
            Directory::Root | Directory::Groups => return None,
            Directory::Wal if extension == "wal" => Self::Wal(FileSequence(number(16)?)),
            Directory::Wal => return None,
            Directory::Checkpoints if extension == "checkpoint" => Self::Checkpoint(CheckpointNumber(number(16)?)),
            Directory::Images if extension == "image" => {
                let (group, checkpoint) = stem.split_once('-')?;
                Self::Image {
                    group: GroupId(group.parse().ok()?),
                    checkpoint: CheckpointNumber(checkpoint.parse().ok()?),
                }
            }
            Directory::Checkpoints | Directory::Images => return None,
            Directory::Diverged => {
                let numbers: Vec<u64> = stem.split('-').map_while(|number| number.parse().ok()).collect();
                let [group, replica, from, to] = numbers[..] else { return None };
                Self::Diverged(DiscardedReplica { group: GroupId(group), replica: ReplicaId(replica), from, to })
            }
            Directory::Group(group) if extension == "compacted" => {
                let (replica, number) = stem.split_once('-')?;
                Self::Compacted { group, replica: ReplicaId(replica.parse().ok()?), number: number.parse().ok()? }
            }
            Directory::Group(group) => Self::Segment {
                group,
                base: Offset(i64::try_from(number(20)?).ok()?),
                kind: SegmentFile::from_extension(extension)?,
            },
        };
        // Reject names that parse but that Kauri would have spelled differently.
        (file.name() == name).then_some(file)
    }
}

impl SegmentFile {
    fn extension(self) -> &'static str {
        match self {
            Self::Log => "log",
            Self::Checksums => "crc",
            Self::References => "ref",
        }
    }

    fn from_extension(extension: &str) -> Option<Self> {
        match extension {
            "log" => Some(Self::Log),
            "crc" => Some(Self::Checksums),
            "ref" => Some(Self::References),
            _ => None,
        }
    }
}

/// A milestone of a node's start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The node may have lost votes or acknowledgements. It continues as if its disk were empty.
    IncarnationBegan,
    /// Recovery is over; peers and clients are served.
    Recovered,
    /// This node knows the controller and is registered, so it serves clients.
    Serving,
}

/// Why the process must end.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Exit {
    /// A requested shutdown is complete.
    #[error("stopped")]
    Stopped,
    /// A write or sync failed. The state of the disk is unknown, so the process must restart and recover.
    #[error("{operation} of {file} failed: {error}; the process ends, because what is on the disk is now unknown")]
    DiskFailed { operation: &'static str, file: String, error: DiskError },
    /// A file is corrupt.
    #[error("{file} is damaged at byte {offset}: {what}; nothing was changed")]
    Damaged { file: String, offset: u64, what: String },
    /// The data directory belongs to another node or cluster, or is unknown for this node id.
    #[error("{0}")]
    Refused(String),
    /// The cluster has removed the node, so its data directory is useless.
    #[error("{0}")]
    Removed(String),
    /// The node has changed its data directory in a way that needs a restart. The driver restarts it at once.
    #[error("the node has to start again: {0}")]
    Restart(&'static str),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_round_trip() {
        let group = GroupId(42);
        let files = [
            FileName::Identity,
            FileName::IdentityNew,
            FileName::Reserve,
            FileName::Wal(FileSequence(17)),
            FileName::Segment { group, base: Offset(7), kind: SegmentFile::References },
            FileName::Checkpoint(CheckpointNumber(18)),
            FileName::Image { group, checkpoint: CheckpointNumber(19) },
            FileName::Diverged(DiscardedReplica { group, replica: ReplicaId(4), from: 100, to: 150 }),
            FileName::Segment { group, base: Offset(1234), kind: SegmentFile::Log },
            FileName::Segment { group, base: Offset(0), kind: SegmentFile::Checksums },
            FileName::Segment { group, base: Offset(i64::MAX), kind: SegmentFile::Checksums },
            FileName::Compacted { group, replica: ReplicaId(9), number: 3 },
        ];
        for file in files {
            assert_eq!(FileName::parse(file.directory(), &file.name()), Some(file));
        }
        assert_eq!(FileName::parse(Directory::Wal, "1.wal"), None, "only canonical file names are parsed");
        assert_eq!(FileName::parse(Directory::Wal, "lost+found"), None);
    }
}
