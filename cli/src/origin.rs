//! Remembers which flag, variable or profile has named the cluster, so that an error can say what to change.

use std::{fmt, sync::OnceLock};

pub(super) const BOOTSTRAP_VARIABLE: &str = "KAURI_BOOTSTRAP";

/// What has named the cluster of this process's one command.
static ORIGIN: OnceLock<Origin> = OnceLock::new();

/// What has named the addresses of the cluster.
#[derive(Clone, Debug)]
pub(super) enum Origin {
    Flag,
    Variable,
    /// The profile's name, and what has chosen it.
    Profile(String, &'static str),
    Default,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag | Self::Default => f.write_str("--bootstrap"),
            Self::Variable => f.write_str(BOOTSTRAP_VARIABLE),
            Self::Profile(name, _) => write!(f, "profile {name}"),
        }
    }
}

/// Only the first call has an effect.
pub(super) fn set_origin(origin: Origin) {
    ORIGIN.get_or_init(|| origin);
}

/// The flag, variable or profile that has named the cluster, for error messages.
pub(super) fn origin() -> &'static Origin {
    ORIGIN.get().unwrap_or(&Origin::Default)
}
