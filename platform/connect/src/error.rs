//! The error of a connector, which tells the worker whether to retry.

use std::{fmt, time::Duration};

/// The result of a connector's operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failure. Its message says what failed, why, and what to do next. The worker removes resolved secrets from it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// May pass by itself: a timeout, a lost connection, HTTP's 429 and 5xx, and also 401 and 403, because credentials
    /// rotate. The task stays `RUNNING`. The worker drops the connector, pauses at least `after`, and opens it again.
    Retriable {
        /// For people: it appears in the log and in the task's status.
        message: String,
        /// The least pause before the next attempt, as from `Retry-After`; may be zero.
        after: Duration,
    },
    /// Needs an operator. The task is `FAILED` until a restart succeeds; the worker tries at least once a minute.
    Fatal {
        /// For people: it appears in the log and in the task's status.
        message: String,
        /// The name of the setting to correct, if one is at fault.
        setting: Option<String>,
    },
}

impl Error {
    /// A failure that may pass by itself.
    pub fn retriable(message: impl fmt::Display) -> Self {
        Self::Retriable { message: message.to_string(), after: Duration::ZERO }
    }

    /// A failure that needs an operator.
    pub fn fatal(message: impl fmt::Display) -> Self {
        Self::Fatal { message: message.to_string(), setting: None }
    }

    /// A fatal failure that the named setting causes. Validation shows it beside that setting.
    pub fn setting(name: &str, message: impl fmt::Display) -> Self {
        Self::Fatal { message: message.to_string(), setting: Some(name.to_owned()) }
    }

    /// Whether the failure may pass by itself.
    pub fn is_retriable(&self) -> bool {
        matches!(self, Self::Retriable { .. })
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fatal { message, setting: Some(setting) } => write!(f, "`{setting}`: {message}"),
            Self::Fatal { message, setting: None } | Self::Retriable { message, .. } => f.write_str(message),
        }
    }
}

impl std::error::Error for Error {}

/// Several errors as one message.
pub(crate) fn join(errors: &[Error]) -> String {
    errors.iter().map(Error::to_string).collect::<Vec<_>>().join("; ")
}

/// Some Cargo features add conversions. With this one, the compiler infers the same types without those features.
impl From<std::convert::Infallible> for Error {
    fn from(never: std::convert::Infallible) -> Self {
        match never {}
    }
}
