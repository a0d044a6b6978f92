//! The listeners for clients: one from `listen` and `advertised`, or several from Kafka's three lists.
//!
//! Invariant: the first listener is PLAINTEXT without a cluster key and SASL_SSL with one, so the node's own tools can
//! always use it, and users can always be created.

use kauri_core::config::{Endpoint, Listener, SecurityProtocol};

use super::{
    Key,
    server::{ENDPOINT, SettingsError, Values, can_be_dialled},
};

const NAMED: &str = "NAME://HOST:PORT";
const PROTOCOL: &str = "NAME:PROTOCOL with PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL";

/// The listeners in their configured order; at least one.
pub(super) fn from_values(values: &Values) -> Result<Vec<Listener>, SettingsError> {
    if !values.has(Key::Listeners) {
        return Ok(vec![single(values)?]);
    }
    for (key, replacement) in [(Key::Listen, Key::Listeners), (Key::Advertised, Key::AdvertisedListeners)] {
        if values.has(key) {
            let reason = format!("it is for a node without listeners: remove it, and use {}", replacement.name());
            return Err(unusable(values, key, reason));
        }
    }
    let listed = values.all_with(Key::Listeners, NAMED, named_endpoint)?;
    let mut listeners: Vec<Listener> = listed
        .into_iter()
        .map(|(name, listen)| Listener { protocol: SecurityProtocol::find(&name), ..Listener::new(&name, listen) })
        .collect();
    let advertised = values.all_with(Key::AdvertisedListeners, NAMED, named_endpoint)?;
    assign(values, Key::AdvertisedListeners, advertised, &mut listeners, |it, endpoint| it.advertised = endpoint)?;
    let protocols = values.all_with(Key::ListenerProtocols, PROTOCOL, named_protocol)?;
    assign(values, Key::ListenerProtocols, protocols, &mut listeners, |it, protocol| it.protocol = Some(protocol))?;

    let has_key = values.has(Key::ClusterKey);
    for (position, listener) in listeners.iter().enumerate() {
        let (Listener { name, advertised, .. }, protocol) = (listener, listener.protocol(has_key));
        let reason = if !can_be_dialled(advertised) {
            format!("clients cannot connect to {advertised}: give {name} another address in advertised_listeners")
        } else if !has_key && protocol != SecurityProtocol::Plaintext {
            format!("{name} has the protocol {protocol}, which needs cluster_key")
        } else if has_key && position == 0 && protocol != SecurityProtocol::SaslSsl {
            format!(
                "the first listener is for administration and must be SASL_SSL, which serves SSL clients too; \
                 {name} is {protocol}"
            )
        } else {
            continue;
        };
        return Err(unusable(values, Key::Listeners, reason));
    }
    Ok(listeners)
}

/// Parses `NAME://HOST:PORT`. As in Kafka, the name's case does not matter, and no host means all interfaces.
pub fn named_endpoint(text: &str) -> Option<(String, Endpoint)> {
    let (name, address) = text.split_once("://")?;
    let host = if address.starts_with(':') { "0.0.0.0" } else { "" };
    let endpoint = format!("{host}{address}").parse().ok().filter(|_| !address.contains([',', ';', '/', ' ']))?;
    Some((listener_name(name)?, endpoint))
}

fn named_protocol(text: &str) -> Option<(String, SecurityProtocol)> {
    let (name, protocol) = text.split_once(':')?;
    listener_name(name).zip(SecurityProtocol::find(protocol))
}

fn listener_name(text: &str) -> Option<String> {
    let is_legal = !text.is_empty() && text.chars().all(|it| it.is_ascii_alphanumeric() || matches!(it, '_' | '-'));
    is_legal.then(|| text.to_ascii_uppercase())
}

fn single(values: &Values) -> Result<Listener, SettingsError> {
    let listen: Endpoint = values.required(Key::Listen, ENDPOINT)?;
    let advertised = match values.optional(Key::Advertised, ENDPOINT)? {
        Some(endpoint) if !can_be_dialled(&endpoint) => {
            return Err(SettingsError::AdvertisedUnreachable { origin: values.origin(Key::Advertised), endpoint });
        }
        Some(advertised) => advertised,
        None if !can_be_dialled(&listen) => return Err(SettingsError::AdvertisedMissing { listen }),
        None => listen.clone(),
    };
    Ok(Listener { listen, ..Listener::new(Listener::DEFAULT_NAME, advertised) })
}

/// Stores each value of the list `key` in the listener that it names.
fn assign<T>(
    values: &Values,
    key: Key,
    list: Vec<(String, T)>,
    listeners: &mut [Listener],
    store: impl Fn(&mut Listener, T),
) -> Result<(), SettingsError> {
    let mut seen = Vec::new();
    for (name, value) in list {
        if seen.contains(&name) {
            return Err(unusable(values, key, format!("it names {name} twice")));
        }
        let listener = listeners.iter_mut().find(|listener| listener.name == name);
        store(listener.ok_or_else(|| unusable(values, key, format!("listeners has no {name}")))?, value);
        seen.push(name);
    }
    Ok(())
}

fn unusable(values: &Values, key: Key, reason: String) -> SettingsError {
    SettingsError::Listeners { origin: values.origin(key), key: key.name(), reason }
}
