//! `kauri-sim html`: a run as one page for a browser.

use kauri_core::ids::GroupId;
use kauri_sim::{
    cluster,
    report::page::{self, Window},
    time::Instant,
};

use super::{
    Failed,
    arguments::{Arguments, UsageError},
    replay::plant,
    source::Source,
    trace::instant,
};

pub(super) fn run(mut arguments: Arguments) -> Result<(), Failed> {
    plant(&mut arguments)?;
    let (from, to) = (instant(&mut arguments, "--from")?, instant(&mut arguments, "--to")?);
    let group: Option<u64> = arguments.number("--group")?;
    let out = arguments.option("--out")?;
    let Source { plan, .. } = Source::take(&mut arguments)?;
    arguments.end()?;
    let (outcome, events) = cluster::record(&plan, page::KINDS);
    let usual = Window::of(&outcome);
    let end = Instant::default() + outcome.simulated;
    let window = match (from, to) {
        (None, None) => usual,
        (Some(from), None) => Window { from, to: (from + Window::LENGTH).min(end), ..usual },
        (None, Some(to)) => Window { from: Instant(to.0.saturating_sub(Window::LENGTH.0)), to: to.min(end), ..usual },
        (Some(from), Some(to)) => Window { from, to: to.min(end), ..usual },
    };
    let window = Window { group: group.map_or(usual.group, GroupId), ..window };
    if window.from >= window.to {
        let (from, to) = (window.from, window.to);
        return Err(
            UsageError::Refused(format!("nothing lies between {from} and {to} s: the run ends at {end} s")).into()
        );
    }
    let file = out.unwrap_or_else(|| format!("seed-{}.html", plan.seed));
    std::fs::write(&file, page::page(&plan, &outcome, &events, window))
        .map_err(|error| UsageError::Refused(format!("{file} cannot be written: {error}")))?;
    eprintln!("{file} shows {} to {} s; open it in a browser", window.from, window.to);
    if let Some(failure) = &outcome.failure {
        eprintln!("the run fails: {failure}");
    }
    Ok(())
}
