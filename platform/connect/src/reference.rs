//! The reference of all settings as Markdown, made from the tables that validation uses.

use crate::{Connectors, Setting, config, connector::Plugin, java, settings::Kind, transform};

/// The page `docs/reference/connect.md`.
pub(crate) fn page(connectors: &Connectors) -> String {
    let mut page = "# Settings of Kauri Connect\n\n`kauri-connect settings` prints this page; do not edit it. \
                    The [guide](../guide/connect.md) has examples.\n"
        .to_owned();
    page += &common();
    page.extend(connectors.all().map(class));
    page += "\n## Transforms\n\nThe settings of a transform begin with `transforms.<name>.`. Each can have these:\n";
    page += &table(transform::CONDITION);
    page.extend(transform::KINDS.iter().map(kind));
    page += "\n## Predicates\n\nThe settings of a predicate begin with `predicates.<name>.`.\n";
    page.extend(transform::PREDICATES.iter().map(kind));
    page + &java::reference()
}

fn kind<T>(kind: &transform::Kind<T>) -> String {
    let part = if kind.has_part { " It takes the value; append `$Key` to the type for the key." } else { "" };
    let settings = if kind.settings.is_empty() { String::new() } else { table(kind.settings) };
    format!("\n### {}\n\n{}{part}\n{settings}", kind.name, kind.description)
}

pub(crate) fn common() -> String {
    let tables = [
        ("connectors", config::COMMON),
        ("sources", config::OF_SOURCES),
        ("sinks", config::OF_SINKS),
        ("converters with a registry", config::OF_REGISTRY),
    ];
    tables.map(|(whose, settings)| format!("\n## All {whose}\n{}", table(settings))).concat()
}

pub(crate) fn class(plugin: &Plugin) -> String {
    let class = plugin.class;
    let mut section = format!("\n## {}\n\n{}\n{}", class.name, class.description, table(class.settings));
    if !class.defaults.is_empty() {
        let defaults: Vec<_> = class.defaults.iter().map(|(name, value)| format!("`{name}={value}`")).collect();
        section += &format!("\nIts defaults for common settings: {}.\n", defaults.join(", "));
    }
    section
}

fn table(settings: &[Setting]) -> String {
    let row = |setting: &Setting| {
        let values = match setting.kind {
            Kind::Text => "text".to_owned(),
            Kind::Url => "URL".to_owned(),
            Kind::Secret => "secret".to_owned(),
            Kind::List => "list".to_owned(),
            Kind::Boolean => "`true`, `false`".to_owned(),
            Kind::Integer { min, max } => format!("{min} to {max}"),
            Kind::Choice(words) => format!("`{}`", words.join("`, `")),
        };
        let absent = if setting.is_required { "required" } else { "" };
        let default = setting.default.map_or(absent.to_owned(), |default| format!("`{default}`"));
        format!("| `{}` | {values} | {default} | {} |\n", setting.name, setting.description)
    };
    "\n| Setting | Values | Default | Meaning |\n|---|---|---|---|\n".to_owned()
        + &settings.iter().map(row).collect::<String>()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// It compares sections, because a build may lack some classes.
    #[test]
    fn the_page_is_up_to_date() {
        let stored = include_str!("../../../docs/reference/connect.md");
        let stored: Vec<_> = stored.split("\n## ").collect();
        for section in page(&Connectors::built_in()).split("\n## ") {
            let command = "cargo run -p kauri-connect --all-features -- settings >docs/reference/connect.md";
            assert!(stored.contains(&section), "run `{command}` for:\n{section}");
        }
    }
}
