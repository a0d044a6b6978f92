//! Where a plan comes from: a seed, or a file in the form that `kauri-sim plan` prints.

use std::{fmt, fs::File, io::Read as _};

use kauri_sim::{
    plan::{Plan, Template},
    run::Outcome,
};

use super::{
    Failed,
    arguments::{ChecksOption, DiskFaults},
};

/// The size limit of a plan file: a hundred times the longest generated plan.
const FILE_BYTES_MAX: u64 = 4 << 20;

#[derive(clap::Args)]
pub(super) struct Source {
    /// A seed, or a file with a plan
    #[arg(value_name = "SEED|FILE")]
    plan: String,
    #[command(flatten)]
    disk_faults: DiskFaults,
    #[command(flatten)]
    checks: ChecksOption,
}

impl Source {
    pub(super) fn plan(&self) -> Result<Plan, Failed> {
        let plan = match self.plan.parse() {
            Ok(seed) => self.disk_faults.draw(seed),
            Err(_) if self.disk_faults.words().is_empty() => read(&self.plan)?,
            Err(_) => {
                return Err(Failed::Usage("--disk-faults is for seeds: a plan says itself what is damaged".to_owned()));
            }
        };
        Ok(self.checks.apply(plan))
    }

    /// Reports the failure of this plan's run, or what it did not check, on standard error.
    pub(super) fn verdict(&self, outcome: &Outcome) -> Result<(), Failed> {
        outcome.not_checked.iter().for_each(|what| eprintln!("not checked: {what}"));
        let Some(failure) = &outcome.failure else { return Ok(()) };
        eprintln!("{self} fails: {failure}");
        Err(Failed::Verdict)
    }
}

/// Formats the source as command-line arguments.
impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}{}", self.plan, self.disk_faults.words(), self.checks.words())
    }
}

/// Reads a plan. Each of its parameters has its first value.
pub(super) fn read(file: &str) -> Result<Plan, Failed> {
    template(file)?.plan(0, None).map_err(|error| Failed::Usage(format!("{file}: {error}")))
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
