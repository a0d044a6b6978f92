//! Tells the user what must not go unnoticed: through `tracing`, or on stderr if the program has no subscriber.
//!
//! Invariant: the first late record is reported at once, and each further one within a minute or when the instance ends.

use tracing::subscriber::NoSubscriber;

use crate::task::{Incidents, Lateness};

/// Further incidents of a kind are summed for this many milliseconds.
const INTERVAL_MS: i64 = 60_000;

/// Logs a fixed sentence with its details as an error.
pub(crate) fn error(app: &str, sentence: &str, details: &str) {
    tracing::error!(app, details, "{sentence}");
    print_unless_traced("ERROR", app, sentence, details);
}

/// As [`error`], as a warning.
pub(crate) fn warn(app: &str, sentence: &str, details: &str) {
    tracing::warn!(app, details, "{sentence}");
    print_unless_traced("WARN", app, sentence, details);
}

fn print_unless_traced(level: &str, app: &str, sentence: &str, details: &str) {
    if tracing::dispatcher::get_default(tracing::Dispatch::is::<NoSubscriber>) {
        // A test captures only this macro's output. It panics if stderr is closed, which must not stop the application.
        let _ = std::panic::catch_unwind(|| eprintln!("{level} kauri-streams {app}: {sentence}: {details}"));
    }
}

/// The late records of one instance that are not reported yet.
pub(crate) struct LateLog {
    app: String,
    dropped: Sum,
    doubtful: Sum,
    ahead: Sum,
}

#[derive(Default)]
struct Sum {
    incidents: Incidents,
    silent_until: i64,
}

impl Sum {
    /// The details for the log, if there are any and their time has come.
    fn take_due(&mut self, steady: i64) -> Option<String> {
        if steady < self.silent_until {
            return None;
        }
        let details = std::mem::take(&mut self.incidents).describe()?;
        self.silent_until = steady.saturating_add(INTERVAL_MS);
        Some(details)
    }
}

impl LateLog {
    pub(crate) fn new(app: &str) -> Self {
        Self { app: app.to_owned(), dropped: Sum::default(), doubtful: Sum::default(), ahead: Sum::default() }
    }

    /// Adds those of a committed transaction. Call [`LateLog::poll`] next.
    pub(crate) fn add(&mut self, lateness: Lateness) {
        self.dropped.incidents.merge(lateness.dropped);
        self.doubtful.incidents.merge(lateness.doubtful);
        self.ahead.incidents.merge(lateness.ahead);
    }

    /// Reports what is due. `steady` is a clock in milliseconds.
    pub(crate) fn poll(&mut self, steady: i64) {
        if let Some(details) = self.dropped.take_due(steady) {
            error(&self.app, "late records are dropped", &details);
        }
        if let Some(details) = self.doubtful.take_due(steady) {
            warn(&self.app, "lookups may have found other rows than those of their time", &details);
        }
        if let Some(details) = self.ahead.take_due(steady) {
            warn(&self.app, "event times are far ahead of their Kafka timestamps", &details);
        }
    }

    /// Reports all that is left.
    pub(crate) fn flush(&mut self) {
        self.poll(i64::MAX);
    }
}
