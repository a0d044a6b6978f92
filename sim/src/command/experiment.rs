//! `kauri-sim experiment`: runs a plan for each combination of its parameters and each seed, and prints measurements.
//!
//! Invariant: all plans are checked before the first runs, and the rows do not depend on the number of jobs.

use std::{
    collections::BTreeMap,
    fs,
    ops::Range,
    path::{Path, PathBuf},
    sync::{atomic::AtomicU64, mpsc},
    thread,
};

use kauri_sim::{
    experiment::{
        self, COMMON_MEASURES, Measured,
        plot::{self, Line, Plot},
    },
    fault::effect::FaultEffect,
    plan::{Parameter, Plan, Template},
    report::{summary::Summary, with_schema},
    time::Span,
};
use serde_json::Value as Json;

use super::{
    Failed,
    arguments::{self, ChecksOption, Jobs},
    print::say,
    progress::Progress,
    source,
};

const RUNS_MAX: u64 = 1_000_000;
/// The columns beside the parameters and the measures.
const COLUMNS: [&str; 4] = ["run", "seed", "hash", "failure"];
/// The last column: the effects of faults that occurred, with their counts.
const BITES: &str = "bites";

/// Runs a plan for all combinations of its parameters, and prints one row of measurements per run
///
/// In the plan, `parameter NAME VALUE...` declares a parameter and `$NAME` uses it. Rows are CSV, and the medians of
/// one measure go to standard error. docs/simulator/experiments.md defines the columns.
#[derive(clap::Args)]
#[command(after_help = "Examples:
  kauri-sim plan --example detector > detector.plan
  kauri-sim experiment detector.plan --seeds 0..8 --plot outage.svg > runs.csv
  kauri-sim experiment detector.plan --vary cuts_per_minute=0,60 --measure elections --json")]
pub(super) struct Options {
    /// A plan with parameters
    file: String,
    /// The seeds A to B-1, for each combination
    #[arg(long, value_name = "A..B", value_parser = arguments::seeds, default_value = "0..10")]
    seeds: Range<u64>,
    /// Replace the values of a parameter
    #[arg(long, value_name = "NAME=VALUE,...", value_parser = parameter)]
    vary: Vec<Parameter>,
    /// The column to summarize and to plot
    #[arg(long, value_name = "COLUMN", default_value = "longest_outage_ms")]
    measure: String,
    /// Draw the measure over the first parameter as SVG, with a line for each combination of the others
    #[arg(long, value_name = "FILE.svg", value_parser = svg_file)]
    plot: Option<PathBuf>,
    /// Write the plan of each run to this directory, as RUN.plan
    #[arg(long, value_name = "DIRECTORY")]
    plans: Option<PathBuf>,
    /// The shortest wait that the columns outages and outage_ms count
    #[arg(long, value_name = "TIME", default_value = "200ms")]
    outage: Span,
    #[command(flatten)]
    checks: ChecksOption,
    #[command(flatten)]
    jobs: Jobs,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

fn svg_file(text: &str) -> Result<PathBuf, &'static str> {
    text.to_lowercase().ends_with(".svg").then(|| text.into()).ok_or("the plot is SVG, so its name must end with .svg")
}

fn parameter(text: &str) -> Result<Parameter, &'static str> {
    let (name, values) = text.split_once('=').ok_or("expected NAME=VALUE,VALUE")?;
    Ok(Parameter { name: name.to_owned(), values: values.split(',').map(str::to_owned).collect() })
}

/// The runs of an experiment, numbered so that the seed changes fastest.
struct Grid<'a> {
    options: &'a Options,
    template: Template,
    seeds: u64,
}

pub(super) fn run(options: Options) -> Result<(), Failed> {
    let measures = experiment::names();
    let measure = measures.iter().position(|name| *name == options.measure).ok_or_else(|| {
        Failed::Usage(format!("--measure {} is unknown; known: {}", options.measure, measures.join(", ")))
    })?;
    let grid = Grid::new(&options, &measures)?;
    if let Some(directory) = &options.plans {
        fs::create_dir_all(directory).map_err(unwritable(directory))?;
    }
    for run in 0..grid.runs() {
        let plan = grid.plan(run)?;
        if let Some(file) = options.plans.as_ref().map(|directory| directory.join(format!("{run}.plan"))) {
            fs::write(&file, plan.to_string()).map_err(unwritable(&file))?;
        }
    }
    // Open the file first, so that a bad path fails at once.
    if let Some(file) = &options.plot {
        fs::File::options().create(true).append(true).open(file).map_err(unwritable(file))?;
    }

    let parameters = grid.template.parameters().iter().map(|parameter| parameter.name.as_str());
    let shown = Vec::from_iter((0..measures.len()).filter(|index| *index < COMMON_MEASURES || *index == measure));
    let shown_names = shown.iter().map(|index| measures[*index].as_str());
    let columns: Vec<&str> = parameters.chain(COLUMNS).chain(shown_names).chain([BITES]).collect();
    if !options.json {
        say!("{}", columns.join(","));
    }
    let mut results = vec![Vec::new(); grid.template.points() as usize];
    let (mut summary, mut progress) = (Summary::default(), Progress::new(grid.runs(), "runs"));
    grid.run_all(|run, measured| {
        progress.clear();
        let row = grid.row(run, &measured, &shown);
        if options.json {
            say!("{}", with_schema(columns.iter().copied().zip(row).collect()));
        } else {
            say!("{}", row.iter().map(csv).collect::<Vec<_>>().join(","));
        }
        if let Some(failure) = &measured.outcome.failure {
            eprintln!("run {run} ({}) failed: {failure}", grid.name(run));
        }
        for what in &measured.outcome.not_checked {
            eprintln!("run {run} ({}) not checked: {what}", grid.name(run));
        }
        results[(run / grid.seeds) as usize].extend(measured.values[measure]);
        summary.add(&measured.outcome);
        progress.show(&summary);
    });
    progress.clear();

    eprintln!("{}: median (least to most)", options.measure);
    for (point, results) in (0..).zip(&results) {
        let Some(median) = plot::median(results) else { continue };
        let (least, most) = results.iter().fold((median, median), |(least, most), it| (least.min(*it), most.max(*it)));
        let settings = grid.settings(point, 0);
        let name = if settings.is_empty() { "all runs" } else { settings.as_str() };
        eprintln!("  {name}: {median:.1} ({least:.1} to {most:.1})");
    }
    if let Some(file) = &options.plot {
        fs::write(file, grid.plot(&results).svg()).map_err(unwritable(file))?;
    }
    if summary.failures > 0 {
        eprintln!("{} runs failed a check. --plans DIRECTORY saves their plans", summary.failures);
        return Err(Failed::Verdict);
    }
    Ok(())
}

fn unwritable(path: &Path) -> impl FnOnce(std::io::Error) -> Failed {
    move |error| Failed::Usage(format!("{} cannot be written: {error}", path.display()))
}

/// A field of RFC 4180. A missing value is empty.
fn csv(value: &Json) -> String {
    match value {
        Json::Null => String::new(),
        Json::String(text) if text.contains([',', '"']) => format!("\"{}\"", text.replace('"', "\"\"")),
        Json::String(text) => text.clone(),
        Json::Object(counts) => Vec::from_iter(counts.iter().map(|(name, count)| format!("{name}={count}"))).join(" "),
        _ => value.to_string(),
    }
}

impl<'a> Grid<'a> {
    fn new(options: &'a Options, measures: &[String]) -> Result<Self, Failed> {
        let mut template = source::template(&options.file)?;
        for parameter in &options.vary {
            template.vary(parameter.clone()).map_err(|error| Failed::Usage(format!("--vary: {error}")))?;
        }
        let is_taken = |name: &String| {
            name == "schema" || name == BITES || COLUMNS.contains(&name.as_str()) || measures.contains(name)
        };
        if let Some(Parameter { name, .. }) = template.parameters().iter().find(|it| is_taken(&it.name)) {
            return Err(Failed::Usage(format!("{name} is the name of a column: give the parameter another")));
        }
        let grid = Self { options, template, seeds: options.seeds.end - options.seeds.start };
        if grid.runs() > RUNS_MAX {
            return Err(Failed::Usage(format!("an experiment may have {RUNS_MAX} runs: use fewer seeds or values")));
        }
        if (0..grid.template.points()).any(|point| grid.template.lacks_format(point)) {
            source::warn_of_missing_format(&options.file);
        }
        Ok(grid)
    }

    fn runs(&self) -> u64 {
        self.template.points().saturating_mul(self.seeds)
    }

    fn seed(&self, run: u64) -> u64 {
        self.options.seeds.start + run % self.seeds
    }

    /// The parameters of a combination as `name=value`, without the first `skipped`.
    fn settings(&self, point: u64, skipped: usize) -> String {
        let pairs = self.template.parameters().iter().zip(self.template.values(point)).skip(skipped);
        pairs.map(|(parameter, value)| format!("{}={value}", parameter.name)).collect::<Vec<_>>().join(" ")
    }

    fn name(&self, run: u64) -> String {
        format!("seed={} {}", self.seed(run), self.settings(run / self.seeds, 0)).trim_end().to_owned()
    }

    fn plan(&self, run: u64) -> Result<Plan, Failed> {
        let plan = self.template.plan(run / self.seeds, Some(self.seed(run)));
        let refused = |error| Failed::Usage(format!("{} with {}: {error}", self.options.file, self.name(run)));
        Ok(self.options.checks.apply(plan.map_err(refused)?))
    }

    /// Measures all runs in parallel, and passes them to `done` in order.
    fn run_all(&self, mut done: impl FnMut(u64, Measured)) {
        let next = AtomicU64::new(0);
        let (sender, finished) = mpsc::channel();
        thread::scope(|scope| {
            for _ in 0..self.options.jobs.threads(&(0..self.runs())) {
                let (sender, next) = (sender.clone(), &next);
                scope.spawn(move || {
                    while let Some(run) = arguments::take_seed(next, self.runs()) {
                        let plan = self.plan(run).expect("all plans were checked");
                        if sender.send((run, experiment::measure(&plan, self.options.outage))).is_err() {
                            return;
                        }
                    }
                });
            }
            drop(sender);
            let (mut early, mut due) = (BTreeMap::new(), 0);
            for (run, measured) in finished {
                early.insert(run, measured);
                while let Some(measured) = early.remove(&due) {
                    done(due, measured);
                    due += 1;
                }
            }
        });
    }

    /// The parameters, [`COLUMNS`], the measures at the indexes `shown`, and [`BITES`].
    fn row(&self, run: u64, Measured { outcome, values }: &Measured, shown: &[usize]) -> Vec<Json> {
        let mut row: Vec<Json> = self.template.values(run / self.seeds).into_iter().map(Json::from).collect();
        let failure = outcome.failure.as_ref().map(|failure| failure.checker);
        row.extend([run.into(), outcome.seed.into(), format!("{:016x}", outcome.digest).into(), Json::from(failure)]);
        let number = |value: f64| if value.fract() == 0.0 { Json::from(value as u64) } else { Json::from(value) };
        row.extend(shown.iter().map(|index| values[*index].map_or(Json::Null, number)));
        let effects = FaultEffect::ALL.iter().map(|effect| (effect.name(), outcome.fault_effects.of(*effect)));
        row.push(effects.filter(|(_, count)| *count > 0).collect());
        row
    }

    fn plot(&self, results: &[Vec<f64>]) -> Plot {
        let none = Parameter { name: String::new(), values: vec![String::new()] };
        let Parameter { name, values } = self.template.parameters().first().cloned().unwrap_or(none);
        let lines = results.len() / values.len();
        let line = |number: usize| Line {
            name: self.settings(number as u64, 1),
            results: results.iter().skip(number).step_by(lines).cloned().collect(),
        };
        Plot { measure: self.options.measure.clone(), parameter: name, values, lines: (0..lines).map(line).collect() }
    }
}
