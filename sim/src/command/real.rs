//! `kauri-sim real`: the same clients, faults and checks, on processes.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process,
};

use kauri_sim::{
    json::{Object, string},
    plan::Plan,
    real::{self, RealError, Report, Target},
    report::summary::failure_json,
    time::Span,
};

use super::{
    Failed,
    arguments::{self, Arguments, UsageError},
    print, source, with_parent,
};

/// How often is told how far a run is.
const TOLD: Span = Span::seconds(20);

pub(super) fn run(mut arguments: Arguments) -> Result<(), Failed> {
    let seeds = arguments.option("--seeds")?.map(|text| arguments::seeds(&text)).transpose()?;
    let nodes = arguments.number::<usize>("--nodes")?;
    if nodes.is_some_and(|nodes| !(1..=9).contains(&nodes)) {
        return Err(UsageError::Refused("--nodes must be from 1 to 9".to_owned()).into());
    }
    let bootstrap = arguments.option("--bootstrap")?;
    let binary = arguments.option("--kauri")?.map(PathBuf::from);
    let json = arguments.flag("--json");
    let plans: Box<dyn Iterator<Item = Plan>> = match seeds {
        Some(seeds) => Box::new(seeds.map(move |seed| Plan::draw_real(seed, nodes))),
        None if nodes.is_some() => return Err(refused("--nodes is for seeds: a plan has its own".to_owned()).into()),
        None => Box::new(std::iter::once(source::read(&arguments.positional("--seeds A..B or FILE")?)?)),
    };
    arguments.end()?;
    let mut failures = 0;
    for plan in plans {
        let directory = env::temp_dir().join(format!("kauri-sim-real-{}-{}", process::id(), plan.seed));
        let target = match &bootstrap {
            Some(bootstrap) => Target::Cluster { bootstrap: bootstrap.clone() },
            None => Target::Kauri {
                binary: find(binary.as_deref())?,
                directory: directory.clone(),
                command: with_parent::command,
            },
        };
        fs::create_dir_all(&directory).map_err(|error| refused(format!("{}: {error}", directory.display())))?;
        if bootstrap.is_none() {
            // Whoever ends this run finds them there.
            eprintln!("seed {}: data and logs of its nodes are in {}", plan.seed, directory.display());
        }
        let report = run_one(&plan, &target).map_err(|error| refused(error.to_string()))?;
        if report.failure.is_none() || bootstrap.is_some() {
            // Somebody may have cleaned up already.
            drop(fs::remove_dir_all(&directory));
        }
        failures += u32::from(report.failure.is_some());
        tell(&report, json);
        if report.failure.is_some() && bootstrap.is_none() {
            eprintln!("seed {}: they are kept there", plan.seed);
        }
    }
    if failures > 0 { Err(Failed::Verdict) } else { Ok(()) }
}

fn refused(text: String) -> UsageError {
    UsageError::Refused(text)
}

/// The `kauri` binary that was named, or the one beside this program.
fn find(named: Option<&Path>) -> Result<PathBuf, UsageError> {
    let program = env::current_exe().map_err(|error| refused(format!("this program is not found again: {error}")))?;
    let binary = named.map_or_else(|| real::binary_beside(&program), Path::to_owned);
    if binary.is_file() {
        Ok(binary)
    } else {
        Err(refused(format!(
            "{} does not exist: build it with `cargo build --release -p kauri`, or name one with --kauri",
            binary.display()
        )))
    }
}

fn run_one(plan: &Plan, target: &Target) -> Result<Report, RealError> {
    let mut told = Span::ZERO;
    real::run(plan, target, &mut |elapsed, history| {
        if elapsed >= told + TOLD {
            told = elapsed;
            let acknowledged = history.written();
            let (seed, seconds) = (plan.seed, elapsed.0 / 1_000_000_000);
            eprintln!("seed {seed}: {seconds} s of about {}, {acknowledged} records", plan.chaos);
        }
    })
}

fn tell(report: &Report, json: bool) {
    let Report { seed, failure, lasted, acknowledged, failed, unknown, assignments, healed, faults, left_out, .. } =
        report;
    let seconds = lasted.0 / 1_000_000_000;
    if json {
        let began = faults.iter().fold(Object::nested(), |object, (kind, (began, _))| object.number(kind, began));
        let object = Object::printed()
            .number("seed", seed)
            .number("seconds", seconds)
            .number("acknowledged", acknowledged)
            .number("failed", failed)
            .number("unknown", unknown)
            .number("assignments", assignments)
            .flag("healed", *healed)
            .raw("faults", began.end())
            .list("left_out", left_out.iter().map(|kind| string(kind)))
            .raw("failure", failure_json(failure.as_ref()));
        print::line(format_args!("{}", object.end()));
        return;
    }
    let began: Vec<String> = faults
        .iter()
        .filter(|(_, (began, _))| *began > 0)
        .map(|(kind, (began, _))| format!("{kind} {began}"))
        .collect();
    let impossible: Vec<&str> =
        faults.iter().filter(|(_, (_, impossible))| *impossible > 0).map(|(kind, _)| kind.as_str()).collect();
    print::line(format_args!(
        "seed {seed}: {seconds} s; records: {acknowledged} acknowledged, {failed} failed, {unknown} unknown"
    ));
    if *assignments > 0 {
        print::line(format_args!("  groups: {assignments} times a member got its partitions"));
    }
    print::line(format_args!("  faults: {}", if began.is_empty() { "none".to_owned() } else { began.join(", ") }));
    if !impossible.is_empty() {
        print::line(format_args!("  only simulated nodes can have: {}", impossible.join(", ")));
    }
    if !left_out.is_empty() {
        print::line(format_args!(
            "  clients left out, because the cluster is somebody else's: {}",
            left_out.join(", ")
        ));
    }
    match failure {
        Some(failure) => print::line(format_args!("  failed: {failure}")),
        None => print::line(format_args!("  everything held")),
    }
}
