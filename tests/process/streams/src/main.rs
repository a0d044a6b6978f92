//! Runs instances of kauri-streams as real processes: under `kill -9`, and beside Kafka Streams.
//!
//! A failed check panics. `tests/soak streams` runs these.
#![expect(clippy::disallowed_methods, reason = "processes are watched in real time")]

mod benchmark;
mod codecs;
mod crashes;
mod harness;
mod latency;
mod nexmark;
mod totals;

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
    /// Compare Nexmark's queries with a batch computation: live, on a backlog, and with an instance killed
    Nexmark(nexmark::Options),
    /// Measure how long watermarks delay live results
    Latency,
    /// Sum the orders of a captured table in Avro, and print the metrics as JSON lines
    Totals { bootstrap: String, registry: String },
    /// Write and read orders with the codecs of a registry, one for each line of JSON
    Codecs { registry: String },
    /// Count the records of NAME-in into NAME-out, and print the metrics as JSON lines
    Instance {
        bootstrap: String,
        name: String,
        state: PathBuf,
        /// Count by value, behind a repartition, instead of by key
        #[arg(long)]
        by_value: bool,
        /// Run Nexmark's queries instead
        #[arg(long)]
        nexmark: bool,
    },
}

fn main() -> kauri_streams::Result<()> {
    match Command::parse() {
        Command::Crashes(options) => crashes::run(&options),
        Command::Benchmark(options) => benchmark::run(&options),
        Command::Nexmark(options) => nexmark::run(&options),
        Command::Latency => latency::run()?,
        Command::Codecs { registry } => codecs::run(&registry).expect("each request succeeds"),
        Command::Totals { bootstrap, registry } => {
            let registry = kauri_schema::Registry::new(&registry).expect("the registry's address is a URL");
            instance(&bootstrap, App::new("totals", |t| totals::topology(t, &registry)))?;
        }
        Command::Instance { bootstrap, name, state, by_value, nexmark } => {
            let app =
                App::new(&name, |t| if nexmark { nexmark::example::queries(t) } else { count(t, &name, by_value) });
            instance(&bootstrap, app.state_directory(state))?;
        }
    }
    Ok(())
}

fn count(t: &Topology, name: &str, by_value: bool) {
    let mut records = t.stream(Topic::<String, String>::named(format!("{name}-in")));
    if by_value {
        records = records.map(|key, value| (value, key)).repartition::<String, String>("values");
    }
    let counts = records.count(Store::<String, u64>::new("counts"));
    counts.updates().to(Topic::<String, u64>::named(format!("{name}-out")));
}

#[tokio::main]
async fn instance(bootstrap: &str, app: App) -> kauri_streams::Result<()> {
    let kauri = kauri_client::Client::builder(bootstrap).retry_for(harness::WAIT_MAX).connect().await?;
    let running = app.start(&kauri).await?;
    loop {
        println!("{}", serde_json::to_string(&running.metrics()).expect("metrics are numbers"));
        if let Ok(error) = tokio::time::timeout(Duration::from_millis(250), running.failed()).await {
            return Err(error);
        }
    }
}
