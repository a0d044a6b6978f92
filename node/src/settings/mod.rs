//! Where a server's configuration comes from: a file, then the environment, then flags, each overriding the one
//! before.
//!
//! Invariant: every error is one sentence that names its source. Unknown keys and flags are errors, because a misspelt
//! key would otherwise silently keep its default. core/base/src/config/table.rs declares the keys.

mod console;
mod directories;
mod environment;
mod file;
mod layer;
pub mod listeners;
pub mod literal;
pub mod local_cluster;
mod node_id;
mod security;
mod server;

pub use kauri_core::config::Key;

pub use self::{
    console::{ConsoleListen, ConsoleSettings},
    environment::suggested_key,
    layer::{Layer, Origin},
    security::SecuritySettings,
    server::{LogFormat, LogLevel, ServerSettings, SettingsError, UnknownName, can_be_dialled, did_you_mean},
};

/// The name to suggest for a misspelt `text`, if one is close enough.
pub fn nearest<'a>(text: &str, names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let close_enough = 1 + text.chars().count() / 3;
    let distances = names.into_iter().map(|name| (strsim::levenshtein(text, name), name));
    distances.filter(|(distance, _)| *distance <= close_enough).min().map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_typing_error_is_recognised_and_another_word_is_not() {
        let names = ["listen", "peer_listen", "rack", "data_dir"];
        for (text, expected) in [
            ("lisen", Some("listen")),
            ("listener", Some("listen")),
            ("peer-listen", Some("peer_listen")),
            ("datadir", Some("data_dir")),
            ("rak", Some("rack")),
            ("retention", None),
            ("", None),
        ] {
            assert_eq!(nearest(text, names), expected, "{text}");
        }
    }
}
