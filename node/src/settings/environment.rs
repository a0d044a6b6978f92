//! Configuration from environment variables: `KAURI_` and the name of a key in capitals.
//!
//! Invariant: no other variable stops a node, because build scripts, Kubernetes and Kauri's own clients set variables
//! with the same prefix. One that resembles a key gets a warning.

use super::{
    Key,
    layer::{Layer, Origin},
    nearest,
};

const PREFIX: &str = "KAURI_";

impl Layer {
    /// Reads the variables that name a key, and ignores all others.
    pub fn from_environment(variables: impl IntoIterator<Item = (String, String)>) -> Self {
        let mut layer = Self::default();
        for (name, value) in variables {
            if let Some(key) = Key::ALL.into_iter().find(|key| key.variable() == name) {
                layer.set_text(key, &value, &Origin::Variable(name));
            }
        }
        layer
    }
}

/// The key that an ignored variable was probably meant for: it is misspelt, or has the key's name in Kafka.
pub fn suggested_key(variable: &str) -> Option<Key> {
    if Key::ALL.into_iter().any(|key| key.variable() == variable) || is_service_variable(variable) {
        return None;
    }
    let name = variable.strip_prefix(PREFIX)?.to_lowercase();
    let in_kafka = name.replace('_', ".");
    let renamed = Key::ALL.into_iter().find(|key| key.setting().kafka == Some(in_kafka.as_str()));
    renamed.or_else(|| Key::find(nearest(&name, Key::ALL.map(Key::name))?))
}

/// Whether Kubernetes may have set this variable for a Service, such as `KAURI_SERVICE_HOST` or `KAURI_CONSOLE_PORT`.
fn is_service_variable(name: &str) -> bool {
    name.ends_with("_SERVICE_HOST") || name.ends_with("_PORT") || name.contains("_PORT_")
}
