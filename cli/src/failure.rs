//! How a command fails: a sentence and an exit code.

use std::{collections::BTreeSet, io, path::PathBuf, process::ExitCode, time::Duration};

use kauri::{
    driver::{DataDirectoryError, NodeEnd},
    identity_file::IdentityError,
    security::{CertificateError, SecretError},
    settings::{SettingsError, did_you_mean},
    store::LocationError,
};
use kauri_client::{
    Error,
    error::{OffsetError, PartitionError, ProduceFailure, SendError},
};
use kauri_core::{config::Endpoint, disaster_recovery::TakeBackError, io::Exit};

use super::{
    access::AccessFlagError, acl::RulesError, cluster::origin, fault_test, lines::LineError, mirror::PropertiesError,
    moves::list, profile::ProfileError, time::exact,
};

#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{0}")]
    Settings(#[from] SettingsError),
    #[error("{0}")]
    Secret(#[from] SecretError),
    #[error(
        "{key} {endpoint} can be reached from other machines, without a login: set cluster_key \
         (see `kauri key new --help`), or insecure = true on a network that you trust"
    )]
    Insecure { key: &'static str, endpoint: Endpoint },
    #[error(
        "listener {name} is {protocol}, so whoever is on its network can read and change its traffic: make it SASL_SSL, \
         or set allow_unencrypted = true"
    )]
    Unencrypted { name: String, protocol: &'static str },
    #[error("{0} serves other machines: add --secure, or --insecure on a network that you trust")]
    OpenPort(&'static str),
    #[error(
        "--listen serves other machines: add --listen-certificate or --listen-tls, or --insecure on a network that you trust"
    )]
    OpenRegistry,
    #[error("{0}")]
    Certificate(#[from] CertificateError),
    #[error("this needs a schema registry: give --registry URL, or save it in the profile")]
    NoRegistry,
    #[error("{0}")]
    Registry(#[from] kauri_schema::Error),
    #[error("the ending of {} names no format: give --format", .0.display())]
    NoSchemaFormat(PathBuf),
    #[error("the schema is incompatible with {0}; change it, or the subject's level with `kauri schema level`")]
    Incompatible(String),
    #[error(
        "nothing was deleted: records with these schemas could no longer be read; give --yes to delete them permanently"
    )]
    NoConsentToDeleteSchemas,
    #[error(
        "the import is incomplete. Records whose id has another schema here would be misread: delete those subjects \
         here permanently, or import into an empty registry"
    )]
    NotImported,
    #[error("{} exists, and the nodes that have it would be locked out; `kauri key new --help` shows how to rotate a key", .0.display())]
    KeyExists(PathBuf),
    #[error("--data-dir: {0}")]
    DataDirectory(#[from] DataDirectoryError),
    #[error("--data-dir is needed: neither XDG_STATE_HOME nor HOME says where to keep data")]
    NoHome,
    #[error(
        "--nodes {nodes}: {directory} holds a cluster of {found}; use --nodes {found} and shrink it with `kauri node remove`, \
         or use another --data-dir"
    )]
    OtherCluster { nodes: usize, directory: PathBuf, found: usize },
    #[error("--data-dir: {directory} belongs to a `kauri server`; give `kauri dev` another directory")]
    ServerDirectory { directory: PathBuf },
    #[error("{flag} {first}: {nodes} nodes need the ports up to {last}, and there are none above 65535")]
    Ports { flag: &'static str, first: u16, nodes: usize, last: usize },
    #[error("{flag}: cannot listen on {endpoint}: {error}")]
    Listen { flag: &'static str, endpoint: Endpoint, error: io::Error },
    #[error("the operating system refused a resource that the node needs: {0}")]
    System(io::Error),
    #[error("standard output cannot be written: {0}")]
    Output(io::Error),
    #[error("{path} cannot be written: {error}")]
    Write { path: PathBuf, error: io::Error },
    #[error("{}{end}", node.map_or_else(String::new, |node| format!("node {node}: ")))]
    NodeEnded { node: Option<i32>, end: NodeEnd },
    #[error("the nodes did not stop within {seconds} s and were aborted; nothing that was acknowledged is lost")]
    NotStopped { seconds: u64 },
    #[error("a second signal aborted the shutdown; nothing that was acknowledged is lost")]
    SecondSignal,
    #[error("{}: {}", origin(), reason(.0))]
    Cluster(Error),
    #[error("topic {topic} could not be {action}: {}", reason(.error))]
    Topic { action: &'static str, topic: String, error: Error },
    #[error("{what}: {}", reason(.error))]
    Administration { what: String, error: Error },
    #[error("{0}")]
    AccessFlags(#[from] AccessFlagError),
    #[error("{0}")]
    Profile(#[from] ProfileError),
    #[error("{0}")]
    Rules(#[from] RulesError),
    #[error("nothing was removed: there are no such rules; `kauri acl list` shows those that exist")]
    NoRules,
    #[error("nothing was removed: there is no such quota for {0}; `kauri quota list` shows those that exist")]
    NoQuota(String),
    #[error("user {0} exists already; `kauri user password {0}` sets a new password")]
    UserExists(String),
    #[error("user {0} does not exist; `kauri user list` shows those that do")]
    NoUser(String),
    #[error("`{0}` is not the name of one user; `kauri acl` changes rules for all users")]
    NotOneUser(String),
    #[error("kauri-admin is built in and cannot be changed; its password changes with the cluster key")]
    AdminIsBuiltIn,
    #[error("--new-password-file: {} is empty; write a password to it, or leave the flag out", .0.display())]
    EmptyPassword(PathBuf),
    #[error("topic {0} does not exist")]
    NoTopic(String),
    #[error("--reset {name}: a {of} has no such configuration{}", did_you_mean(.nearest.as_deref()))]
    NoConfig { of: &'static str, name: String, nearest: Option<String> },
    #[error("--set and --reset both name {0}: leave one of them out")]
    SetAndReset(String),
    #[error("group {group} could not be {action}: {}", reason(.error))]
    Group { action: &'static str, group: String, error: Error },
    #[error("group {0} does not exist")]
    NoGroup(String),
    #[error("{what} may be missing, because these nodes do not answer: {}; start them, or ask `kauri doctor`", list(.nodes))]
    ListIncomplete { what: &'static str, nodes: BTreeSet<i32> },
    #[error("the transaction of {id} could not be {action}: {}", reason(.error))]
    Transaction { action: &'static str, id: String, error: Error },
    #[error("transactional id {0} does not exist; `kauri transaction list` shows those that do")]
    NoTransactionalId(String),
    #[error("nothing was changed; give --yes to abort the transaction and fence its producer")]
    NoConsentToAbort,
    #[error("group {group} could not be {action}: it has members; stop its consumers first")]
    GroupHasMembers { action: &'static str, group: String },
    #[error("nothing was changed; give --yes to reset the group's offsets")]
    NoConsentToReset,
    #[error("nothing was deleted; give --yes to delete these records permanently")]
    NoConsentToDelete,
    #[error(
        "nothing was deleted: topic {topic} holds internal cluster state, such as committed offsets; \
         give --yes to delete it permanently"
    )]
    NoConsentToDeleteInternal { topic: String },
    #[error("--partition {partition}: topic {topic} has only the partitions 0 to {}", .partitions - 1)]
    NoPartition { topic: String, partition: i32, partitions: usize },
    #[error("the end of partition {partition} of topic {topic} is not known: {error}")]
    NoEnd { topic: String, partition: i32, error: OffsetError },
    #[error("standard input cannot be read: {0}")]
    Input(io::Error),
    #[error("line {number}: {error}")]
    Line { number: u64, error: LineError },
    #[error("record {number} was not sent: {error}{}", if matches!(.error, SendError::RecordTooLarge { .. }) { "; --batch-bytes allows more" } else { "" })]
    NotSent { number: u64, error: SendError },
    #[error("record {number} was not written: {error}")]
    NotWritten { number: u64, error: ProduceFailure },
    #[error("{0}")]
    NotRead(PartitionError),
    #[error(
        "offset {offset} is not in partition {partition} of topic {topic}; give {flag} a number from {first} to {end}"
    )]
    NoOffset { topic: String, partition: i32, offset: i64, flag: &'static str, first: i64, end: i64 },
    #[error(
        "partition {partition} of topic {topic} could not be read for {}: {last}; check its brokers with `kauri doctor`, \
         or give them longer with --timeout",
        exact(*.timeout)
    )]
    NotReadInTime { topic: String, partition: i32, timeout: Duration, last: String },
    #[error("group {group} may get the last records again, because they were not committed: {}", reason(.error))]
    NotCommitted { group: String, error: Error },
    #[error(transparent)]
    Client(#[from] Error),
    #[error("{0} records were not written")]
    BenchFailures(u64),
    #[error("{} cannot be read: {error}", path.display())]
    File { path: PathBuf, error: io::Error },
    #[error("damaged places: {0}; restore this directory from a copy, or the node from the other replicas")]
    DamageFound(usize),
    #[error("--data-dir: a node runs on {}; stop it first", path.display())]
    NodeRuns { path: PathBuf },
    #[error("--data-dir: {} belongs to no cluster yet; leave it out", path.display())]
    InNoCluster { path: PathBuf },
    #[error("--data-dir: {} and {} are the same directory, or one is a copy of the other; give one of them", first.display(), second.display())]
    SameDirectory { first: PathBuf, second: PathBuf },
    #[error("--data-dir: {} and {} belong to different clusters", first.display(), second.display())]
    DirectoriesOfClusters { first: PathBuf, second: PathBuf },
    #[error("nothing was changed; give --yes to recover from the remaining replicas and accept any data loss")]
    NoConsent,
    #[error("none of these directories can be read")]
    NothingReadable,
    #[error("{}: {exit}; unfinished groups are unchanged; run the same command again to resume", path.display())]
    RecoverStopped { path: PathBuf, exit: Exit },
    #[error("{}: {why}", path.display())]
    NotTakenBack { path: PathBuf, why: TakeBackError },
    #[error("groups that were not recovered: {0}")]
    NotRecovered(usize),
    #[error("partitions that cannot be written: {0}")]
    NotWritable(usize),
    #[error("a majority of the metadata voters is down or cut off: start them again; `kauri doctor` names them")]
    NoMetadataMajority,
    #[error("nothing was changed: {0}; `kauri node list` shows the nodes")]
    NoNode(String),
    #[error("{nodes} cannot be removed: {why}")]
    RemovalRefused { nodes: String, why: String },
    #[error("--with {0} names the old node; for a new disk, start node {0} with an empty directory")]
    ReplacedWithItself(i32),
    #[error("the feature level stays as it is: {0}")]
    LevelRefused(String),
    #[error("node {0} is no longer leaving: another command has changed its intent")]
    RemovalStopped(i32),
    #[error(
        "{nodes}: in maintenance, but leaderships are left: {leaders}; `kauri doctor` shows which other replicas are down or behind"
    )]
    StillLeading { nodes: String, leaders: u64 },
    #[error("{state}: {outage}; --allow-unavailable accepts that")]
    UnsafeToStop { state: String, outage: String },
    #[error(
        "the stop could not be checked, because a node runs an older build; use that build's `kauri` while any node runs it"
    )]
    StopNotChecked,
    #[error(
        "--replication-factor {factor}: only {nodes} nodes can have a replica, one on each host; add, start or activate nodes first"
    )]
    TooFewNodes { factor: usize, nodes: usize },
    #[error("{0}")]
    Copy(#[from] kauri_mirror::Error),
    #[error("--from-config: {}: {error}", path.display())]
    Properties { path: PathBuf, error: PropertiesError },
    #[error("partitions whose copy differs: {0}; delete their topics here, and let the mirror copy them again")]
    CopyDiffers(usize),
    #[error("topics with a problem, which the status describes: {0}")]
    MirrorStopped(usize),
    #[error("nothing was changed; give --yes to promote these topics for good, and lose what is not copied")]
    NoConsentToPromote,
    #[error("--quiet must be shorter than --timeout")]
    QuietTooLong,
    #[error(
        "interrupted; unless the topics take writes already, producers go on waiting here. Run the command again, or \
         return to mirroring with `kauri mirror promote --cancel`"
    )]
    PromotionInterrupted,
    #[error("{0}")]
    Location(#[from] LocationError),
    #[error("{0}")]
    Backup(#[from] kauri_mirror::backup::Error),
    #[error("objects that cannot be used: {0}; if the newest backup needs one, run `kauri backup create --full`")]
    BackupDamaged(usize),
    #[error("remote_storage: {0}")]
    RemoteStorage(LocationError),
    #[error("remote storage cannot be read from this machine: {0}")]
    Store(#[from] kauri_core::io::StoreError),
    #[error("the cluster has no tiered storage; start all nodes with the same remote_storage")]
    NoTier,
    #[error("{location} does not hold the cluster's tier {tier}; give --location the store as this machine reaches it")]
    TierNotHere { location: String, tier: String },
    #[error("a manifest cannot be read; use the `kauri` of the build that the nodes run")]
    TierFormat,
    #[error("partitions that were not checked: {0}; `kauri doctor` shows why they have no leader")]
    TierUnchecked(usize),
    #[error(
        "objects that are missing or damaged: {0}; put them back. Otherwise remove those whose records the replicas still \
         have, and give up the others' records with `kauri topic delete-records`"
    )]
    TierDamaged(usize),
    #[error("nothing was changed: {0}")]
    AdoptionRefused(String),
    #[error("nothing was changed; give --yes if this cluster replaces the original for good, and never in a drill")]
    NoConsentToAdopt,
    #[error("{0}")]
    FaultTest(#[from] fault_test::Error),
}

/// The message of an administrative error without the SDK's advice, because commands give their own.
pub(super) fn reason(error: &Error) -> String {
    match error {
        Error::Admin(error) => error.to_string(),
        Error::NoTopic(_) => "it does not exist".to_owned(),
        error => error.to_string(),
    }
}

impl Failure {
    pub(crate) fn exit_code(&self) -> ExitCode {
        ExitCode::from(match self {
            Self::FaultTest(error) => error.exit_code(),
            Self::Settings(_)
            | Self::Secret(_)
            | Self::NoHome
            | Self::Certificate(_)
            | Self::NoRegistry
            | Self::NoSchemaFormat(_)
            | Self::SetAndReset(_)
            | Self::ReplacedWithItself(_)
            | Self::AccessFlags(_)
            | Self::Profile(_)
            | Self::Properties { .. }
            | Self::Location(_)
            | Self::RemoteStorage(_)
            | Self::QuietTooLong
            | Self::Rules(_)
            | Self::NotOneUser(_)
            | Self::AdminIsBuiltIn
            | Self::EmptyPassword(_)
            | Self::OtherCluster { .. }
            | Self::Ports { .. }
            | Self::SameDirectory { .. }
            | Self::InNoCluster { .. }
            | Self::DirectoriesOfClusters { .. }
            | Self::DataDirectory(DataDirectoryError::NotADirectory { .. }) => 2,
            Self::NodeRuns { .. }
            | Self::DataDirectory(DataDirectoryError::Locked { .. })
            | Self::Insecure { .. }
            | Self::Unencrypted { .. }
            | Self::OpenPort(_)
            | Self::OpenRegistry
            | Self::NoConsentToDeleteSchemas
            | Self::KeyExists(_)
            | Self::NoConsent
            | Self::Backup(kauri_mirror::backup::Error::OtherCluster { .. })
            | Self::RemovalRefused { .. }
            | Self::UnsafeToStop { .. }
            | Self::LevelRefused(_)
            | Self::AdoptionRefused(_)
            | Self::NoConsentToAdopt
            | Self::NoConsentToReset
            | Self::NoConsentToAbort
            | Self::NoConsentToPromote
            | Self::NoConsentToDelete
            | Self::NoConsentToDeleteInternal { .. }
            | Self::GroupHasMembers { .. }
            | Self::NotTakenBack { why: TakeBackError::NothingBefore | TakeBackError::Replaced, .. }
            | Self::ServerDirectory { .. }
            | Self::NodeEnded { end: NodeEnd::Exit(Exit::Refused(_) | Exit::Removed(_)), .. } => 3,
            Self::DataDirectory(_)
            | Self::Listen { .. }
            | Self::System(_)
            | Self::Output(_)
            | Self::Write { .. }
            | Self::NodeEnded { .. }
            | Self::NotStopped { .. }
            | Self::SecondSignal
            | Self::Cluster(_)
            | Self::Topic { .. }
            | Self::Administration { .. }
            | Self::NoRules
            | Self::Registry(_)
            | Self::Incompatible(_)
            | Self::NotImported
            | Self::NoNode(_)
            | Self::RemovalStopped(_)
            | Self::StillLeading { .. }
            | Self::StopNotChecked
            | Self::TooFewNodes { .. }
            | Self::Copy(_)
            | Self::CopyDiffers(_)
            | Self::MirrorStopped(_)
            | Self::PromotionInterrupted
            | Self::Backup(_)
            | Self::BackupDamaged(_)
            | Self::Store(_)
            | Self::NoTier
            | Self::TierNotHere { .. }
            | Self::TierFormat
            | Self::TierUnchecked(_)
            | Self::TierDamaged(_)
            | Self::NoQuota(_)
            | Self::UserExists(_)
            | Self::NoUser(_)
            | Self::NoTopic(_)
            | Self::NoConfig { .. }
            | Self::Group { .. }
            | Self::NoGroup(_)
            | Self::ListIncomplete { .. }
            | Self::Transaction { .. }
            | Self::NoTransactionalId(_)
            | Self::NoPartition { .. }
            | Self::NoEnd { .. }
            | Self::Input(_)
            | Self::Line { .. }
            | Self::NotSent { .. }
            | Self::NotWritten { .. }
            | Self::NotRead(_)
            | Self::NoOffset { .. }
            | Self::NotReadInTime { .. }
            | Self::NotCommitted { .. }
            | Self::Client(_)
            | Self::BenchFailures(_)
            | Self::File { .. }
            | Self::DamageFound(_)
            | Self::NothingReadable
            | Self::RecoverStopped { .. }
            | Self::NotTakenBack { why: TakeBackError::Disk(_), .. }
            | Self::NotRecovered(_)
            | Self::NoMetadataMajority
            | Self::NotWritable(_) => 1,
        })
    }
}

impl From<IdentityError> for Failure {
    fn from(error: IdentityError) -> Self {
        match error {
            IdentityError::Unreadable { path, error } => Self::File { path, error },
            IdentityError::Invalid(exit) => Self::NodeEnded { node: None, end: NodeEnd::Exit(exit) },
        }
    }
}

impl Failure {
    /// The failure of the record with this number, counted from 1.
    pub(super) fn of_record(number: u64, error: Error) -> Self {
        match error {
            Error::Send(error) => Self::NotSent { number, error },
            Error::Produce(error) => Self::NotWritten { number, error },
            error => error.into(),
        }
    }
}
