//! The handle that an application starts from.
//!
//! Owns the producer and the admin that all clones share; each starts when it is first used. Invariant: a record that
//! fails without anybody awaiting it is reported by `flush` or `close`.

use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use super::producer::{Deliveries, ProducerTask, Sending};
use crate::{
    Admin, Builder, Delivered, Error, JoinQueue, Metrics, NewRecord, Result, StartTransactions, Subscribe,
    cluster::ClusterConfig,
    consumer::ConsumerConfig,
    driver::{Drivers, Host, Owner},
    producer::ProducerConfig,
};

#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) cluster: ClusterConfig,
    pub(super) producer: ProducerConfig,
    pub(super) consumer: ConsumerConfig,
    pub(super) timeout: Duration,
}

pub(super) struct Inner {
    pub(super) settings: Settings,
    pub(super) drivers: Drivers,
    producer: OnceLock<Owner<ProducerTask>>,
    admin: OnceLock<Admin>,
    /// The highest count of failed records that any clone of the client has reported from `flush`.
    reported: AtomicU64,
}

/// A connection to a cluster, which sends, subscribes and administers. Clones are cheap and share one producer.
///
/// It reconnects and follows leaders by itself. When the last clone is dropped, the records in the send buffer are
/// still sent as long as the runtime lives. Call [`Client::close`] before the process ends.
pub struct Client {
    pub(super) inner: Arc<Inner>,
    /// How many failed records this clone has reported. One clone's flush must not hide a failure from another's.
    reported: AtomicU64,
}

impl Client {
    /// Returns a builder. `bootstrap` is a comma-separated list of `host:port`; the default port is 9092.
    pub fn builder(bootstrap: impl AsRef<str>) -> Builder {
        Builder::new(bootstrap.as_ref())
    }

    pub(super) fn new(settings: Settings, host: Arc<dyn Host>) -> Self {
        let drivers = Drivers::new(host, settings.cluster.tls.clone());
        let inner = Inner { settings, drivers, producer: OnceLock::new(), admin: OnceLock::new(), reported: 0.into() };
        Self { inner: Arc::new(inner), reported: 0.into() }
    }

    /// Sends a record. Await the result for the acknowledgement, after adding a key or headers if needed.
    ///
    /// ```no_run
    /// # async fn example(kauri: kauri_client::Client) -> kauri_client::Result<()> {
    /// let delivered = kauri.send("orders", "2 apples").key("customer-7").header("source", "shop").await?;
    /// println!("offset {:?} of partition {}", delivered.offset, delivered.partition);
    ///
    /// // Many in flight, in order:
    /// for number in 0..100_000 {
    ///     kauri.send("numbers", number.to_string()).enqueue().await?;
    /// }
    /// kauri.flush().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// See [`Sending`] for guarantees, errors and cancel safety.
    pub fn send<'a>(&'a self, topic: &'a str, value: impl Into<NewRecord<'a>>) -> Sending<'a> {
        Sending::new(self.producer(), topic, value.into())
    }

    /// Sends values or [`NewRecord`]s in their order, with many in flight, and returns their partitions and offsets.
    ///
    /// # Errors
    /// Returns the first failure, after all records have a result. Other records may be written nevertheless: a
    /// transaction writes all or none.
    ///
    /// # Cancel safety
    /// If the future is dropped, the records up to some point are still sent, and the others are not.
    pub async fn send_all<'a>(
        &self,
        topic: &str,
        records: impl IntoIterator<Item: Into<NewRecord<'a>>>,
    ) -> Result<Vec<Delivered>> {
        let mut deliveries = Deliveries { task: self.producer(), all: Vec::new() };
        for record in records {
            deliveries.all.push(Sending::new(self.producer(), topic, record.into()).enter(false).await?);
        }
        self.producer().stop_lingering();
        let mut results = Vec::with_capacity(deliveries.all.len());
        for delivery in &mut deliveries.all {
            results.push(delivery.await);
        }
        results.into_iter().collect()
    }

    /// Sends all buffered records without lingering, and waits for their results.
    ///
    /// # Errors
    /// [`Error::Flush`] if a record has failed that was [enqueued](Sending::enqueue) or whose future was dropped,
    /// whichever clone sent it. Each clone reports a failure once, so give each task that flushes its own clone.
    ///
    /// # Cancel safety
    /// Cancel safe: the records are still sent, and the next call reports the failures.
    pub async fn flush(&self) -> Result<()> {
        let reported = self.reported.load(Ordering::Acquire);
        let Some(producer) = self.inner.producer.get() else { return Ok(()) };
        let Some((failed, last)) = producer.flush().await.filter(|(failed, _)| *failed > reported) else {
            return Ok(());
        };
        self.reported.fetch_max(failed, Ordering::AcqRel);
        self.inner.reported.fetch_max(failed, Ordering::AcqRel);
        Err(Error::Flush { failed: failed - reported, last: Box::new(last) })
    }

    /// Reads a topic. Await the result for a [`Subscription`](crate::Subscription), after choosing a group if needed.
    ///
    /// ```no_run
    /// # async fn example(kauri: kauri_client::Client) -> kauri_client::Result<()> {
    /// use kauri_client::Start;
    ///
    /// // Shares the partitions with the other members, and goes on where the group has stopped.
    /// let shared = kauri.subscribe("orders").group("billing").await?;
    /// // Reads everything that is written from now on, and commits nothing.
    /// let all = kauri.subscribe("orders").start(Start::Latest).await?;
    /// # Ok(()) }
    /// ```
    pub fn subscribe(&self, topic: &str) -> Subscribe {
        Subscribe::new(Arc::clone(&self.inner)).topic(topic)
    }

    /// Reads all topics whose whole name matches a regular expression in RE2's syntax, also those that are created later.
    /// It needs a [group](Subscribe::group), and selects [`GroupProtocol::Consumer`](crate::GroupProtocol::Consumer).
    pub fn subscribe_matching(&self, regex: &str) -> Subscribe {
        Subscribe::new(Arc::clone(&self.inner)).matching(regex)
    }

    /// Takes jobs from a topic as a member of a share group. Await the result for a [`Queue`](crate::Queue).
    ///
    /// ```no_run
    /// # async fn work(_: &kauri_client::Record) -> kauri_client::Result<()> { Ok(()) }
    /// # async fn example(kauri: kauri_client::Client) -> kauri_client::Result<()> {
    /// let mut jobs = kauri.queue("emails", "mailers").await?;
    /// while let Some(job) = jobs.next().await {
    ///     let job = job?;
    ///     match work(&job).await {
    ///         Ok(()) => job.accept(),
    ///         Err(_) => job.release(), // any member tries it again
    ///     };
    /// }
    /// # Ok(()) }
    /// ```
    pub fn queue(&self, topic: &str, group: &str) -> JoinQueue {
        JoinQueue::new(Arc::clone(&self.inner), topic, group)
    }

    /// Starts a transactional producer. Await the result for [`Transactions`](crate::Transactions).
    ///
    /// `id` is Kafka's `transactional.id`. It must stay the same when the process restarts, and differ between
    /// processes that run side by side: the start aborts the open transaction of the id and fences its previous owner.
    pub fn transactions(&self, id: &str) -> StartTransactions {
        StartTransactions::new(Arc::clone(&self.inner), id)
    }

    /// Administers topics, consumer groups and the cluster.
    pub fn admin(&self) -> Admin {
        self.inner.admin().clone()
    }

    /// As [`Client::admin`], on new connections. A broker handles the requests of a connection in order, so slow
    /// [raw requests](crate::sans_io::RawAdmin::request_once) would delay all others.
    pub fn separate_admin(&self) -> Admin {
        self.inner.start_admin()
    }

    /// The counters as of now.
    pub fn metrics(&self) -> Metrics {
        self.inner.drivers.counters.read()
    }

    /// Closes this client, its clones, and their subscriptions and producers, and waits for them to finish.
    ///
    /// - Every sent record gets its result, which may take until the delivery timeout. Later records are refused.
    /// - Subscriptions, even dropped ones, commit processed records and leave their groups. The last returned record is
    ///   not committed; call [`Subscription::close`](crate::Subscription::close) first if it was processed.
    /// - Queues send their acknowledgements, release all other jobs and leave their groups.
    /// - Open transactions abort, and those that are committing finish.
    /// - Operations of [`Admin`] finish their current attempt, and are not retried.
    ///
    /// # Errors
    /// As [`Client::flush`].
    ///
    /// # Cancel safety
    /// Once polled, closing goes on in the background. Call it again to wait for it.
    pub async fn close(&self) -> Result<()> {
        self.inner.drivers.close().await;
        self.flush().await
    }

    fn producer(&self) -> &Owner<ProducerTask> {
        let Inner { settings, drivers, producer, .. } = &*self.inner;
        producer.get_or_init(|| drivers.start(ProducerTask::new(settings, Arc::clone(&drivers.counters))))
    }
}

impl Inner {
    pub(super) fn admin(&self) -> &Admin {
        self.admin.get_or_init(|| self.start_admin())
    }

    fn start_admin(&self) -> Admin {
        Admin::start(&self.drivers, self.settings.cluster.clone(), self.settings.timeout)
    }
}

impl Clone for Client {
    /// The new clone's `flush` reports all failures except those that were reported before this call.
    fn clone(&self) -> Self {
        Self { inner: Arc::clone(&self.inner), reported: self.inner.reported.load(Ordering::Acquire).into() }
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("bootstrap", &self.settings.cluster.bootstrap).finish_non_exhaustive()
    }
}
