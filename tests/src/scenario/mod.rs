//! What is shown, one file per scenario.
//!
//! Each has a quick form for every change and a full form (`--full`), whose output is kept as evidence: it prints the
//! numbers it measured.

mod burst;
mod catch_up;
mod compaction;
mod connect;
mod connections;
mod copiers;
mod delivery;
mod doctor;
mod elastic;
mod feed;
mod flip;
mod follower_fetch;
mod groups;
mod hostile;
mod kill;
mod many_groups;
mod members;
mod memory;
mod metrics;
mod partitions;
mod power_cut;
mod proxy;
mod recover;
mod replicas;
mod sdk;
mod wipe;
mod with;
mod writer;

use std::process::ExitCode;

/// How much of a scenario to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    Quick,
    Full,
}

struct Scenario {
    name: &'static str,
    about: &'static str,
    run: fn(Extent),
}

const SCENARIOS: &[Scenario] = &[
    Scenario { name: "kill-leader", about: "kill -9 of a leader under writers", run: kill::leader },
    Scenario { name: "kill-all", about: "kill -9 of all nodes under writers", run: kill::all },
    Scenario { name: "groups", about: "kill -9 of a group's coordinator, and of a member", run: groups::run },
    Scenario {
        name: "many-groups",
        about: "thousands of members, and a hundred that join at once",
        run: many_groups::run,
    },
    Scenario { name: "wipe", about: "data directories lost under writers", run: wipe::run },
    Scenario { name: "elastic", about: "nodes join, are drained and leave under writers", run: elastic::run },
    Scenario { name: "large-move", about: "a fourth node is filled beside producers", run: elastic::measure_a_move },
    Scenario { name: "balance-rest", about: "nothing moves once the cluster is even", run: elastic::rest },
    Scenario { name: "thirty-nodes", about: "from one node to thirty and back", run: elastic::thirty_nodes },
    Scenario { name: "flip", about: "bad sectors on two of three nodes", run: flip::run },
    Scenario { name: "recover", about: "two of three data directories lost for good", run: recover::run },
    Scenario { name: "power-cut", about: "power cuts of one, two and all nodes under writers", run: power_cut::run },
    Scenario { name: "power-cut-planted", about: "what power cuts do to a planted bug", run: power_cut::planted },
    Scenario {
        name: "sdk",
        about: "what applications do with the SDK, also while a node restarts",
        run: sdk::on_kauri,
    },
    Scenario { name: "metrics", about: "what nodes tell Prometheus", run: metrics::run },
    Scenario { name: "memory", about: "much data in and out, with little memory", run: memory::run },
    Scenario {
        name: "replicas",
        about: "thousands of replicas on one node: starts, memory, idleness",
        run: replicas::run,
    },
    Scenario { name: "partitions", about: "thousands of partitions on three nodes", run: partitions::run },
    Scenario { name: "doctor", about: "what kauri doctor says while nodes are killed", run: doctor::run },
    Scenario { name: "catch-up", about: "a node returns after more was written than logs hold", run: catch_up::run },
    Scenario { name: "compaction", about: "a table that is changed, read and compacted", run: compaction::run },
    Scenario { name: "burst", about: "thousands of clients that come to one node at once", run: burst::run },
    Scenario { name: "connections", about: "15,000 consumers with fetch sessions on one node", run: connections::run },
    Scenario { name: "hostile", about: "nonsense and misuse beside a client that behaves", run: hostile::run },
];

/// Runs the scenario that the command line names.
pub fn run(arguments: &[String]) -> ExitCode {
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let (name, extent) = match words[..] {
        ["with", nodes, "--", ref command @ ..] if !command.is_empty() => return with::run(nodes, command),
        ["members", "--", ref command @ ..] if !command.is_empty() => return members::run(Extent::Quick, command),
        ["members", "--full", "--", ref command @ ..] if !command.is_empty() => {
            return members::run(Extent::Full, command);
        }
        ["copiers", copies, rounds, "--", ref command @ ..]
        | ["copiers", "--proxy", copies, rounds, "--", ref command @ ..]
            if !command.is_empty() =>
        {
            let (Ok(copies), Ok(rounds)) = (copies.parse(), rounds.parse()) else { return usage() };
            return copiers::run(copies, rounds, words[1] == "--proxy", command);
        }
        ["follower-fetch", "--", ref commands @ ..] => return follower_fetch::run(commands),
        ["delivery", ref options @ ..] => return delivery::run(options),
        ["connect", jars] => return connect::run(Extent::Quick, jars),
        ["connect", "--full", jars] => return connect::run(Extent::Full, jars),
        ["sdk", "--apache-kafka", jars] => return sdk::on_apache_kafka(jars.as_ref()),
        [name] => (name, Extent::Quick),
        [name, "--full"] => (name, Extent::Full),
        _ => return usage(),
    };
    let Some(scenario) = SCENARIOS.iter().find(|scenario| scenario.name == name) else { return usage() };
    (scenario.run)(extent);
    println!("{name}: passed");
    ExitCode::SUCCESS
}

fn usage() -> ExitCode {
    eprintln!("kauri-tests NAME [--full]");
    for scenario in SCENARIOS {
        eprintln!("  {:17} {}", scenario.name, scenario.about);
    }
    eprintln!(
        "kauri-tests members [--full] -- COMMAND...\n  kills members of a group and nodes; see tests/clients/README.md for what a member is"
    );
    eprintln!(
        "kauri-tests copiers [--proxy] COPIES ROUNDS -- COMMAND...\n  kills programs that copy a topic exactly once, and nodes; the proxy delivers requests late; see tests/clients/README.md"
    );
    eprintln!(
        "kauri-tests follower-fetch -- COMMAND... -- COMMAND... -- COMMAND...\n  three members in three racks read from followers, and the last one from leaders when its node stops"
    );
    eprintln!(
        "kauri-tests connect [--full] JARS\n  kills workers of Kafka Connect, whose jars are in this directory, and nodes"
    );
    eprintln!(
        "kauri-tests delivery [--minutes N] [--seed N] --sender NAME COMMAND... --member NAME COMMAND...\n  producers and groups under faults, while topics change; what was reported is compared with what is stored"
    );
    eprintln!(
        "kauri-tests sdk --apache-kafka JARS\n  the scenario sdk on Apache Kafka, whose jars are in this directory"
    );
    eprintln!(
        "kauri-tests with N -- COMMAND...\n  runs a command beside a cluster of N processes; KAURI_BOOTSTRAP has its addresses"
    );
    ExitCode::from(2)
}
