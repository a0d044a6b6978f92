//! Generates the documentation page on group configuration.

use std::fmt::Write as _;

use kauri_core::metadata::{
    group_config::{GroupKey, TABLE},
    topic_config::ConfigKey,
};

use super::topic_configs::values;

const HEAD: &str = "# Configurations of a group

These apply to consumer groups with `group.protocol=consumer` and to share groups. Members of a classic group bring their own settings.

    kauri group configure workers --set share.auto.offset.reset=earliest
    kafka-configs.sh --bootstrap-server one:9092 --entity-type groups --entity-name workers --alter --add-config share.delivery.count.limit=3

A configuration belongs to the name: set it before the group exists, and it stays when the group is deleted. Changing it needs AlterConfigs on the group. Naming a dead letter topic, or switching copies on, also needs Write on that topic.

Where a [broker configuration](broker-configuration.md) is named, it sets the default for the cluster. The same name with `min.` or `max.` after the type sets a bound, as in `group.share.max.record.lock.duration.ms`. A group's value that a new bound excludes counts as that bound.

Names, defaults and bounds are those of Kafka 4.4, with three exceptions: assignments need no interval, sessions may be as short as 6 s, and locks as short as 1 s. Kafka lacks the names that begin with `kauri.`.

This page is made from [`core/machines/src/metadata/group_config.rs`](../../core/machines/src/metadata/group_config.rs) by `cargo run -p kauri-tests -- docs`.

| name | default | values | broker configuration | |
|---|---|---|---|---|
";

pub(super) fn page() -> String {
    let mut page = HEAD.to_owned();
    for GroupKey { own: ConfigKey { name, kind, default, documentation, .. }, cluster } in TABLE {
        let (values, of_cluster) = match cluster {
            Some(keys) => (format!("{} to {}", keys.min.default, keys.max.default), format!("`{}`", keys.default.name)),
            None => (values(*kind), String::new()),
        };
        let default = if default.is_empty() { "empty".to_owned() } else { format!("`{default}`") };
        writeln!(page, "| `{name}` | {default} | {values} | {of_cluster} | {documentation} |")
            .expect("a String is writable");
    }
    page
}
