//! `kauri-sim html`: renders a run as an HTML timeline.

use kauri_core::ids::GroupId;
use kauri_sim::{
    cluster,
    report::page::{self, Window},
    time::Instant,
};

use super::{Failed, arguments, source::Source};

/// Writes a run as a page for a browser, with lanes for nodes, faults, leaders and messages
#[derive(clap::Args)]
#[command(after_help = "Example:\n  kauri-sim html small.plan --from 10 --to 25")]
pub(super) struct Options {
    #[command(flatten)]
    source: Source,
    /// The page [default: seed-SEED.html]
    #[arg(long, value_name = "FILE")]
    out: Option<String>,
    /// Begin at this time
    #[arg(long, value_name = "SECONDS", value_parser = arguments::instant)]
    from: Option<Instant>,
    /// End at this time
    #[arg(long, value_name = "SECONDS", value_parser = arguments::instant)]
    to: Option<Instant>,
    /// The Raft group that is shown first
    #[arg(long)]
    group: Option<u64>,
}

pub(super) fn run(Options { source, out, from, to, group }: Options) -> Result<(), Failed> {
    let plan = source.plan()?;
    let (outcome, events) = cluster::record(&plan, page::KINDS);
    let by_default = Window::of(&outcome);
    let end = Instant::default() + outcome.simulated;
    let window = match (from, to) {
        (None, None) => by_default,
        (Some(from), None) => Window { from, to: (from + Window::LENGTH).min(end), ..by_default },
        (None, Some(to)) => {
            Window { from: Instant(to.0.saturating_sub(Window::LENGTH.0)), to: to.min(end), ..by_default }
        }
        (Some(from), Some(to)) => Window { from, to: to.min(end), ..by_default },
    };
    let window = Window { group: group.map_or(by_default.group, GroupId), ..window };
    if window.from >= window.to {
        let (from, to) = (window.from, window.to);
        return Err(Failed::Usage(format!("nothing lies between {from} and {to} s: the run ends at {end} s")));
    }
    let file = out.unwrap_or_else(|| format!("seed-{}.html", plan.seed));
    std::fs::write(&file, page::page(&plan, &outcome, &events, window))
        .map_err(|error| Failed::Usage(format!("{file} cannot be written: {error}")))?;
    eprintln!("{file} shows {} to {} s; open it in a browser", window.from, window.to);
    if let Some(failure) = &outcome.failure {
        eprintln!("the run fails: {failure}");
    }
    Ok(())
}
