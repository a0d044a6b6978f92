//! The command line of `kauri-tests`.

use std::path::Path;

use clap::{Parser, Subcommand};
use kauri_tests::{
    scenario::{Extent, Scenario},
    tables,
};

/// Black-box tests of Kauri. Run them in the root of the repository.
///
/// `.ci/run NAME` and `tests/soak NAME` also install the clients that a scenario needs. The nodes run the program in
/// KAURI_BINARY, or else the `kauri` beside this program.
#[derive(Parser)]
#[command(
    after_help = "Examples:\n  kauri-tests kill-leader --full\n  kauri-tests with 3 -- tests/clients/kcat/scenario"
)]
struct Arguments {
    /// Run the long form of the scenario
    #[arg(long, global = true)]
    full: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Regenerate the reference pages in docs/
    Docs,
    #[command(flatten)]
    Scenario(Scenario),
}

fn main() {
    let Arguments { full, command } = Arguments::parse();
    match command {
        Command::Docs => {
            let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
            tables::write(&root).expect("the pages can be written");
        }
        Command::Scenario(scenario) => scenario.run(if full { Extent::Full } else { Extent::Quick }),
    }
}
