//! Runs a topology without a broker or a runtime.
//!
//! Invariant: it runs the same tasks as a worker does, on one partition, and commits after each call.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    sync::Arc,
    time::Duration,
};

use kauri_client::{Bytes, Head, Str};

use crate::{
    Codec, Error, Metrics, Record, Result, Storage, Store, Topic, Topology, View,
    codec::decode,
    record::{Raw, TIME_MAX, milliseconds},
    store::{Checkpoint, Memory, Overlay, StorePartition},
    task::{Metadata, Partitions, Task, TaskId, Tick},
    topic::encode_record,
    topology::{Graph, StoreId},
    view::Local,
};

/// Tests a topology: each record is processed completely before `send` returns.
///
/// ```
/// use kauri_streams::{Store, TestDriver, Topic};
///
/// const DEPOSITS: Topic<String, u64> = Topic::new("deposits");
/// const BALANCES: Store<String, u64> = Store::new("balances");
///
/// let mut test = TestDriver::new(|t| drop(t.stream(DEPOSITS).reduce(BALANCES, |sum, amount| sum + amount)));
/// test.send(DEPOSITS, "ann", 5).send(DEPOSITS, "ann", 7);
/// assert_eq!(test.view(BALANCES).get(&"ann".to_owned()), Ok(Some(12)));
/// ```
///
/// Every topic has one partition. Timestamps and the wall clock begin at 0.
///
/// # Panics
/// Where an application would stop, with its error. Use [`TestDriver::try_send`] to test that.
pub struct TestDriver {
    graph: Arc<Graph>,
    storage: Arc<dyn Storage>,
    local: Arc<Local>,
    tasks: Vec<Task>,
    inputs: Inputs,
    outputs: BTreeMap<Str, Vec<Raw>>,
    timestamp: i64,
    tick: Tick,
    metrics: Metrics,
}

/// A key or value for [`TestDriver::send`]: the item itself, or `&str` for text.
pub trait IntoItem<T> {
    /// Converts a test's literal to the codec's item, such as `&str` to `String`.
    fn into_item(self) -> T;
}

impl<T> IntoItem<T> for T {
    fn into_item(self) -> T {
        self
    }
}

impl IntoItem<String> for &str {
    fn into_item(self) -> String {
        self.to_owned()
    }
}

impl IntoItem<Option<String>> for &str {
    fn into_item(self) -> Option<String> {
        Some(self.to_owned())
    }
}

impl TestDriver {
    /// Builds the topology with empty stores in memory, and both clocks at 0. Panics if the topology is invalid.
    #[track_caller]
    pub fn new(topology: impl FnOnce(&Topology)) -> Self {
        let graph = Arc::new(or_panic(Topology::build("test", topology)));
        let storage: Arc<dyn Storage> = Arc::new(Memory::default());
        let mut driver = Self {
            inputs: Inputs(graph.inputs().map(|(topic, _)| (topic.clone(), Default::default())).collect()),
            outputs: graph.sinks.iter().map(|topic| (topic.clone(), Vec::new())).collect(),
            graph,
            local: Local::new(&storage),
            storage,
            tasks: Vec::new(),
            timestamp: 0,
            tick: Tick { wall: 0, elapsed: 0, idle_after: None },
            metrics: Metrics::default(),
        };
        driver.restart();
        driver
    }

    /// As [`App::idle_after`](crate::App::idle_after); see [`TestDriver::advance_wall_clock`].
    #[must_use]
    pub fn idle_after(mut self, silence: Duration) -> Self {
        self.tick.idle_after = Some(milliseconds(silence));
        self
    }

    /// Sets the timestamp of the records that are sent from now on, in milliseconds since 1970.
    pub fn at(&mut self, timestamp: i64) -> &mut Self {
        self.timestamp = timestamp;
        self
    }

    /// Processes a record.
    #[track_caller]
    pub fn send<K: Codec, V: Codec>(
        &mut self,
        topic: Topic<K, V>,
        key: impl IntoItem<K::Item>,
        value: impl IntoItem<V::Item>,
    ) -> &mut Self {
        or_panic(self.try_send(topic, Record::new(key.into_item(), value.into_item(), self.timestamp)));
        self
    }

    /// Processes a record with a null value, which deletes its key from a table.
    #[track_caller]
    pub fn delete<K: Codec, V: Codec>(&mut self, topic: Topic<K, V>, key: impl IntoItem<K::Item>) -> &mut Self {
        self.send(Topic::<K, Option<Bytes>>::new(topic.name()), key, None)
    }

    /// Processes a record with its own timestamp and headers. For a malformed one, name the topic with other codecs.
    ///
    /// # Errors
    /// The error that would stop an application. The driver goes on with the next record.
    pub fn try_send<K: Codec, V: Codec>(&mut self, topic: Topic<K, V>, record: Record<K::Item, V::Item>) -> Result<()> {
        let unknown = || Error::Config(format!("the topology does not read the topic {}", topic.name()));
        let (_, queue) = self.inputs.0.get_mut(topic.name()).ok_or_else(unknown)?;
        queue.push_back(encode_record::<K, V>(topic.name(), record)?);
        self.run()
    }

    /// The records that were written to a topic since the last call.
    #[track_caller]
    pub fn receive<K: Codec, V: Codec>(&mut self, topic: Topic<K, V>) -> Vec<Record<K::Item, V::Item>> {
        let Some(written) = self.outputs.get_mut(topic.name()) else {
            panic!("the topology does not write the topic {}", topic.name());
        };
        let mut records = Vec::new();
        for raw in written.drain(..) {
            let (key, value) = (decode::<K>(raw.key.as_deref()), decode::<V>(raw.value.as_deref()));
            records.push(raw.derive(or_panic(key), or_panic(value)));
        }
        records
    }

    /// Lets time pass without records, which fires timers of the wall clock.
    #[track_caller]
    pub fn advance_wall_clock(&mut self, duration: Duration) -> &mut Self {
        let elapsed = milliseconds(duration);
        self.tick = Tick { wall: (self.tick.wall + elapsed).min(TIME_MAX), elapsed, ..self.tick };
        for task in &mut self.tasks {
            or_panic(task.tick(self.tick, &mut self.inputs));
        }
        or_panic(self.run());
        self
    }

    /// Starts all tasks anew from what they have committed, as after a crash.
    #[track_caller]
    pub fn restart(&mut self) -> &mut Self {
        let metadata: Vec<String> = self.tasks.drain(..).map(|task| task.metadata()).collect();
        for (subtopology, parts) in self.graph.subtopologies.iter().enumerate() {
            let id = TaskId { partition: 0, subtopology };
            let overlay = |store: &StoreId| {
                let committed = StorePartition::new(&self.storage, self.graph.stores[store.0].name, 0);
                (*store, Overlay::new(committed, Checkpoint::default()))
            };
            let (stores, metadata) = (parts.stores.iter().map(overlay).collect(), metadata.get(subtopology));
            let metadata = Metadata::parse(metadata.map(String::as_str));
            self.tasks.push(Task::new(Arc::clone(&self.graph), id, |_| true, stores, &metadata));
            self.local.running_mut().insert(id);
        }
        self.advance_wall_clock(Duration::ZERO)
    }

    /// Reads a store, as [`Running::view`](crate::Running::view) does in production.
    pub fn view<K: Codec, V: Codec>(&self, store: Store<K, V>) -> View<K, V> {
        View::new(&self.local, &self.graph, |_| 1, store)
    }

    /// The counts of records. The other numbers are zero.
    pub fn metrics(&self) -> Metrics {
        self.metrics.clone()
    }

    /// Runs the tasks until none has work.
    fn run(&mut self) -> Result<()> {
        let mut has_worked = true;
        while std::mem::take(&mut has_worked) {
            for task in &mut self.tasks {
                has_worked |= task.step(&mut self.inputs)?;
                for (sink, record) in task.outputs() {
                    let topic = &self.graph.sinks[sink.0];
                    let record = if record.timestamp < 0 { record.at(self.tick.wall) } else { record };
                    self.inputs.0.get_mut(topic).into_iter().for_each(|(_, queue)| queue.push_back(record.clone()));
                    self.outputs.entry(topic.clone()).or_default().push(record);
                    has_worked = true;
                }
                self.metrics.add(task.commit(|_| None, self.tick.wall)?);
            }
        }
        Ok(())
    }
}

#[track_caller]
fn or_panic<T>(result: Result<T, impl fmt::Display>) -> T {
    match result {
        Ok(value) => value,
        Err(error) => panic!("{error}"),
    }
}

/// The next offset and the unread records of each input topic.
struct Inputs(BTreeMap<Str, (i64, VecDeque<Raw>)>);

impl Partitions for Inputs {
    fn peek(&mut self, topic: &Str, _: i32) -> Head<(i64, Raw)> {
        let (offset, queue) = &self.0[topic];
        queue.front().map_or(Head::End, |record| Head::Record((*offset, record.clone())))
    }

    fn take(&mut self, topic: &Str, _: i32) -> Head<(i64, Raw)> {
        let (offset, queue) = self.0.get_mut(topic).expect("every input has a queue");
        let Some(record) = queue.pop_front() else { return Head::End };
        *offset += 1;
        Head::Record((*offset - 1, record))
    }
}

impl fmt::Debug for TestDriver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestDriver").field("metrics", &self.metrics).finish_non_exhaustive()
    }
}
