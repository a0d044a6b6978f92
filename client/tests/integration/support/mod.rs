//! Brokers in memory, and a world in which a client's state machine talks to them: time, delays, broken connections.
#![allow(unreachable_pub, reason = "a test program has no public interface")]

pub mod broker;
pub mod coordinator;
pub mod gate;
pub mod host;
pub mod world;

use kauri_client::{
    ClusterConfig,
    sans_io::{Consumer, Effects, GroupConsumer, Input, Monotonic, Now, Producer, TransactionalProducer},
};
use kauri_protocol::records::{BatchBuilder, BatchView, Compression, NO_PRODUCER};

use self::world::World;

/// A property test runs `full` cases if `TEST_EXHAUSTIVE` is set, and otherwise a twentieth of them.
pub fn cases(full: u32) -> proptest::test_runner::Config {
    let cases = if std::env::var_os("TEST_EXHAUSTIVE").is_some() { full } else { full / 20 };
    proptest::test_runner::Config { cases, failure_persistence: None, ..Default::default() }
}

/// The common interface of the client's state machines.
pub trait Machine {
    fn handle(&mut self, now: Now, input: Input);
    fn poll(&mut self, now: Now, effects: &mut Effects);
    fn next_deadline(&self) -> Option<Monotonic>;
}

macro_rules! machines {
    ($($machine:ty)*) => {$(
        impl Machine for $machine {
            fn handle(&mut self, now: Now, input: Input) {
                Self::handle(self, now, input);
            }

            fn poll(&mut self, now: Now, effects: &mut Effects) {
                Self::poll(self, now, effects);
            }

            fn next_deadline(&self) -> Option<Monotonic> {
                Self::next_deadline(self)
            }
        }
    )*};
}
machines! { Producer TransactionalProducer Consumer GroupConsumer kauri_client::sans_io::Cluster }

/// A batch of `count` records. Values count up from `first`, and each timestamp is ten times the value.
pub fn batch(first: u64, count: u64, compression: Compression) -> BatchView {
    let mut builder = BatchBuilder::new(compression);
    for value in first..first + count {
        builder.append(value as i64 * 10, None, Some(&value.to_be_bytes()), &[]).unwrap();
    }
    BatchView::new(builder.build(NO_PRODUCER).unwrap()).unwrap()
}

/// Appends records to topic t whose values are their offsets.
pub fn fill(world: &mut World, partition: i32, batches: u64, count: u64) {
    for _ in 0..batches {
        let partition = world.brokers.partition("t", partition);
        let view = batch(partition.end() as u64, count, Compression::None);
        partition.append_unchecked(&view);
    }
}

/// Changes settings within an expression. Their structs are non-exhaustive, so literals cannot do that.
pub fn with<T>(mut config: T, change: impl FnOnce(&mut T)) -> T {
    change(&mut config);
    config
}

/// A client that starts at broker 1.
pub fn cluster_config() -> ClusterConfig {
    ClusterConfig::new(vec![world::address(1)], "test")
}
