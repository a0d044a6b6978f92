//! Parsing of the configuration, and its error messages.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use kauri::settings::{Key, Layer, LogFormat, ServerSettings, SettingsError, suggested_key};
use kauri_core::{
    config::{NodeConfig, PeerConfig},
    ids::NodeId,
    resources::Machine,
};
use slog::Level;

const FILE: &str = r#"
node = 2
data_dir = "/var/lib/kauri"

[[nodes]]
id = 1
address = "one:9192"

[[nodes]]
id = 2
address = "two:9192"

[[nodes]]
id = 3
address = "three:9192"
voter = false
"#;

fn settings(file: &str, variables: &[(&str, &str)], flags: &[(Key, &str)]) -> Result<ServerSettings, SettingsError> {
    let file = Layer::from_toml(Path::new("kauri.toml"), file)?;
    let variables = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    let environment = Layer::from_environment(variables);
    let flags = flags.iter().fold(Layer::default(), |layer, (key, value)| layer.with_flag(*key, Some((*value).into())));
    ServerSettings::new([file, environment, flags], Machine::REFERENCE, 7)
}

fn peer(node: i32, address: &str, voter: bool) -> PeerConfig {
    PeerConfig { node: NodeId(node), address: address.to_owned(), voter }
}

#[test]
fn a_short_file_and_its_defaults() {
    let peers = vec![peer(1, "one:9192", true), peer(2, "two:9192", true), peer(3, "three:9192", false)];
    let config = NodeConfig::new(NodeId(2), peers, "127.0.0.1:9092".parse().unwrap(), 7);
    let expected = ServerSettings {
        config: NodeConfig { directory: "/var/lib/kauri".to_owned(), ..config },
        data_directory: PathBuf::from("/var/lib/kauri"),
        listeners_key: Key::Listen,
        peer_listen: "two:9192".parse().unwrap(),
        metrics_listen: None,
        console: Default::default(),
        log_format: LogFormat::Human,
        log_level: Level::Info,
        security: None,
        insecure: false,
    };
    assert_eq!(settings(FILE, &[], &[]).unwrap(), expected);
}

#[test]
fn lists_and_unexpanded_values_are_refused() {
    let secured = [
        ("KAURI_CLUSTER_KEY", "/key"),
        ("KAURI_OAUTH_JWKS", "/jwks"),
        ("KAURI_OAUTH_ISSUER", "i"),
        ("KAURI_OAUTH_AUDIENCE", "a"),
    ];
    for (key, text, advice) in [
        (Key::DataDirectory, "/disk1;/disk2", "one data directory"),
        (Key::DataDirectory, "/disk1:/disk2", "one data directory"),
        (Key::DataDirectory, "/disk1 /disk2", "one data directory"),
        (Key::DataDirectory, "~/kauri", "~ is not expanded"),
        (Key::DataDirectory, "$HOME/kauri", "not expanded"),
        (Key::DataDirectory, "\"/data\"", "quotes"),
        (Key::DataDirectory, "/data\r", "spaces"),
        (Key::AuditLog, "/a,/b", "one file"),
        (Key::Advertised, "one,two:9092", "one HOST:PORT"),
        (Key::Advertised, "$(POD_NAME).kauri:9092", "not expanded"),
        (Key::Listen, "PLAINTEXT://:9092", "or use listeners"),
        (Key::Rack, "${ZONE}", "not expanded"),
        (Key::SuperUsers, "User:ann,User:bob", "put ; between"),
        (Key::OAuthAudience, "one,two", "one audience"),
    ] {
        let message = settings(FILE, &secured, &[(key, text)]).expect_err(text).to_string();
        assert!(message.starts_with(&key.flag()) && message.contains(advice), "{message}");
    }
    for flag in [(Key::DataDirectory, "/my data/a~b"), (Key::SuperUsers, "User:CN=a,O=b;User:host$")] {
        settings(FILE, &secured, &[flag]).expect(flag.1);
    }
}

#[test]
fn every_key_in_a_file_in_the_environment_and_as_a_flag() {
    // Each key with a value, as a flag and as TOML.
    let keys = [
        (Key::Node, "1", "1"),
        (Key::DataDirectory, "/data", "\"/data\""),
        (Key::Listen, "127.0.0.2:1", "\"127.0.0.2:1\""),
        (Key::PeerListen, "127.0.0.3:2", "\"127.0.0.3:2\""),
        (Key::Advertised, "kauri.example.com:3", "\"kauri.example.com:3\""),
        (Key::MetricsListen, "127.0.0.4:4", "\"127.0.0.4:4\""),
        (Key::ConsoleListen, "127.0.0.5:5", "\"127.0.0.5:5\""),
        (Key::ConsoleHosts, "a.example,b.example", "\"a.example,b.example\""),
        (Key::ConsoleRegistry, "http://a.example:8081", "\"http://a.example:8081\""),
        (Key::ConsoleConnect, "http://a.example:8083", "\"http://a.example:8083\""),
        (Key::ConsoleCa, "/nodes.pem", "\"/nodes.pem\""),
        (Key::Memory, "2GiB", "\"2GiB\""),
        (Key::MaxConnections, "99", "99"),
        (Key::FetchSessions, "98", "98"),
        (Key::QueuedMaxRequestBytes, "200000000", "200000000"),
        (Key::NetworkThreads, "5", "5"),
        (Key::IoThreads, "6", "6"),
        (Key::MaxConnectionsPerAddress, "100", "100"),
        (Key::Rack, "b", "\"b\""),
        (Key::Join, "a:1,b:2", "[\"a:1\", \"b:2\"]"),
        (Key::PeerAdvertised, "one:9192", "\"one:9192\""),
        (Key::Balance, "suggest", "\"suggest\""),
        (Key::ReplaceDownAfter, "60000", "60_000"),
        (Key::Capacity, "200", "200"),
        (Key::TrafficWindow, "60000", "60000"),
        (Key::TrafficFloor, "1000", "1000"),
        (Key::MoveBytesPerSecond, "1000000", "1_000_000"),
        (Key::NewestFeatureLevel, "1", "1"),
        (Key::AutoCreateTopics, "false", "false"),
        (Key::DefaultPartitions, "4", "4"),
        (Key::DefaultReplicationFactor, "2", "2"),
        (Key::WalFileBytes, "134217728", "134_217_728"),
        (Key::WalBudgetBytes, "1073741824", "1_073_741_824"),
        (Key::SegmentBytes, "2097152", "0x20_0000"),
        (Key::ScrubBytesPerSecond, "1048576", "0x10_0000"),
        (Key::GroupMaxSize, "9", "9"),
        (Key::GroupInitialRebalanceDelay, "0", "0"),
        (Key::GroupMinSessionTimeout, "100", "100"),
        (Key::GroupMaxSessionTimeout, "60000", "60_000"),
        (Key::OffsetsRetention, "1440", "1_440"),
        (Key::RetentionCheckInterval, "60000", "60_000"),
        (Key::ProducerIdExpiration, "3600000", "3_600_000"),
        (Key::TransactionMaxTimeout, "3600000", "3_600_000"),
        (Key::CompactionCheckInterval, "1000", "1_000"),
        (Key::ClusterKey, "/key", "\"/key\""),
        (Key::Security, "migrate", "\"migrate\""),
        (Key::Insecure, "true", "true"),
        (Key::AllowUnencrypted, "true", "true"),
        (Key::Certificate, "/a.pem", "\"/a.pem\""),
        (Key::CertificateKey, "/a.key", "\"/a.key\""),
        (Key::CertificateNames, "kauri.example.com", "\"kauri.example.com\""),
        (Key::ClientCa, "/ca.pem", "\"/ca.pem\""),
        (Key::ClientCertificate, "require", "\"require\""),
        (Key::PrincipalMappingRules, "RULE:CN=(.*)/$1/L", "\"RULE:CN=(.*)/$1/L\""),
        (Key::SuperUsers, "User:a;User:b", "\"User:a;User:b\""),
        (Key::AllowWithoutAcl, "true", "true"),
        (Key::ReauthenticateAfter, "60000", "60000"),
        (Key::OAuthJwks, "/jwks.json", "\"/jwks.json\""),
        (Key::OAuthIssuer, "issuer", "\"issuer\""),
        (Key::OAuthAudience, "kauri", "\"kauri\""),
        (Key::AuditLog, "/audit.log", "\"/audit.log\""),
        (Key::AuditAll, "true", "true"),
        (Key::LogFormat, "json", "\"json\""),
        (Key::LogLevel, "debug", "\"debug\""),
    ];
    let nodes = "1=one:9192,2=two:9192,3=three:9192/learner";
    let nodes_in_file = &FILE[FILE.find("[[nodes]]").unwrap()..];
    let file = keys.map(|(key, _, value)| format!("{} = {value}\n", key.name())).concat() + nodes_in_file;
    let mut variables: Vec<_> = keys.iter().map(|(key, value, _)| (key.variable(), (*value).to_owned())).collect();
    variables.push((Key::Nodes.variable(), nodes.to_owned()));
    let variables: Vec<_> = variables.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let mut flags: Vec<_> = keys.iter().map(|(key, value, _)| (*key, *value)).collect();
    flags.push((Key::Nodes, nodes));
    // Keys with a `NodeConfig` field share one code path. Each other key has its own, so it must be listed here.
    // The lists of listeners exclude `listen`, and have their own test.
    let lists = [Key::Listeners, Key::AdvertisedListeners, Key::ListenerProtocols];
    for key in Key::ALL.into_iter().filter(|key| !key.setting().has_field() && !lists.contains(key)) {
        assert!(flags.iter().any(|(given, _)| *given == key), "{key:?} is missing here");
    }

    let from_file = settings(&file, &[], &[]).unwrap();
    for (key, value, _) in keys.iter().filter(|(key, ..)| key.setting().has_field() && *key != Key::Memory) {
        assert_eq!(key.setting().value(&from_file.config).as_deref(), Some(*value), "{key:?}");
    }
    assert_eq!(from_file.config.segment_bytes, 2 << 20);
    assert_eq!(from_file.config.scrub_bytes_per_second, 1 << 20);
    assert_eq!(from_file.config.wal_budget_bytes, 1 << 30);
    assert_eq!(from_file.config.group_session_max, Duration::from_secs(60));
    assert_eq!(from_file.config.offsets_retention, Duration::from_secs(24 * 3600));
    assert_eq!(from_file.config.retention_check, Duration::from_secs(60));
    assert_eq!(from_file.config.producer_id_expiration, Duration::from_secs(3600));
    assert_eq!(from_file.config.rack.as_deref(), Some("b"));
    assert_eq!(from_file.config.advertised().to_string(), "kauri.example.com:3");
    assert!(!from_file.config.auto_create_topics);
    assert_eq!(settings("", &variables, &[]).unwrap(), from_file);
    assert_eq!(settings("", &[], &flags).unwrap(), from_file);
}

#[test]
fn listeners_are_written_as_in_kafka() {
    let key = ("KAURI_CLUSTER_KEY", "/key");
    let file = format!(
        "listeners = [\"inside://:9092\", \"OUTSIDE://[::]:9094\", \"PLAINTEXT://10.0.0.2:9095\"]\n\
         advertised_listeners = [\"OUTSIDE://two.example.com:443\", \"INSIDE://two:9092\"]\n\
         listener_security_protocol_map = [\"OUTSIDE:SASL_PLAINTEXT\"]\n{FILE}"
    );
    let from_file = settings(&file, &[key], &[]).unwrap();
    let listeners = from_file.config.listeners.iter();
    let listeners = listeners.map(|it| format!("{} {} {} {}", it.name, it.protocol(true), it.listen, it.advertised));
    let expected = [
        "INSIDE SASL_SSL 0.0.0.0:9092 two:9092",
        "OUTSIDE SASL_PLAINTEXT [::]:9094 two.example.com:443",
        "PLAINTEXT PLAINTEXT 10.0.0.2:9095 10.0.0.2:9095",
    ];
    assert_eq!(listeners.collect::<Vec<_>>(), expected);
    assert_eq!(from_file.security.as_ref().unwrap().certificates.names[..3], ["two", "two.example.com", "10.0.0.2"]);
    let variables = [
        key,
        ("KAURI_LISTENERS", "INSIDE://0.0.0.0:9092,OUTSIDE://[::]:9094, PLAINTEXT://10.0.0.2:9095"),
        ("KAURI_ADVERTISED_LISTENERS", "INSIDE://two:9092,OUTSIDE://two.example.com:443"),
        ("KAURI_LISTENER_SECURITY_PROTOCOL_MAP", "outside:sasl_plaintext"),
    ];
    assert_eq!(settings(FILE, &variables, &[]).unwrap(), from_file);
}

#[test]
fn invalid_listeners_have_specific_errors() {
    let many = (1..=17).map(|port| format!("L{port}://h:{port}")).collect::<Vec<_>>().join(",");
    let long = format!("A://{}:1", "h".repeat(256));
    for (listeners, other, reason) in [
        ("h:1", None, "must be NAME://HOST:PORT"),
        ("A://h:1,a://h:2", None, "two listeners have the name A"),
        ("A://h:1,B://h:1", None, "are the same port"),
        ("A://:1", None, "give A another address in advertised_listeners"),
        (many.as_str(), None, "1 to 16 listeners"),
        (long.as_str(), None, "at most 255 bytes"),
        ("SASL_SSL://h:1", None, "needs cluster_key"),
        ("PLAINTEXT://h:1,SASL_SSL://h:2", Some((Key::ClusterKey, "/key")), "must be SASL_SSL"),
        ("A://h:1", Some((Key::Listen, "h:2")), "--listen: listen: it is for a node without listeners"),
        ("A://h:1", Some((Key::Advertised, "h:2")), "use advertised_listeners"),
        ("A://h:1", Some((Key::AdvertisedListeners, "B://h:2")), "listeners has no B"),
        ("A://h:1", Some((Key::AdvertisedListeners, "A://h:2,A://h:3")), "names A twice"),
        ("A://h:1", Some((Key::ListenerProtocols, "A:TLS")), "must be NAME:PROTOCOL"),
    ] {
        let flags: Vec<_> = [(Key::Listeners, listeners)].into_iter().chain(other).collect();
        let message = settings(FILE, &[], &flags).expect_err(reason).to_string();
        assert!(message.contains(reason), "{message}");
    }
    let empty = settings(&format!("listeners = []{FILE}"), &[], &[]).unwrap();
    assert_eq!(empty, settings(FILE, &[], &[]).unwrap());
}

#[test]
fn foreign_variables_are_ignored_and_misspelt_ones_are_recognised() {
    for (name, suggestion) in [
        ("KAURI_VERSION", None),
        ("KAURI_BOOTSTRAP", None),
        ("KAURI_PROFILE", None),
        ("KAURI_SDK_RACK", None),
        ("KAURI_PORT", None),
        ("KAURI_SERVICE_HOST", None),
        ("KAURI_PORT_9092_TCP_ADDR", None),
        ("KAURI_", None),
        ("KAURI_LISTENER", Some(Key::Listeners)),
        ("KAURI_CLUSTERKEY", Some(Key::ClusterKey)),
        ("KAURI_NUM_PARTITIONS", Some(Key::DefaultPartitions)),
    ] {
        assert_eq!(settings(FILE, &[(name, "x")], &[]).unwrap(), settings(FILE, &[], &[]).unwrap(), "{name}");
        assert_eq!(suggested_key(name), suggestion, "{name}");
    }
    assert_eq!(suggested_key("KAURI_LISTEN"), None);
}

#[test]
fn documented_defaults_are_the_defaults_of_the_driver() {
    let secured = [("KAURI_CLUSTER_KEY", "/key"), ("KAURI_AUDIT_LOG", "/audit")];
    let unset = settings(FILE, &secured, &[]).unwrap();
    for key in Key::ALL.into_iter().filter(|key| !key.setting().has_field()) {
        if let Some(default) = key.setting().default_value() {
            assert_eq!(settings(FILE, &secured, &[(key, &default)]).unwrap(), unset, "{key:?}");
        }
    }
}

#[test]
fn a_node_that_joins_derives_its_peer_address() {
    let peer_addresses = |flags: &[(Key, &str)]| {
        let settings = settings("node = 4\ndata_dir = \"d\"\njoin = [\"one:9192\"]", &[], flags).unwrap();
        let [own] = &settings.config.peers[..] else { panic!("a joining node is its own only peer") };
        assert_eq!((own.node, own.voter), (NodeId(4), false));
        format!("{} {}", settings.peer_listen, own.address)
    };
    assert_eq!(peer_addresses(&[]), "127.0.0.1:9192 127.0.0.1:9192");
    assert_eq!(peer_addresses(&[(Key::Listen, "0.0.0.0:9095"), (Key::Advertised, "four:1")]), "0.0.0.0:9195 four:9195");
    assert_eq!(peer_addresses(&[(Key::PeerAdvertised, "inner:7")]), "inner:7 inner:7");
    assert_eq!(
        peer_addresses(&[(Key::PeerAdvertised, "outer:7"), (Key::PeerListen, "0.0.0.0:8")]),
        "0.0.0.0:8 outer:7"
    );
}

/// Every build must derive the same node id, or a node that loses its disk would restart under another id.
#[test]
fn an_automatic_id_is_listed_or_derived_from_the_peer_address() {
    let empty = tempfile::tempdir().unwrap();
    let file = FILE.replace("node = 2", "node = \"auto\"").replace("/var/lib/kauri", empty.path().to_str().unwrap());
    let id = |flags: &[(Key, &str)]| settings(&file, &[], flags).map(|settings| settings.config.node.0);
    assert_eq!(id(&[(Key::Listen, "three:9092")]).unwrap(), 3);
    let join = (Key::Join, "one:9192");
    assert_eq!(id(&[(Key::Listen, "four:9092"), join]).unwrap(), 678_925);
    assert_eq!(
        id(&[(Key::Listen, "0.0.0.0:1"), (Key::Advertised, "a:1"), (Key::PeerAdvertised, "four:9192"), join]).unwrap(),
        678_925
    );
    assert_eq!(id(&[(Key::Listen, "five:9092"), join]).unwrap(), 648_334);
    assert_eq!(
        id(&[(Key::Listen, "four:9092")]).unwrap_err().to_string(),
        "node = \"auto\": [[nodes]] does not list this node's peer address four:9192; add it there, or set join"
    );
}

#[test]
fn flags_override_the_environment_which_overrides_the_file() {
    let file = format!("rack = \"file\"\nlisten = \"127.0.0.1:1\"\nlog_level = \"error\"\n{FILE}");
    let variables = [("KAURI_RACK", "environment"), ("KAURI_LISTEN", "127.0.0.1:2"), ("HOME", "/root")];
    let settings = settings(&file, &variables, &[(Key::Rack, "flag"), (Key::Nodes, "2=alone:1")]).unwrap();
    assert_eq!(settings.config.rack.as_deref(), Some("flag"));
    assert_eq!(settings.config.listeners[0].listen.port, 2);
    assert_eq!(settings.log_level, Level::Error);
    assert_eq!(settings.config.peers, [peer(2, "alone:1", true)], "a list is replaced as a whole");
    assert_eq!(settings.config.replication_factor(), 1, "a single node has a replication factor of 1");
}

#[test]
fn each_error_is_one_sentence_that_names_its_origin() {
    let check = |file: &str, variables: &[(&str, &str)], flags: &[(Key, &str)], sentence: &str| {
        assert_eq!(settings(file, variables, flags).unwrap_err().to_string(), sentence);
    };
    let in_file = |line: &str, sentence: &str| check(&format!("{line}{FILE}"), &[], &[], sentence);

    in_file("lisen = 1", "kauri.toml line 1: there is no key \"lisen\"; did you mean listen?");
    in_file("\n\nretention = 1", "kauri.toml line 3: there is no key \"retention\"");
    in_file("rack = 1", "kauri.toml line 1: rack must be a text, not integer");
    in_file("auto_create_topics = \"yes\"", "kauri.toml line 1: auto_create_topics must be true or false, not string");
    in_file("listen = \"9092\"", "kauri.toml line 1: listen must be HOST:PORT, and \"9092\" is not");
    in_file(
        "log_level = \"loud\"",
        "kauri.toml line 1: log_level must be error, warning, info or debug, and \"loud\" is not",
    );
    // The TOML parser supplies the text after the location.
    for (line, origin) in [("node = 1", "kauri.toml line 2: "), ("rack = ", "kauri.toml line 1: ")] {
        let sentence = settings(&format!("{line}{FILE}"), &[], &[]).unwrap_err().to_string();
        assert!(sentence.starts_with(origin) && sentence.lines().count() == 1, "{sentence}");
    }
    let with_node = |keys: &str, sentence: &str| check(&format!("{FILE}[[nodes]]\n{keys}"), &[], &[], sentence);
    with_node("id = 9", "kauri.toml line 17: a node needs address");
    with_node("id = 9\nadress = \"x:1\"", "kauri.toml line 19: there is no key \"adress\"; did you mean address?");
    with_node(
        "id = 9\nrack = \"b\"",
        "kauri.toml line 19: rack is not a [[nodes]] key: put it above the first [[nodes]]",
    );
    with_node(
        "id = 9\naddress = \"x\"",
        "kauri.toml line 17: nodes must be ID=HOST:PORT or ID=HOST:PORT/learner, and \"9=x\" is not",
    );
    with_node("id = 2\naddress = \"x:1\"", "node 2 is configured twice");

    check(FILE, &[("KAURI_LISTEN", "x")], &[], "KAURI_LISTEN: listen must be HOST:PORT, and \"x\" is not");
    check(
        FILE,
        &[],
        &[(Key::DefaultPartitions, "-1e9")],
        "--default-partitions: default_partitions must be a whole number from 1 to 10000, and \"-1e9\" is not",
    );
    check(
        FILE,
        &[],
        &[(Key::DefaultPartitions, "0")],
        "--default-partitions: default_partitions must be a whole number from 1 to 10000, and \"0\" is not",
    );
    check(FILE, &[], &[(Key::Node, "7")], "the list of nodes does not name this node, 7");
    check(
        FILE,
        &[],
        &[(Key::Listen, "0.0.0.0:9092")],
        "advertised is missing: clients cannot connect to 0.0.0.0:9092, so they must be told another address, \
         with advertised in the configuration file, KAURI_ADVERTISED, or --advertised",
    );
    let advertised = |endpoint, sentence: &str| check(FILE, &[], &[(Key::Advertised, endpoint)], sentence);
    advertised("foo:0", "--advertised: clients cannot connect to foo:0, so they cannot be told that address");
    advertised("0.0.0.0:5", "--advertised: clients cannot connect to 0.0.0.0:5, so they cannot be told that address");
    check(
        FILE,
        &[],
        &[(Key::Listen, "127.0.0.1:0")],
        "advertised is missing: clients cannot connect to 127.0.0.1:0, so they must be told another address, \
         with advertised in the configuration file, KAURI_ADVERTISED, or --advertised",
    );
    let nodes = |nodes, sentence: &str| check(FILE, &[], &[(Key::Nodes, nodes)], sentence);
    nodes("1=one:9192,2=two:0", "--nodes: node 2 cannot be reached at two:0: port 0 is not valid");
    nodes("1=one:9192,2=two:9192,3=one:9192", "--nodes: nodes 1 and 3 cannot both be at one:9192");
    with_node("id = 9\naddress = \"one:9192\"", "kauri.toml line 17: nodes 1 and 9 cannot both be at one:9192");

    check(
        FILE,
        &[],
        &[(Key::Listen, "two:9192")],
        "listen two:9192 and peer_listen two:9192 are the same port: give each a port of its own",
    );
    check(
        FILE,
        &[],
        &[(Key::MetricsListen, "0.0.0.0:9092")],
        "listen 127.0.0.1:9092 and metrics_listen 0.0.0.0:9092 are the same port: give each a port of its own",
    );

    check("", &[], &[], "node is missing: set it in the configuration file, with KAURI_NODE, or with --node");
    check(
        "node = 1",
        &[],
        &[],
        "nodes is missing: set it in the configuration file, with KAURI_NODES, or with --nodes; a node for a cluster \
         that exists needs --join instead",
    );

    let error = Layer::from_file(Path::new("/nowhere/kauri.toml")).unwrap_err();
    assert_eq!(
        error.to_string(),
        "--config: /nowhere/kauri.toml cannot be read: No such file or directory (os error 2)"
    );
}

#[test]
fn limits_derive_from_the_memory_unless_they_are_set() {
    let resources = |flags: &[(Key, &str)]| settings(FILE, &[], flags).map(|settings| settings.config.resources);
    for memory in ["2GiB", "2Gi", "2048 mib", "2147483648", "2.0GiB"] {
        let derived = resources(&[(Key::Memory, memory)]).unwrap();
        assert_eq!((derived.connections, derived.request_bytes), (32_768, 256 << 20), "{memory}");
    }
    for memory in ["4", "100MB", "-1G", "GiB", "4GiBB", "1e30", "50%"] {
        let error = resources(&[(Key::Memory, memory)]).unwrap_err().to_string();
        assert!(error.contains("at least 256MiB"), "{error}");
    }
    let connections = |count| resources(&[(Key::Memory, "2GiB"), (Key::MaxConnections, count)]).unwrap().connections;
    assert_eq!(connections("7"), 7);
    assert!(connections("2147483647") < Machine::REFERENCE.open_files, "descriptors are left for files");
}

fn nodes_of(more: &str) -> Result<Vec<ServerSettings>, SettingsError> {
    let text = format!("node = 1\nlisten = \"one:9092\"\n{more}\n[[nodes]]\nid = 1\naddress = \"one:9192\"\n");
    let layer = Layer::from_toml(Path::new("kauri.toml"), &text)?;
    ServerSettings::of_directories([layer], |_| Machine::REFERENCE, "machine", 7)
}

#[test]
fn each_data_directory_gets_a_node_with_its_own_ports_and_share_of_memory() {
    let nodes = nodes_of("data_dir = ['/a', '/b', '/c']\nmemory = '3GiB'\nmetrics_listen = 'one:9644'").unwrap();
    let ports = |node: &ServerSettings| {
        [node.config.advertised(), &node.peer_listen, node.metrics_listen.as_ref().unwrap()].map(|it| it.port)
    };
    assert_eq!(Vec::from_iter(nodes.iter().map(ports)), [[9092, 9192, 9644], [9102, 9202, 9654], [9112, 9212, 9664]]);
    for node in &nodes {
        assert_eq!(node.config.host.as_deref(), Some("machine"));
        assert_eq!(node.config.resources.machine.memory_bytes, 1 << 30);
    }
    assert_eq!(nodes[2].config.join, ["one:9192"]);
    assert_eq!(nodes_of("data_dir = '/a,/b'").unwrap()[1].config.node, nodes[1].config.node);
    assert_eq!(nodes_of("data_dir = '/a'").unwrap()[0].config.host, None);
}

#[test]
fn nodes_of_one_server_that_would_collide_are_refused() {
    for (more, expected) in [
        ("data_dir = ['/a', '/a/']", "overlap"),
        ("data_dir = ['/a', '/a/b']", "overlap"),
        ("data_dir = ['/a', '/b']\nmetrics_listen = 'one:9102'", "both need port 9102"),
        ("data_dir = ['/a', '/b']\nmetrics_listen = 'one:65530'", "port 65540 does not exist"),
        ("data_dir = ['/a', '/b']\nmemory = '300MiB'", "at least 512MiB"),
        ("data_dir = ['/a', '/b']\n[[nodes]]\nid = 2\naddress = 'one:9202'\nvoter = false", "gives to node 2"),
        ("data_dir = []", "data_dir is missing"),
    ] {
        let message = nodes_of(more).expect_err(more).to_string();
        assert!(message.contains(expected), "{message}");
    }
}
