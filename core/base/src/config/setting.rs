//! One row of the settings table, and the macro that declares the table.
//!
//! Invariant: a value is stored only after it passes the setting's range check, and the range fits the field's type.

use std::{num::NonZeroU32, str::FromStr, time::Duration};

use super::{BalanceMode, ConfigKind, Key, NodeConfig};
use crate::ids::{FeatureLevel, NodeId};

/// Declares [`Key`] and [`NodeConfig`]. The head of table.rs describes the rows.
macro_rules! settings {
    (
        $($section:literal {$(
            #[doc = $summary:literal]
            $(#[doc = $details:literal])*
            $key:ident = $setting:expr $(, $field:ident: $type:ty = $default:expr)? $(=> resources.$limit:ident)?;
        )*})*
        fn new($($parameter:ident: $parameter_type:ty),*) {
            $($(#[$other_doc:meta])* $other:ident: $other_type:ty = $other_default:expr;)*
        }
    ) => {
        /// A setting of a node.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Key {
            $($(#[doc = $summary] $key,)*)*
        }

        impl Key {
            /// All keys, in the order of the table.
            pub const ALL: [Self; [$($($summary,)*)*].len()] = [$($(Self::$key,)*)*];

            /// The row that declares this key.
            pub fn setting(self) -> &'static Setting {
                static TABLE: &[Setting] = &[$($(
                    $setting.documented($section, $summary, concat!($($details),*))
                    $(.stored_with(
                        |node, syntax| node.$field.to_text(syntax),
                        |node, text, syntax| node.$field = Value::from_text(text, syntax),
                    ))?
                    $(.stored_with(
                        |node, syntax| node.resources.$limit.to_text(syntax),
                        |node, text, syntax| node.resources.$limit = Value::from_text(text, syntax),
                    ))?,
                )*)*];
                &TABLE[self as usize]
            }
        }

        /// The configuration of one node.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct NodeConfig {
            $($(#[$other_doc])* pub $other: $other_type,)*
            $($($(#[doc = $summary] pub $field: $type,)?)*)*
        }

        impl NodeConfig {
            /// The defaults for a node among `peers`.
            #[allow(clippy::redundant_field_names, reason = "some defaults are the parameters")]
            pub fn new($($parameter: $parameter_type),*) -> Self {
                Self { $($other: $other_default,)* $($($($field: $default,)?)*)* }
            }
        }
    };
}
pub(super) use settings;

impl Key {
    /// The key with this name in a file.
    pub fn find(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|key| key.name() == name)
    }

    /// Whether `--help` and the reference page leave the key out, because only Kauri's own tests should set it.
    pub fn is_hidden(self) -> bool {
        self == Self::NewestFeatureLevel
    }

    /// The name in a file: `data_dir`.
    pub fn name(self) -> &'static str {
        self.setting().name
    }

    /// The environment variable: `KAURI_DATA_DIR`.
    pub fn variable(self) -> String {
        format!("KAURI_{}", self.name().to_uppercase())
    }

    /// The flag: `--data-dir`.
    pub fn flag(self) -> String {
        format!("--{}", self.name().replace('_', "-"))
    }
}

/// The declaration of a [`Key`].
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    name: &'static str,
    pub syntax: Syntax,
    /// The legal values.
    pub kind: ConfigKind,
    /// The heading in `--help` and on the reference page.
    pub section: &'static str,
    /// Plain text for `--help` and DescribeConfigs.
    pub summary: &'static str,
    /// Markdown that follows the summary on the reference page.
    pub details: &'static str,
    /// Describes a default that depends on the machine or on other settings.
    pub derived: Option<&'static str>,
    /// The name in DescribeConfigs and AlterConfigs.
    pub kafka: Option<&'static str>,
    /// The values that AlterConfigs may set, if the setting can change at run time.
    pub dynamic: Option<ConfigKind>,
    /// Keys that must be set too, or this setting is refused.
    pub needs: &'static [Key],
    default: Option<&'static str>,
    when_none: Option<fn(&NodeConfig) -> String>,
    field: Option<(Getter, Setter)>,
}

type Getter = fn(&NodeConfig, Syntax) -> Option<String>;
type Setter = fn(&mut NodeConfig, &str, Syntax);

/// How a value is written. The strings are placeholders for `--help`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syntax {
    Text(&'static str),
    Number(&'static str),
    Millis,
    Minutes,
    NumberOrAuto,
    /// Bytes with an optional unit, such as `4GiB`.
    Size,
    Switch,
    /// An array in a file, and separated by commas elsewhere.
    List(&'static str),
    /// The `[[nodes]]` tables in a file, and separated by commas elsewhere.
    Nodes,
}

pub(super) const fn text(name: &'static str, placeholder: &'static str) -> Setting {
    Setting::new(name, Syntax::Text(placeholder), ConfigKind::Text)
}

pub(super) const fn choice(name: &'static str, words: &'static [&'static str]) -> Setting {
    Setting::new(name, Syntax::Text("MODE"), ConfigKind::Choice(words))
}

pub(super) const fn switch(name: &'static str) -> Setting {
    Setting::new(name, Syntax::Switch, ConfigKind::Boolean)
}

pub(super) const fn count(name: &'static str, range: ConfigKind) -> Setting {
    Setting::new(name, Syntax::Number("N"), range)
}

pub(super) const fn bytes(name: &'static str, range: ConfigKind) -> Setting {
    Setting::new(name, Syntax::Number("BYTES"), range)
}

/// A size setting of at most one pebibyte.
pub(super) const fn size(name: &'static str, bytes_min: usize) -> Setting {
    Setting::new(name, Syntax::Size, ConfigKind::Long(bytes_min as i64, 1 << 50))
}

pub(super) const fn millis(name: &'static str, range: ConfigKind) -> Setting {
    Setting::new(name, Syntax::Millis, range)
}

pub(super) const fn minutes(name: &'static str, range: ConfigKind) -> Setting {
    Setting::new(name, Syntax::Minutes, range)
}

impl Setting {
    pub(super) const fn new(name: &'static str, syntax: Syntax, kind: ConfigKind) -> Self {
        Self {
            name,
            syntax,
            kind,
            section: "",
            summary: "",
            details: "",
            derived: None,
            kafka: None,
            dynamic: None,
            needs: &[],
            default: None,
            when_none: None,
            field: None,
        }
    }

    pub(super) const fn documented(self, section: &'static str, summary: &'static str, details: &'static str) -> Self {
        Self { section, summary: summary.trim_ascii(), details: details.trim_ascii(), ..self }
    }

    pub(super) const fn kafka(self, name: &'static str) -> Self {
        Self { kafka: Some(name), ..self }
    }

    pub(super) const fn dynamic(self) -> Self {
        self.dynamic_within(self.kind)
    }

    /// Lets AlterConfigs set values in `range`, which may include values that a configuration file may not contain.
    pub(super) const fn dynamic_within(self, range: ConfigKind) -> Self {
        assert!(self.kafka.is_some(), "AlterConfigs finds a setting by its Kafka name");
        Self { dynamic: Some(range), ..self }
    }

    pub(super) const fn needs(self, needs: &'static [Key]) -> Self {
        Self { needs, ..self }
    }

    pub(super) const fn derived(self, description: &'static str) -> Self {
        Self { derived: Some(description), ..self }
    }

    /// The default of a setting that the driver interprets.
    pub(super) const fn defaults_to(self, value: &'static str) -> Self {
        Self { default: Some(value), ..self }
    }

    /// The value to report while the field is `None`.
    pub(super) const fn when_none(self, value: fn(&NodeConfig) -> String) -> Self {
        Self { when_none: Some(value), ..self }
    }

    /// How the value is read from and written to a [`NodeConfig`].
    pub(super) const fn stored_with(self, getter: Getter, setter: Setter) -> Self {
        Self { field: Some((getter, setter)), ..self }
    }

    /// False for settings that the driver interprets, such as addresses and files.
    pub fn has_field(&self) -> bool {
        self.field.is_some()
    }

    /// The value in force, if the setting has a field and a value.
    pub fn value(&self, config: &NodeConfig) -> Option<String> {
        let (getter, _) = self.field?;
        getter(config, self.syntax).or_else(|| Some(self.when_none?(config)))
    }

    /// Writes a result of [`Self::canonical`] to the field. Panics if the setting has none.
    pub fn store(&self, config: &mut NodeConfig, canonical: &str) {
        let (_, setter) = self.field.expect("only settings with a field in NodeConfig are stored");
        setter(config, canonical, self.syntax);
    }

    /// The default, unless there is none or it is derived.
    pub fn default_value(&self) -> Option<String> {
        let defaults = NodeConfig::new(NodeId(0), Vec::new(), parsed("localhost:9092"), 0);
        self.default.map(str::to_owned).or_else(|| self.value(&defaults)).filter(|_| self.derived.is_none())
    }

    /// The canonical spelling of a value, or `None` if it is not legal.
    pub fn canonical(&self, text: &str) -> Option<String> {
        let text = if self.syntax == Syntax::Size { &parse_size(text)?.to_string() } else { text };
        self.kind.canonical(text).filter(|value| !value.is_empty())
    }

    /// Describes the legal values. Completes the sentence "KEY must be ...".
    pub fn expected(&self) -> String {
        match (self.syntax, self.kind) {
            (Syntax::Size, ConfigKind::Long(min, _)) => format!("a size of at least {}MiB, such as 4GiB", min >> 20),
            (_, ConfigKind::Long(min, i64::MAX)) => format!("a whole number of at least {min}"),
            (_, ConfigKind::Text) => "a non-empty text".to_owned(),
            (_, kind) => kind.expected(),
        }
    }

    /// The placeholder for the value in `--help`.
    pub fn placeholder(&self) -> &'static str {
        match self.syntax {
            Syntax::Text(placeholder) | Syntax::Number(placeholder) | Syntax::List(placeholder) => placeholder,
            Syntax::Millis => "MS",
            Syntax::Minutes => "MINUTES",
            Syntax::NumberOrAuto => "ID",
            Syntax::Size => "SIZE",
            Syntax::Switch => "BOOL",
            Syntax::Nodes => "ID=HOST:PORT,...",
        }
    }
}

/// The type of a field that a setting writes.
pub(super) trait Value {
    fn from_text(canonical: &str, syntax: Syntax) -> Self;
    fn to_text(&self, syntax: Syntax) -> Option<String>;
}

macro_rules! values {
    ($($type:ty),*) => {$(
        impl Value for $type {
            fn from_text(canonical: &str, _: Syntax) -> Self {
                parsed(canonical)
            }

            fn to_text(&self, _: Syntax) -> Option<String> {
                Some(self.to_string())
            }
        }
    )*};
}

values!(bool, i16, i32, u32, u64, usize, NonZeroU32, String, BalanceMode);

impl Value for FeatureLevel {
    fn from_text(canonical: &str, _: Syntax) -> Self {
        Self(parsed(canonical))
    }

    fn to_text(&self, _: Syntax) -> Option<String> {
        Some(self.to_string())
    }
}

impl Value for Duration {
    fn from_text(canonical: &str, syntax: Syntax) -> Self {
        time_unit(syntax) * parsed::<u32>(canonical)
    }

    fn to_text(&self, syntax: Syntax) -> Option<String> {
        Some((self.as_millis() / time_unit(syntax).as_millis()).to_string())
    }
}

impl<T: Value> Value for Option<T> {
    fn from_text(canonical: &str, syntax: Syntax) -> Self {
        Some(T::from_text(canonical, syntax))
    }

    fn to_text(&self, syntax: Syntax) -> Option<String> {
        self.as_ref()?.to_text(syntax)
    }
}

fn time_unit(syntax: Syntax) -> Duration {
    match syntax {
        Syntax::Millis => Duration::from_millis(1),
        Syntax::Minutes => Duration::from_secs(60),
        _ => panic!("a duration is declared with `millis` or `minutes`"),
    }
}

pub(super) fn parsed<T: FromStr>(value: &str) -> T {
    value.parse().unwrap_or_else(|_| panic!("the validated value {value} fits the type of its field"))
}

/// Bytes, saturating. The units are those of Kubernetes, with or without a B: G is 10^9 and Gi is 2^30.
pub fn parse_size(text: &str) -> Option<u64> {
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
    Some((number.trim_end().parse::<f64>().ok()? * factor as f64) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_ends_of_every_range_are_stored_and_read_back() {
        for setting in Key::ALL.map(Key::setting).into_iter().filter(|setting| setting.has_field()) {
            for value in setting.kind.ends() {
                let mut config = NodeConfig::new(NodeId(1), Vec::new(), parsed("localhost:9092"), 0);
                config.resources.machine.open_files = usize::MAX;
                setting.store(&mut config, &setting.canonical(&value).expect(setting.name));
                assert_eq!(setting.value(&config), Some(value), "{}", setting.name);
            }
        }
    }

    #[test]
    fn names_are_unique_and_summaries_are_whole_sentences() {
        for key in Key::ALL {
            assert_eq!(Key::find(key.name()), Some(key));
            assert!(key.setting().summary.ends_with('.'), "{key:?}");
        }
    }
}
