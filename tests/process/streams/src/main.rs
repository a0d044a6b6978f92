//! Runs instances of kauri-streams as real processes: under `kill -9`, and beside Kafka Streams.
//!
//! A failed check panics. `tests/soak streams` runs these.
#![expect(clippy::disallowed_methods, reason = "processes are watched in real time")]

mod benchmark;
mod crashes;
mod harness;

use std::{path::PathBuf, time::Duration};

use clap::Parser;
use kauri_streams::{App, Store, Topic, Topology};

/// Tests of kauri-streams with real processes
#[derive(Parser)]
#[command(after_help = "Example: kauri-streams-tests crashes --rounds 6")]
enum Command {
    /// Count exactly while instances and brokers are killed, restart with many keys, and rebuild a damaged directory
    Crashes(crashes::Options),
    /// Compare records per CPU second, and memory, with a warm Kafka Streams
    Benchmark(benchmark::Options),
    /// Count the records of NAME-in into NAME-out, and print the metrics as JSON lines
    Instance {
        bootstrap: String,
        name: String,
        state: PathBuf,
        /// Count by value, behind a repartition, instead of by key
        #[arg(long)]
        by_value: bool,
    },
}

fn main() -> kauri_streams::Result<()> {
    match Command::parse() {
        Command::Crashes(options) => crashes::run(&options),
        Command::Benchmark(options) => benchmark::run(&options),
        Command::Instance { bootstrap, name, state, by_value } => instance(&bootstrap, &name, state, by_value)?,
    }
    Ok(())
}

#[tokio::main]
async fn instance(bootstrap: &str, name: &str, state: PathBuf, by_value: bool) -> kauri_streams::Result<()> {
    let topology = |t: &Topology| {
        let mut records = t.stream(Topic::<String, String>::new(format!("{name}-in").leak()));
        if by_value {
            records = records.map(|key, value| (value, key)).repartition::<String, String>("values");
        }
        let counts = records.count(Store::<String, u64>::new("counts"));
        counts.updates().to(Topic::<String, u64>::new(format!("{name}-out").leak()));
    };
    let kauri = kauri_client::Client::builder(bootstrap).retry_for(harness::WAIT_MAX).connect().await?;
    let running = App::new(name, topology).state_directory(state).start(&kauri).await?;
    loop {
        println!("{}", serde_json::to_string(&running.metrics()).expect("metrics are numbers"));
        if let Ok(error) = tokio::time::timeout(Duration::from_millis(250), running.failed()).await {
            return Err(error);
        }
    }
}
