//! Generates the documentation page on topic configuration.

use std::fmt::Write as _;

use kauri_core::metadata::topic_config::{ConfigKey, ConfigKind, Effect, TABLE};

const HEAD: &str = "# Configurations of a topic

Kauri accepts the names and values that Kafka 4.4 accepts, and describes a value in the same spelling as Kafka. What is not set has Kafka's default.

    kauri topic configure orders --set retention.ms=1h

**in force** means that Kauri does what Kafka's documentation says. **kept** means that it is stored and shown, so that tools which set it work, and changes nothing but what its sentence says.

This page is made from [`core/machines/src/metadata/topic_config.rs`](../../core/machines/src/metadata/topic_config.rs) by `cargo run -p kauri-tests -- docs`.

| name | default | values | | |
|---|---|---|---|---|
";

pub(super) fn page() -> String {
    let mut page = HEAD.to_owned();
    for ConfigKey { name, kind, default, effect, documentation } in TABLE {
        let effect = match effect {
            Effect::Honoured => "**in force**",
            Effect::Stored => "kept",
            Effect::Hidden => "kept; shown only if set",
        };
        let default = if default.is_empty() { "empty".to_owned() } else { format!("`{default}`") };
        writeln!(page, "| `{name}` | {default} | {} | {effect} | {documentation} |", values(*kind))
            .expect("a String is writable");
    }
    page
}

pub(super) fn values(kind: ConfigKind) -> String {
    match kind {
        ConfigKind::Boolean => "`true`, `false`".to_owned(),
        ConfigKind::Int(first, last) => range(first.into(), last.into(), i32::MAX.into()),
        ConfigKind::Long(first, last) => range(first, last, i64::MAX),
        ConfigKind::Double(first, last) => format!("{first} to {last}"),
        ConfigKind::Choice(words) => format!("`{}`", words.join("`, `")),
        ConfigKind::Words(words) => format!("`{}`, both or none", words.join("`, `")),
        ConfigKind::List => "a list".to_owned(),
        ConfigKind::Text => "a text".to_owned(),
    }
}

fn range(first: i64, last: i64, largest: i64) -> String {
    if first < -largest {
        "a whole number".to_owned()
    } else if last == largest {
        format!("{first} or more")
    } else {
        format!("{first} to {last}")
    }
}
