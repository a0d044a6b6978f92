//! Where a plan comes from: a seed, or a file in the form that `kauri-sim plan` prints.

use std::{fmt, fs::File, io::Read as _};

use kauri_sim::{
    plan::{Plan, Template},
    run::Outcome,
};

use super::{
    Failed,
    arguments::{ChecksOption, DiskFaults},
    verdict,
};

/// The size limit of a plan file: a hundred times the longest generated plan.
const FILE_BYTES_MAX: u64 = 4 << 20;

#[derive(clap::Args)]
pub(super) struct Source {
    /// A seed, or a file with a plan
    #[arg(value_name = "SEED|FILE")]
    pub(super) plan: String,
    #[command(flatten)]
    pub(super) options: PlanOptions,
}

/// What determines a plan beside its seed or its file.
#[derive(Clone, clap::Args)]
pub(super) struct PlanOptions {
    #[command(flatten)]
    disk_faults: DiskFaults,
    #[command(flatten)]
    checks: ChecksOption,
}

impl PlanOptions {
    pub(super) fn draw(&self, seed: u64) -> Plan {
        self.checks.apply(self.disk_faults.draw(seed))
    }

    pub(super) fn with(&self, plan: impl ToString) -> Source {
        Source { plan: plan.to_string(), options: self.clone() }
    }

    /// The options for another command, each with a leading space.
    pub(super) fn words(&self) -> String {
        self.disk_faults.words() + &self.checks.words()
    }
}

impl Source {
    pub(super) fn plan(&self) -> Result<Plan, Failed> {
        match self.plan.parse() {
            Ok(seed) => Ok(self.options.draw(seed)),
            Err(_) if self.options.disk_faults.words().is_empty() => Ok(self.options.checks.apply(read(&self.plan)?)),
            Err(_) => Err(Failed::Usage("--disk-faults is for seeds: a plan lists its own faults".to_owned())),
        }
    }

    /// `seed 7`, or the file.
    pub(super) fn name(&self) -> String {
        self.plan.parse::<u64>().map_or_else(|_| self.plan.clone(), |seed| format!("seed {seed}"))
    }

    /// Reports the failure of this plan's run, or what it did not check, on standard error.
    pub(super) fn verdict(&self, outcome: &Outcome) -> Result<(), Failed> {
        outcome.not_checked.iter().for_each(|what| eprintln!("not checked: {what}"));
        let Some(failure) = &outcome.failure else { return Ok(()) };
        eprintln!("{}", verdict::failed(self, failure, None));
        Err(Failed::Verdict)
    }
}

/// Formats the source as command-line arguments.
impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_plain = self.plan.chars().all(|it| it.is_alphanumeric() || "-_./".contains(it));
        let quoted = if is_plain { self.plan.clone() } else { format!("'{}'", self.plan.replace('\'', "'\\''")) };
        write!(f, "{quoted}{}", self.options.words())
    }
}

/// Reads a plan. Each of its parameters has its first value.
pub(super) fn read(file: &str) -> Result<Plan, Failed> {
    let template = template(file)?;
    if template.lacks_format(0) {
        warn_of_missing_format(file);
    }
    template.plan(0, None).map_err(|error| Failed::Usage(format!("{file}: {error}")))
}

/// The author of a new plan may have forgotten the line, and the author of an old one sees other numbers in reports.
pub(super) fn warn_of_missing_format(file: &str) {
    eprintln!(
        "warning: {file} has no line \"format 2\", so it counts nodes from 0 as in version 0.1.0: its node 0 is node 1 \
         in all output. Add that line, and count from 1"
    );
}

pub(super) fn template(file: &str) -> Result<Template, Failed> {
    let mut text = String::new();
    // Limit the read: a device or pipe may never end.
    let read = File::open(file).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text));
    read.map_err(|error| Failed::Usage(format!("{file} cannot be read: {error}")))?;
    if text.len() as u64 > FILE_BYTES_MAX {
        return Err(Failed::Usage(format!("{file} has more than {FILE_BYTES_MAX} bytes: it is no plan")));
    }
    Template::new(&text).map_err(|error| Failed::Usage(format!("{file}: {error}")))
}
