//! The SDK, with its default features.

use std::time::Duration;

use bytes::Bytes;
use kauri_client::Subscription;

use super::{BATCH_BYTES, Client, Consumer, FETCH_PARTITION_BYTES, Producer, Result, in_turn, number};

pub struct Kauri(kauri_client::Client, String);

impl Client for Kauri {
    type Producer = Self;
    type Consumer = Subscription;

    async fn producer(bootstrap: &str, topic: &str, linger: Duration) -> Result<Self> {
        let builder = kauri_client::Client::builder(bootstrap).linger(linger);
        Ok(Self(builder.producer_config(|config| config.batch_bytes = BATCH_BYTES).connect().await?, topic.to_owned()))
    }

    async fn consumer(bootstrap: &str, topic: &str) -> Result<Subscription> {
        let subscribe = kauri_client::connect(bootstrap).await?.subscribe(topic);
        Ok(subscribe.consumer_config(|config| config.partition_bytes = FETCH_PARTITION_BYTES as _).await?)
    }
}

impl Producer for Kauri {
    async fn send(&self, partition: i32, value: Bytes) -> Result<()> {
        self.0.send(&self.1, value).partition(partition).await?;
        Ok(())
    }

    async fn send_many(&self, value: &Bytes, each: usize) -> Result<()> {
        let mut deliveries = Vec::new();
        for partition in in_turn(each) {
            deliveries.push(self.0.send(&self.1, value).partition(partition).enqueue().await?);
        }
        for delivery in deliveries {
            delivery.await?;
        }
        Ok(())
    }
}

impl Consumer for Subscription {
    async fn next(&mut self) -> Result<usize> {
        number(Self::next(self).await.ok_or("the subscription has ended")??.value.as_deref())
    }
}
