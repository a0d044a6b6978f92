//! The flags that change the configuration of a topic or group.

use clap::Args;
use kauri::settings::nearest;
use kauri_client::{Admin, Error, admin::ConfigResource};

use super::{failure::Failure, lines::name_and_value, time};

#[derive(Debug, Args)]
pub(super) struct ConfigChanges {
    /// A configuration and its new value; may be repeated. One that ends with .ms also takes a duration, such as 7d
    #[arg(long, value_name = "NAME=VALUE", value_parser = config, required_unless_present = "reset")]
    set: Vec<(String, String)>,
    /// A configuration that gets its default again; may be repeated
    #[arg(long, value_name = "NAME")]
    reset: Vec<String>,
}

impl ConfigChanges {
    pub(super) async fn apply(
        &self,
        admin: &Admin,
        resource: ConfigResource,
        failure: impl Fn(Error) -> Failure,
    ) -> Result<(), Failure> {
        if let Some((name, _)) = self.set.iter().find(|(name, _)| self.reset.contains(name)) {
            return Err(Failure::SetAndReset(name.clone()));
        }
        if !self.reset.is_empty() {
            // A broker silently accepts the reset of an unknown configuration, so check the names here.
            let known = admin.describe_configs(resource.clone()).await.map_err(&failure)?;
            if let Some(name) = self.reset.iter().find(|name| !known.contains_key(name.as_str())) {
                let nearest = nearest(name, known.keys().map(|known| &**known)).map(str::to_owned);
                let of = if matches!(resource, ConfigResource::Group(_)) { "group" } else { "topic" };
                return Err(Failure::NoConfig { of, name: name.clone(), nearest });
            }
        }
        let set = self.set.iter().map(|(name, value)| (name.as_str(), Some(value.as_str())));
        let changes = set.chain(self.reset.iter().map(|name| (name.as_str(), None)));
        admin.alter_configs(resource, changes).await.map_err(failure)
    }
}

/// Parses `NAME=VALUE`.
pub(super) fn config(text: &str) -> Result<(String, String), String> {
    let (name, value) = name_and_value(text)?;
    let duration = time::duration(&value).filter(|_| name.ends_with(".ms"));
    Ok((name, duration.map_or(value, |duration| duration.as_millis().to_string())))
}
