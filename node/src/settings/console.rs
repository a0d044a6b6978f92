//! The settings of the console.

use std::path::PathBuf;

use kauri_core::config::Endpoint;

use super::{
    Key,
    server::{SettingsError, Values},
};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsoleSettings {
    /// `None`: the first free one of a few ports on loopback.
    pub listen: Option<ConsoleListen>,
    /// Further host names that browsers may use.
    pub hosts: Vec<String>,
    /// The authorities of the certificates that the nodes present.
    pub ca: Option<PathBuf>,
    /// The URL of the schema registry.
    pub registry: Option<String>,
    /// The URLs of Connect's workers, with commas between them.
    pub connect: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConsoleListen {
    Off,
    At(Endpoint),
}

impl ConsoleListen {
    /// Parses `off` or `HOST:PORT`.
    pub fn parse(text: &str) -> Option<Self> {
        if text == "off" { Some(Self::Off) } else { text.parse().ok().map(Self::At) }
    }
}

impl ConsoleSettings {
    pub(super) fn from_values(values: &Values) -> Result<Self, SettingsError> {
        let is_name =
            |host: &str| !host.is_empty() && host.chars().all(|it| it.is_ascii_alphanumeric() || "-._".contains(it));
        let hosts =
            |text: &str| text.split(',').map(str::trim).map(|host| is_name(host).then(|| host.to_owned())).collect();
        Ok(Self {
            listen: values.with(Key::ConsoleListen, "HOST:PORT or off", ConsoleListen::parse)?,
            hosts: values
                .with(Key::ConsoleHosts, "host names without ports, with commas between them", hosts)?
                .unwrap_or_default(),
            ca: values.optional(Key::ConsoleCa, "a path")?,
            registry: values.optional(Key::ConsoleRegistry, "a URL")?,
            connect: values.optional(Key::ConsoleConnect, "URLs with commas between them")?,
        })
    }

    /// The address that was chosen.
    pub fn endpoint(&self) -> Option<&Endpoint> {
        if let Some(ConsoleListen::At(endpoint)) = &self.listen { Some(endpoint) } else { None }
    }
}
