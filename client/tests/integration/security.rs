//! Logins, refusals and quotas.

use std::time::Duration;

use kauri_client::{
    Builder, ClusterConfig, ConsumerConfig, Error, GroupConfig, Hash, Login, Mechanism, ProducerConfig, Secret, Start,
    Tls, TokenSource,
    error::{
        AccessError, AdminError, ConsumeError, FailureReason, GroupError, OffsetError, Outcome, RequestError,
        TransactionError,
    },
    sans_io::{
        Cluster, Consumer, Effects, GroupConsumer, Input, Now, Producer, ProducerRecord, Target, TransactionConfig,
        TransactionalProducer,
    },
};
use kauri_protocol::{
    error::ErrorCode,
    messages::{DescribeClusterRequest, Request},
};

use crate::support::{
    Machine, cluster_config,
    coordinator::Group,
    fill,
    gate::{Gate, PASSWORD},
    host::run,
    with,
    world::World,
};

/// Far below every timeout.
const AT_ONCE: Duration = Duration::from_millis(300);
const MINUTE: Duration = Duration::from_secs(60);

fn world(gate: impl FnOnce(&mut Gate)) -> World {
    let mut world = World::new(&[1, 2, 3]);
    world.brokers.create("t", 1);
    gate(world.gate.insert(Gate::default()));
    world
}

fn logins(password: &'static str) -> [Login; 4] {
    let scram = |hash| Login::Scram { hash, user: "bob".to_owned(), password: Secret::new(password) };
    let plain = Login::Plain { user: "bob".to_owned(), password: Secret::new(password) };
    let token = Login::OAuthBearer(TokenSource::new(move || Ok(Secret::new(password))));
    [scram(Hash::Sha256), scram(Hash::Sha512), plain, token]
}

fn config(login: Login) -> ClusterConfig {
    let mut config = cluster_config();
    config.login = Some(login);
    config.tls = Some(Tls::default());
    config
}

fn bob(password: &str) -> ClusterConfig {
    config(Login::scram("bob", Secret::new(password)))
}

fn seeded<M: Machine>(mut machine: M) -> M {
    machine.handle(Now::default(), Input::Random(Secret::new([7; 32])));
    machine
}

fn soon<M: Machine, T>(world: &mut World, machine: &mut M, mut condition: impl FnMut(&mut M) -> Option<T>) -> T {
    let mut found = None;
    world.run_until(machine, AT_ONCE, |machine, _| {
        found = condition(machine);
        found.is_some()
    });
    found.unwrap()
}

fn describe(world: &mut World, config: ClusterConfig) -> Result<(), AccessError> {
    let mut described = None;
    *world = run(std::mem::replace(world, World::new(&[1])), async |harness| {
        let admin = Builder::from(config).connect_lazy_on(harness.host.clone()).unwrap().admin();
        described = harness.timeout(AT_ONCE, admin.describe_cluster()).await;
    });
    described.expect("the operation ends without waiting for a timeout").map(drop).map_err(|error| match error {
        Error::Admin(AdminError::Unsendable(RequestError::Access(error))) => error,
        other => panic!("{other}"),
    })
}

fn produce(world: &mut World, producer: &mut Producer, partition: Option<i32>) -> Result<(), FailureReason> {
    producer.send(world.now, ProducerRecord { topic: "t", partition, ..ProducerRecord::default() }).unwrap();
    soon(world, producer, Producer::next_result).1.map(drop).map_err(|failure| {
        assert_eq!(failure.outcome, Outcome::NotWritten);
        failure.reason
    })
}

fn consume(world: &mut World, config: ClusterConfig, start: Start) -> ConsumeError {
    let mut consumer = seeded(Consumer::new(config, ConsumerConfig::default()));
    consumer.assign("t", 0, start);
    soon(world, &mut consumer, Consumer::next_error).error
}

fn member(config: ClusterConfig) -> GroupConsumer {
    seeded(GroupConsumer::new(config, ConsumerConfig::default(), GroupConfig::new("g", ["t"])))
}

fn join(world: &mut World, config: ClusterConfig) -> GroupError {
    soon(world, &mut member(config), |member| member.failure().cloned())
}

fn begin(world: &mut World, config: ClusterConfig) -> TransactionError {
    let mut producer = seeded(TransactionalProducer::new(config, TransactionConfig::new("x")));
    soon(world, &mut producer, |producer| producer.begin().err())
}

#[test]
fn every_mechanism_logs_in_and_a_wrong_password_fails_at_once() {
    for (right, wrong) in logins(PASSWORD).into_iter().zip(logins("wrong")) {
        assert_eq!(describe(&mut world(|_| {}), config(right)), Ok(()));
        assert!(matches!(describe(&mut world(|_| {}), config(wrong)), Err(AccessError::LoginRefused(_))));
    }
}

#[test]
fn a_refused_login_fails_every_kind_of_client() {
    let refused = RequestError::Access(AccessError::LoginRefused(ErrorCode::SaslAuthenticationFailed.to_string()));
    let (world, wrong) = (|| world(|_| {}), || bob("wrong"));
    for partition in [None, Some(0)] {
        let mut producer = seeded(Producer::new(wrong(), ProducerConfig::default()));
        assert_eq!(produce(&mut world(), &mut producer, partition), Err(refused.clone().into()));
    }
    assert_eq!(consume(&mut world(), wrong(), Start::Offset(0)), refused.clone().into());
    assert_eq!(consume(&mut world(), wrong(), Start::Earliest), ConsumeError::Start(refused.clone().into()));
    assert_eq!(join(&mut world(), wrong()), refused.clone().into());
    assert_eq!(begin(&mut world(), wrong()).to_string(), refused.to_string());
}

#[test]
fn a_producer_whose_login_is_refused_later_fails_its_records_and_recovers() {
    let mut world = world(|gate| gate.lifetime = Some(MINUTE));
    let mut producer = seeded(Producer::new(bob(PASSWORD), ProducerConfig::default()));
    assert_eq!(produce(&mut world, &mut producer, Some(0)), Ok(()));
    world.gate.as_mut().unwrap().withheld = Some(Mechanism::Scram(Hash::Sha256));
    world.run(&mut producer, 2 * MINUTE);
    let failure = produce(&mut world, &mut producer, Some(0)).unwrap_err().to_string();
    assert!(failure.ends_with("use one of SCRAM-SHA-512, PLAIN, OAUTHBEARER"), "{failure}");
    world.gate.as_mut().unwrap().withheld = None;
    world.run(&mut producer, Duration::from_secs(2));
    assert_eq!(produce(&mut world, &mut producer, Some(0)), Ok(()));
}

#[test]
fn a_broker_with_a_forged_signature_gets_no_request() {
    let mut world = world(|gate| gate.forges_signature = true);
    world.keep_requests = true;
    assert_eq!(describe(&mut world, bob(PASSWORD)), Err(AccessError::BrokerNotProven));
    assert!(!world.requests.iter().any(|(_, it)| matches!(it, Request::Metadata(_) | Request::DescribeCluster(_))));
}

#[test]
fn passwords_and_tokens_are_not_sent_without_tls() {
    for login in logins(PASSWORD) {
        let (mut world, is_scram) = (world(|_| {}), matches!(login, Login::Scram { .. }));
        match describe(&mut world, with(config(login), |it| it.tls = None)) {
            Ok(()) => assert!(is_scram),
            Err(error) => assert!(!is_scram && matches!(error, AccessError::NeedsTls(_)) && world.dials.is_empty()),
        }
    }
}

#[test]
fn sessions_are_renewed_between_requests_in_flight_without_a_new_connection() {
    let lifetime = Duration::from_secs(10);
    let mut writing = world(|gate| gate.lifetime = Some(lifetime));
    writing.delay_max = Duration::from_millis(40);
    let mut producer = seeded(Producer::new(bob(PASSWORD), ProducerConfig::default()));
    for _ in 0..3000 {
        producer.send(writing.now, ProducerRecord { topic: "t", ..ProducerRecord::default() }).unwrap();
        writing.run(&mut producer, Duration::from_millis(20));
    }
    writing.run(&mut producer, Duration::from_secs(1));
    assert_eq!(std::iter::from_fn(|| producer.next_result()).filter(|(_, result)| result.is_ok()).count(), 3000);
    assert_eq!(writing.brokers.partition("t", 0).end(), 3000);

    let mut reading = world(|gate| gate.lifetime = Some(lifetime));
    let mut consumer = seeded(Consumer::new(bob(PASSWORD), ConsumerConfig::default()));
    consumer.assign("t", 0, Start::Earliest);
    reading.run(&mut consumer, MINUTE);
    fill(&mut reading, 0, 1, 1);
    assert_eq!(soon(&mut reading, &mut consumer, Consumer::next_record).offset, 0);

    for world in [writing, reading] {
        // One connection to the bootstrap address, and one to the leader.
        assert_eq!(world.dials[&1], 2);
        assert!((7..15).contains(&world.gate.unwrap().logins));
    }
}

#[test]
fn denials_are_final_until_the_rules_change() {
    let denied = ErrorCode::TopicAuthorizationFailed;
    let without_topic = || {
        let mut world = world(|_| {});
        world.brokers.denied.push("t".into());
        world.brokers.group = Some(Group::new(2));
        world
    };
    for partition in [None, Some(0)] {
        let (mut world, mut producer) =
            (without_topic(), seeded(Producer::new(bob(PASSWORD), ProducerConfig::default())));
        let refusal = FailureReason::Refused { error: denied, message: None };
        assert_eq!(produce(&mut world, &mut producer, partition), Err(refusal));
        world.run(&mut producer, MINUTE);
        world.brokers.denied.clear();
        assert_eq!(produce(&mut world, &mut producer, partition), Ok(()));
    }
    assert_eq!(consume(&mut without_topic(), bob(PASSWORD), Start::Offset(0)), ConsumeError::Refused(denied));
    assert_eq!(consume(&mut without_topic(), bob(PASSWORD), Start::Latest), OffsetError::Refused(denied).into());
    let error = soon(&mut without_topic(), &mut member(bob(PASSWORD)), GroupConsumer::next_error).error;
    assert_eq!(error, ConsumeError::Refused(denied));

    let without = |error| world(|gate| gate.coordinator_error = Some(error));
    let (group, id) = (ErrorCode::GroupAuthorizationFailed, ErrorCode::TransactionalIdAuthorizationFailed);
    assert_eq!(join(&mut without(group), bob(PASSWORD)), GroupError::Refused(group));
    assert_eq!(begin(&mut without(id), bob(PASSWORD)), TransactionError::Refused(id));
}

#[test]
fn a_throttled_producer_waits_before_its_next_request() {
    let mut world = world(|_| {});
    world.produce_throttle_ms = 40_000;
    let mut producer = seeded(Producer::new(bob(PASSWORD), ProducerConfig::default()));
    assert_eq!(produce(&mut world, &mut producer, Some(0)), Ok(()));
    producer.send(world.now, ProducerRecord { topic: "t", ..ProducerRecord::default() }).unwrap();
    world.run(&mut producer, Duration::from_millis(39_900));
    assert_eq!(world.brokers.partition("t", 0).end(), 1);
    assert!(soon(&mut world, &mut producer, Producer::next_result).1.is_ok());
}

#[test]
fn repeated_disconnects_are_reported_as_missing_tls() {
    let mut cluster = Cluster::new(with(cluster_config(), |it| it.hang_up_timeout = Some(Duration::from_secs(3))));
    let mut now = Now::default();
    cluster.call(now, Target::Any, DescribeClusterRequest::default());
    let result = loop {
        let mut effects = Effects::default();
        cluster.poll(now, &mut effects);
        if let Some((_, result)) = cluster.next_response() {
            break result;
        }
        for dial in effects.dials {
            cluster.handle(now, Input::Connected(dial.connection));
            cluster.handle(now, Input::Closed(dial.connection));
        }
        now.monotonic = now.monotonic + Duration::from_millis(10);
    };
    assert_eq!(result, Err(RequestError::Access(AccessError::MayExpectTls).into()));
    assert!((3..5).contains(&(now.monotonic.0 / 1_000_000_000)));
}
