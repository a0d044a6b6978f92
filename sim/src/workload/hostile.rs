//! A client that sends malformed and abusive requests.
//!
//! Its responses are not checked. The other checks verify that nodes keep running, memory stays bounded, and none of
//! its data reaches a log. Invariant: it sends no request that would do harm if a correct broker executed it.

use std::collections::VecDeque;

use bytes::Bytes;
use kauri_protocol::{
    RequestMessage, Str,
    header::request_frame,
    messages::{
        ApiVersionsRequest, DescribeConfigsRequest, FetchRequest, HeartbeatRequest, InitProducerIdRequest,
        ListOffsetsRequest, MetadataRequest, ProduceRequest,
        fetch::{FetchPartition, FetchTopic},
        list_offsets::{LATEST_TIMESTAMP, ListOffsetsPartition, ListOffsetsTopic},
    },
    records::{BatchBuilder, Compression, Producer},
};

use super::{
    ClientPlan, WorkloadKind,
    partitions::Partitions,
    raw::{kafka::version, requests},
};
use crate::{
    client::{Client, ClientEffects, ClientInput, ClientSocket, host},
    history::{History, Partition, Value},
    plan::{
        Plan,
        limits::{PAUSES, REQUEST_BYTES},
        line::plan_line,
    },
    rng::Rng,
    time::{Instant, Span},
};

/// How many connections the client leaves open.
const SOCKETS_MAX: usize = 8;
/// The position in a batch where the checksummed range starts.
const CHECKSUMMED_FROM: usize = 21;
/// The first producer number of hostile clients, outside the range of real producers.
const FIRST_PRODUCER: u32 = 900_000_000;

plan_line! {
    pub struct HostilePlan {
        /// The mean pause between attacks.
        pub pause: Span [PAUSES] = Default(Span::milliseconds(300)),
    }
}

impl ClientPlan for HostilePlan {
    fn kind() -> WorkloadKind {
        WorkloadKind { survives_disaster: true, ..WorkloadKind::named("hostile") }
    }

    /// Hostile clients get higher site numbers than any fault refers to, so no fault targets them.
    fn draw(seed: u64, _: &mut Rng) -> Vec<Self> {
        let mut rng = Rng::new(seed, "plan hostile clients", 0, 0);
        let pauses = [Span::milliseconds(50), Span::milliseconds(500), Span::seconds(5)];
        (0..rng.below(2)).map(|_| Self { pause: *rng.pick(&pauses) }).collect()
    }

    fn load(&self) -> Option<(Span, u64)> {
        Some((self.pause, REQUEST_BYTES))
    }

    fn client(&self, plan: &Plan, number: usize, _: &str) -> Box<dyn Client> {
        Box::new(Hostile::new(plan, number, self))
    }
}

struct Hostile {
    name: String,
    id: u32,
    next_number: u32,
    nodes: usize,
    partitions: Partitions,
    rng: Rng,
    pause: Span,
    attack_at: Instant,
    /// Whether some of its fetches get records.
    reads: bool,
    /// False if traffic is balanced: random fetches would keep the placement from converging.
    reads_after_chaos: bool,
    next_socket: u64,
    /// The bytes to send on each socket once it connects.
    dialled: Vec<(ClientSocket, Vec<Bytes>)>,
    /// The open sockets, oldest first.
    open: VecDeque<ClientSocket>,
    sends: Vec<(ClientSocket, Vec<Bytes>)>,
}

impl Hostile {
    fn new(plan: &Plan, number: usize, hostile: &HostilePlan) -> Self {
        Self {
            name: format!("hostile-{number}"),
            id: FIRST_PRODUCER + u32::try_from(number).expect("a client's number fits in a u32"),
            next_number: 0,
            nodes: plan.nodes.len(),
            partitions: Partitions::of(&plan.workload),
            rng: Rng::new(plan.seed, "hostile", number, 0),
            pause: hostile.pause,
            attack_at: Instant::default() + Span::seconds(1),
            reads: true,
            reads_after_chaos: plan.elastic.is_none_or(|elastic| elastic.traffic_window == Span::ZERO),
            next_socket: 0,
            dialled: Vec::new(),
            open: VecDeque::new(),
            sends: Vec::new(),
        }
    }

    /// The bytes of the next attack.
    fn attack(&mut self, now: Instant, history: &mut History) -> Vec<Bytes> {
        match self.rng.below(6) {
            0 => vec![self.random_frame()],
            1 => vec![self.wrong_length()],
            2 => vec![self.damaged_request()],
            3 => {
                // A truncated frame whose rest is never sent.
                let frame = self.request();
                vec![frame.slice(..self.rng.index(frame.len()))]
            }
            4 => (0..self.rng.range(2, 200)).map(|_| self.request()).collect(),
            _ => vec![self.damaged_batch(now, history)],
        }
    }

    fn random_frame(&mut self) -> Bytes {
        let length = self.rng.range(0, 3_000);
        let mut frame = u32::try_from(length).expect("a frame's length fits in a u32").to_be_bytes().to_vec();
        frame.extend((0..length).map(|_| self.byte()));
        // Use an invalid API key, so that the random bytes are never executed.
        if let Some(key) = frame.get_mut(4..6) {
            key.copy_from_slice(&self.rng.pick(&[i16::MIN, -1, 4_711, i16::MAX]).to_be_bytes());
        }
        Bytes::from(frame)
    }

    fn wrong_length(&mut self) -> Bytes {
        let length: i32 = *self.rng.pick(&[i32::MIN, -1, 0, 1, 7, i32::MAX]);
        let mut bytes = length.to_be_bytes().to_vec();
        bytes.extend((0..self.rng.below(64)).map(|_| 0xff));
        Bytes::from(bytes)
    }

    /// A read-only request with a few corrupted bytes after its API key and version.
    fn damaged_request(&mut self) -> Bytes {
        let mut frame = self.request().to_vec();
        for _ in 0..self.rng.range(1, 4) {
            let position = 8 + self.rng.index(frame.len() - 8);
            frame[position] = *self.rng.pick(&[0, 1, 0x7f, 0x80, 0xff]);
        }
        Bytes::from(frame)
    }

    /// A Produce request whose batch has one flipped bit.
    fn damaged_batch(&mut self, now: Instant, history: &mut History) -> Bytes {
        let partition = self.partition();
        let value = Value { producer: self.id, number: self.next_number };
        self.next_number += 1;
        let send = history.send(partition, value, now);
        history.fail(send, now);
        let mut builder = BatchBuilder::new(*self.rng.pick(&[Compression::None, Compression::Lz4]));
        builder.append(0, None, Some(&value.encode()), &[]).expect("a small record fits in a batch");
        let mut batch = builder.build(Producer::default()).expect("a small batch can be built").to_vec();
        let position = CHECKSUMMED_FROM + self.rng.index(batch.len() - CHECKSUMMED_FROM);
        batch[position] ^= 1 << self.rng.below(8);
        let (topic, index) = self.partitions.name(partition);
        let request = requests::produce(topic.clone(), index, Some(Bytes::from(batch)));
        let acks = *self.rng.pick(&[-1, 0, 1]);
        self.frame(&ProduceRequest { acks, timeout_ms: 1_000, ..request })
    }

    /// A request that changes nothing.
    fn request(&mut self) -> Bytes {
        let partition = self.partition();
        let (topic, index) = self.partitions.name(partition);
        let topic = topic.clone();
        match self.rng.below(7) {
            0 => self.frame(&ApiVersionsRequest::default()),
            1 => self.frame(&MetadataRequest { topics: Some(Vec::new()), ..Default::default() }),
            2 => {
                let first = if self.reads { 0 } else { -2 };
                let partition = FetchPartition {
                    partition: index,
                    partition_max_bytes: i32::MAX,
                    fetch_offset: *self.rng.pick(&[i64::MIN, -1, first, i64::MAX]),
                    ..Default::default()
                };
                let topics = vec![FetchTopic { topic, partitions: vec![partition], ..Default::default() }];
                let max_wait_ms = *self.rng.pick(&[0, 500, i32::MAX]);
                self.frame(&FetchRequest { max_wait_ms, min_bytes: i32::MAX, topics, ..Default::default() })
            }
            3 => {
                let timestamp = *self.rng.pick(&[LATEST_TIMESTAMP, i64::MIN, i64::MAX]);
                let partition = ListOffsetsPartition { partition_index: index, timestamp, ..Default::default() };
                let topics = vec![ListOffsetsTopic { name: topic, partitions: vec![partition] }];
                self.frame(&ListOffsetsRequest { topics, ..Default::default() })
            }
            4 => self.frame(&HeartbeatRequest::default()),
            5 => self.frame(&InitProducerIdRequest::default()),
            _ => self.frame(&DescribeConfigsRequest::default()),
        }
    }

    fn frame<M: RequestMessage>(&mut self, request: &M) -> Bytes {
        let version = version(&mut self.rng, M::API);
        let name = Str::from(self.name.clone());
        // If this version cannot encode the request, send an invalid frame instead.
        let frame = request_frame(request, version, i32::MAX, Some(name));
        frame.map_or_else(|_| Bytes::from_static(&[0, 0, 0, 2, 0xff, 0xff]), |frame| Bytes::from(frame.concat()))
    }

    fn partition(&mut self) -> Partition {
        Partition(
            u32::try_from(self.rng.below(u64::from(self.partitions.count())))
                .expect("a plan's partition count fits in 31 bits"),
        )
    }

    fn byte(&mut self) -> u8 {
        u8::try_from(self.rng.below(256)).expect("a number below 256 fits in a u8")
    }
}

impl Client for Hostile {
    fn handle(&mut self, _now: Instant, input: ClientInput, _history: &mut History) {
        match input {
            ClientInput::Connected { socket } => {
                if let Some(position) = self.dialled.iter().position(|(dialled, _)| *dialled == socket) {
                    self.sends.push(self.dialled.swap_remove(position));
                }
            }
            ClientInput::Down { socket } => {
                self.dialled.retain(|(dialled, _)| *dialled != socket);
                self.open.retain(|open| *open != socket);
            }
            ClientInput::Heal => self.reads = self.reads_after_chaos,
            ClientInput::Frame { .. } => {}
        }
    }

    fn poll(&mut self, now: Instant, effects: &mut ClientEffects, history: &mut History) {
        if now >= self.attack_at {
            self.attack_at = now + self.rng.exponential(self.pause);
            let socket = ClientSocket(self.next_socket);
            self.next_socket += 1;
            let bytes = self.attack(now, history);
            self.dialled.push((socket, bytes));
            self.open.push_back(socket);
            effects.dials.push((socket, host(self.rng.index(self.nodes))));
            if self.open.len() > SOCKETS_MAX {
                effects.closes.extend(self.open.pop_front());
            }
        }
        effects.sends.append(&mut self.sends);
    }

    fn next_deadline(&self) -> Option<Instant> {
        Some(self.attack_at)
    }

    fn has_healed(&self, _history: &History) -> bool {
        true
    }

    fn waits_for(&self, _history: &History) -> String {
        format!("{} waits for nothing", self.name)
    }
}
