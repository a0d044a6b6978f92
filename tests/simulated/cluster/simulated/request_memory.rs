//! Large, slow, stalled and throttled senders with random sizes and timing compete for 2 MiB of request memory.
//!
//! The check: a sender that keeps sending and has no quota gets every response in time, and is never disconnected.

use std::ops::Range;

use bytes::Bytes;
use kauri_core::shard::Shard;
use kauri_protocol::{
    ErrorCode, Message, Reader, RequestMessage, ResponseHeader,
    api::ApiKey,
    header::request_frame,
    messages::{
        AlterClientQuotasRequest, ApiVersionsRequest, ProduceRequest, ProduceResponse,
        alter_client_quotas::{QuotaAlteration, QuotaOperation},
        describe_client_quotas::QuotaEntity,
        produce::{PartitionProduceData, TopicProduceData},
    },
    records::{BatchBuilder, Compression, NO_PRODUCER},
};
use kauri_sim::{
    client::{Client, ClientEffects, ClientInput, ClientSocket, host},
    history::{History, Partition},
    plan::Plan,
    report::trace::Trace,
    rng::Rng,
    time::{Instant, Span},
    workload,
    world::World,
};
use slog::{Discard, Logger, o};

/// [`Crowd`] replaces this plan's producer and consumer.
const PLAN: &str = "
chaos 100s
heal 10s
configuration request_bytes=2097152 wal_file_bytes=8388608 wal_budget_bytes=134217728 checkpoint_interval=100s segment_bytes=16777216
network delay=exponential:100us:500us loss=0 fragment=0 bytes_per_microsecond=1250
sockets buffer_bytes=65536 give_up=2s..5s dial_timeout=1s
node voter=true operation=50us sync=500us bytes_per_microsecond=500 depth=4 sector=512 power=A wall=0 drift=0 rate=0 turn=10us input=1us inputs_max=1000
topic name=orders partitions=1 replicas=1
producer client=raw pause=500ms value_bytes=100
consumer client=raw fetch_bytes_max=1024
budget disks=0 over=false
";
const SEEDS: Range<u64> = 0..4;
const STEP: Span = Span::milliseconds(20);
const BEGIN: Span = Span::seconds(5);
const THROTTLED: &str = "throttled";

/// One connection. It begins with ApiVersions, as clients do.
struct Sender {
    name: &'static str,
    /// Start time, relative to [`BEGIN`].
    after: Span,
    unsent: Bytes,
    bytes_per_step: usize,
    responses_left: usize,
    /// Time allowed from start to last response. With `None`, the sender may wait or be disconnected.
    limit: Option<Span>,
}

fn frame(name: &'static str, request: &impl RequestMessage, version: i16, correlation: i32) -> Vec<u8> {
    request_frame(request, version, correlation, Some(name.into())).unwrap().concat()
}

fn sender(name: &'static str, value_bytes: u64, requests: usize) -> Sender {
    let mut batch = BatchBuilder::new(Compression::None);
    batch.append(0, None, Some(&vec![0; value_bytes as usize]), &[]).unwrap();
    let partition_data = vec![PartitionProduceData { index: 0, records: Some(batch.build(NO_PRODUCER).unwrap()) }];
    let topic_data = vec![TopicProduceData { name: "orders".into(), partition_data, ..Default::default() }];
    let request = ProduceRequest { acks: -1, timeout_ms: 30_000, topic_data, ..Default::default() };
    let unsent = [frame(name, &ApiVersionsRequest::default(), 0, 0), frame(name, &request, 7, 1).repeat(requests)]
        .concat()
        .into();
    Sender { name, after: Span::ZERO, unsent, bytes_per_step: usize::MAX, responses_left: requests, limit: None }
}

/// Creates one well-behaved sender for each second in `seconds`.
fn bystanders(seconds: Range<u64>, value_bytes: u64, limit: Span) -> impl Iterator<Item = Sender> {
    seconds.map(move |second| Sender {
        after: Span::seconds(second),
        limit: Some(limit),
        ..sender("bystander", value_bytes, 1)
    })
}

struct Crowd {
    seed: u64,
    senders: Vec<Sender>,
    next: Instant,
    has_dialled: bool,
    throttled_responses: usize,
}

impl Client for Crowd {
    fn handle(&mut self, now: Instant, input: ClientInput, _: &mut History) {
        match input {
            ClientInput::Frame { socket, frame } => {
                let (sender, mut body) = (&mut self.senders[socket.0 as usize], Reader::new(frame));
                if ResponseHeader::decode(&mut body, ApiKey::Produce, 7).unwrap().correlation_id == 1 {
                    let response = ProduceResponse::decode(&mut body, 7).unwrap();
                    assert_eq!(response.responses[0].partition_responses[0].error_code, ErrorCode::None);
                    sender.responses_left -= 1;
                    self.throttled_responses += usize::from(sender.name == THROTTLED);
                    // The node may read one request from each of the 40 connections before throttling starts.
                    assert!(self.throttled_responses <= 40, "seed {}: the quota is evaded", self.seed);
                }
            }
            ClientInput::Down { socket } => {
                let name = self.senders[socket.0 as usize].name;
                assert_eq!(name, "stalled", "seed {}: the connection is closed at {now}", self.seed);
            }
            ClientInput::Connected { .. } | ClientInput::Heal => {}
        }
    }

    fn poll(&mut self, now: Instant, effects: &mut ClientEffects, _: &mut History) {
        if now < self.next {
            return;
        }
        self.next = now + STEP;
        for (socket, sender) in (0..).map(ClientSocket).zip(&mut self.senders) {
            let begins = Instant::default() + BEGIN + sender.after;
            if !self.has_dialled {
                effects.dials.push((socket, host(0)));
            } else if now >= begins && !sender.unsent.is_empty() {
                effects
                    .sends
                    .push((socket, vec![sender.unsent.split_to(sender.bytes_per_step.min(sender.unsent.len()))]));
            }
            let is_late = sender.responses_left > 0 && sender.limit.is_some_and(|limit| now > begins + limit);
            assert!(!is_late, "seed {}: a {} sender of {begins} still waits at {now}", self.seed, sender.name);
        }
        self.has_dialled = true;
    }

    fn next_deadline(&self) -> Option<Instant> {
        Some(self.next)
    }

    fn has_healed(&self, _: &History) -> bool {
        self.senders.iter().all(|sender| sender.limit.is_none() || sender.responses_left == 0)
    }

    fn stuck(&self, _: &History) -> Vec<Partition> {
        Vec::new()
    }

    fn waits_for(&self, _: &History) -> String {
        "responses".to_owned()
    }
}

fn run(draw: impl Fn(&mut Rng) -> Vec<Sender>) {
    for seed in SEEDS {
        let plan: Plan = format!("seed {seed}{PLAN}").parse().unwrap();
        let (senders, next) = (draw(&mut Rng::new(seed, "senders", 0, 0)), Instant::default() + Span::seconds(4));
        let mut clients = workload::clients(&plan);
        clients[1] = Box::new(Crowd { seed, senders, next, has_dialled: false, throttled_responses: 0 });
        clients[2] = Box::new(Crowd { seed, senders: Vec::new(), next, has_dialled: false, throttled_responses: 0 });
        let mut world = World::<Shard>::new(plan, clients, Logger::root(Discard, o!()), Trace::default());
        world
            .run_until(Instant::default() + Span::seconds(25))
            .unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
        assert!(world.have_clients_healed(), "seed {seed}: {:?}", world.clients_wait_for());
    }
}

#[test]
fn concurrent_large_requests_all_complete() {
    run(|rng| {
        let large = (0..8).map(|_| Sender {
            bytes_per_step: rng.range(10_000, 30_000) as usize,
            limit: Some(Span::seconds(5)),
            ..sender("large", rng.range(600_000, 1_000_000), 1)
        });
        large.chain(bystanders(0..4, 30_000, Span::milliseconds(200))).collect()
    });
}

#[test]
fn slow_senders_of_large_frames_do_not_delay_others() {
    run(|rng| {
        // The bytes sent during the run fit the budget, but the declared frame sizes do not.
        let slow =
            (0..16).map(|_| Sender { bytes_per_step: rng.range(1, 60) as usize, ..sender("slow", 1_000_000, 1) });
        slow.chain(bystanders(1..4, 900_000, Span::milliseconds(200))).collect()
    });
}

#[test]
fn stalled_senders_lose_the_memory_that_others_need() {
    run(|rng| {
        let stalled = (0..3).map(|_| {
            let mut sender = sender("stalled", 900_000, 1);
            sender.unsent.truncate(rng.range(700_000, 890_000) as usize);
            sender
        });
        let small = bystanders(1..8, 30_000, Span::milliseconds(200));
        stalled.chain(small).chain(bystanders(1..2, 900_000, Span::seconds(11))).collect()
    });
}

#[test]
fn throttled_senders_delay_only_themselves() {
    let entity = vec![QuotaEntity { entity_type: "client-id".into(), entity_name: Some(THROTTLED.into()) }];
    let ops = vec![QuotaOperation { key: "producer_byte_rate".into(), value: 10_000.0, remove: false }];
    let quota = AlterClientQuotasRequest { entries: vec![QuotaAlteration { entity, ops }], validate_only: false };
    run(|rng| {
        let operator = Sender { unsent: frame("operator", &quota, 0, 0).into(), ..sender("operator", 0, 0) };
        let throttled =
            (0..40).map(|_| Sender { after: Span::seconds(1), ..sender(THROTTLED, rng.range(60_000, 120_000), 4) });
        throttled.chain([operator]).chain(bystanders(2..10, 200_000, Span::milliseconds(500))).collect()
    });
}
