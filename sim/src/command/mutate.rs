//! `kauri-sim mutate`: measures which share of randomly chosen mutants the simulator finds.

use std::{collections::BTreeSet, num::NonZeroUsize, ops::Range};

use kauri_sim::report::with_schema;
use serde_json::json;

use super::{
    Failed, arguments,
    mutation::{self, Directories, Input, Limits, Mutant, Runner, SourceCopy},
    print::say,
};

/// Draws random mutants of the source, builds one copy with all of them, and reports which ones the seeds find
///
/// A mutant changes a comparison, a condition or a constant, or drops a statement. It runs only on seeds that reach
/// it. Needs cargo. The sample is kept in the work directory, for `kauri-sim mutants --from`. Exits with 0 whatever the
/// score is.
#[derive(clap::Args)]
#[command(after_help = "Examples:\n  kauri-sim mutate --sample 7\n  \
    kauri-sim mutate --in core/log/src/wal --count 20 --json")]
pub(super) struct Options {
    /// The seed from which the mutants are drawn
    #[arg(long, value_name = "N", default_value_t = 1)]
    sample: u64,
    /// How many mutants to draw
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..))]
    count: u16,
    /// The directories or files to draw from, relative to the source
    #[arg(long = "in", value_name = "PATH[,...]", value_delimiter = ',')]
    #[arg(default_value = "core/log,core/replication,core/machines")]
    paths: Vec<String>,
    /// The seeds that run once without a mutant, to see which mutants they reach
    #[arg(long, value_name = "A..B", default_value = "0..200", value_parser = arguments::few_seeds)]
    seeds: Range<u64>,
    /// On how many of those seeds a mutant runs at most
    #[arg(long, value_name = "N", default_value = "30")]
    runs: NonZeroUsize,
    #[command(flatten)]
    directories: Directories,
    #[command(flatten)]
    limits: Limits,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

pub(super) fn run(options: Options) -> Result<(), Failed> {
    let Directories { source, work } = &options.directories;
    let (original, count) = (SourceCopy::read(source)?, usize::from(options.count));
    // The spare ones replace mutants that do not compile.
    let (mut mutants, candidates) = mutation::draw(&original, &options.paths, options.sample, count + count / 10 + 3)?;
    if mutants.is_empty() {
        let paths = options.paths.join(", ");
        return Err(Failed::Usage(format!("there is nothing to mutate in {paths}; name a path such as core/log")));
    }
    let mut invalid = BTreeSet::new();
    let program = loop {
        match original.with(&mutants, &invalid)?.build(&mutants, work)? {
            Ok(program) => break program,
            Err(error) if error.suspects.is_empty() => return Err(error.report()),
            Err(error) => {
                eprintln!("these mutants do not compile, and are replaced: {:?}", error.suspects);
                invalid.extend(error.suspects);
            }
        }
    };
    mutants.retain(|mutant| !invalid.contains(&mutant.name));
    mutants.truncate(count);
    Mutant::write_all(&mutants, &work.join("sample"))?;

    let runner = Runner::new(program, &options.limits, options.seeds.map(Input::Seed).collect());
    runner.survey()?;
    let (drawn, found) = (mutants.len(), runner.search(&mutants, options.runs.get(), options.json)?);
    if options.json {
        say!("{}", with_schema(json!({ "mutants": drawn, "missed": drawn - found, "places": candidates })));
    } else {
        say!(
            "{found} of {drawn} mutants found, drawn from {candidates} places. Some survivors may be equivalent or \
             harmless."
        );
    }
    Ok(())
}
