//! A consumer group member that uses rdkafka; see ../../README.md.

use std::{env, io::Write};

use rdkafka::{
    ClientConfig, Message,
    consumer::{Consumer, StreamConsumer},
};
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main]
async fn main() {
    let variable = |name| env::var(name).unwrap_or_else(|_| panic!("the environment variable {name} is not set"));
    let consumer: StreamConsumer = ClientConfig::new()
        .set("bootstrap.servers", variable("KAURI_BOOTSTRAP"))
        .set("group.id", variable("KAURI_GROUP"))
        .set("auto.offset.reset", "earliest")
        .set("session.timeout.ms", "6000")
        .create()
        .expect("the consumer configuration is valid");
    consumer.subscribe(&[&variable("KAURI_TOPIC")]).expect("a topic can be subscribed to");
    let mut terminated = signal(SignalKind::terminate()).expect("a SIGTERM handler can be installed");
    loop {
        tokio::select! {
            _ = terminated.recv() => break,
            message = consumer.recv() => if let Ok(message) = message {
                let line = format!("{} {}\n", message.partition(), message.offset());
                std::io::stdout().write_all(line.as_bytes()).expect("standard output is writable");
            }
        }
    }
    // Dropping the consumer commits its offsets and leaves the group.
}
