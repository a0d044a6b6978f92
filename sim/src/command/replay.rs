//! `kauri-sim replay` and `kauri-sim scenario`: one run, judged again.

use kauri_sim::{
    cluster,
    fault::mutant,
    report::{
        summary,
        trace::{self, Kind, Trace},
    },
};
use slog::{Logger, o};

use super::{
    Failed,
    arguments::{Arguments, UsageError, draw, read, swarm},
    print,
    source::{self, Source},
};

/// Kinds of events that `--trace` prints; `kauri-sim trace` knows all.
const TRACED: &[Kind] = &[Kind::Process, Kind::Fault, Kind::Client];

/// How closely to look.
struct Options {
    mutant: Option<String>,
    trace: bool,
    log: bool,
    json: bool,
}

/// Plants a bug, if one is named.
pub(super) fn plant(arguments: &mut Arguments) -> Result<Option<String>, UsageError> {
    let name = arguments.option("--mutant")?;
    if let Some(name) = &name {
        mutant::plant(name).map_err(|error| UsageError::Refused(error.to_string()))?;
    }
    Ok(name)
}

impl Options {
    fn take(arguments: &mut Arguments) -> Result<Self, UsageError> {
        Ok(Self {
            mutant: plant(arguments)?,
            trace: arguments.flag("--trace"),
            log: arguments.flag("--log"),
            json: arguments.flag("--json"),
        })
    }
}

pub(super) fn run(mut arguments: Arguments) -> Result<(), Failed> {
    let options = Options::take(&mut arguments)?;
    let media = swarm(&mut arguments)?;
    let seed: u64 = read("SEED", arguments.positional("SEED")?)?;
    arguments.end()?;
    let given = media.as_ref().map(|text| format!(" --media {text}")).unwrap_or_default();
    let source = Source { plan: draw(seed, media.as_deref()), words: format!("replay {seed}{given}") };
    replay(&source, &options)
}

pub(super) fn scenario(mut arguments: Arguments) -> Result<(), Failed> {
    let options = Options::take(&mut arguments)?;
    let file = arguments.positional("FILE")?;
    arguments.end()?;
    replay(&Source { plan: source::read(&file)?, words: format!("scenario {file}") }, &options)
}

fn replay(Source { plan, words }: &Source, options: &Options) -> Result<(), Failed> {
    let trace = if options.trace {
        Trace::to(TRACED, |at, event| print::line(format_args!("{at} {event}")))
    } else {
        Trace::default()
    };
    let logger = if options.log { trace::printing_logger() } else { Logger::root(slog::Discard, o!()) };
    let outcome = cluster::run(plan, logger, trace);
    if options.json {
        print::line(format_args!("{}", summary::outcome_json(&outcome)));
    } else {
        let mut totals = summary::Summary::default();
        totals.add(&outcome);
        print::line(format_args!("{}", totals.text().trim_end()));
        for timed in &outcome.idle {
            print::line(format_args!("changed nothing: {timed}"));
        }
        print::line(format_args!("hash {:016x}", outcome.digest));
        if let Some(failure) = &outcome.failure {
            let mutant = options.mutant.as_ref().map(|name| format!(" --mutant {name}")).unwrap_or_default();
            print::line(format_args!("seed {}: {failure}\nreplay: kauri-sim {words}{mutant}", outcome.seed));
        }
    }
    if outcome.failure.is_some() { Err(Failed::Verdict) } else { Ok(()) }
}
