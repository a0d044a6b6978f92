//! The verdict of one run as text: first whether it passed, then why not, and what to do next.

use kauri_sim::{check, failure::Failure, run::Outcome};

use super::source::Source;

/// `repeat` is the command for a failure that a single run cannot show.
pub(super) fn failed(source: &Source, failure: &Failure, repeat: Option<&str>) -> String {
    let at = failure.at.map(|at| format!(" at {at}")).unwrap_or_default();
    let mut lines = vec![format!("FAIL  {}: {}{at}", source.name(), failure.checker), failure.explanation.clone()];
    lines.extend(check::rule(failure.checker).map(|rule| format!("The rule: {rule}")));
    match repeat {
        Some(command) => lines.push(format!("repeat: {command}")),
        None => {
            let small = if source.plan.ends_with("small.plan") { "smaller.plan" } else { "small.plan" };
            lines.push(format!("repeat: kauri-sim run {source}"));
            lines.push(format!("shrink: kauri-sim shrink {source} --out {small}"));
            lines.push(format!("look:   kauri-sim html {source}"));
        }
    }
    lines.join("\n      ")
}

pub(super) fn passed(source: &Source, outcome: &Outcome) -> String {
    let (records, seconds) = (outcome.acknowledged, outcome.simulated.0 / 1_000_000_000);
    let mut lines = vec![format!("ok    {}: {records} records in {seconds} simulated seconds", source.name())];
    lines.extend(outcome.not_checked.iter().map(|what| format!("not checked: {what}")));
    lines.join("\n      ")
}
