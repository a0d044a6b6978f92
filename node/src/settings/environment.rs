//! Configuration from environment variables: `KAURI_` and the name of a key in capitals.
//!
//! Kubernetes sets `KAURI_` variables for a Service whose name begins with "kauri". They are ignored, and every other
//! unknown `KAURI_` variable is an error.

use super::{
    Key,
    layer::{Layer, Origin},
    nearest,
    server::SettingsError,
};

const PREFIX: &str = "KAURI_";
/// The prefix of SDK variables. A node ignores them, as it may share a shell or a ConfigMap with applications.
const SDK_PREFIX: &str = "KAURI_SDK_";

impl Layer {
    /// Reads the `KAURI_` variables and ignores all others.
    pub fn from_environment(variables: impl IntoIterator<Item = (String, String)>) -> Result<Self, SettingsError> {
        let mut layer = Self::default();
        for (name, value) in variables {
            if !name.starts_with(PREFIX) {
                continue;
            }
            let origin = Origin::Variable(name.clone());
            match Key::ALL.into_iter().find(|key| key.variable() == name) {
                Some(key) => layer.set_text(key, &value, &origin),
                None if is_of_a_service(&name) || name.starts_with(SDK_PREFIX) => {}
                None => {
                    let known: Vec<String> = Key::ALL.into_iter().map(Key::variable).collect();
                    let nearest = nearest(&name, known.iter().map(String::as_str)).map(str::to_owned);
                    return Err(SettingsError::UnknownVariable { name, nearest });
                }
            }
        }
        Ok(layer)
    }
}

/// Whether Kubernetes may have set this variable for a Service, such as `KAURI_SERVICE_HOST`,
/// `KAURI_PORT_9092_TCP_ADDR` or `KAURI_HEADLESS_SERVICE_PORT`.
fn is_of_a_service(name: &str) -> bool {
    // Keep the prefix's underscore, so that `KAURI_PORT` matches `_PORT`.
    let rest = &name[PREFIX.len() - 1..];
    rest.ends_with("_SERVICE_HOST") || rest.ends_with("_PORT") || rest.contains("_PORT_")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layer(name: &str) -> Result<Layer, SettingsError> {
        Layer::from_environment([(name.to_owned(), "tcp://10.0.0.1:9092".to_owned())])
    }

    #[test]
    fn variables_of_the_sdk_do_not_keep_a_node_from_starting() {
        assert!(layer("KAURI_SDK_BOOTSTRAP").is_ok());
    }

    #[test]
    fn a_service_named_kauri_does_not_keep_a_node_from_starting() {
        for name in [
            "KAURI_SERVICE_HOST",
            "KAURI_SERVICE_PORT",
            "KAURI_SERVICE_PORT_CLIENTS",
            "KAURI_PORT",
            "KAURI_PORT_9092_TCP",
            "KAURI_PORT_9092_TCP_PROTO",
            "KAURI_HEADLESS_SERVICE_HOST",
            "KAURI_HEADLESS_SERVICE_PORT_PEERS",
            "KAURI_HEADLESS_PORT",
            "KAURI_HEADLESS_PORT_9192_TCP_ADDR",
        ] {
            assert_eq!(layer(name).unwrap(), Layer::default(), "{name}");
        }
        for name in ["KAURI_", "KAURI_HOST", "KAURI_SERVICE", "KAURI_PORTS", "KAURI_LISTENPORT", "KAURI_SERVICE_HOSTS"]
        {
            assert!(matches!(layer(name), Err(SettingsError::UnknownVariable { .. })), "{name}");
        }
    }
}
