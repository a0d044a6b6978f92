//! Generates the documentation page on node settings.

use kauri_core::config::{ConfigKind, Key};

const HEAD: &str = "# Settings of a node

Each key is also a variable (`KAURI_DATA_DIR`) and a flag (`--data-dir`): see [configuring a node](configuration.md). A dynamic setting can [change at run time](broker-configuration.md) under its Kafka name.

This page is made from [`core/base/src/config/table.rs`](../../core/base/src/config/table.rs) by `cargo run -p kauri-tests -- docs`.
";

pub(super) fn page() -> String {
    let mut page = HEAD.to_owned();
    for keys in Key::ALL.chunk_by(|one, next| one.setting().section == next.setting().section) {
        page += &format!("\n## {}\n\n", keys[0].setting().section);
        page += "| Key | Default | Values | Kafka name | Meaning |\n|---|---|---|---|---|\n";
        page.extend(keys.iter().copied().filter(|key| !key.is_hidden()).map(row));
    }
    page
}

fn row(key: Key) -> String {
    let setting = key.setting();
    let code = |text: &str| format!("`{text}`");
    let default = setting.default_value().as_deref().map_or(setting.derived.unwrap_or("none").to_owned(), code);
    let values = if setting.kind == ConfigKind::Text { code(setting.placeholder()) } else { setting.expected() };
    let kafka = setting.kafka.map(code).unwrap_or_default() + setting.dynamic.map_or("", |_| ", dynamic");
    let mut meaning = format!("{} {}", setting.summary, setting.details).trim_end().to_owned();
    if !setting.needs.is_empty() {
        let needs: Vec<String> = setting.needs.iter().map(|key| code(key.name())).collect();
        meaning += &format!(" Needs {}.", needs.join(", "));
    }
    format!("| `{}` | {default} | {values} | {kafka} | {meaning} |\n", key.name())
}
