//! One node with the least memory, in virtual time. Its clients are logged in as the administrator.
//!
//! Invariant: [`Account::Node`] counts what a real node would hold, including frames and the results of disk reads.

use std::{collections::BTreeMap, net::Ipv4Addr, time::Duration};

use bytes::Bytes;
use kauri_base::testing::disk::Disk;
use kauri_core::{
    config::{NodeConfig, PeerConfig},
    ids::{ConnectionId, NodeId},
    io::{DiskOutput, Effects, Input},
    metadata::MetadataImage,
    metrics::Value,
    resources::{Machine, Resources},
    security::{ADMIN, Mode, SecurityConfig, Transport},
    shard::Shard,
    time::{Monotonic, Now, Wall},
};
use kauri_protocol::sasl::Secret;
use slog::{Discard, Logger, o};

use super::meter::Account;

pub(super) const RESOURCES: Resources =
    Resources::of(Machine { memory_bytes: Machine::MEMORY_BYTES_MIN, ..Machine::REFERENCE });
/// The wall clock at the start, in Unix milliseconds.
pub(super) const TIME: i64 = 1_700_000_000_000;
/// How long a client waits for a response. Sessions of groups outlast it.
const TIMEOUT: Duration = Duration::from_secs(20);
/// No wait takes this many turns, unless a command causes itself again.
const TURNS_MAX: usize = 50_000;

pub(super) struct Node {
    config: NodeConfig,
    shard: Shard,
    disk: Disk,
    now: Monotonic,
    inbox: Vec<Input>,
    /// The unread bytes of each open connection.
    received: BTreeMap<ConnectionId, Vec<u8>>,
    last_connection: u64,
    wal_operations: usize,
}

impl Node {
    /// `port` is the one that it advertises.
    pub(super) fn new(port: u16) -> Self {
        let peers = vec![PeerConfig { node: NodeId(1), address: "n1:1".into(), voter: true }];
        let mut config = NodeConfig::new(NodeId(1), peers, format!("127.0.0.1:{port}").parse().unwrap(), 0);
        config.resources = RESOURCES;
        config.wal_file_bytes = NodeConfig::WAL_FILE_BYTES_MIN;
        (config.coordinator_partitions, config.group_initial_delay) = (2, Duration::ZERO);
        (config.checkpoint_interval, config.compaction_check) = (Duration::from_secs(5), Duration::from_secs(1));
        config.security = Some(SecurityConfig::new(Mode::On, vec![Secret::new("key")]));
        let shard = Shard::new(config.clone(), Logger::root(Discard, o!()));
        let (disk, now, inbox, received) = Default::default();
        let mut node = Self { config, shard, disk, now, inbox, received, last_connection: 0, wal_operations: 0 };
        node.restart();
        node
    }

    /// As after `kill -9`.
    pub(super) fn restart(&mut self) {
        self.config.seed += 1;
        self.shard = Shard::new(self.config.clone(), Logger::root(Discard, o!()));
        self.received.clear();
        self.inbox.clear();
        self.run_until(TIMEOUT, |node| node.shard.readiness().is_ok());
        assert!(self.shard.readiness().is_ok(), "the node does not start");
    }

    pub(super) fn image(&self) -> &MetadataImage {
        self.shard.image().unwrap()
    }

    pub(super) fn wal_operations(&self) -> usize {
        self.wal_operations
    }

    /// The bytes that the node's budgets of memory hold, and the nanoseconds that all work was charged.
    pub(super) fn charges(&self) -> (usize, usize) {
        let families = self.shard.measure(self.clocks());
        let sum = |name: &str| -> f64 {
            let samples = families.iter().filter(|family| family.name.ends_with(name)).flat_map(|it| &it.samples);
            samples.map(|it| if let Value::Number(number) = it.value { number } else { 0.0 }).sum()
        };
        (sum("kauri_memory_bytes") as usize, (sum("_work_seconds_total") * 1e9) as usize)
    }

    pub(super) fn connect(&mut self) -> ConnectionId {
        self.last_connection += 1;
        let (connection, transport) = (ConnectionId(self.last_connection), Transport::Tls { user: Some(ADMIN.into()) });
        self.received.insert(connection, Vec::new());
        self.inbox.push(Input::ClientConnected {
            connection,
            listener: 0,
            address: Ipv4Addr::LOCALHOST.into(),
            transport,
        });
        connection
    }

    pub(super) fn close(&mut self, connection: ConnectionId) {
        self.inbox.extend(self.received.remove(&connection).map(|_| Input::ClientClosed { connection }));
    }

    pub(super) fn is_open(&self, connection: ConnectionId) -> bool {
        self.received.contains_key(&connection)
    }

    /// Sends the frames at once, and returns the responses with their length prefixes. Closes a connection without one.
    pub(super) fn exchange(&mut self, requests: &[(ConnectionId, Bytes)]) -> Vec<Option<Bytes>> {
        for (connection, frame) in requests {
            self.inbox.push(Input::ClientFrame { connection: *connection, frame: owned(frame) });
        }
        self.run_until(TIMEOUT, |node| {
            requests.iter().all(|(id, _)| !node.received.get(id).is_some_and(Vec::is_empty))
        });
        let response = |(connection, _): &(ConnectionId, Bytes)| {
            let response = std::mem::take(self.received.get_mut(connection)?);
            if response.is_empty() {
                self.close(*connection);
            }
            (!response.is_empty()).then(|| response.into())
        };
        requests.iter().map(response).collect()
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        self.run_until(time, |_| false);
    }

    fn run_until(&mut self, limit: Duration, is_done: impl Fn(&Self) -> bool) {
        let end = self.now + limit;
        for _ in 0..TURNS_MAX {
            self.turn();
            let next = self.shard.next_deadline().unwrap_or(end);
            if self.inbox.is_empty() && (next > self.now || self.now == end) {
                if is_done(self) || self.now == end {
                    return;
                }
                self.now = next.min(end);
            }
        }
        panic!("the node never becomes idle");
    }

    fn turn(&mut self) {
        let (now, mut effects) = (self.clocks(), Effects::default());
        Account::Node.run(|| {
            self.inbox.drain(..).for_each(|input| _ = self.shard.handle(now, input));
            self.shard.poll(now, &mut effects);
        });
        assert!(effects.exit.is_none(), "the node exits: {:?}", effects.exit);
        self.wal_operations += effects.wal.len();
        for operation in effects.wal.into_iter().chain(effects.disk) {
            let result = self.disk.run(operation.action).map(|output| match output {
                DiskOutput::Read(bytes) => DiskOutput::Read(owned(&bytes)),
                other => other,
            });
            self.inbox.push(Input::Disk { operation: operation.id, result });
        }
        self.inbox.extend(effects.jobs.into_iter().map(|job| Account::Node.run(|| job.run())));
        for send in effects.client_sends {
            if let Some(received) = self.received.get_mut(&send.connection) {
                send.slices.iter().for_each(|slice| received.extend_from_slice(slice));
                let bytes = send.slices.iter().map(Bytes::len).sum();
                self.inbox.push(Input::ClientWritten { connection: send.connection, bytes });
            }
        }
        effects.client_closes.into_iter().chain(effects.client_aborts).for_each(|connection| self.close(connection));
    }

    fn clocks(&self) -> Now {
        Now { monotonic: self.now, wall: Wall(TIME + (self.now.0 / 1_000_000).cast_signed()) }
    }
}

fn owned(bytes: &[u8]) -> Bytes {
    Account::Node.run(|| Bytes::copy_from_slice(bytes))
}
