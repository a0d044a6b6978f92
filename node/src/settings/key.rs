//! The keys of a configuration, once: their names in a file, in the environment and as flags.

/// What may be configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Key {
    Node,
    DataDirectory,
    Nodes,
    Join,
    PeerAdvertised,
    Balance,
    ReplaceDownAfter,
    Capacity,
    TrafficWindow,
    TrafficFloor,
    NewestFeatureLevel,
    MoveBytesPerSecond,
    Listen,
    PeerListen,
    Advertised,
    MetricsListen,
    Memory,
    MaxConnections,
    FetchSessions,
    QueuedMaxRequestBytes,
    NetworkThreads,
    IoThreads,
    MaxConnectionsPerAddress,
    Rack,
    AutoCreateTopics,
    DefaultPartitions,
    DefaultReplicationFactor,
    WalFileBytes,
    WalBudgetBytes,
    SegmentBytes,
    ScrubBytesPerSecond,
    GroupMaxSize,
    GroupInitialRebalanceDelay,
    GroupMinSessionTimeout,
    GroupMaxSessionTimeout,
    OffsetsRetention,
    RetentionCheckInterval,
    ProducerIdExpiration,
    TransactionMaxTimeout,
    CompactionCheckInterval,
    LogFormat,
    LogLevel,
    ClusterKey,
    Security,
    Insecure,
    Certificate,
    CertificateKey,
    CertificateNames,
    ClientCa,
    ClientCertificate,
    PrincipalMappingRules,
    SuperUsers,
    AllowWithoutAcl,
    ReauthenticateAfter,
    OAuthJwks,
    OAuthIssuer,
    OAuthAudience,
    AuditLog,
    AuditAll,
}

/// What a value looks like in a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Text,
    Number,
    NumberOrAuto,
    Size,
    Switch,
    List,
    Nodes,
}

impl Key {
    pub const ALL: [Self; 59] = [
        Self::Node,
        Self::DataDirectory,
        Self::Nodes,
        Self::Join,
        Self::PeerAdvertised,
        Self::Balance,
        Self::ReplaceDownAfter,
        Self::Capacity,
        Self::TrafficWindow,
        Self::TrafficFloor,
        Self::NewestFeatureLevel,
        Self::MoveBytesPerSecond,
        Self::Listen,
        Self::PeerListen,
        Self::Advertised,
        Self::MetricsListen,
        Self::Memory,
        Self::MaxConnections,
        Self::FetchSessions,
        Self::QueuedMaxRequestBytes,
        Self::NetworkThreads,
        Self::IoThreads,
        Self::MaxConnectionsPerAddress,
        Self::Rack,
        Self::AutoCreateTopics,
        Self::DefaultPartitions,
        Self::DefaultReplicationFactor,
        Self::WalFileBytes,
        Self::WalBudgetBytes,
        Self::SegmentBytes,
        Self::ScrubBytesPerSecond,
        Self::GroupMaxSize,
        Self::GroupInitialRebalanceDelay,
        Self::GroupMinSessionTimeout,
        Self::GroupMaxSessionTimeout,
        Self::OffsetsRetention,
        Self::RetentionCheckInterval,
        Self::ProducerIdExpiration,
        Self::TransactionMaxTimeout,
        Self::CompactionCheckInterval,
        Self::LogFormat,
        Self::LogLevel,
        Self::ClusterKey,
        Self::Security,
        Self::Insecure,
        Self::Certificate,
        Self::CertificateKey,
        Self::CertificateNames,
        Self::ClientCa,
        Self::ClientCertificate,
        Self::PrincipalMappingRules,
        Self::SuperUsers,
        Self::AllowWithoutAcl,
        Self::ReauthenticateAfter,
        Self::OAuthJwks,
        Self::OAuthIssuer,
        Self::OAuthAudience,
        Self::AuditLog,
        Self::AuditAll,
    ];

    /// As in a file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::DataDirectory => "data_dir",
            Self::Nodes => "nodes",
            Self::Join => "join",
            Self::PeerAdvertised => "peer_advertised",
            Self::Balance => "balance",
            Self::ReplaceDownAfter => "replace_down_after_ms",
            Self::Capacity => "capacity",
            Self::TrafficWindow => "traffic_window_ms",
            Self::TrafficFloor => "traffic_floor_bytes_per_second",
            Self::NewestFeatureLevel => "newest_feature_level",
            Self::MoveBytesPerSecond => "move_bytes_per_second",
            Self::Listen => "listen",
            Self::PeerListen => "peer_listen",
            Self::Advertised => "advertised",
            Self::MetricsListen => "metrics_listen",
            Self::Memory => "memory",
            Self::MaxConnections => "max_connections",
            Self::FetchSessions => "max_incremental_fetch_session_cache_slots",
            Self::QueuedMaxRequestBytes => "queued_max_request_bytes",
            Self::NetworkThreads => "num_network_threads",
            Self::IoThreads => "num_io_threads",
            Self::MaxConnectionsPerAddress => "max_connections_per_address",
            Self::Rack => "rack",
            Self::AutoCreateTopics => "auto_create_topics",
            Self::DefaultPartitions => "default_partitions",
            Self::DefaultReplicationFactor => "default_replication_factor",
            Self::WalFileBytes => "wal_file_bytes",
            Self::WalBudgetBytes => "wal_budget_bytes",
            Self::SegmentBytes => "segment_bytes",
            Self::ScrubBytesPerSecond => "scrub_bytes_per_second",
            Self::GroupMaxSize => "group_max_size",
            Self::GroupInitialRebalanceDelay => "group_initial_rebalance_delay_ms",
            Self::GroupMinSessionTimeout => "group_min_session_timeout_ms",
            Self::GroupMaxSessionTimeout => "group_max_session_timeout_ms",
            Self::OffsetsRetention => "offsets_retention_minutes",
            Self::RetentionCheckInterval => "retention_check_interval_ms",
            Self::ProducerIdExpiration => "producer_id_expiration_ms",
            Self::TransactionMaxTimeout => "transaction_max_timeout_ms",
            Self::CompactionCheckInterval => "compaction_check_interval_ms",
            Self::LogFormat => "log_format",
            Self::LogLevel => "log_level",
            Self::ClusterKey => "cluster_key",
            Self::Security => "security",
            Self::Insecure => "insecure",
            Self::Certificate => "certificate",
            Self::CertificateKey => "certificate_key",
            Self::CertificateNames => "certificate_names",
            Self::ClientCa => "client_ca",
            Self::ClientCertificate => "client_certificate",
            Self::PrincipalMappingRules => "principal_mapping_rules",
            Self::SuperUsers => "super_users",
            Self::AllowWithoutAcl => "allow_without_acl",
            Self::ReauthenticateAfter => "reauthenticate_after_ms",
            Self::OAuthJwks => "oauth_jwks",
            Self::OAuthIssuer => "oauth_issuer",
            Self::OAuthAudience => "oauth_audience",
            Self::AuditLog => "audit_log",
            Self::AuditAll => "audit_all",
        }
    }

    /// As in the environment: `KAURI_DATA_DIR`.
    pub fn variable(self) -> String {
        format!("KAURI_{}", self.name().to_uppercase())
    }

    /// As a flag: `--data-dir`.
    pub fn flag(self) -> String {
        format!("--{}", self.name().replace('_', "-"))
    }

    pub(crate) fn kind(self) -> Kind {
        match self {
            Self::Nodes => Kind::Nodes,
            Self::Join => Kind::List,
            Self::AutoCreateTopics | Self::Insecure | Self::AllowWithoutAcl | Self::AuditAll => Kind::Switch,
            Self::Node => Kind::NumberOrAuto,
            Self::Memory | Self::QueuedMaxRequestBytes => Kind::Size,
            Self::MaxConnections
            | Self::FetchSessions
            | Self::NetworkThreads
            | Self::IoThreads
            | Self::MaxConnectionsPerAddress
            | Self::DefaultPartitions
            | Self::DefaultReplicationFactor
            | Self::WalFileBytes
            | Self::WalBudgetBytes
            | Self::SegmentBytes
            | Self::ScrubBytesPerSecond
            | Self::ReplaceDownAfter
            | Self::Capacity
            | Self::TrafficWindow
            | Self::TrafficFloor
            | Self::NewestFeatureLevel
            | Self::MoveBytesPerSecond
            | Self::GroupMaxSize
            | Self::GroupInitialRebalanceDelay
            | Self::GroupMinSessionTimeout
            | Self::GroupMaxSessionTimeout
            | Self::OffsetsRetention
            | Self::RetentionCheckInterval
            | Self::ProducerIdExpiration
            | Self::TransactionMaxTimeout
            | Self::CompactionCheckInterval
            | Self::ReauthenticateAfter => Kind::Number,
            Self::DataDirectory
            | Self::Listen
            | Self::PeerListen
            | Self::PeerAdvertised
            | Self::Balance
            | Self::Advertised
            | Self::MetricsListen
            | Self::Rack
            | Self::LogFormat
            | Self::LogLevel
            | Self::ClusterKey
            | Self::Security
            | Self::Certificate
            | Self::CertificateKey
            | Self::CertificateNames
            | Self::ClientCa
            | Self::ClientCertificate
            | Self::PrincipalMappingRules
            | Self::SuperUsers
            | Self::OAuthJwks
            | Self::OAuthIssuer
            | Self::OAuthAudience
            | Self::AuditLog => Kind::Text,
        }
    }
}

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Text => "a text",
            Self::Number => "a whole number",
            Self::NumberOrAuto => "a whole number or \"auto\"",
            Self::Size => "a number of bytes, or a text such as \"4GiB\"",
            Self::Switch => "true or false",
            Self::List => "a list of texts, written [\"...\", \"...\"]",
            Self::Nodes => "a list of tables, written [[nodes]]",
        }
    }
}
