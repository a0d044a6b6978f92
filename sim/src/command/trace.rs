//! `kauri-sim trace`: what happens in a run, one line for each event.

use kauri_sim::{
    cluster,
    report::trace::{Kind, Trace},
    time::{Instant, Span},
};
use slog::{Logger, o};

use super::{Failed, arguments, print::say, source::Source};

/// Prints one line for each event of a run
#[derive(clap::Args)]
#[command(after_help = "Example:\n  kauri-sim trace 7 --kind fault,replica --group topic-0-0 --from 10s --to 12.5s")]
pub(super) struct Options {
    #[command(flatten)]
    source: Source,
    /// The kinds of events; those of kind client are the history that the checks judge
    #[arg(long, value_delimiter = ',', default_value = "process,fault,replica")]
    #[arg(value_parser = [&Kind::ALL.map(Kind::name)[..], &["all"]].concat())]
    kind: Vec<String>,
    /// Only events of this node, counted from 1
    #[arg(long)]
    node: Option<usize>,
    /// Leave out the events of other partitions
    #[arg(long, value_name = "TOPIC-INDEX|metadata", value_parser = arguments::group)]
    group: Option<String>,
    /// Begin at this time
    #[arg(long, value_name = "TIME", value_parser = arguments::instant)]
    from: Option<Instant>,
    /// End at this time
    #[arg(long, value_name = "TIME", value_parser = arguments::instant)]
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
    if let Some(node) = node.filter(|node| !(1..=plan.nodes.len()).contains(node)) {
        return Err(Failed::Usage(format!("there is no node {node}; the nodes are 1 to {}", plan.nodes.len())));
    }
    let wanted = group.clone();
    let trace = Trace::to(&kinds, move |traced| {
        let is_wanted = (from..=to).contains(&traced.at)
            && node.is_none_or(|node| traced.event.is_of_node(node - 1))
            && wanted.as_ref().is_none_or(|group| traced.is_of_group(group));
        match (is_wanted, json) {
            (false, _) => {}
            (true, false) => say!("{traced}"),
            (true, true) => say!("{}", traced.json()),
        }
    });
    let outcome = cluster::run(&plan, Logger::root(slog::Discard, o!()), trace);
    arguments::check_group(group.as_deref(), &outcome.names)?;
    let end = Instant::default() + outcome.simulated;
    if from > to.min(end) {
        return Err(Failed::Usage(format!("--from is after --to, or after the end of the run at {end}")));
    }
    source.verdict(&outcome)
}
