//! krafka, with its default features.

use std::time::Duration;

use bytes::Bytes;
use krafka::{ConsumerRecord, Kafka, Record, consumer::AutoOffsetReset};

use super::{BATCH_BYTES, Client, Consumer, FETCH_PARTITION_BYTES, PARTITIONS, Producer, Result, in_turn, number};

pub struct Krafka(krafka::producer::Producer, String);

/// Lowered from 500 ms: a poll waits for the fetches from all brokers, so one idle broker delays every record.
const FETCH_MAX_WAIT: Duration = Duration::from_millis(10);

/// Buffers the records of the last `poll`, which returns many per call.
pub struct Polling(krafka::consumer::Consumer, std::vec::IntoIter<ConsumerRecord>);

impl Client for Krafka {
    type Producer = Self;
    type Consumer = Polling;

    async fn producer(bootstrap: &str, topic: &str, linger: Duration) -> Result<Self> {
        let kafka = Kafka::builder(bootstrap).connect().await?;
        Ok(Self(kafka.producer().linger(linger).batch_size(BATCH_BYTES).build().await?, topic.to_owned()))
    }

    async fn consumer(bootstrap: &str, topic: &str) -> Result<Polling> {
        let builder = Kafka::builder(bootstrap).connect().await?.consumer_without_group();
        let builder = builder.max_partition_fetch_bytes(FETCH_PARTITION_BYTES as i32);
        // By default a poll decodes 1,000 records, drops the rest of the responses and fetches them again.
        let builder = builder.max_poll_records(-1).max_buffered_records(0).fetch_max_wait(FETCH_MAX_WAIT);
        let consumer = builder.auto_offset_reset(AutoOffsetReset::Earliest).build().await?;
        consumer.assign(topic, (0..PARTITIONS).collect()).await?;
        Ok(Polling(consumer, Vec::new().into_iter()))
    }
}

impl Producer for Krafka {
    async fn send(&self, partition: i32, value: Bytes) -> Result<()> {
        let _ = self.0.send(Record::new(&self.1, value).partition(partition)).await?;
        Ok(())
    }

    async fn send_many(&self, value: &Bytes, each: usize) -> Result<()> {
        let mut deliveries = Vec::new();
        for partition in in_turn(each) {
            deliveries.push(self.0.enqueue(Record::new(&self.1, value.clone()).partition(partition)).await?);
        }
        for delivery in deliveries {
            let _ = delivery.await?;
        }
        Ok(())
    }
}

impl Consumer for Polling {
    async fn next(&mut self) -> Result<usize> {
        loop {
            if let Some(record) = self.1.next() {
                return number(record.value.as_deref());
            }
            self.1 = self.0.poll(Duration::from_secs(1)).await?.into_iter();
        }
    }
}
