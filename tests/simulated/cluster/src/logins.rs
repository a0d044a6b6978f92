//! Tests of client authentication and session expiry.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use kauri_protocol::{
    acl::{Operation, Resource},
    error::ErrorCode,
    messages::{
        AlterUserScramCredentialsRequest, ApiVersionsRequest, FetchRequest, MetadataRequest, SaslAuthenticateRequest,
        SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
        alter_user_scram_credentials::{ScramCredentialDeletion, ScramCredentialUpsertion},
    },
    sasl::{
        self, Mechanism, Secret,
        scram::{self, Hash},
    },
};

use super::{
    access::allow,
    client::{TOPIC, batch, fetch_request, only_data, values_of},
    world::World,
};
use kauri_core::{
    config::NodeConfig,
    ids::{ConnectionId, GroupId, NodeId},
    limits::{LOGIN_BYTES_MAX, LOGIN_TIMEOUT},
    security::{ADMIN, Claims, Mode, OAuthConfig, Proof, SecurityConfig, Transport, Verified, admin_password},
    time::Wall,
};

pub(super) const NODE: NodeId = NodeId(1);
const SESSION: Duration = SecurityConfig::SESSION_LIFETIME_MIN;
pub(super) const SCRAM: Mechanism = Mechanism::Scram(Hash::Sha256);
const WITH_PASSWORD: [Mechanism; 3] = [SCRAM, Mechanism::Scram(Hash::Sha512), Mechanism::Plain];

/// A fake credential check. A token counts as signed if it has the form `subject.issuer.audience.valid_from.expires`.
pub(super) fn verify(proof: Proof) -> Verified {
    match proof {
        Proof::Password { hash, password, salt, iterations } => {
            Verified::SaltedPassword(hash.salt_password(&password, &salt, iterations))
        }
        Proof::Token(token) => {
            let fields: Vec<&str> = str::from_utf8(token.expose()).unwrap().split('.').collect();
            let [subject, issuer, audience, from, expires] = fields[..] else { return Verified::Token(Err("forged")) };
            Verified::Token(Ok(Claims {
                subject: subject.to_owned(),
                issuer: issuer.to_owned(),
                audiences: vec![audience.to_owned()],
                valid_from: Wall(from.parse().unwrap()),
                expires: Wall(expires.parse().unwrap()),
            }))
        }
    }
}

pub(super) fn secure(config: &mut NodeConfig) {
    config.coordinator_partitions = 1;
    config.security = Some(SecurityConfig {
        session_lifetime: SESSION,
        oauth: Some(OAuthConfig { issuer: "issuer".to_owned(), audience: "kauri".to_owned() }),
        ..SecurityConfig::new(Mode::On, vec![Secret::new("new key"), Secret::new("old key")])
    });
}

pub(super) fn migrating(config: &mut NodeConfig) {
    secure(config);
    config.security.as_mut().unwrap().mode = Mode::Migrate;
}

pub(super) fn password_request(user: &str, password: &str) -> AlterUserScramCredentialsRequest {
    let upsertions = Hash::ALL.map(|hash| ScramCredentialUpsertion {
        name: user.into(),
        mechanism: hash as i8,
        iterations: 4096,
        salt: Bytes::from_static(b"abcdefghijklmnopqrstuvwxy"),
        salted_password: Bytes::copy_from_slice(
            hash.salt_password(&Secret::new(password), b"abcdefghijklmnopqrstuvwxy", 4096).expose(),
        ),
    });
    AlterUserScramCredentialsRequest { upsertions: upsertions.into(), deletions: Vec::new() }
}

impl World {
    /// Creates a cluster whose connections authenticate as the administrator by default.
    pub(super) fn secured(nodes: i32, change_config: fn(&mut NodeConfig)) -> Self {
        let mut world = Self::formed_with(nodes, change_config);
        world.transport = Transport::Tls { user: Some(ADMIN.to_owned()) };
        world
    }

    pub(super) fn connect_by(&mut self, node: NodeId, transport: Transport) -> ConnectionId {
        let usual = std::mem::replace(&mut self.transport, transport);
        let connection = self.connect(node);
        self.transport = usual;
        connection
    }

    /// Connects with a client certificate for `user`.
    pub(super) fn connect_as(&mut self, node: NodeId, user: &str) -> ConnectionId {
        self.connect_by(node, Transport::Tls { user: Some(user.to_owned()) })
    }

    pub(super) fn connect_unauthenticated(&mut self, node: NodeId) -> ConnectionId {
        self.connect_by(node, Transport::Tls { user: None })
    }

    fn alter_users(&mut self, request: &AlterUserScramCredentialsRequest) -> ErrorCode {
        let connection = self.connect(NODE);
        self.call(connection, request, 0).results[0].error_code
    }

    pub(super) fn add_user(&mut self, user: &str, password: &str) {
        assert_eq!(self.alter_users(&password_request(user, password)), ErrorCode::None);
    }

    pub(super) fn remove_user(&mut self, user: &str) -> ErrorCode {
        let deletions = Hash::ALL.map(|hash| ScramCredentialDeletion { name: user.into(), mechanism: hash as i8 });
        self.alter_users(&AlterUserScramCredentialsRequest { deletions: deletions.into(), upsertions: Vec::new() })
    }

    /// Unlike `call`, allows the node to close the connection after its response.
    pub(super) fn handshake(&mut self, connection: ConnectionId, mechanism: &str) -> SaslHandshakeResponse {
        self.send(connection, &SaslHandshakeRequest { mechanism: mechanism.into() }, 1);
        self.run_until("there is a response", |world| world.has_response(connection));
        self.response::<SaslHandshakeRequest>(connection).unwrap()
    }

    fn authenticate(&mut self, connection: ConnectionId, message: impl Into<Bytes>) -> SaslAuthenticateResponse {
        self.send(connection, &SaslAuthenticateRequest { auth_bytes: message.into() }, 2);
        self.run_until("there is a response", |world| world.has_response(connection));
        self.response::<SaslAuthenticateRequest>(connection).unwrap()
    }

    /// Runs the SASL exchange and returns its last response. For OAUTHBEARER, `password` is the token.
    pub(super) fn log_in(
        &mut self,
        connection: ConnectionId,
        mechanism: Mechanism,
        user: &str,
        password: impl Into<Vec<u8>>,
    ) -> SaslAuthenticateResponse {
        let password = Secret::new(password);
        assert_eq!(self.handshake(connection, mechanism.name()).error_code, ErrorCode::None);
        match mechanism {
            Mechanism::Plain => self.authenticate(connection, sasl::plain_message(user, &password)),
            Mechanism::OAuthBearer => match self.authenticate(connection, sasl::bearer_message(&password)) {
                accepted if accepted.auth_bytes.is_empty() => accepted,
                _ => self.authenticate(connection, "\x01"),
            },
            Mechanism::Scram(hash) => {
                let (client, first) = scram::Client::start(hash, user, "nonce");
                let challenge = self.authenticate(connection, first).auth_bytes;
                let (last, expected) =
                    client.prove(&challenge, |salt, count| hash.salt_password(&password, salt, count)).unwrap();
                let response = self.authenticate(connection, last);
                assert!(response.error_code.is_error() || response.auth_bytes == expected.expose());
                response
            }
        }
    }

    pub(super) fn can_log_in(
        &mut self,
        node: NodeId,
        mechanism: Mechanism,
        user: &str,
        password: impl Into<Vec<u8>>,
    ) -> bool {
        let connection = self.connect_unauthenticated(node);
        let is_accepted = self.log_in(connection, mechanism, user, password).error_code == ErrorCode::None;
        assert_eq!(self.is_served(connection), is_accepted);
        is_accepted
    }

    /// Sends a Metadata request. Returns true if the node responds, and false if it closes the connection.
    pub(super) fn is_served(&mut self, connection: ConnectionId) -> bool {
        if !self.clients[&connection].closed {
            self.send(connection, &MetadataRequest { topics: Some(Vec::new()), ..Default::default() }, 12);
        }
        self.run_until("the node reacts", |world| world.has_response(connection) || world.clients[&connection].closed);
        self.response::<MetadataRequest>(connection).is_some()
    }
}

#[test]
fn only_the_right_password_logs_in_with_each_mechanism_on_each_node() {
    let mut world = World::secured(3, secure);
    world.add_user("a,b=c", "secret");
    for (node, mechanism) in (1..=3).map(NodeId).zip(WITH_PASSWORD) {
        assert!(world.can_log_in(node, mechanism, "a,b=c", "secret"));
        assert!(!world.can_log_in(node, mechanism, "a,b=c", "wrong"), "a cached login admits no wrong password");
        for key in ["new key", "old key", "other key"] {
            let password = admin_password(&Secret::new(key));
            assert_eq!(world.can_log_in(node, mechanism, ADMIN, password.expose()), key != "other key");
        }
    }
    world.add_user("a,b=c", "changed");
    assert!(!world.can_log_in(NodeId(3), Mechanism::Plain, "a,b=c", "secret"));
    assert!(world.can_log_in(NodeId(3), Mechanism::Plain, "a,b=c", "changed"));
}

#[test]
fn unauthenticated_client_gets_only_api_versions_for_ten_seconds() {
    let mut world = World::secured(1, secure);
    let (probing, silent, early) =
        (world.connect_unauthenticated(NODE), world.connect_unauthenticated(NODE), world.connect_unauthenticated(NODE));
    assert_eq!(world.call(probing, &ApiVersionsRequest::default(), 0).error_code, ErrorCode::None);
    assert!(!world.is_served(probing));
    assert_eq!(world.authenticate(early, "no handshake").error_code, ErrorCode::IllegalSaslState);
    assert!(world.clients[&early].closed);

    let greedy = world.connect_unauthenticated(NODE);
    (0..1000).for_each(|_| world.send(greedy, &ApiVersionsRequest::default(), 0));
    world.settle();
    assert!(world.clients[&greedy].closed && world.clients[&greedy].received.len() < 2000);

    // A request pipelined after a failing login must not be served.
    let impatient = world.connect_unauthenticated(NODE);
    world.handshake(impatient, "PLAIN");
    world.send(impatient, &SaslAuthenticateRequest { auth_bytes: Bytes::from_static(b"\0a\0b") }, 2);
    world.send(impatient, &MetadataRequest::default(), 12);
    world.run_until("it is closed", |world| world.clients[&impatient].closed);
    assert!(world.response::<SaslAuthenticateRequest>(impatient).is_some() && !world.has_response(impatient));

    assert!(world.run_until("it is closed", |world| world.clients[&silent].closed) <= LOGIN_TIMEOUT);
    world.assert_nothing_waits();
}

#[test]
fn authentication_cannot_be_downgraded_to_plaintext() {
    let mut world = World::secured(1, secure);
    let (plaintext, unknown) = (world.connect_by(NODE, Transport::Plaintext), world.connect_unauthenticated(NODE));
    world.send(plaintext, &SaslHandshakeRequest { mechanism: SCRAM.name().into() }, 1);
    let refused = world.handshake(unknown, "GSSAPI");
    assert_eq!((refused.error_code, refused.mechanisms.len()), (ErrorCode::UnsupportedSaslMechanism, 4));
    assert!(world.clients[&unknown].closed && world.clients[&plaintext].closed && !world.has_response(plaintext));

    let mut world = World::secured(1, migrating);
    let plaintext = world.connect_by(NODE, Transport::Plaintext);
    assert_eq!(world.handshake(plaintext, "PLAIN").mechanisms, ["SCRAM-SHA-256", "SCRAM-SHA-512"]);
    let administrator = world.connect_by(NODE, Transport::Plaintext);
    world.log_in(administrator, SCRAM, ADMIN, admin_password(&Secret::new("new key")).expose());
    let response = world.call(administrator, &password_request("bob", "secret"), 0);
    assert_eq!(response.results[0].error_code, ErrorCode::UnacceptableCredential);
}

#[test]
fn failed_login_does_not_reveal_whether_the_user_exists() {
    let mut world = World::secured(3, secure);
    world.add_user("bob", "secret");
    for mechanism in WITH_PASSWORD {
        let [known, unknown] = ["bob", "eve"].map(|user| {
            let (connection, start) = (world.connect_unauthenticated(NODE), world.now);
            (world.log_in(connection, mechanism, user, "wrong"), world.now.since(start))
        });
        assert_eq!(known, unknown);
        assert_eq!((known.0.error_code, known.1), (ErrorCode::SaslAuthenticationFailed, Duration::from_millis(100)));
    }
    let mut salt = |node, user| {
        let connection = world.connect_unauthenticated(NodeId(node));
        world.handshake(connection, SCRAM.name());
        let challenge = world.authenticate(connection, scram::Client::start(Hash::Sha256, user, "nonce").1).auth_bytes;
        str::from_utf8(&challenge).unwrap().split_once(",s=").unwrap().1.to_owned()
    };
    assert_eq!(salt(1, "eve"), salt(2, "eve"), "an unknown user's salt is the same on all nodes");
    assert_ne!(salt(1, "eve"), salt(1, "mallory"));
    assert_eq!(salt(1, "eve").len(), salt(1, "bob").len());
}

#[test]
fn unknown_users_show_every_form_of_salt_and_iterations_that_real_ones_have() {
    let mut world = World::secured(1, secure);
    // Returns the base64 salt length and the iteration count of the SCRAM challenge.
    let shown = |world: &mut World, user: &str| {
        let connection = world.connect_unauthenticated(NODE);
        world.handshake(connection, SCRAM.name());
        let challenge = world.authenticate(connection, scram::Client::start(Hash::Sha256, user, "nonce").1).auth_bytes;
        world.close(connection);
        let (salt, iterations) =
            str::from_utf8(&challenge).unwrap().split_once(",s=").unwrap().1.split_once(",i=").unwrap();
        (salt.len(), iterations.to_owned())
    };
    let mut real = BTreeSet::new();
    for (user, iterations, salt) in [("bob", 8192, vec![0xfe; 64]), ("carol", 5000, vec![0x01; 24])] {
        let mut request = password_request(user, "secret");
        for upsertion in &mut request.upsertions {
            (upsertion.iterations, upsertion.salt) = (iterations, salt.clone().into());
        }
        assert_eq!(world.alter_users(&request), ErrorCode::None);
        real.insert(shown(&mut world, user));
        let unknown: BTreeSet<_> = (0..20).map(|number| shown(&mut world, &format!("eve-{number}"))).collect();
        assert_eq!(unknown, real);
    }
}

#[test]
fn replayed_login_fails_even_after_a_restart() {
    let mut world = World::secured(1, secure);
    world.add_user("bob", "secret");
    let (client, first) = scram::Client::start(Hash::Sha256, "bob", "nonce");
    let mut recorded = None;
    for (restarts, expected) in [
        (true, ErrorCode::None),
        (false, ErrorCode::SaslAuthenticationFailed),
        (true, ErrorCode::SaslAuthenticationFailed),
    ] {
        if restarts {
            world.kill(NODE);
            world.start(NODE);
            world.run_until_formed();
        }
        let connection = world.connect_unauthenticated(NODE);
        world.handshake(connection, SCRAM.name());
        let challenge = world.authenticate(connection, first.clone()).auth_bytes;
        let salted = |salt: &[u8], count| Hash::Sha256.salt_password(&Secret::new("secret"), salt, count);
        let last = recorded.get_or_insert_with(|| client.prove(&challenge, salted).unwrap().0).clone();
        assert_eq!(world.authenticate(connection, last).error_code, expected);
    }
}

#[test]
fn a_session_ends_at_its_first_late_request_unless_the_same_user_logs_in_again() {
    let mut world = World::secured(1, secure);
    world.add_user("bob", "secret");
    world.add_user("eve", "secret");
    let connections = [(); 6].map(|()| world.connect_unauthenticated(NODE));
    for connection in connections {
        assert_eq!(world.log_in(connection, SCRAM, "bob", "secret").session_lifetime_ms, 60_000);
    }
    let [late, renewed, other_user, other_mechanism, lingering, long] = connections;
    assert_eq!(world.authenticate(late, "again").error_code, ErrorCode::IllegalSaslState);
    world.run_for(SESSION - Duration::from_secs(1));
    assert!(world.is_served(late));
    world.run_for(Duration::from_secs(2));
    assert!(!world.clients[&late].closed && !world.is_served(late));
    assert_eq!(world.log_in(renewed, SCRAM, "bob", "secret").error_code, ErrorCode::None);
    assert!(world.is_served(renewed));
    world.authenticate(lingering, "no handshake");
    assert!(world.clients[&lingering].closed);
    world.handshake(long, SCRAM.name());
    let (_, first) = scram::Client::start(Hash::Sha256, "bob", &"n".repeat(LOGIN_BYTES_MAX));
    assert_eq!(world.authenticate(long, first).error_code, ErrorCode::SaslAuthenticationFailed);
    for (connection, mechanism, user) in [(other_user, SCRAM, "eve"), (other_mechanism, Mechanism::Plain, "bob")] {
        assert_eq!(world.log_in(connection, mechanism, user, "secret").error_code, ErrorCode::SaslAuthenticationFailed);
        assert!(!world.is_served(connection));
    }
}

#[test]
fn the_connections_of_a_removed_user_are_closed_on_all_nodes_when_the_command_returns() {
    let mut world = World::secured(3, secure);
    world.add_user("bob", "secret");
    let connections = [1, 2, 3].map(|node| world.connect_unauthenticated(NodeId(node)));
    for (connection, mechanism) in connections.into_iter().zip(WITH_PASSWORD) {
        assert_eq!(world.log_in(connection, mechanism, "bob", "secret").error_code, ErrorCode::None);
    }
    world.add_user("eve", "secret");
    assert!(connections.into_iter().all(|connection| world.is_served(connection)));
    assert_eq!(world.remove_user("bob"), ErrorCode::None);
    assert!(connections.iter().all(|connection| world.clients[connection].closed));
    assert!(!world.can_log_in(NodeId(3), Mechanism::Plain, "bob", "secret"));
    assert_eq!(world.remove_user("bob"), ErrorCode::ResourceNotFound);
    for name in [ADMIN, "ANONYMOUS", "*", ""] {
        assert_eq!(world.alter_users(&password_request(name, "secret")), ErrorCode::UnacceptableCredential);
    }
}

#[test]
fn a_repeated_removal_waits_for_a_node_that_lags() {
    let mut world = World::secured(3, secure);
    world.add_user("bob", "secret");
    let lagging = if world.run_until_led(GroupId::METADATA) == NodeId(3) { NodeId(2) } else { NodeId(3) };
    world.nodes.get_mut(&lagging).unwrap().disk_stalled = true;
    assert_eq!([(); 2].map(|()| world.remove_user("bob")), [ErrorCode::RequestTimedOut; 2]);
    world.nodes.get_mut(&lagging).unwrap().disk_stalled = false;
    assert_eq!(world.remove_user("bob"), ErrorCode::ResourceNotFound);
    assert!(!world.can_log_in(lagging, SCRAM, "bob", "secret"));
}

#[test]
fn users_log_in_while_the_metadata_group_has_no_leader() {
    let mut world = World::secured(3, secure);
    world.add_user("bob", "secret");
    world.kill(NodeId(2));
    world.kill(NodeId(3));
    world.run_until("nobody leads", |world| world.leader(GroupId::METADATA).is_none());
    for mechanism in WITH_PASSWORD {
        let connection = world.connect_unauthenticated(NODE);
        assert_eq!(world.log_in(connection, mechanism, "bob", "secret").error_code, ErrorCode::None);
    }
}

#[test]
fn a_token_needs_every_claim_and_its_session_ends_with_it() {
    let mut world = World::secured(1, secure);
    let now = world.clocks().wall.0;
    let token = |claims: &str, from: i64, expires: i64| format!("{claims}.{}.{}", now + from, now + expires);
    let connection = world.connect_unauthenticated(NODE);
    let accepted = world.log_in(connection, Mechanism::OAuthBearer, "", token("bob.issuer.kauri", 0, 20_000));
    assert_eq!((accepted.error_code, accepted.session_lifetime_ms), (ErrorCode::None, 20_000));
    for refused in [
        "forged".to_owned(),
        token("bob.other.kauri", 0, 20_000),
        token("bob.issuer.other", 0, 20_000),
        token("bob.issuer.kauri", -90_000, -31_000),
        token("bob.issuer.kauri", 40_000, 90_000),
        token("kauri-admin.issuer.kauri", 0, 20_000),
    ] {
        assert!(!world.can_log_in(NODE, Mechanism::OAuthBearer, "", refused.clone()), "{refused}");
    }
    assert!(world.is_served(connection));
    world.run_for(Duration::from_secs(20));
    assert!(!world.is_served(connection));
}

#[test]
fn unauthenticated_connections_evict_only_each_other() {
    let mut world = World::secured(1, |config| {
        secure(config);
        config.limit_connections(500);
    });
    world.add_user("bob", "secret");
    let user = world.connect_as(NODE, "bob");
    world.transport = Transport::Tls { user: None };
    for address in 0..600u32 {
        world.connect_from(NODE, core::net::Ipv4Addr::from(address).into());
    }
    assert!(world.can_log_in(NODE, SCRAM, "bob", "secret"));
    assert!(world.is_served(user));
}

#[test]
fn a_fetch_that_waits_gets_no_records_from_after_its_token_expired() {
    let mut world = World::secured(1, secure);
    world.create_topic(1);
    world.grant(&[allow("bob", Operation::Read, Resource::Topic, TOPIC)]);
    let (bob, now) = (world.connect_unauthenticated(NODE), world.clocks().wall.0);
    world.log_in(bob, Mechanism::OAuthBearer, "", format!("bob.issuer.kauri.{now}.{}", now + 5000));
    world.send(bob, &fetch_request(0, i32::MAX, i32::MAX), 12);
    let producer = world.connect(NODE);
    world.produce(producer, batch(&["before"]));
    world.run_for(Duration::from_secs(6));
    world.produce(producer, batch(&["after"]));
    assert_eq!(values_of(&only_data(world.wait::<FetchRequest>(bob))), ["before"]);
}

#[test]
fn failed_login_is_audited_once_even_if_the_client_disconnects() {
    let mut world = World::secured(1, secure);
    world.add_user("bob", "secret");
    assert!(world.can_log_in(NODE, Mechanism::Plain, "bob", "secret"));
    assert!(!world.can_log_in(NODE, Mechanism::Plain, "bob", "wrong"));
    assert_eq!(world.audited("login_failed"), 1.0);

    let impatient = world.connect_unauthenticated(NODE);
    world.handshake(impatient, "PLAIN");
    world.send(impatient, &SaslAuthenticateRequest { auth_bytes: Bytes::from_static(b"\0bob\0guess") }, 2);
    world.step(NODE);
    world.close(impatient);
    world.settle();
    assert_eq!(world.audited("login_failed"), 2.0);
}

#[test]
fn after_handshake_version_0_the_messages_have_no_header() {
    let mut world = World::secured(1, secure);
    world.add_user("a", "b");
    // Both SASL messages are shorter than any Kafka request.
    for (message, is_right) in [("\0a\0b", true), ("\0a\0c", false)] {
        let connection = world.connect_unauthenticated(NODE);
        let response = world.call(connection, &SaslHandshakeRequest { mechanism: "PLAIN".into() }, 0);
        assert_eq!(response.error_code, ErrorCode::None);
        world.send_frame(connection, message.into());
        world.run_for(Duration::from_secs(1));
        let client = world.clients.get_mut(&connection).unwrap();
        let seen = (std::mem::take(&mut client.received), client.closed);
        if is_right {
            assert_eq!(seen, (vec![0; 4], false));
            assert_eq!(world.call(connection, &MetadataRequest::default(), 12).brokers.len(), 1);
        } else {
            assert_eq!(seen, (Vec::new(), true));
        }
    }
}
