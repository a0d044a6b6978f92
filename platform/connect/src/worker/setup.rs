//! What a worker is given before it connects: its names, its classes and the directories that it may read.

use std::path::Path;

use kauri_client::Builder;

use super::{Worker, guarded};
use crate::{
    Config, Connectors, Error, Result,
    access::Access,
    config::Checked,
    connector::Direction,
    error::join,
    trial::{self, Age},
};

/// Prepares a [`Worker`]. [`main`](crate::main) does this from the command line.
#[derive(Clone, Debug)]
pub struct Setup {
    pub(crate) connectors: Connectors,
    access: Access,
}

impl Setup {
    /// For a worker with these classes, which may read no files.
    pub fn new(connectors: Connectors) -> Self {
        Self { connectors, access: Access::default() }
    }

    /// Lets `${file:..}` and connectors read below this directory, which must exist.
    ///
    /// # Errors
    /// Fails if the path cannot be resolved.
    pub fn allow_path(&mut self, directory: &Path) -> std::io::Result<()> {
        self.access.allow(directory)
    }

    /// Returns the mistakes in a configuration, asking the other system too. If that is down, the error is retriable.
    pub async fn check(&self, config: &Config) -> Vec<Error> {
        self.check_with(config, Age::New, &[]).await
    }

    /// As [`Setup::check`]. A sink is also tried on the records of those `others` that are sources.
    pub(crate) async fn check_with(&self, config: &Config, age: Age, others: &[Config]) -> Vec<Error> {
        let mut checked = match self.checked(config) {
            Ok(checked) => checked,
            Err(errors) => return errors,
        };
        let settings = checked.settings.clone();
        let check = async {
            checked.check().await?;
            if checked.plugin.direction == Direction::Source {
                return guarded(&settings, trial::try_source(&mut checked, age)).await;
            }
            for other in others {
                if let Ok(mut source) = self.checked(other) {
                    guarded(&settings, trial::try_sink(&mut checked, &mut source, age)).await?;
                }
            }
            Ok(())
        };
        check.await.err().into_iter().collect()
    }

    /// Names the settings of a valid configuration that have no effect, such as those that tune Java.
    pub fn warnings(&self, config: &Config) -> Vec<String> {
        self.checked(config).map(|checked| checked.warnings(config)).unwrap_or_default()
    }

    /// Fails if one of the `others` has the same [resource](crate::Source::resource) as this connector.
    pub(crate) fn check_beside<'a>(&self, config: &Config, others: impl IntoIterator<Item = &'a Config>) -> Result<()> {
        let Some(resource) = self.resource(config) else { return Ok(()) };
        let mut others = others.into_iter().filter(|other| other.get("name") != config.get("name"));
        others.find(|other| self.resource(other).as_ref() == Some(&resource)).map_or(Ok(()), |other| {
            Err(Error::fatal(format!("the connector {} uses {resource}, and each would miss changes", other["name"])))
        })
    }

    /// As [`Source::resource`](crate::Source::resource), without secrets.
    pub(crate) fn resource(&self, config: &Config) -> Option<String> {
        self.checked(config).ok().and_then(|checked| Some(checked.settings.redact(&checked.resource()?)))
    }

    /// Connects a worker that runs these connectors alone. It keeps the positions of sources in `<group>-offsets`.
    ///
    /// # Errors
    /// As [`Setup::distributed`], and if one of `configs` is invalid.
    pub async fn standalone(self, cluster: Builder, group: &str, name: &str, configs: Vec<Config>) -> Result<Worker> {
        Worker::connect(self, cluster, group, name, Some(configs)).await
    }

    /// Connects a worker that shares the connectors of `group` with others. Each needs its own `name`.
    ///
    /// # Errors
    /// Fails if the cluster cannot be reached or is too old, or the group's topics cannot be created or read.
    pub async fn distributed(self, cluster: Builder, group: &str, name: &str) -> Result<Worker> {
        Worker::connect(self, cluster, group, name, None).await
    }

    /// As [`Setup::checked`], with all mistakes in one error.
    pub(crate) fn resolve(&self, config: &Config) -> Result<Checked> {
        self.checked(config).map_err(|errors| Error::fatal(join(&errors)))
    }

    pub(super) fn checked(&self, config: &Config) -> Result<Checked, Vec<Error>> {
        Checked::new(config, &self.connectors, &self.access)
    }
}
