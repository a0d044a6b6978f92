//! `kauri-sim trace`: what happens in a run, one line for each event.

use kauri_core::ids::GroupId;
use kauri_sim::{
    cluster,
    report::trace::{Kind, Trace},
    time::{Instant, Span},
};
use slog::{Logger, o};

use super::{Failed, arguments, print::say, source::Source};

/// Prints one line for each event of a run
#[derive(clap::Args)]
#[command(after_help = "Example:\n  kauri-sim trace 7 --kind fault,replica --node 1 --to 12.5")]
pub(super) struct Options {
    #[command(flatten)]
    source: Source,
    /// The kinds of events; those of kind client are the history that the checks judge
    #[arg(long, value_delimiter = ',', default_value = "process,fault,replica")]
    #[arg(value_parser = [&Kind::ALL.map(Kind::name)[..], &["all"]].concat())]
    kind: Vec<String>,
    /// Only events of this node
    #[arg(long)]
    node: Option<usize>,
    /// Only events of this Raft group
    #[arg(long)]
    group: Option<u64>,
    /// Begin at this time
    #[arg(long, value_name = "SECONDS", value_parser = arguments::instant)]
    from: Option<Instant>,
    /// End at this time
    #[arg(long, value_name = "SECONDS", value_parser = arguments::instant)]
    to: Option<Instant>,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

pub(super) fn run(Options { source, kind, node, group, from, to, json }: Options) -> Result<(), Failed> {
    let plan = source.plan()?;
    let is_named = |known: &Kind| kind.iter().any(|name| name == "all" || name == known.name());
    let kinds: Vec<Kind> = Kind::ALL.into_iter().filter(is_named).collect();
    // Times are printed in microseconds, so include the whole last microsecond.
    let (from, to) = (from.unwrap_or_default(), to.map_or(Instant(u64::MAX), |to| to + Span(999)));
    let trace = Trace::to(&kinds, move |at, event| {
        let is_wanted = (from..=to).contains(&at)
            && node.is_none_or(|node| event.is_of_node(node))
            && group.is_none_or(|group| event.is_of_group(GroupId(group)));
        match (is_wanted, json) {
            (false, _) => {}
            (true, false) => say!("{at} {event}"),
            (true, true) => say!("{}", event.json(at)),
        }
    });
    let outcome = cluster::run(&plan, Logger::root(slog::Discard, o!()), trace);
    source.verdict(&outcome)
}
