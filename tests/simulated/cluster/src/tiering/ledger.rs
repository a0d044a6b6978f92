//! Transactional producers whose random decisions are the oracle, and a read_committed consumer.

use std::{collections::BTreeSet, time::Duration};

use kauri_core::ids::{ConnectionId, NodeId};
use kauri_protocol::{
    ErrorCode, Str,
    messages::{EndTxnRequest, FetchRequest, FindCoordinatorRequest, InitProducerIdRequest, ProduceRequest},
    records::Batches,
};
use kauri_sim::rng::Rng;

use super::{A_WHILE, TIERED, with_store};
use crate::{client::*, transactions, world::World};

pub(super) const NODE: NodeId = NodeId(1);
const PRODUCERS: usize = 3;

pub(super) struct Ledger {
    pub(super) world: World,
    pub(super) rng: Rng,
    pub(super) connection: ConnectionId,
    /// The offsets of each committed transaction.
    pub(super) committed: Vec<Vec<i64>>,
    producers: Vec<Writer>,
}

struct Writer {
    name: Str,
    id: i64,
    epoch: i16,
    /// The offsets of its open transaction.
    open: Vec<i64>,
}

impl Ledger {
    /// One node with a tiered topic.
    pub(super) fn new(seed: u64) -> Self {
        let mut world = World::formed_with(1, |config| {
            with_store(config);
            config.coordinator_partitions = 1;
        });
        world.create_topic(1);
        world.run_for(A_WHILE);
        assert_eq!(world.configure(&TIERED), Ok(()));
        let connection = world.connect(NODE);
        let rng = Rng::new(seed, "ledger", 0, 0);
        let mut ledger = Self { world, rng, connection, committed: Vec::new(), producers: Vec::new() };
        ledger.start_producers();
        ledger
    }

    /// New instances abort what the old ones have left open.
    pub(super) fn start_producers(&mut self) {
        self.producers.clear();
        let find = FindCoordinatorRequest { key: "any".into(), key_type: 1, ..Default::default() };
        assert_eq!(self.world.call(self.connection, &find, 3).error_code, ErrorCode::None);
        for name in (0..PRODUCERS).map(|number| Str::from(number.to_string())) {
            let request = InitProducerIdRequest { transactional_id: Some(name.clone()), ..transactions::init(900_000) };
            let started = self.world.call(self.connection, &request, 4);
            assert_eq!(started.error_code, ErrorCode::None);
            self.producers.push(Writer {
                name,
                id: started.producer_id,
                epoch: started.producer_epoch,
                open: Vec::new(),
            });
        }
    }

    /// Writes this many records and markers, and waits until only the store has them. Transactions stay open.
    pub(super) fn write(&mut self, offsets: usize) {
        for _ in 0..offsets {
            let number = self.rng.index(PRODUCERS);
            let Writer { name, id, epoch, open } = &mut self.producers[number];
            if open.is_empty() || self.rng.below(3) == 0 {
                let request = transactions::produce((*id, *epoch), open.len() as i32, "value");
                let request = ProduceRequest { transactional_id: Some(name.clone()), ..request };
                let written = only_part(self.world.call(self.connection, &request, 12));
                assert_eq!(written.error_code, ErrorCode::None);
                open.push(written.base_offset);
            } else {
                self.end_transaction(number);
            }
        }
        self.world.run_for(A_WHILE);
    }

    pub(super) fn end_transactions(&mut self) {
        (0..PRODUCERS).for_each(|number| self.end_transaction(number));
        self.world.run_for(A_WHILE);
    }

    fn end_transaction(&mut self, number: usize) {
        let Writer { name, id, epoch, open } = &mut self.producers[number];
        if open.is_empty() {
            return;
        }
        let is_commit = self.rng.below(3) == 0;
        let request = EndTxnRequest { transactional_id: name.clone(), ..transactions::end((*id, *epoch), is_commit) };
        let ended = self.world.call(self.connection, &request, 5);
        assert_eq!(ended.error_code, ErrorCode::None);
        *epoch = ended.producer_epoch;
        self.committed.extend(Some(std::mem::take(open)).filter(|_| is_commit));
    }

    pub(super) fn start_node(&mut self) {
        self.world.start(NODE);
        self.world.run_for(Duration::from_secs(15));
        self.connection = self.world.connect(NODE);
    }

    /// The offsets that a read_committed consumer gets. As in librdkafka, a marker takes one transaction off the list.
    pub(super) fn read(&mut self, mut offset: i64) -> BTreeSet<i64> {
        let mut visible = BTreeSet::new();
        let end = self.world.offset_at(NODE, -1);
        while offset < end {
            let mut request = FetchRequest { isolation_level: 1, ..fetch_request(offset, 5_000, 1) };
            request.topics[0].partitions[0].partition_max_bytes = *self.rng.pick(&[1, 1000, 1_000_000]);
            let data = only_data(self.world.call(self.connection, &request, 12));
            let records = data.records.unwrap().to_bytes();
            assert!(!records.is_empty(), "at offset {offset}: {}", data.error_code);
            let mut aborted = data.aborted_transactions.unwrap();
            for batch in Batches::new(records).map(Result::unwrap) {
                batch.validate_crc().unwrap();
                let header = batch.header();
                let listed = aborted
                    .iter()
                    .position(|it| it.producer_id == header.producer.id && it.first_offset <= header.base_offset);
                if !header.attributes.is_control() {
                    visible.extend((listed.is_none() && header.record_count > 0).then_some(header.base_offset));
                } else if let Some(listed) = listed {
                    aborted.remove(listed);
                }
                offset = header.next_offset();
            }
        }
        visible
    }
}
