//! Warnings about requests for an API, or a version of one, that this broker lacks. Their connections are closed, as in
//! Kafka, and many clients report only that the broker went away.
//!
//! Invariant: each API and version causes one warning, up to a total limit, because clients retry forever.

use std::collections::BTreeSet;

use core::net::IpAddr;
use kauri_protocol::api::{self, ApiKey};
use slog::{Logger, warn};

/// How many distinct unsupported APIs and versions get a warning in the log, once each.
const UNSUPPORTED_REQUESTS_WARNED_MAX: usize = 100;

/// The API keys and versions that have caused a warning.
#[derive(Debug, Default)]
pub(super) struct UnsupportedRequests(BTreeSet<(i16, i16)>);

impl UnsupportedRequests {
    /// Logs a warning once per API and version. Returns whether it logged one.
    pub(super) fn warn(&mut self, logger: &Logger, key: i16, version: i16, from: IpAddr) -> bool {
        if self.0.len() >= UNSUPPORTED_REQUESTS_WARNED_MAX || !self.0.insert((key, version)) {
            return false;
        }
        let supported = ApiKey::try_from(key).map_or_else(
            |_| "none".to_owned(),
            |api| format!("{} to {}", api.api().supported.min, api.api().supported.max),
        );
        warn!(logger, "a client's connection is closed: its request is not supported";
            "api" => api::name(key).unwrap_or("unknown"), "key" => key, "version" => version,
            "supported_versions" => supported, "client" => %from);
        true
    }
}

#[cfg(test)]
mod tests {
    use core::{fmt, net::Ipv4Addr};
    use std::sync::{Arc, Mutex};

    use slog::{Drain, KV, Key, Never, OwnedKVList, Record, Serializer, o};

    use super::*;

    /// Captures log records with their values.
    struct Lines(Arc<Mutex<Vec<String>>>);

    impl Drain for Lines {
        type Ok = ();
        type Err = Never;

        fn log(&self, record: &Record<'_>, _: &OwnedKVList) -> Result<(), Never> {
            let mut line = Line(record.level().as_str().to_owned());
            record.kv().serialize(record, &mut line).unwrap();
            self.0.lock().unwrap().push(line.0);
            Ok(())
        }
    }

    struct Line(String);

    impl Serializer for Line {
        fn emit_arguments(&mut self, key: Key, value: &fmt::Arguments<'_>) -> slog::Result {
            self.0 = format!("{key}={value} {}", self.0);
            Ok(())
        }
    }

    #[test]
    fn each_api_and_version_warns_once() {
        let lines = Arc::new(Mutex::new(Vec::new()));
        let logger = Logger::root(Lines(Arc::clone(&lines)), o!());
        let mut requests = UnsupportedRequests::default();
        let mut warn = |key, version| requests.warn(&logger, key, version, Ipv4Addr::LOCALHOST.into());
        assert!(warn(88, 1) && !warn(88, 1) && warn(0, 2));
        let lines = std::mem::take(&mut *lines.lock().unwrap());
        let lines: Vec<BTreeSet<&str>> = lines.iter().map(|line| line.split_whitespace().collect()).collect();
        assert!(lines[0].is_superset(&BTreeSet::from(["WARNING", "api=StreamsGroupHeartbeat", "key=88", "version=1"])));
        assert!(lines[1].is_superset(&BTreeSet::from([
            "WARNING",
            "api=Produce",
            "key=0",
            "version=2",
            "client=127.0.0.1"
        ])));
        assert_eq!(lines.len(), 2);

        let warned = (0..i16::MAX).filter(|version| warn(1000, *version)).count();
        assert_eq!(warned, UNSUPPORTED_REQUESTS_WARNED_MAX - 2);
    }
}
