//! Until a fault harms a disk, no node reports damaged data, malformed messages or replicas that differ.
//!
//! A cluster repairs much of what a defect breaks, so that clients notice nothing. Its log still tells.

use std::sync::{Arc, OnceLock};

use slog::{Drain, Level, Logger, Never, OwnedKVList, Record};

use crate::failure::Failure;

/// A warning or an error with one of these words is an alarm.
const WORDS: [&str; 6] = ["damaged", "malformed", "differ", "diverged", "is lost", "unknown kind"];
/// Start-up cannot tell a damaged checkpoint from one that a crash has left unfinished.
const EXEMPT: &str = "skipping a damaged checkpoint";

/// The first alarm of any node.
#[derive(Debug, Default)]
pub struct NoFalseAlarm(Arc<OnceLock<String>>);

impl NoFalseAlarm {
    /// A logger for a process of `node` that passes everything on to `logger`.
    pub fn listen(&self, node: usize, logger: Logger) -> Logger {
        Logger::root(Listener { node, logger, first: Arc::clone(&self.0) }, slog::o!())
    }

    /// Call only while no disk is harmed.
    pub fn check(&self) -> Result<(), Failure> {
        self.0
            .get()
            .map_or(Ok(()), |alarm| Err(Failure::new("no_false_alarm", format!("no disk is harmed, but {alarm}"))))
    }
}

struct Listener {
    node: usize,
    logger: Logger,
    first: Arc<OnceLock<String>>,
}

impl Drain for Listener {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), Never> {
        if record.level().is_at_least(Level::Warning) {
            let message = record.msg().to_string();
            if message != EXEMPT && WORDS.iter().any(|word| message.contains(word)) {
                self.first.get_or_init(|| format!("node {} logs: {message}", self.node));
            }
        }
        Drain::log(&self.logger, record, values)
    }
}
