//! What the examples need around their topologies: a connection, topics, and sample records.

use std::{fmt::Debug, path::PathBuf};

use kauri_client::{Client, NewTopic, Start, Subscription};
use kauri_streams::{BoxError, Codec, Record, Topic};

pub(crate) type Result<T = ()> = std::result::Result<T, BoxError>;

/// Connects to the address in the first argument, or to `kauri dev`. Also returns a directory for state.
pub(crate) async fn connect() -> Result<(Client, PathBuf)> {
    let bootstrap = std::env::args().nth(1).unwrap_or("127.0.0.1:9092".to_owned());
    let kauri = kauri_client::connect(bootstrap).await?;
    println!("starting; a new consumer group takes a few seconds");
    Ok((kauri, std::env::temp_dir().join("kauri-streams-examples")))
}

pub(crate) async fn create_topics(kauri: &Client, names: &[&str]) -> Result {
    for name in names {
        kauri.admin().ensure_topic(NewTopic::new(name).partitions(3)).await?;
    }
    Ok(())
}

pub(crate) async fn send<V: Codec>(kauri: &Client, topic: Topic<String, V>, key: &str, value: V::Item) -> Result {
    kauri.send(topic.name(), topic.encode(key.to_owned(), value)?).await?;
    Ok(())
}

/// Reads what is written to a topic from now on.
pub(crate) struct Results<K: 'static, V: Codec>(Topic<K, V>, Subscription);

impl<K: Codec<Item: Debug>, V: Codec<Item: Debug>> Results<K, V> {
    pub(crate) async fn of(kauri: &Client, topic: Topic<K, V>) -> Result<Self> {
        Ok(Self(topic, kauri.subscribe(topic.name()).start(Start::Latest).await?))
    }

    /// Waits for `count` records, and prints them.
    pub(crate) async fn print(mut self, count: usize) -> Result<Vec<(K::Item, V::Item)>> {
        let mut results = Vec::new();
        while results.len() < count {
            let record = self.1.next().await.ok_or("the client is closed")??;
            let Record { key, value, .. } = self.0.decode(&record)?;
            println!("{}: {key:?} {value:?}", self.0.name());
            results.push((key, value));
        }
        Ok(results)
    }
}
