//! `kauri-sim disks`: what would be on the disks of all nodes if the power failed at some moment of a run.
//!
//! The directories are those of real nodes: `kauri log dump` reads them.

use std::{fs, path::Path};

use kauri_core::shard::Shard;
use kauri_sim::{
    report::trace::Trace,
    time::{Instant, Span},
    workload,
    world::World,
};
use slog::{Logger, o};

use super::{
    Failed,
    arguments::{Arguments, UsageError},
    replay::plant,
    source::Source,
    trace::instant,
};

pub(super) fn run(mut arguments: Arguments) -> Result<(), Failed> {
    plant(&mut arguments)?;
    let at = instant(&mut arguments, "--at")?;
    let out = arguments.option("--out")?.ok_or(UsageError::Missing("--out DIRECTORY"))?;
    let Source { plan, .. } = Source::take(&mut arguments)?;
    arguments.end()?;
    if fs::read_dir(&out).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(UsageError::Refused(format!("{out} is not empty: name another directory")).into());
    }
    let usual = Instant::default() + plan.chaos + Span::seconds(20);
    let last = usual.max(Instant::default() + plan.chaos + plan.heal);
    let end = at.unwrap_or(usual);
    if end > last {
        return Err(UsageError::Refused(format!("--at lies behind the end of the run, which is at {last} s")).into());
    }
    let clients = workload::clients(&plan);
    let mut world = World::<Shard>::new(plan.clone(), clients, Logger::root(slog::Discard, o!()), Trace::default());
    if let Err(failure) = world.run_until(end) {
        eprintln!("the run fails, and these are the disks of that moment: {failure}");
    }
    for node in 0..plan.nodes.len() {
        let directory = Path::new(&out).join(format!("node-{node}"));
        for (file, bytes) in world.disk(node).durable() {
            let path = directory.join(file.path());
            let written = fs::create_dir_all(path.parent().expect("a file lies somewhere"))
                .and_then(|()| fs::write(&path, &bytes));
            written.map_err(|error| UsageError::Refused(format!("{}: {error}", path.display())))?;
        }
    }
    eprintln!("{out} holds the disks at {} s; look at them with `kauri log dump --data-dir {out}/node-0`", world.now());
    Ok(())
}
