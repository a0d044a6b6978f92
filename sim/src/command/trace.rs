//! `kauri-sim trace`: what happens in a run, one line for each event.

use kauri_core::ids::GroupId;
use kauri_sim::{
    cluster,
    report::trace::{Kind, Trace},
    time::{Instant, Span},
};
use slog::{Logger, o};

use super::{
    Failed,
    arguments::{Arguments, UsageError},
    print,
    replay::plant,
    source::Source,
};

/// Unless others are asked for: what a person reads first.
const KINDS: &[Kind] = &[Kind::Process, Kind::Fault, Kind::Replica];

/// What is printed.
struct Filter {
    kinds: Vec<Kind>,
    node: Option<usize>,
    group: Option<GroupId>,
    from: Instant,
    to: Instant,
}

pub(super) fn run(mut arguments: Arguments) -> Result<(), Failed> {
    plant(&mut arguments)?;
    let filter = Filter {
        kinds: kinds(arguments.option("--kind")?)?,
        node: arguments.number("--node")?,
        group: arguments.number("--group")?.map(GroupId),
        from: instant(&mut arguments, "--from")?.unwrap_or_default(),
        // Times are printed in microseconds: what happened within the last one belongs to it.
        to: instant(&mut arguments, "--to")?.map_or(Instant(u64::MAX), |to| to + Span(999)),
    };
    let json = arguments.flag("--json");
    let Source { plan, words } = Source::take(&mut arguments)?;
    arguments.end()?;
    let Filter { kinds, node, group, from, to } = filter;
    let trace = Trace::to(&kinds, move |at, event| {
        let is_wanted = (from..=to).contains(&at)
            && node.is_none_or(|node| event.is_of_node(node))
            && group.is_none_or(|group| event.is_of_group(group));
        match (is_wanted, json) {
            (false, _) => {}
            (true, false) => print::line(format_args!("{at} {event}")),
            (true, true) => print::line(format_args!("{}", event.json(at))),
        }
    });
    let outcome = cluster::run(&plan, Logger::root(slog::Discard, o!()), trace);
    match outcome.failure {
        None => Ok(()),
        Some(failure) => {
            eprintln!("{words} fails: {failure}");
            Err(Failed::Verdict)
        }
    }
}

fn kinds(text: Option<String>) -> Result<Vec<Kind>, UsageError> {
    let Some(text) = text else { return Ok(KINDS.to_vec()) };
    if text == "all" {
        return Ok(Kind::ALL.to_vec());
    }
    let kind = |name: &str| {
        Kind::ALL.into_iter().find(|kind| kind.name() == name).ok_or_else(|| {
            let known = Kind::ALL.map(Kind::name).join(", ");
            UsageError::Refused(format!("there is no kind \"{name}\"; there are: {known}, all"))
        })
    };
    text.split(',').map(kind).collect()
}

/// Seconds as traces show them, also with digits behind the point.
pub(super) fn instant(arguments: &mut Arguments, name: &'static str) -> Result<Option<Instant>, UsageError> {
    let seconds: Option<f64> = arguments.number(name)?;
    match seconds {
        Some(seconds) if !(0.0..1e9).contains(&seconds) => {
            Err(UsageError::Value { what: name, value: seconds.to_string() })
        }
        seconds => Ok(seconds.map(|seconds| Instant::default() + Span((seconds * 1e9) as u64))),
    }
}
