//! `kauri-sim disks`: exports all nodes' disks as a power loss at a given time would leave them.
//!
//! The directories have the layout of real nodes, so `kauri log dump` can read them.

use std::{fs, path::Path};

use kauri_core::shard::Shard;
use kauri_sim::{
    report::trace::Trace,
    time::{Instant, Span},
    workload,
    world::{World, node_id},
};
use slog::{Logger, o};

use super::{Failed, arguments, source::Source};

/// Writes what a power failure would leave on the nodes' disks
///
/// `kauri log dump` and `kauri log verify` can read the directories. If the run fails sooner, they show that
/// moment.
#[derive(clap::Args)]
#[command(after_help = "Example:\n  kauri-sim disks 7 --out disks --at 30s")]
pub(super) struct Options {
    #[command(flatten)]
    source: Source,
    /// A new or empty directory
    #[arg(long, value_name = "DIRECTORY")]
    out: String,
    /// When the power fails [default: 20 s after the chaos]
    #[arg(long, value_name = "TIME", value_parser = arguments::instant)]
    at: Option<Instant>,
}

pub(super) fn run(Options { source, out, at }: Options) -> Result<(), Failed> {
    let plan = source.plan()?;
    if fs::read_dir(&out).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(Failed::Usage(format!("{out} is not empty: name another directory")));
    }
    let by_default = Instant::default() + plan.chaos + Span::seconds(20);
    let last = by_default.max(Instant::default() + plan.chaos + plan.heal);
    let end = at.unwrap_or(by_default);
    if end > last {
        return Err(Failed::Usage(format!("--at lies behind the end of the run, which is at {last}")));
    }
    let clients = workload::clients(&plan);
    let mut world = World::<Shard>::new(plan.clone(), clients, Logger::root(slog::Discard, o!()), Trace::default());
    if let Err(failure) = world.run_until(end) {
        eprintln!("the run fails, and these are the disks of that moment: {}", world.names().apply_to(failure));
    }
    for node in 0..plan.nodes.len() {
        let directory = Path::new(&out).join(format!("node-{}", node_id(node)));
        for (file, bytes) in world.disk(node).durable() {
            let path = directory.join(file.path());
            let written = fs::create_dir_all(path.parent().expect("a file has a parent directory"))
                .and_then(|()| fs::write(&path, &bytes));
            written.map_err(|error| Failed::Usage(format!("{}: {error}", path.display())))?;
        }
    }
    eprintln!("{out} holds the disks at {}; look at them with `kauri log dump --data-dir {out}/node-1`", world.now());
    Ok(())
}
