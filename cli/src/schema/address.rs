//! How client commands reach a schema registry.
//!
//! Invariant: the cluster's password goes only to a registry that was named with it, and only over TLS or loopback.

use std::{fs, path::PathBuf};

use clap::Args;
use kauri::security::read_secret;
use kauri_schema::Http;
use serde_json::Value;

use crate::{access::Access, failure::Failure};

const HEADING: &str = "Schema registry";

// A doc comment would replace the description of commands that flatten this.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct RegistryAddress {
    /// Its address, or several with commas [default: the profile's; without one $KAURI_REGISTRY, or that of `kauri dev`]
    #[arg(long, value_name = "URL", value_parser = url, help_heading = HEADING)]
    pub(crate) registry: Option<String>,
    /// Trust these certificate authorities too (PEM), besides the cluster's and the system's
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    registry_ca: Option<PathBuf>,
    /// Log in to it as this user [default: as to the cluster, if it has TLS or is on this machine]
    #[arg(long, value_name = "NAME", requires = "registry_password_file", help_heading = HEADING)]
    registry_user: Option<String>,
    /// The password of that user
    #[arg(long, value_name = "FILE", requires = "registry_user", help_heading = HEADING)]
    registry_password_file: Option<PathBuf>,
}

impl RegistryAddress {
    pub(super) fn new(url: String, ca: Option<PathBuf>, user: Option<String>, password_file: Option<PathBuf>) -> Self {
        Self { registry: Some(url), registry_ca: ca, registry_user: user, registry_password_file: password_file }
    }

    /// These flags, and the profile's for the others. A profile's login stays with its own registry.
    pub(crate) fn overriding(&self, profile: Self) -> Self {
        let (own, profile) = (self.clone(), if self.registry.is_some() { Self::default() } else { profile });
        Self {
            registry: own.registry.or(profile.registry),
            registry_ca: own.registry_ca.or(profile.registry_ca),
            registry_user: own.registry_user.or(profile.registry_user),
            registry_password_file: own.registry_password_file.or(profile.registry_password_file),
        }
    }

    /// The flags that are given, as the keys and values of a profile.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (&'static str, Value)> + use<> {
        let file = |path: &Option<PathBuf>| path.as_ref().map(|path| path.to_string_lossy().into_owned());
        let entries = [
            ("registry", self.registry.clone()),
            ("registry_ca", file(&self.registry_ca)),
            ("registry_user", self.registry_user.clone()),
            ("registry_password_file", file(&self.registry_password_file)),
        ];
        entries.into_iter().filter_map(|(key, value)| Some((key, value?.into())))
    }

    /// Reads the files. `None` if there is no address.
    pub(crate) fn load(&self, cluster: Option<&Access>) -> Result<Option<Http>, Failure> {
        let Some(url) = &self.registry else { return Ok(None) };
        let mut http = Http::new(url)?;
        if let Some(path) = &self.registry_ca {
            http = http.trust(&fs::read(path).map_err(|error| Failure::File { path: path.clone(), error })?);
        }
        if let Some((user, path)) = self.registry_user.as_ref().zip(self.registry_password_file.as_ref()) {
            http = http.login(user, read_secret(path)?.expose());
        }
        match cluster.filter(|_| http.is_private()) {
            Some(access) => access.add_to(http).map(Some),
            None => Ok(Some(http)),
        }
    }
}

pub(super) fn url(text: &str) -> Result<String, String> {
    match Http::new(text) {
        _ if text.contains('@') => Err("a password belongs into a file; --help names the flag".to_owned()),
        http => http.map(|_| text.to_owned()).map_err(|error| error.to_string()),
    }
}
