//! The flags that change the configuration of a topic or group.

use clap::Args;
use kauri::settings::{did_you_mean, nearest};
use kauri_client::{Admin, Error, admin::ConfigResource};

use super::{
    failure::{CommandError, ExitStatus, Failure},
    time,
};

#[derive(Debug, Args)]
pub(super) struct ConfigChanges {
    /// A configuration and its new value; may be repeated. One that ends with .ms also takes a duration, such as 7d
    #[arg(long, value_name = "NAME=VALUE", value_parser = config, required_unless_present = "reset")]
    set: Vec<(String, String)>,
    /// A configuration that gets its default again; may be repeated
    #[arg(long, value_name = "NAME")]
    reset: Vec<String>,
}

/// Why `--set` and `--reset` cannot be applied.
#[derive(Debug, thiserror::Error)]
enum ConfigError {
    #[error("--reset {name}: a {of} has no such configuration{}", did_you_mean(.nearest.as_deref()))]
    NoConfig { of: &'static str, name: String, nearest: Option<String> },
    #[error("--set and --reset both name {0}: leave one of them out")]
    SetAndReset(String),
}

impl CommandError for ConfigError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::SetAndReset(_) => ExitStatus::Usage,
            Self::NoConfig { .. } => ExitStatus::Failed,
        }
    }
}

impl ConfigChanges {
    pub(super) async fn apply(
        &self,
        admin: &Admin,
        resource: ConfigResource,
        failure: impl Fn(Error) -> Failure,
    ) -> Result<(), Failure> {
        if let Some((name, _)) = self.set.iter().find(|(name, _)| self.reset.contains(name)) {
            return Err(ConfigError::SetAndReset(name.clone()).into());
        }
        if !self.reset.is_empty() {
            // A broker silently accepts the reset of an unknown configuration, so check the names here.
            let known = admin.describe_configs(resource.clone()).await.map_err(&failure)?;
            if let Some(name) = self.reset.iter().find(|name| !known.contains_key(name.as_str())) {
                let nearest = nearest(name, known.keys().map(|known| &**known)).map(str::to_owned);
                let of = if matches!(resource, ConfigResource::Group(_)) { "group" } else { "topic" };
                return Err(ConfigError::NoConfig { of, name: name.clone(), nearest }.into());
            }
        }
        let set = self.set.iter().map(|(name, value)| (name.as_str(), Some(value.as_str())));
        let changes = set.chain(self.reset.iter().map(|name| (name.as_str(), None)));
        admin.alter_configs(resource, changes).await.map_err(failure)
    }
}

/// Parses the `NAME=VALUE` of a flag.
pub(super) fn name_and_value(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or_else(|| format!("\"{text}\" is not NAME=VALUE"))?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Parses `NAME=VALUE`.
pub(super) fn config(text: &str) -> Result<(String, String), String> {
    let (name, value) = name_and_value(text)?;
    let duration = time::duration(&value).filter(|_| name.ends_with(".ms"));
    Ok((name, duration.map_or(value, |duration| duration.as_millis().to_string())))
}
