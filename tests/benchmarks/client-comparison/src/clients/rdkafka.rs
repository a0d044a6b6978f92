//! rdkafka's `FutureProducer` and `StreamConsumer`, on the librdkafka that it bundles.

use std::time::Duration;

use bytes::Bytes;
use rdkafka::{
    ClientConfig, Message, Offset, TopicPartitionList,
    consumer::{Consumer as _, StreamConsumer},
    producer::{DeliveryFuture, FutureProducer, FutureRecord},
};

use super::{BATCH_BYTES, Client, Consumer, FETCH_PARTITION_BYTES, PARTITIONS, Producer, Result, in_turn, number};

pub struct Rdkafka(FutureProducer, String);

impl Rdkafka {
    fn enqueue(&self, partition: i32, value: &[u8]) -> Result<DeliveryFuture> {
        let record = FutureRecord::<(), [u8]>::to(&self.1).partition(partition).payload(value);
        Ok(self.0.send_result(record).map_err(|(error, _)| error)?)
    }
}

impl Client for Rdkafka {
    type Producer = Self;
    type Consumer = StreamConsumer;

    async fn producer(bootstrap: &str, topic: &str, linger: Duration) -> Result<Self> {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", bootstrap).set("acks", "all").set("enable.idempotence", "true");
        config.set("linger.ms", linger.as_millis().to_string()).set("batch.size", BATCH_BYTES.to_string());
        Ok(Self(config.create()?, topic.to_owned()))
    }

    async fn consumer(bootstrap: &str, topic: &str) -> Result<StreamConsumer> {
        let mut config = ClientConfig::new();
        // `assign` needs a group id, although the consumer joins no group.
        config.set("bootstrap.servers", bootstrap).set("group.id", "unused").set("enable.auto.commit", "false");
        config.set("check.crcs", "true").set("max.partition.fetch.bytes", FETCH_PARTITION_BYTES.to_string());
        // By default librdkafka stops fetching for a second whenever its queue is full.
        config.set("fetch.queue.backoff.ms", "10").set("enable.auto.offset.store", "false");
        let consumer: StreamConsumer = config.create()?;
        let mut partitions = TopicPartitionList::new();
        for partition in 0..PARTITIONS {
            partitions.add_partition_offset(topic, partition, Offset::Offset(0))?;
        }
        consumer.assign(&partitions)?;
        Ok(consumer)
    }
}

impl Producer for Rdkafka {
    async fn send(&self, partition: i32, value: Bytes) -> Result<()> {
        self.enqueue(partition, &value)?.await?.map_err(|(error, _)| error)?;
        Ok(())
    }

    async fn send_many(&self, value: &Bytes, each: usize) -> Result<()> {
        let deliveries: Vec<_> =
            in_turn(each).map(|partition| self.enqueue(partition, value)).collect::<Result<_>>()?;
        for delivery in deliveries {
            delivery.await?.map_err(|(error, _)| error)?;
        }
        Ok(())
    }
}

impl Consumer for StreamConsumer {
    async fn next(&mut self) -> Result<usize> {
        number(self.recv().await?.payload())
    }
}
