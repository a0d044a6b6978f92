//! `kauri-sim html`: renders a run as an HTML timeline.

use std::path::Path;

use kauri_sim::{
    report::page::{self, Recording, Window},
    time::Instant,
};

use super::{Failed, arguments, source::Source};

/// Writes a run as a page for a browser, with lanes for nodes, clients, faults, leaders and messages
#[derive(clap::Args)]
#[command(after_help = "Example:\n  kauri-sim html small.plan --group orders-1 --from 10s --to 25s")]
pub(super) struct Options {
    #[command(flatten)]
    source: Source,
    /// The page [default: seed-SEED.html, or the plan's name with .html]
    #[arg(long, value_name = "FILE")]
    out: Option<String>,
    /// Begin at this time [default: before the first fault]
    #[arg(long, value_name = "TIME", value_parser = arguments::instant)]
    from: Option<Instant>,
    /// End at this time [default: after the last fault, or at the failure]
    #[arg(long, value_name = "TIME", value_parser = arguments::instant)]
    to: Option<Instant>,
    /// The partition that is shown first [default: the one that the failure or a fault names]
    #[arg(long, value_name = "TOPIC-INDEX|metadata", value_parser = arguments::group)]
    group: Option<String>,
}

pub(super) fn run(Options { source, out, from, to, group }: Options) -> Result<(), Failed> {
    let plan = source.plan()?;
    let (outcome, recording) = Recording::of(&plan);
    arguments::check_group(group.as_deref(), &outcome.names)?;
    let by_default = Window::of(&plan, &outcome, &recording);
    let end = Instant::default() + outcome.simulated;
    let to = to.unwrap_or(by_default.to.max(from.unwrap_or_default() + Window::LENGTH)).min(end);
    let from = from.unwrap_or(by_default.from.min(Instant(to.0.saturating_sub(Window::LENGTH.0))));
    if from >= to {
        return Err(Failed::Usage(format!("nothing lies between {from} and {to}: the run ends at {end}")));
    }
    let window = Window { from, to, group: group.unwrap_or(by_default.group) };
    let name = source.name();
    let stem = Path::new(name.strip_suffix(".plan").unwrap_or(&name)).file_name().unwrap_or_default();
    let file = out.unwrap_or_else(|| format!("{}.html", stem.to_string_lossy().replace(' ', "-")));
    std::fs::write(&file, page::page(&plan, &outcome, &recording, &window))
        .map_err(|error| Failed::Usage(format!("{file} cannot be written: {error}")))?;
    if let Some(failure) = &outcome.failure {
        eprintln!("the run fails: {failure}");
    }
    eprintln!("{file} shows {from} to {to} of {end}; open it in a browser, or choose a time with --from");
    Ok(())
}
