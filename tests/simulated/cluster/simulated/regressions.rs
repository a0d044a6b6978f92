//! Replays `sim/regressions/*.plan`. Each plan exposed a bug that is now fixed, and is named after it.
//!
//! Plans are stored instead of seeds, because a seed yields a different plan when the generator changes. The plans also
//! cover the faults that cannot affect the toy core in `world.rs`.

use std::{fs, path::Path};

use kauri_sim::{
    cluster,
    fault::effect::{FaultEffect, FaultEffects},
    plan::Plan,
    report::trace::Trace,
};
use slog::{Logger, o};

#[test]
fn regression_plans_pass() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../sim/regressions");
    let mut files: Vec<_> = fs::read_dir(directory)
        .expect("the directory exists")
        .map(|file| file.expect("the entry is readable").path())
        .collect();
    files.sort();
    assert!(!files.is_empty());
    let mut fault_effects = FaultEffects::default();
    for file in files {
        let name = file.file_stem().expect("a file has a name").to_string_lossy().into_owned();
        let text = fs::read_to_string(&file).expect("the plan file is readable");
        let plan: Plan = text.parse().unwrap_or_else(|error| panic!("{name}: {error}"));
        let outcome = cluster::run(&plan, Logger::root(slog::Discard, o!()), Trace::default());
        assert!(
            outcome.failure.is_none() && outcome.healed,
            "{name}: {:?}; kauri-sim run {}",
            outcome.failure,
            file.display()
        );
        fault_effects.merge(&outcome.fault_effects);
    }
    let common = [
        FaultEffect::BufferFull,
        FaultEffect::FullDisk,
        FaultEffect::DirectoryEntryLost,
        FaultEffect::TornWrite,
        FaultEffect::StateTransfer,
        FaultEffect::EntryRepaired,
        FaultEffect::Held,
        FaultEffect::Disaster,
        FaultEffect::Diverged,
    ];
    let idle: Vec<&str> =
        common.iter().filter(|effect| fault_effects.of(**effect) == 0).map(|effect| effect.name()).collect();
    assert!(idle.is_empty(), "these faults never had an effect: {idle:?}");
}
