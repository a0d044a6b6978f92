//! Runs one workload with one client in its own process, and prints the measurements as a JSON object.
//!
//! `tests/benchmarks/client-comparison/run` starts the brokers, repeats the workloads and prints the tables.

mod clients;
mod workloads;

use clients::{Client, Result};

const USAGE: &str = "usage: kauri-client-comparison kauri|rdkafka|rskafka|krafka BOOTSTRAP TOPIC WORKLOAD\n\
                     workloads: produce RECORDS, consume RECORDS, latency RECORDS, failover RECORDS PID,PID,PID";

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let figures = match arguments[..] {
        ["kauri", ref rest @ ..] => run::<clients::kauri::Kauri>(rest).await?,
        ["rdkafka", ref rest @ ..] => run::<clients::rdkafka::Rdkafka>(rest).await?,
        ["rskafka", ref rest @ ..] => run::<clients::rskafka::Rskafka>(rest).await?,
        ["krafka", ref rest @ ..] => run::<clients::krafka::Krafka>(rest).await?,
        _ => return Err(USAGE.into()),
    };
    let members: Vec<String> = figures.iter().map(|(name, value)| format!("\"{name}\": {value}")).collect();
    println!("{{{}}}", members.join(", "));
    Ok(())
}

async fn run<C: Client>(arguments: &[&str]) -> Result<workloads::Figures> {
    let [bootstrap, topic, workload, records, ref rest @ ..] = *arguments else { return Err(USAGE.into()) };
    let records = records.parse()?;
    match (workload, rest) {
        ("produce", []) => workloads::produce::<C>(bootstrap, topic, records).await,
        ("consume", []) => workloads::consume::<C>(bootstrap, topic, records).await,
        ("latency", []) => workloads::latency::<C>(bootstrap, topic, records).await,
        ("failover", [pids]) => {
            let pids: Vec<i32> = pids.split(',').map(str::parse).collect::<Result<_, _>>()?;
            workloads::failover::<C>(bootstrap, topic, records, &pids).await
        }
        _ => Err(USAGE.into()),
    }
}
