//! The settings that both sources have: which tables and columns are captured, and in which form.

use regex_lite::Regex;

use crate::{
    Error, Result, Settings,
    connector::database::{TableName, sink::POSITIONS},
    settings::whole_match,
};

/// The settings of a source: those of the connection, the common ones, and then its own.
macro_rules! settings {
    ($url:literal, $($own:expr),* $(,)?) => {{
        use $crate::{Setting, connector::database::{PASSWORD, SSL_MODE, TLS_CA}};
        &[
            Setting::url("url", $url).required(),
            PASSWORD,
            SSL_MODE,
            TLS_CA,
            Setting::list("tables", "Each as `schema.table`, or as a regular expression. A table that is added or created later gets a snapshot.").required(),
            Setting::list("table.exclude.list", "Patterns of tables to leave out."),
            Setting::list("schema.include.list", "Patterns of schemas, or of MySQL's databases. Tables of others are left out."),
            Setting::list("schema.exclude.list", "Patterns of schemas to leave out."),
            Setting::list("column.include.list", "Patterns of `schema.table.column`. Other columns reach no topic."),
            Setting::list("column.exclude.list", "Patterns of columns that reach no topic."),
            Setting::list("column.mask.list", "Patterns of columns whose text becomes 8 asterisks, or N for `N:pattern`. Other values become null."),
            Setting::text("topic.prefix", "A table's changes go to the topic `<topic.prefix>.<schema>.<table>`.").required(),
            Setting::choice("snapshot.mode", &["initial", "no_data"], "`initial` reads the rows that the tables have at the first start. `no_data` reads only their changes.")
                .default("initial"),
            Setting::boolean("snapshot.on.migration", "Whether a migration that changes values without logging them starts a snapshot, or only warns. The default is `true`, and `false` with `no_data` or `EventRouter`."),
            Setting::text("snapshot.request", "Any label, such as a date. Each new value takes a snapshot, also of a table that has stopped."),
            Setting::list("snapshot.request.tables", "Patterns of the tables of that snapshot. The default is all.").only_with("snapshot.request", &[]),
            Setting::boolean("snapshot.request.truncate", "Whether a truncation precedes it, so that copies lose the rows that are gone.").default("false").only_with("snapshot.request", &[]),
            Setting::text("warnings.clear", "Any label. Each new value ends the present warnings and notes that copies may differ, and mends nothing."),
            Setting::choice("truncate.handling.mode", &["include", "skip"], "`include` sends an event with the `op` `t` to each partition. `skip` only warns.")
                .default("include"),
            Setting::boolean("tombstones.on.delete", "Whether a tombstone follows each delete.").default("true"),
            Setting::choice("decimal.handling.mode", &["string", "precise", "double"], "The type of decimal numbers.").default("string"),
            Setting::choice("time.precision.mode", &["adaptive", "connect"], "Debezium's types for times, or Kafka Connect's, which have only milliseconds.")
                .default("adaptive"),
            $($own),*
        ]
    }};
}
pub(in crate::connector::database) use settings;

const COLUMN_LISTS: [&str; 3] = ["column.include.list", "column.exclude.list", "column.mask.list"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::connector::database) enum Decimals {
    String,
    Precise,
    Double,
}

/// What a topic gets of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::connector::database) enum Exposure {
    Plain,
    /// With so many asterisks.
    Masked(usize),
    Excluded,
}

pub(in crate::connector::database) struct Options {
    pub(super) prefix: String,
    pub(super) decimals: Decimals,
    /// `BIGINT UNSIGNED` is written as a 64-bit integer.
    pub(super) has_longs: bool,
    /// Times have Kafka Connect's types.
    pub(super) has_milliseconds: bool,
    pub(super) has_tombstones: bool,
    pub(super) has_truncations: bool,
    pub(super) follows_migrations: bool,
    pub(super) has_first_snapshots: bool,
    tables: Patterns,
    excluded_tables: Patterns,
    schemas: Patterns,
    excluded_schemas: Patterns,
    columns: Patterns,
    excluded_columns: Patterns,
    masks: Vec<(usize, Patterns)>,
    /// The values of [`COLUMN_LISTS`].
    pub(super) column_lists: [Vec<String>; 3],
}

/// Names and regular expressions.
pub(super) struct Patterns(Vec<(String, Regex)>);

impl Patterns {
    pub(super) fn of(settings: &Settings, name: &str) -> Result<Self> {
        Self::new(name, settings.list(name))
    }

    fn new<'a>(setting: &str, texts: impl IntoIterator<Item = &'a str>) -> Result<Self> {
        let compile = |text: &str| Ok((text.to_owned(), whole_match(setting, text)?));
        texts.into_iter().map(compile).collect::<Result<_>>().map(Self)
    }

    pub(super) fn matches(&self, name: &str) -> bool {
        self.0.iter().any(|(text, regex)| text == name || regex.is_match(name))
    }

    pub(super) fn is_empty_or_matches(&self, name: &str) -> bool {
        self.0.is_empty() || self.matches(name)
    }

    /// Those that match none of these names.
    fn unused<'a>(&'a self, names: &'a [String]) -> impl Iterator<Item = &'a str> {
        let unused =
            self.0.iter().filter(|(text, regex)| !names.iter().any(|name| text == name || regex.is_match(name)));
        unused.map(|(text, _)| &**text)
    }
}

impl Options {
    pub(in crate::connector::database) fn new(settings: &Settings) -> Result<Self> {
        Self::with_columns(
            settings,
            COLUMN_LISTS.map(|name| settings.list(name).into_iter().map(str::to_owned).collect()),
        )
    }

    /// With other values of [`COLUMN_LISTS`].
    pub(super) fn with_columns(settings: &Settings, column_lists: [Vec<String>; 3]) -> Result<Self> {
        let [included, excluded, masked] = column_lists.each_ref().map(|list| list.iter().map(String::as_str));
        let mask = |item: &str| {
            let sized = item.split_once(':').and_then(|(length, pattern)| Some((length.parse::<u16>().ok()?, pattern)));
            let (length, pattern) = sized.unwrap_or((8, item));
            Ok((length.into(), Patterns::new("column.mask.list", [pattern])?))
        };
        let has_first_snapshots = settings.text("snapshot.mode") == "initial";
        Ok(Self {
            prefix: settings.text("topic.prefix").to_owned(),
            decimals: match settings.text("decimal.handling.mode") {
                "precise" => Decimals::Precise,
                "double" => Decimals::Double,
                _ => Decimals::String,
            },
            has_longs: settings.optional("bigint.unsigned.handling.mode") == Some("long"),
            has_milliseconds: settings.text("time.precision.mode") == "connect",
            has_tombstones: settings.boolean("tombstones.on.delete"),
            has_truncations: settings.text("truncate.handling.mode") == "include",
            follows_migrations: settings
                .optional("snapshot.on.migration")
                .map_or(has_first_snapshots, |it| it == "true"),
            has_first_snapshots,
            tables: Patterns::of(settings, "tables")?,
            excluded_tables: Patterns::of(settings, "table.exclude.list")?,
            schemas: Patterns::of(settings, "schema.include.list")?,
            excluded_schemas: Patterns::of(settings, "schema.exclude.list")?,
            columns: Patterns::new("column.include.list", included)?,
            excluded_columns: Patterns::new("column.exclude.list", excluded)?,
            masks: masked.map(mask).collect::<Result<_>>()?,
            column_lists,
        })
    }

    /// Whether `tables` has this very name.
    pub(in crate::connector::database) fn names(&self, table: &TableName) -> bool {
        self.tables.0.iter().any(|(text, _)| *text == table.to_string())
    }

    pub(in crate::connector::database) fn selects(&self, table: &TableName, is_partition: bool) -> bool {
        let name = table.to_string();
        // A sink into the same database would otherwise capture its own positions for ever.
        let is_listed =
            if is_partition || table.table == POSITIONS { self.names(table) } else { self.tables.matches(&name) };
        is_listed
            && !self.excluded_tables.matches(&name)
            && self.schemas.is_empty_or_matches(&table.schema)
            && !self.excluded_schemas.matches(&table.schema)
    }

    /// Whether `tables` selects it other than by a wildcard.
    #[cfg(feature = "postgres")]
    pub(super) fn singles_out(&self, table: &str) -> bool {
        self.tables.0.iter().any(|(text, regex)| text == table || !text.contains(['*', '+']) && regex.is_match(table))
    }

    /// The items of `tables` that select none of these, each with whether it is a plain name.
    pub(super) fn unused_tables(&self, tables: &[String]) -> Vec<(String, bool)> {
        let is_name = |text: &str| !text.contains(['*', '+', '?', '(', '[', '|', '\\']);
        self.tables.unused(tables).map(|text| (text.to_owned(), is_name(text))).collect()
    }

    /// Fails for a pattern that hides none of these columns, because a column with a mistake in it would be sent.
    pub(super) fn check_columns(&self, columns: &[String]) -> Result<()> {
        let masks = self.masks.iter().map(|(_, patterns)| ("column.mask.list", patterns));
        for (setting, patterns) in masks.chain([("column.exclude.list", &self.excluded_columns)]) {
            if let Some(unused) = patterns.unused(columns).next() {
                return Err(Error::setting(
                    setting,
                    format!("no captured column matches `{unused}`; write schema.table.column"),
                ));
            }
        }
        Ok(())
    }

    pub(in crate::connector::database) fn excludes(&self, table: &TableName, column: &str) -> bool {
        self.exposure(table, column) == Exposure::Excluded
    }

    pub(super) fn hides_columns(&self) -> bool {
        !(self.masks.is_empty() && self.excluded_columns.0.is_empty())
    }

    pub(in crate::connector::database) fn exposure(&self, table: &TableName, column: &str) -> Exposure {
        let name = format!("{table}.{column}");
        if self.excluded_columns.matches(&name) || !self.columns.is_empty_or_matches(&name) {
            return Exposure::Excluded;
        }
        self.masks
            .iter()
            .find(|(_, it)| it.matches(&name))
            .map_or(Exposure::Plain, |(length, _)| Exposure::Masked(*length))
    }
}
