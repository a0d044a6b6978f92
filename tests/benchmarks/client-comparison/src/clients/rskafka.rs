//! rskafka, which has one client for each partition and no idempotence.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, future::try_join_all, stream::SelectAll};
use rskafka::{
    chrono::DateTime,
    client::{
        ClientBuilder,
        consumer::{StartOffset, StreamConsumer, StreamConsumerBuilder},
        partition::{Compression, PartitionClient, UnknownTopicHandling},
        producer::{BatchProducer, BatchProducerBuilder, aggregator::RecordAggregator},
    },
    record::Record,
};

use super::{BATCH_BYTES, Client, Consumer, FETCH_PARTITION_BYTES, PARTITIONS, Producer, Result, number};

/// Size of a record in a batch, excluding its value.
const RECORD_OVERHEAD_BYTES: usize = 10;

pub struct Rskafka {
    partitions: Vec<Arc<PartitionClient>>,
    /// Empty if linger is zero, because a batcher's timer would add a millisecond.
    batchers: Vec<BatchProducer<RecordAggregator>>,
}

async fn partitions(bootstrap: &str, topic: &str) -> Result<Vec<Arc<PartitionClient>>> {
    let client = ClientBuilder::new(bootstrap.split(',').map(str::to_owned).collect()).build().await?;
    let clients = (0..PARTITIONS).map(|index| client.partition_client(topic, index, UnknownTopicHandling::Retry));
    Ok(try_join_all(clients).await?.into_iter().map(Arc::new).collect())
}

/// Reads the clock for each record, as the other clients do.
fn record(value: &[u8]) -> Record {
    let now = std::time::UNIX_EPOCH.elapsed().expect("the system clock is after 1970");
    let timestamp = DateTime::from_timestamp_millis(now.as_millis() as i64).expect("the time fits a DateTime");
    Record { key: None, value: Some(value.to_vec()), headers: BTreeMap::new(), timestamp }
}

impl Client for Rskafka {
    type Producer = Self;
    type Consumer = SelectAll<StreamConsumer>;

    async fn producer(bootstrap: &str, topic: &str, linger: Duration) -> Result<Self> {
        let partitions = partitions(bootstrap, topic).await?;
        let batchers = partitions.iter().filter(|_| !linger.is_zero()).map(|partition| {
            let builder = BatchProducerBuilder::new(Arc::clone(partition)).with_linger(linger);
            builder.with_compression(Compression::NoCompression).build(RecordAggregator::new(BATCH_BYTES))
        });
        Ok(Self { batchers: batchers.collect(), partitions })
    }

    async fn consumer(bootstrap: &str, topic: &str) -> Result<Self::Consumer> {
        let streams = partitions(bootstrap, topic).await?.into_iter().map(|partition| {
            let builder = StreamConsumerBuilder::new(partition, StartOffset::At(0));
            builder.with_max_batch_size(FETCH_PARTITION_BYTES as i32).build()
        });
        Ok(streams.collect())
    }
}

impl Producer for Rskafka {
    async fn send(&self, partition: i32, value: Bytes) -> Result<()> {
        let index = partition as usize;
        match self.batchers.get(index) {
            Some(batcher) => drop(batcher.produce(record(&value)).await?),
            None => drop(self.partitions[index].produce(vec![record(&value)], Compression::NoCompression).await?),
        }
        Ok(())
    }

    /// Batches in the application, as rskafka intends. One batch in flight per partition preserves record order.
    async fn send_many(&self, value: &Bytes, each: usize) -> Result<()> {
        let batch_records = BATCH_BYTES / (value.len() + RECORD_OVERHEAD_BYTES);
        let send = async |partition: &Arc<PartitionClient>| {
            for first in (0..each).step_by(batch_records) {
                let records = (first..each.min(first + batch_records)).map(|_| record(value)).collect();
                partition.produce(records, Compression::NoCompression).await?;
            }
            Result::<()>::Ok(())
        };
        try_join_all(self.partitions.iter().map(send)).await.map(drop)
    }
}

impl Consumer for SelectAll<StreamConsumer> {
    async fn next(&mut self) -> Result<usize> {
        let (record, _high_watermark) = StreamExt::next(self).await.ok_or("all streams have ended")??;
        number(record.record.value.as_deref())
    }
}
