//! Where a plan comes from: a seed, or a file in the form that `kauri-sim plan` prints.

use std::{fmt, fs::File, io::Read as _};

use kauri_sim::plan::Plan;

use super::{Failed, arguments::Media};

/// The size limit of a plan file: a hundred times the longest generated plan.
const FILE_BYTES_MAX: u64 = 4 << 20;

#[derive(clap::Args)]
pub(super) struct Source {
    /// A seed, or a file with a plan
    #[arg(value_name = "SEED|FILE")]
    plan: String,
    #[command(flatten)]
    media: Media,
}

impl Source {
    pub(super) fn plan(&self) -> Result<Plan, Failed> {
        match self.plan.parse() {
            Ok(seed) => Ok(self.media.draw(seed)),
            Err(_) if self.media.words().is_empty() => read(&self.plan),
            Err(_) => Err(Failed::Usage("--media is for seeds: a plan says itself what is damaged".to_owned())),
        }
    }
}

/// Formats the source as command-line arguments.
impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.plan, self.media.words())
    }
}

pub(super) fn read(file: &str) -> Result<Plan, Failed> {
    let mut text = String::new();
    // Limit the read: a device or pipe may never end.
    let read = File::open(file).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text));
    read.map_err(|error| Failed::Usage(format!("{file} cannot be read: {error}")))?;
    if text.len() as u64 > FILE_BYTES_MAX {
        return Err(Failed::Usage(format!("{file} has more than {FILE_BYTES_MAX} bytes: it is no plan")));
    }
    text.parse().map_err(|error| Failed::Usage(format!("{file}: {error}")))
}
