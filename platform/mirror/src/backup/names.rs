//! The names in a store. Each contains the id of the run that wrote it, so two runs never share a name.
//!
//! Invariant: a name that does not parse is not ours. It is never read or deleted.

use std::fmt;

pub(super) const RUNS: &str = "runs";
pub(super) const CATALOGS: &str = "catalogs";
pub(super) const DATA: &str = "data";
const COMPLETE: &str = "complete";

/// One run of a backup. If it completes, this also identifies the backup. Later runs sort later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Run {
    /// In milliseconds since 1970, by the clock of the machine that ran it.
    pub started_ms: i64,
    pub id: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CatalogName {
    pub(super) run: Run,
    pub(super) state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum State {
    /// What an unfinished run had copied at this time. Other runs build on it, and it is never restored.
    Checkpoint(i64),
    Complete,
}

/// An object or a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DataName {
    pub(super) run: u64,
    pub(super) number: u64,
}

impl Run {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (time, id) = text.split_once('-')?;
        let run = Self { started_ms: parse_time(time)?, id: u64::from_str_radix(id, 16).ok()? };
        (run.to_string() == text).then_some(run)
    }

    /// The name of the object that says that this run is under way.
    pub(super) fn announcement(self) -> String {
        format!("{RUNS}/{self}")
    }

    pub(super) fn catalog(self) -> CatalogName {
        CatalogName { run: self, state: State::Complete }
    }
}

impl CatalogName {
    /// Parses a name without its directory.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (run, state) = text.rsplit_once('-')?;
        let state = if state == COMPLETE { State::Complete } else { State::Checkpoint(parse_time(state)?) };
        Some(Self { run: Run::parse(run)?, state })
    }
}

impl DataName {
    /// Parses a name without its directory. It ignores an extension, which a store gives to a write in progress.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (run, number) = text.split('.').next()?.split_once('-').filter(|(run, _)| run.len() == 16)?;
        Some(Self { run: u64::from_str_radix(run, 16).ok()?, number: number.parse().ok()? })
    }
}

/// Exactly 13 digits, which last until the year 2286.
fn parse_time(text: &str) -> Option<i64> {
    text.parse().ok().filter(|_| text.len() == 13 && text.bytes().all(|byte| byte.is_ascii_digit()))
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:013}-{:016x}", self.started_ms, self.id)
    }
}

impl fmt::Display for CatalogName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.state {
            State::Checkpoint(written_ms) => write!(f, "{CATALOGS}/{}-{written_ms:013}", self.run),
            State::Complete => write!(f, "{CATALOGS}/{}-{COMPLETE}", self.run),
        }
    }
}

impl fmt::Display for DataName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{DATA}/{:016x}-{:08}", self.run, self.number)
    }
}
