//! The operators that send records through an internal topic: repartitions, and calls that wait.
//!
//! Invariant: each such record has a position, so its reader takes it in the same order under every schedule.

use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures_util::FutureExt;
use kauri_client::{Bytes, Str};
use tokio::sync::Semaphore;

use crate::{
    Codec, Error, Record, Result, Stream, Topic, Topology,
    codec::KeyFormat,
    record::Raw,
    task::State,
    topic::Format,
    topology::{Repartition, SinkId},
};

const CONCURRENCY_MAX: usize = 100_000;
/// While its codec asks for a retry, the result of a call is kept for this many pauses. Then the call is repeated.
const ENCODE_RETRIES: usize = 600;
const ENCODE_PAUSE: Duration = Duration::from_millis(100);

/// A repartition topic.
pub(super) struct Hop {
    pub(super) topic: Str,
    /// The format of the keys. With `None`, every partition gets every record.
    keys: Option<KeyFormat>,
    values: String,
    partitions: Option<i32>,
    has_changes: bool,
}

impl Hop {
    pub(super) fn new(topology: &Topology, name: &str, keys: Option<KeyFormat>, values: String) -> Self {
        Self {
            topic: topology.builder().graph.repartition_topic(name),
            keys,
            values,
            partitions: None,
            has_changes: false,
        }
    }

    /// For the changes of a table.
    pub(super) fn of_changes(topology: &Topology, name: &str, keys: Option<KeyFormat>, values: String) -> Self {
        Self { has_changes: true, ..Self::new(topology, name, keys, values) }
    }
}

impl<K: 'static, V: 'static, P: 'static> Stream<K, V, P> {
    /// Sends the records through the topic `<app>-<name>-repartition`, so that equal keys meet in one task. The type
    /// arguments are the topic's codecs: `.repartition::<String, Json<Order>>("by-customer")`.
    ///
    /// The topic gets as many partitions as the inputs that it is joined with, or else as those before it. It keeps that
    /// count when they grow.
    pub fn repartition<KC: Codec<Item = K>, VC: Codec<Item = V>>(self, name: &str) -> Stream<K, V> {
        self.repartition_with(Topic::<KC, VC>::named(name), None)
    }

    /// As [`Stream::repartition`], with the name and the codecs of `topic`, and perhaps a count of partitions.
    pub fn repartition_with<KC: Codec<Item = K>, VC: Codec<Item = V>>(
        self,
        topic: Topic<KC, VC>,
        partitions: impl Into<Option<i32>>,
    ) -> Stream<K, V> {
        let hop = Hop::new(&self.topology, topic.name(), Some(KeyFormat::of::<KC>()), VC::format());
        let format = self.topology.format(topic, &hop.topic);
        let reading = Arc::clone(&format);
        let decode = move |raw: &Raw| reading.with_key(raw, reading.decode_value(raw.value.as_deref())?, raw.timestamp);
        let hop = Hop { partitions: partitions.into(), ..hop };
        let is_null = self.is_null;
        let mut stream = self.through(hop, move |record| format.encode(record), decode);
        stream.is_null = is_null;
        stream
    }

    /// Replaces each value by the result of a future, such as a call to another service. Results keep their order.
    ///
    /// An instance runs `concurrency` futures at most. The results pass through a repartition with the name and the
    /// codecs of `results`, so later operators see each result once. A call is made again only if its work does not
    /// commit, as after a crash. It may outlast the transaction timeout, but its worker commits nothing meanwhile, and
    /// fails after 15 minutes: give calls a timeout, and return failures as values.
    ///
    /// ```
    /// # use kauri_streams::{Json, Topic, Topology};
    /// # async fn locate(address: String) -> Result<String, String> { Ok(address) }
    /// # fn topology(t: &Topology, visits: Topic<String, String>, countries: Topic<String, String>) {
    /// let located = Topic::<String, Json<Result<String, String>>>::new("located");
    /// t.stream(visits).map_async(located, 32, |_, address| locate(address)).or_skip().to(countries);
    /// # }
    /// ```
    pub fn map_async<KC: Codec<Item = K>, WC: Codec<Item: Send>, F: Future<Output = WC::Item> + Send + 'static>(
        self,
        results: Topic<KC, WC>,
        concurrency: usize,
        call: impl Fn(&K, V) -> F + Send + Sync + 'static,
    ) -> Stream<K, WC::Item> {
        let hop = Hop::new(&self.topology, results.name(), Some(KeyFormat::of::<KC>()), WC::format());
        let format = self.topology.format(results, &hop.topic);
        let mut builder = self.topology.builder();
        let is_valid = (1..=CONCURRENCY_MAX).contains(&concurrency);
        builder.require(is_valid, format_args!("the concurrency of {} must be from 1 to 100,000", results.name()));
        let concurrency = concurrency.min(CONCURRENCY_MAX);
        builder.add_calls(self.node, concurrency);
        drop(builder);
        let reading = Arc::clone(&format);
        let permits = Arc::new(Semaphore::new(concurrency));
        let write = move |state: &mut State, sink, Record { key, value, timestamp, headers }: Record<K, V>| {
            let future = call(&key, value);
            let format = Arc::clone(&format);
            let permits = Arc::clone(&permits);
            let key = format.key.encode(&key).map_err(|error| format.unwritable("key", error))?;
            let call = async move {
                let _permit = permits.acquire().await.expect("the semaphore of calls is never closed");
                encode_result(&format, future.await).await
            };
            let call = AssertUnwindSafe(call).catch_unwind().map(|it| it.map_err(|panic| Error::of_panic(&*panic))?);
            state.repartition(sink, Raw { key, value: None, timestamp, headers }, Some(call.boxed()));
            Ok(())
        };
        let decode = move |raw: &Raw| reading.with_key(raw, reading.decode_value(raw.value.as_deref())?, raw.timestamp);
        self.hop(hop, write, decode)
    }

    pub(super) fn through<L: 'static, W: 'static>(
        self,
        hop: Hop,
        encode: impl Fn(Record<K, V>) -> Result<Raw> + Send + Sync + 'static,
        decode: impl Fn(&Raw) -> Result<Record<L, W>> + Send + Sync + 'static,
    ) -> Stream<L, W> {
        let is_broadcast = hop.keys.is_none();
        let write = move |state: &mut State, sink, record| {
            encode(record)
                .map(|raw| if is_broadcast { state.broadcast(sink, &raw) } else { state.repartition(sink, raw, None) })
        };
        self.hop(hop, write, decode)
    }

    fn hop<L: 'static, W: 'static>(
        self,
        Hop { topic, keys, values, partitions, has_changes }: Hop,
        write: impl Fn(&mut State, SinkId, Record<K, V>) -> Result<()> + Send + Sync + 'static,
        decode: impl Fn(&Raw) -> Result<Record<L, W>> + Send + Sync + 'static,
    ) -> Stream<L, W> {
        let format = format!("{} to {values}", keys.as_ref().map_or("all partitions", |keys| &keys.name));
        if let Some(keys) = &keys {
            self.topology.builder().require_stable_keys(&topic, keys);
        }
        let sink = self.topology.builder().add_repartition(
            self.node,
            &topic,
            Repartition { format, partitions, has_changes, writer: 0, sides: Default::default() },
        );
        self.edge.attach(move |state, record| write(state, sink, record));
        self.topology.read_internal(&topic, keys, decode)
    }
}

async fn encode_result<KC: Codec, VC: Codec>(format: &Format<KC, VC>, result: VC::Item) -> Result<Option<Bytes>> {
    let mut retries = 0;
    loop {
        match format.value.encode(&result).map_err(|error| format.unwritable("value", error)) {
            Err(Error::Retry(_)) if retries < ENCODE_RETRIES => retries += 1,
            encoded => return encoded,
        }
        tokio::time::sleep(ENCODE_PAUSE).await;
    }
}
