//! The errors of this crate, divided by who must act.

/// The result of a codec or of a call to a registry.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failure. Only [`Error::Record`] is a reason to skip a record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The bytes are malformed, or the item does not fit its schema.
    #[error("{0}")]
    Record(String),
    /// A schema or a setting cannot be used. Change it.
    #[error("{0}")]
    Invalid(String),
    /// The registry was not reached, or has failed. Try again.
    #[error("{0}")]
    Unavailable(String),
    /// The registry lacks the schema of a record, perhaps only until an import or a restore has ended.
    #[error(
        "the registry has no schema with the id {0}; check that it is the writer's registry, or add the schema with \
         `kauri schema import` or `kauri schema register --id`"
    )]
    UnknownId(i32),
    /// The registry has refused the request.
    #[error("the registry refuses: {message}")]
    Refused {
        /// Confluent's error code, whose first three digits are HTTP's status.
        code: u32,
        /// The registry's own words.
        message: String,
    },
}

impl Error {
    /// HTTP's status of a refusal.
    pub fn status(&self) -> Option<u32> {
        if let Self::Refused { code, .. } = self { Some(if *code < 1000 { *code } else { code / 100 }) } else { None }
    }

    /// Whether the same call may succeed later. That includes refused logins, because credentials rotate.
    pub fn is_retriable(&self) -> bool {
        matches!(self, Self::Unavailable(_) | Self::UnknownId(_)) || matches!(self.status(), Some(401 | 403))
    }
}

/// The beginning of a library's message, which may quote a whole schema or record.
pub(crate) fn brief(message: impl ToString) -> String {
    message.to_string().chars().take(500).collect()
}
