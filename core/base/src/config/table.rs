//! Every setting of a node, one row each.
//!
//! The key in the file, the variable, the flag, the range check, DescribeConfigs, changes at run time and
//! docs/reference/settings.md all derive from the row. Its first comment line is the text for `--help`, and further
//! lines go to the reference page only. A row has one of three forms:
//!
//! - `Key = setting, field: Type = default;` declares a field of [`NodeConfig`].
//! - `Key = setting => resources.field;` overrides a limit that derives from the machine.
//! - `Key = setting;` is interpreted by the driver, unless it has [`Setting::stored_with`].
//!
//! Values are applied in the order of the rows, so `memory` precedes the settings whose defaults derive from it.

use std::{num::NonZeroU32, time::Duration};

use bytes::Bytes;

use super::{
    BalanceMode, Endpoint, Listener, PeerConfig,
    kind::{
        ConfigKind::{self, Int, Long},
        NOT_NEGATIVE, POSITIVE, RATE,
    },
    setting::{Setting, Syntax, Value, bytes, choice, count, millis, minutes, parsed, settings, size, switch, text},
};
use crate::{
    ids::{FeatureLevel, NodeId},
    limits,
    resources::{Machine, Resources},
    security::SecurityConfig,
};

/// Milliseconds between two passes over all partitions.
const INTERVAL: ConfigKind = Long(1, i32::MAX as i64);
const POSITIVE_U32: ConfigKind = Long(1, u32::MAX as i64);
const THREADS: ConfigKind = Int(1, 1024);
const ENDPOINT: &str = "HOST:PORT";

settings! {
    "Cluster" {
        /// The id of this node, or auto.
        /// `auto` [finds or derives an id](configuration.md#joining-a-cluster).
        Node = Setting::new("node", Syntax::NumberOrAuto, ConfigKind::Text);
        /// The data directory. With several, the server runs one node for each.
        /// See [several nodes on one host](../operations/sizing.md).
        DataDirectory = Setting::new("data_dir", Syntax::List("DIR,..."), ConfigKind::Text);
        /// The nodes that form a new cluster and their peer addresses, with /learner after a node that does not vote.
        /// A file lists them as [tables](configuration.md#a-complete-file).
        Nodes = Setting::new("nodes", Syntax::Nodes, ConfigKind::Text);
        /// Peer addresses of an existing cluster that this node joins. One reachable node is enough.
        /// A file lists them as `["one:9192", "two:9192"]`.
        Join = Setting::new("join", Syntax::List("HOST:PORT,..."), ConfigKind::Text);
        /// The rack of this node. Replicas are spread over racks.
        /// Consumers in that rack [fetch from it](../guide/follower-fetch.md).
        Rack = text("rack", "NAME").kafka("broker.rack"),
            rack: Option<String> = None;
        /// The name of the machine, if several nodes run on it. It gets at most one replica of each partition.
        /// This is not an address. See [several nodes on one host](../operations/sizing.md).
        Host = text("host", "NAME"),
            host: Option<String> = None;
        /// The highest feature level that this node offers. Level 3 is artificial and only for test clusters.
        NewestFeatureLevel = count("newest_feature_level", Int(1, FeatureLevel::ARTIFICIAL.0 as i32)),
            newest_level: FeatureLevel = FeatureLevel::NEWEST;
    }
    "Listeners" {
        /// Where to listen for clients.
        Listen = text("listen", ENDPOINT).defaults_to("127.0.0.1:9092");
        /// The address that clients are told to connect to.
        /// It is required if `listen` is a wildcard.
        Advertised = text("advertised", ENDPOINT).derived("`listen`");
        /// Several listeners for clients, in place of listen and advertised.
        /// A file lists them as `["INSIDE://:9092", "OUTSIDE://:9094"]`. See [listeners](../operations/listeners.md).
        Listeners = Setting::new("listeners", Syntax::List("NAME://HOST:PORT,..."), ConfigKind::Text);
        /// The address that the clients of each listener are told to connect to.
        /// It is required for a listener on a wildcard.
        AdvertisedListeners = Setting::new("advertised_listeners", Syntax::List("NAME://HOST:PORT,..."), ConfigKind::Text)
            .derived("`listeners`").needs(&[Key::Listeners]);
        /// The protocol of each listener: PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL.
        ListenerProtocols = Setting::new("listener_security_protocol_map", Syntax::List("NAME:PROTOCOL,..."), ConfigKind::Text)
            .derived("the listener's name if that is a protocol, or else SASL_SSL with `cluster_key` and PLAINTEXT without")
            .needs(&[Key::Listeners]);
        /// Where to listen for peers.
        PeerListen = text("peer_listen", ENDPOINT)
            .derived("this node's address in `nodes`, or `peer_advertised`, or 100 ports above `listen`");
        /// Where peers connect to a node that joins.
        PeerAdvertised = text("peer_advertised", ENDPOINT)
            .derived("`peer_listen`, with the host of `advertised` in place of a wildcard");
        /// Where to serve /metrics, /healthz and /readyz by HTTP.
        /// This listener has no TLS. See [monitoring](../operations/monitoring.md).
        MetricsListen = text("metrics_listen", ENDPOINT);
        /// Where to serve the console, or off.
        /// With a cluster key it needs TLS and a login. See [the console](../guide/console.md).
        ConsoleListen = text("console_listen", ENDPOINT).derived("the first free port of 127.0.0.1:9080 to 9089");
        /// Host names under which browsers may open the console.
        /// IP addresses, `localhost` and the host of `console_listen` and the advertised hosts are always allowed.
        ConsoleHosts = text("console_hosts", "HOST,...");
        /// The schema registry with which the console decodes records.
        /// Over TLS or loopback it gets the login of the person who looks, unless the URL has one.
        ConsoleRegistry = text("console_registry", "URL");
        /// The workers of Kauri Connect whose connectors the console shows.
        /// They may belong to several groups. See [the console](../guide/console.md#watch-connectors).
        ConsoleConnect = text("console_connect", "URL,...");
    }
    "Resources" {
        /// The memory of this node, from which its budgets derive.
        /// It is [not a hard limit](configuration.md#memory-cores-and-files).
        Memory = size("memory", Machine::MEMORY_BYTES_MIN)
            .derived("a quarter of the machine's, at most half of the container's")
            .stored_with(
                |node, _| Some(node.resources.machine.memory_bytes.to_string()),
                |node, text, _| node.fit_to(Machine { memory_bytes: parsed(text), ..node.resources.machine }),
            );
        /// The maximum number of client connections, within the file limit.
        /// At this limit, the node closes an idle connection of the address that has the most.
        MaxConnections = count("max_connections", POSITIVE).kafka("max.connections").dynamic()
            .derived("one for each 64 KiB of `memory`")
            .stored_with(
                |node, _| Some(node.resources.connections.to_string()),
                |node, text, _| node.limit_connections(parsed(text)),
            );
        /// The maximum number of client connections from one address.
        /// The default is no limit, because thousands of clients may share the address of a proxy.
        MaxConnectionsPerAddress = count("max_connections_per_address", POSITIVE)
            .kafka("max.connections.per.ip").dynamic(),
            connections_per_address: NonZeroU32 = NonZeroU32::new(i32::MAX as u32).expect("i32::MAX is not zero");
        /// The maximum number of fetch sessions.
        FetchSessions = count("max_incremental_fetch_session_cache_slots", NOT_NEGATIVE)
            .kafka("max.incremental.fetch.session.cache.slots")
            .derived("the default of `max_connections`, at least 1000") => resources.fetch_sessions;
        /// Memory that all connections share for requests.
        QueuedMaxRequestBytes = size("queued_max_request_bytes", Resources::REQUEST_BYTES_MIN)
            .kafka("queued.max.request.bytes")
            .derived("an eighth of `memory`, at least 128 MiB") => resources.request_bytes;
        /// Threads for client sockets.
        NetworkThreads = count("num_network_threads", THREADS).kafka("num.network.threads")
            .derived("half of the cores, 2 to 8") => resources.network_threads;
        /// Threads for disk operations.
        IoThreads = count("num_io_threads", THREADS).kafka("num.io.threads")
            .derived("the cores, 4 to 32") => resources.io_threads;
    }
    "Balancing" {
        /// Whether the controller starts moves (auto), only plans them (suggest), or does neither (off).
        /// Give all nodes the same value. See [balancing](../operations/elasticity.md#balancing).
        /// Apache Kafka has no `balance.mode`.
        Balance = choice("balance", &["auto", "suggest", "off"]).kafka("balance.mode").dynamic(),
            balance: BalanceMode = BalanceMode::Auto;
        /// How long a node may be down before other nodes get its replicas.
        /// After a third of this time, the controller cancels its own moves to the node and replaces it as a voter of
        /// the metadata group. Give all nodes the same value.
        ReplaceDownAfter = millis("replace_down_after_ms", POSITIVE_U32),
            replace_down_after: Duration = Duration::from_secs(30 * 60);
        /// The traffic that this node can carry, relative to other nodes.
        /// See [traffic](../operations/elasticity.md#traffic).
        Capacity = count("capacity", POSITIVE_U32).when_none(|_| limits::DEFAULT_CAPACITY.to_string()),
            capacity: Option<NonZeroU32> = None;
        /// How long the controller measures traffic before it moves partitions to balance it.
        /// Give all nodes the same value.
        TrafficWindow = millis("traffic_window_ms", POSITIVE_U32),
            traffic_window: Duration = Duration::from_secs(10 * 60);
        /// Bytes per second up to which a node of the default capacity never counts as overloaded.
        /// Give all nodes the same value.
        TrafficFloor = bytes("traffic_floor_bytes_per_second", RATE),
            traffic_floor: u64 = 10 << 20;
        /// Bytes per second that this node may fetch for all moves together.
        MoveBytesPerSecond = bytes("move_bytes_per_second", Long(1, i64::MAX))
            .kafka("follower.replication.throttled.rate").dynamic_within(RATE)
            .derived("it adapts to the disk").when_none(|_| i64::MAX.to_string()),
            move_bytes_per_second: Option<u64> = None;
    }
    "Topics and producers" {
        /// Whether a topic is created when a client first uses it.
        AutoCreateTopics = switch("auto_create_topics").kafka("auto.create.topics.enable").dynamic(),
            auto_create_topics: bool = true;
        /// The default number of partitions of a new topic.
        DefaultPartitions = count("default_partitions", Int(1, limits::TOPIC_PARTITIONS_MAX))
            .kafka("num.partitions").dynamic(),
            default_partitions: i32 = 1;
        /// The default replication factor of a new topic.
        DefaultReplicationFactor = count("default_replication_factor", Int(1, limits::REPLICAS_MAX as i32))
            .kafka("default.replication.factor").dynamic()
            .derived("3, or the number of hosts if there are fewer")
            .when_none(|node| node.replication_factor().to_string()),
            default_replication_factor: Option<i16> = None;
        /// How long partitions remember an idempotent producer that writes nothing.
        /// For a producer that returns later, see [compatibility](compatibility.md).
        ProducerIdExpiration = millis("producer_id_expiration_ms", POSITIVE)
            .kafka("producer.id.expiration.ms").dynamic(),
            producer_id_expiration: Duration = limits::PRODUCER_ID_EXPIRATION;
        /// The longest transaction.timeout.ms that a producer may have.
        /// See [timeouts](../guide/transactions.md#timeouts).
        TransactionMaxTimeout = millis("transaction_max_timeout_ms", POSITIVE)
            .kafka("transaction.max.timeout.ms").dynamic(),
            transaction_max_timeout: Duration = Duration::from_secs(15 * 60);
    }
    "Storage" {
        /// The size of one file of the write-ahead log, a multiple of 4096.
        WalFileBytes = bytes("wal_file_bytes", Long(NodeConfig::WAL_FILE_BYTES_MIN as i64, i64::MAX)),
            wal_file_bytes: u64 = limits::WAL_FILE_BYTES;
        /// The maximum total size of the write-ahead log, at least 8 files.
        /// See [how it is used](configuration.md#the-write-ahead-log-and-its-budget).
        WalBudgetBytes = bytes("wal_budget_bytes", Long(1, i64::MAX)),
            wal_budget_bytes: u64 = limits::WAL_BUDGET_BYTES;
        /// The size of a segment file, unless its topic sets another.
        SegmentBytes = bytes("segment_bytes", Int(NodeConfig::SEGMENT_BYTES_MIN as i32, i32::MAX))
            .kafka("log.segment.bytes"),
            segment_bytes: u64 = 1 << 30;
        /// Where tiered topics keep their records: s3://, gs:// or az://BUCKET/PREFIX, or a directory that all nodes share.
        /// gs:// and az:// were never run. See [tiered storage](../operations/tiered-storage.md).
        RemoteStorage = text("remote_storage", "LOCATION"),
            remote_storage: Option<String> = None;
        /// A file with the bucket's variables as NAME=VALUE lines, or a directory with a file for each.
        /// It is read again after a failed request, so a new key needs no restart.
        RemoteStorageCredentials = text("remote_storage_credentials", "PATH"),
            remote_storage_credentials: Option<String> = None;
        /// How long the objects of a deleted topic stay in remote storage, for `kauri restore --tier`.
        /// The controller's value counts.
        DeletedTopicRetention = millis("remote_deleted_topic_retention_ms", Long(0, u32::MAX as i64)),
            deleted_topic_retention: Duration = Duration::from_secs(24 * 3600);
        /// How fast files are read in the background to find damage. 0 disables scrubbing.
        /// [Remote storage](../operations/tiered-storage.md#the-scrub) is read at a 32nd of this rate.
        ScrubBytesPerSecond = bytes("scrub_bytes_per_second", RATE).derived("4 MiB for each core, 8 to 64 MiB"),
            scrub_bytes_per_second: u64 = 8 << 20;
        /// How often a leader checks whether retention deletes records.
        RetentionCheckInterval = millis("retention_check_interval_ms", INTERVAL)
            .kafka("log.retention.check.interval.ms").dynamic(),
            retention_check: Duration = Duration::from_secs(5 * 60);
        /// How often a leader checks whether a partition needs compaction.
        CompactionCheckInterval = millis("compaction_check_interval_ms", INTERVAL)
            .kafka("log.cleaner.backoff.ms").dynamic(),
            compaction_check: Duration = Duration::from_secs(15);
    }
    "Consumer groups" {
        /// The maximum number of members of a classic consumer group.
        GroupMaxSize = count("group_max_size", POSITIVE).kafka("group.max.size").dynamic(),
            group_members_max: u32 = i32::MAX as u32;
        /// The maximum number of members of a consumer group with `group.protocol=consumer`.
        GroupConsumerMaxSize = count("group_consumer_max_size", POSITIVE).kafka("group.consumer.max.size").dynamic(),
            consumer_group_members_max: u32 = i32::MAX as u32;
        /// The maximum number of members of a share group.
        GroupShareMaxSize = count("group_share_max_size", POSITIVE).kafka("group.share.max.size").dynamic(),
            share_group_members_max: u32 = 200;
        /// The maximum number of share consumers that fetch from this node.
        GroupShareMaxSessions = count("group_share_max_sessions", POSITIVE)
            .kafka("group.share.max.share.sessions").dynamic(),
            share_sessions_max: u32 = 2000;
        /// How long a new consumer group waits for more members after each join.
        /// `kauri dev` waits 100 ms.
        GroupInitialRebalanceDelay = millis("group_initial_rebalance_delay_ms", NOT_NEGATIVE)
            .kafka("group.initial.rebalance.delay.ms"),
            group_initial_delay: Duration = Duration::from_secs(3);
        /// The shortest session timeout that a member may request.
        GroupMinSessionTimeout = millis("group_min_session_timeout_ms", POSITIVE)
            .kafka("group.min.session.timeout.ms").dynamic(),
            group_session_min: Duration = Duration::from_secs(6);
        /// The longest session timeout that a member may request.
        GroupMaxSessionTimeout = millis("group_max_session_timeout_ms", POSITIVE)
            .kafka("group.max.session.timeout.ms").dynamic(),
            group_session_max: Duration = Duration::from_secs(30 * 60);
        /// How long committed offsets are kept once no member of their group uses them.
        OffsetsRetention = minutes("offsets_retention_minutes", POSITIVE).kafka("offsets.retention.minutes").dynamic(),
            offsets_retention: Duration = limits::OFFSETS_RETENTION;
    }
    "Logging" {
        /// The format of the log on standard error: human or json.
        LogFormat = text("log_format", "FORMAT").defaults_to("human");
        /// The minimum log level: error, warning, info or debug.
        LogLevel = text("log_level", "LEVEL").defaults_to("info");
    }
    "Security" {
        /// The file from `kauri key new`, which switches TLS, logins and ACLs on.
        /// See [security](../operations/security.md).
        ClusterKey = text("cluster_key", "FILE");
        /// Listen beyond loopback without a cluster key. Anyone who reaches a port may then do everything.
        Insecure = switch("insecure").defaults_to("false");
        /// Allow PLAINTEXT and SASL_PLAINTEXT listeners beside a cluster key. Their traffic can be read and changed.
        AllowUnencrypted = switch("allow_unencrypted").defaults_to("false").needs(&[Key::ClusterKey]);
        /// With migrate, the node also serves plaintext and clients without a login, and logs what it would refuse.
        Security = choice("security", &["on", "migrate"]).defaults_to("on").needs(&[Key::ClusterKey]);
        /// The certificate chains that this node presents to clients (PEM). The first is the default.
        Certificate = text("certificate", "FILE,...").derived("signed with the cluster key")
            .needs(&[Key::ClusterKey, Key::CertificateKey]);
        /// The private key of each certificate (PEM).
        CertificateKey = text("certificate_key", "FILE,...").needs(&[Key::Certificate]);
        /// Hosts besides the advertised ones for the certificate that the cluster key signs.
        CertificateNames = text("certificate_names", "HOST,...").needs(&[Key::ClusterKey]);
        /// The certificate authorities of the nodes' certificates (PEM), which the console verifies.
        ConsoleCa = text("console_ca", "FILE").derived("those of the system").needs(&[Key::Certificate]);
        /// The certificate authorities whose client certificates count as a login (PEM).
        ClientCa = text("client_ca", "FILE").needs(&[Key::ClusterKey]);
        /// Whether clients may or must present a certificate, like Kafka's ssl.client.auth.
        ClientCertificate = choice("client_certificate", &["off", "accept", "require"])
            .derived("`accept` with `client_ca`");
        /// How the subject of a client certificate becomes a user name, like Kafka's ssl.principal.mapping.rules.
        PrincipalMappingRules = text("principal_mapping_rules", "RULES").derived("the whole subject")
            .needs(&[Key::ClientCa]);
        /// Users who are exempt from ACLs, like Kafka's super.users. `kauri user add --super` adds more.
        SuperUsers = text("super_users", "User:NAME;...").needs(&[Key::ClusterKey]);
        /// Every user may do everything to a resource without an ACL, like Kafka's allow.everyone.if.no.acl.found.
        AllowWithoutAcl = switch("allow_without_acl").defaults_to("false").needs(&[Key::ClusterKey]);
        /// How long a SASL session lasts, like Kafka's connections.max.reauth.ms.
        ReauthenticateAfter = millis(
            "reauthenticate_after_ms",
            Long(SecurityConfig::SESSION_LIFETIME_MIN.as_millis() as i64, u32::MAX as i64),
        ).defaults_to("3600000").needs(&[Key::ClusterKey]);
        /// The public keys of the OAuth provider: an https address or a file.
        OAuthJwks = text("oauth_jwks", "SOURCE").needs(&[Key::ClusterKey, Key::OAuthIssuer, Key::OAuthAudience]);
        /// The required `iss` claim of OAuth tokens.
        OAuthIssuer = text("oauth_issuer", "ISSUER").needs(&[Key::OAuthJwks]);
        /// The audience that the `aud` claim of OAuth tokens must contain.
        OAuthAudience = text("oauth_audience", "AUDIENCE").needs(&[Key::OAuthJwks]);
        /// Append logins, refusals and administrative commands to this file, as JSON lines.
        AuditLog = text("audit_log", "FILE").needs(&[Key::ClusterKey]);
        /// Also append the allowed reads and writes to the audit log.
        AuditAll = switch("audit_all").defaults_to("false").needs(&[Key::AuditLog]);
    }

    // The other fields of `NodeConfig`. Drivers, simulations and tests set them directly.
    fn new(node: NodeId, peers: Vec<PeerConfig>, advertised: Endpoint, seed: u64) {
        /// The id of this node.
        node: NodeId = node;
        /// The number of hosts with a node that is not leaving. It is the number of `peers` until the metadata is
        /// loaded.
        cluster_hosts: usize = peers.len();
        /// The nodes that form the cluster, this one included. Later the metadata names the nodes, and an address here
        /// only overrides the registered one.
        peers: Vec<PeerConfig> = peers;
        /// Peer addresses (`host:port`) of an existing cluster. A node that has any never forms a cluster, and needs
        /// only itself in `peers`.
        join: Vec<String> = Vec::new();
        /// How long an empty node waits before it forms a cluster, so that a cluster it once belonged to can dial it.
        formation_delay: Duration = Duration::ZERO;
        /// The listeners for clients; at least one. The driver names them by their position.
        listeners: Vec<Listener> = vec![Listener::new(Listener::DEFAULT_NAME, advertised)];
        /// The path of the data directory. It is only reported to clients.
        directory: String = String::new();
        /// The source of every random stream of this start. Drivers draw it from the system, simulators choose it.
        seed: u64 = seed;
        /// The limits that depend on the machine.
        resources: Resources = Resources::REFERENCE;
        /// Bytes per second that this node may send for all moves together.
        move_serving_bytes_per_second: Option<u64> = None;
        /// Bytes per second that all compaction passes together may read and write.
        compaction_bytes_per_second: Option<u64> = None;
        /// Bytes per second that this node may upload to remote storage.
        upload_bytes_per_second: Option<u64> = None;
        /// How often remote storage is searched for objects that an earlier deletion has missed, or that are gone.
        tier_sweep_interval: Duration = Duration::from_secs(24 * 3600);
        /// Kafka's offsets.topic.num.partitions and transaction.state.log.num.partitions.
        coordinator_partitions: i32 = 50;
        /// Kafka's offsets.retention.check.interval.ms.
        offsets_retention_check: Duration = Duration::from_secs(10 * 60);
        /// Kafka's producer.id.expiration.check.interval.ms.
        producer_id_expiration_check: Duration = Duration::from_secs(10 * 60);
        /// How long a preferred replica must have been eligible before leadership returns to it.
        preferred_leader_after: Duration = limits::PREFERRED_LEADER_AFTER;
        /// How much the WAL grows until a checkpoint is taken; `None`: an eighth of its budget.
        checkpoint_bytes: Option<u64> = None;
        /// A checkpoint is taken after this time if anything changed.
        checkpoint_interval: Duration = limits::CHECKPOINT_INTERVAL;
        /// Bytes of applied batches that a checkpoint may carry because they are not in segments yet. With more, the
        /// largest tails are flushed first.
        checkpoint_tail_bytes: u64 = Resources::REFERENCE.checkpoint_tail_bytes();
        /// The time between two rounds of scrubbing.
        scrub_interval: Duration = limits::SCRUB_INTERVAL;
        /// `None` disables authentication and authorization.
        security: Option<SecurityConfig> = None;
        /// The name of this build. An entry that one build cannot apply is retried by a build with another name.
        build: String = Self::BUILD.to_owned();
        /// Apply panics on a command that contains these bytes. Only simulations and tests of quarantine set it.
        poison: Option<Bytes> = None;
        /// The timeouts of Raft and of the failure detector. Only experiments in the simulator change them.
        timeouts: crate::time::Timeouts = crate::time::Timeouts::DEFAULT;
    }
}
