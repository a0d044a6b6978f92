//! The `memory` setting, and the keys that override single limits which derive from the machine.

use kauri_core::{
    config::NodeConfig,
    resources::{Machine, Resources},
};

use super::{
    key::Key,
    server::{SettingsError, Values},
};

/// Sets the limits of `config` for `machine`, whose memory is only the default.
pub(super) fn apply(values: &Values, machine: Machine, config: &mut NodeConfig) -> Result<(), SettingsError> {
    let size = |key, expected, min| values.with(key, expected, |text| parse_size(text).filter(|bytes| *bytes >= min));
    let count = |key, expected, min: usize, max| {
        values.with(key, expected, |text| text.parse().ok().filter(|count| (min..=max).contains(count)))
    };
    let threads = |key| count(key, "a number from 1 to 1024", 1, 1024);

    let memory = size(Key::Memory, "a size of at least 256MiB, such as 4GiB", Machine::MEMORY_BYTES_MIN)?;
    config.fit_to(Machine { memory_bytes: memory.unwrap_or(machine.memory_bytes), ..machine });
    if let Some(connections) = count(Key::MaxConnections, "a whole number from 1 on", 1, usize::MAX)? {
        config.limit_connections(connections);
    }
    let Resources { fetch_sessions, request_bytes, network_threads, io_threads, .. } = &mut config.resources;
    for (field, value) in [
        (fetch_sessions, count(Key::FetchSessions, "a number from 0 to 2147483647", 0, i32::MAX as usize)?),
        (request_bytes, size(Key::QueuedMaxRequestBytes, "a size of at least 128MiB", Resources::REQUEST_BYTES_MIN)?),
        (network_threads, threads(Key::NetworkThreads)?),
        (io_threads, threads(Key::IoThreads)?),
    ] {
        *field = value.unwrap_or(*field);
    }
    Ok(())
}

/// Bytes, up to a pebibyte. The units are those of Kubernetes, with or without a B: G is 10^9 and Gi is 2^30.
fn parse_size(text: &str) -> Option<usize> {
    let number = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let unit = text[number.len()..].to_ascii_lowercase();
    let factor: u64 = match unit.strip_suffix('b').unwrap_or(&unit) {
        "" => 1,
        "k" => 1_000,
        "m" => 1_000_000,
        "g" => 1_000_000_000,
        "t" => 1_000_000_000_000,
        "ki" => 1 << 10,
        "mi" => 1 << 20,
        "gi" => 1 << 30,
        "ti" => 1 << 40,
        _ => return None,
    };
    let bytes = number.trim_end().parse::<f64>().ok()? * factor as f64;
    (0.0..=(1u64 << 50) as f64).contains(&bytes).then_some(bytes as usize)
}
