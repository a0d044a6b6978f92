//! The programs that write and audit accounts.
//!
//! Invariant: a condition names a position that the writer's own read_committed subscription has reached.

use std::{
    cell::{RefCell, RefMut},
    collections::BTreeMap,
    rc::Rc,
    time::Duration,
};

use kauri_client::{
    Builder, Client, ClusterConfig, Compression, Error, ErrorCode, ErrorKind, NewRecord, NewTopic, Position, Result,
    Subscription, Transactions,
};

use super::{
    AccountsPlan,
    ledger::{Account, Attempt, AttemptId, Condition, Ledger},
};
use crate::{rng::Rng, time::Span, workload::sdk::process::Runtime};

const ACCOUNTS: Account = 6;
const PARTITIONS: i32 = 2;
/// The delay before a program connects again.
const RESTART: Span = Span::milliseconds(500);
/// A view counts as current once no record has come for this long.
const QUIET: Span = Span::milliseconds(30);

/// The state that all processes of one plan line share.
pub(super) struct Shared {
    pub(super) topic: String,
    pub(super) cluster: ClusterConfig,
    pub(super) plan: AccountsPlan,
    pub(super) replicas: i16,
    /// A partition may forget a producer between a batch and its retry.
    pub(super) producers_may_expire: bool,
    pub(super) rng: RefCell<Rng>,
    pub(super) ledger: RefCell<Ledger>,
}

/// What a process does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    Auditor,
    Idempotent,
    WithoutIdempotence,
    Transactional,
}

impl Role {
    pub(super) const ALL: [Self; 4] = [Self::Auditor, Self::Idempotent, Self::WithoutIdempotence, Self::Transactional];
}

/// The program of one process.
pub(super) struct Program {
    pub(super) shared: Rc<Shared>,
    pub(super) runtime: Runtime,
    pub(super) role: Role,
}

struct View {
    records: Subscription,
    versions: BTreeMap<Account, u32>,
}

struct Decision {
    id: AttemptId,
    record: NewRecord<'static>,
}

impl Program {
    pub(super) async fn main(self) {
        self.runtime.sleep(Span::seconds(3)).await;
        while let Err(error) = self.run().await {
            // A plan may end with the old feature level.
            if needs_upgrade(&error) && self.ledger().is_healing() {
                break;
            }
            let is_explained = match error.kind() {
                ErrorKind::Unavailable | ErrorKind::Aborted => true,
                // A late InitProducerId of an earlier process can fence this one.
                ErrorKind::Fenced => self.role == Role::Transactional,
                _ => match error.code() {
                    // The nodes may not be registered yet.
                    Some(ErrorCode::InvalidReplicationFactor) => true,
                    Some(ErrorCode::InvalidProducerIdMapping) => self.shared.producers_may_expire,
                    _ => needs_upgrade(&error),
                },
            };
            self.ledger().failed(self.role, format!("{error:?}"), is_explained);
            self.runtime.sleep(RESTART).await;
        }
        self.ledger().finish(self.role);
    }

    /// Returns after the first success that follows the faults.
    async fn run(&self) -> Result<()> {
        let kauri = self.connect().await?;
        let topic = &self.shared.topic;
        let mut transactions = match self.role {
            Role::Auditor => return self.audit(&kauri).await,
            Role::Transactional => Some(kauri.transactions(topic).await?),
            Role::Idempotent | Role::WithoutIdempotence => None,
        };
        let mut view = View { records: kauri.subscribe(topic).await?, versions: BTreeMap::new() };
        loop {
            let pause = self.rng().exponential(self.shared.plan.pause);
            self.runtime.sleep(pause).await;
            let is_healing = self.ledger().is_healing();
            // Skipping this makes the view lag, at times beyond the window.
            if !self.one_in(2) {
                self.read(&mut view).await?;
            }
            let count = if is_healing { 1 } else { self.rng().range(1, 4) };
            let Some(decisions) = (0..count).map(|_| self.decide(&view)).collect() else { continue };
            let result = match &mut transactions {
                Some(transactions) => self.commit(transactions, decisions).await,
                None => self.send(&kauri, decisions).await,
            };
            match result {
                Ok(()) if is_healing => return Ok(()),
                Ok(()) | Err(Error::Conflict(_)) => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn connect(&self) -> Result<Client> {
        let compression = *self.rng().pick(&[Compression::None, Compression::Snappy, Compression::Lz4]);
        let kauri = Builder::from(self.shared.cluster.clone())
            .timeout(Duration::from_secs(5))
            .create_topics(false)
            .compression(compression)
            .producer_config(|config| config.idempotent = self.role != Role::WithoutIdempotence)
            .connect_lazy_on(self.runtime.clone())?;
        let topic = NewTopic::new(&self.shared.topic).partitions(PARTITIONS).replication_factor(self.shared.replicas);
        let topic = if self.shared.plan.compacted {
            topic.config("cleanup.policy", "compact").config("max.compaction.lag.ms", "2000")
        } else {
            topic.config("retention.ms", "-1")
        };
        kauri.admin().ensure_topic(topic).await?;
        Ok(kauri)
    }

    async fn audit(&self, kauri: &Client) -> Result<()> {
        let mut records = kauri.subscribe(&self.shared.topic).read_uncommitted().await?;
        loop {
            let record = records.next().await.ok_or(Error::Closed)??;
            self.ledger().audit(&record);
        }
    }

    async fn read(&self, view: &mut View) -> Result<()> {
        while let Some(record) = self.runtime.within(QUIET, view.records.next()).await {
            let Attempt { account, version, .. } = self.ledger().committed(&record.ok_or(Error::Closed)??);
            view.versions.extend(version.map(|version| (account, version)));
        }
        Ok(())
    }

    /// `None` while the view has no position.
    fn decide(&self, view: &View) -> Option<Decision> {
        let account = self.rng().below(ACCOUNTS.into()) as Account;
        let partition = i32::from(account) % PARTITIONS;
        let offset = view.records.position(&self.shared.topic, partition)?;
        let attempt = if self.one_in(10) {
            // In a compacted topic, a record without a version would replace the account's last one.
            let account = if self.shared.plan.compacted { account + ACCOUNTS } else { account };
            Attempt { account, version: None, condition: *self.rng().pick(&[Condition::NoHeader, Condition::Always]) }
        } else {
            let version = view.versions.get(&account).map_or(1, |last| last + 1);
            let condition =
                if self.one_in(10) { Condition::PartitionUnchanged(offset) } else { Condition::KeyUnchanged(offset) };
            Attempt { account, version: Some(version), condition }
        };
        let id = self.ledger().add(attempt);
        let record = NewRecord::new(id.to_string()).key([attempt.account]).partition(partition);
        let record = match attempt.condition {
            Condition::NoHeader => record,
            Condition::Always => record.unconditional(),
            Condition::KeyUnchanged(_) => record.if_key_unchanged(Position { partition, offset }),
            Condition::PartitionUnchanged(_) => record.if_partition_unchanged(Position { partition, offset }),
        };
        Some(Decision { id, record })
    }

    /// The records share batches, and each gets a result of its own.
    async fn send(&self, kauri: &Client, decisions: Vec<Decision>) -> Result<()> {
        let mut deliveries = BTreeMap::new();
        for Decision { id, record } in decisions {
            deliveries.insert(id, kauri.send(&self.shared.topic, record).enqueue().await?);
        }
        let mut result = Ok(());
        for (id, delivery) in deliveries {
            match delivery.await {
                Ok(_) => self.ledger().acknowledged(id),
                Err(conflict @ Error::Conflict(_)) => {
                    if !self.shared.producers_may_expire {
                        self.ledger().refused(id);
                    }
                    result = Err(conflict);
                }
                Err(error) => return Err(error),
            }
        }
        result
    }

    async fn commit(&self, transactions: &mut Transactions, decisions: Vec<Decision>) -> Result<()> {
        let mut transaction = transactions.begin().await?;
        let ids = Vec::from_iter(decisions.iter().map(|decision| decision.id));
        for decision in decisions {
            transaction.send(&self.shared.topic, decision.record).await?;
        }
        if self.one_in(3) {
            // Long enough for the records to be stored.
            self.runtime.sleep(Span::milliseconds(100)).await;
            return transaction.abort().await;
        }
        transaction.commit().await?;
        for id in ids {
            self.ledger().acknowledged(id);
        }
        Ok(())
    }

    /// Never after the faults.
    fn one_in(&self, count: u64) -> bool {
        !self.ledger().is_healing() && self.rng().below(count) == 0
    }

    fn rng(&self) -> RefMut<'_, Rng> {
        self.shared.rng.borrow_mut()
    }

    fn ledger(&self) -> RefMut<'_, Ledger> {
        self.shared.ledger.borrow_mut()
    }
}

fn needs_upgrade(error: &Error) -> bool {
    error.kind() == ErrorKind::Unsupported || error.to_string().contains("feature level 2")
}
