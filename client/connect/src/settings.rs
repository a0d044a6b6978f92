//! The declaration of a setting, and a connector's checked values.
//!
//! Invariant: a [`Settings`] holds only values that their declarations accept, so its getters do not fail.

use std::{collections::BTreeMap, fmt};

/// One row of a table of settings. Validation, the REST API and the reference page all read these rows.
///
/// ```
/// # use kauri_connect::Setting;
/// const SETTINGS: &[Setting] = &[
///     Setting::url("url", "The server.").required(),
///     Setting::secret("password", "The user's password."),
///     Setting::integer("timeout.ms", 1, 600_000, "How long a request may take.").default("30000"),
/// ];
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    pub(crate) default: Option<&'static str>,
    pub(crate) is_required: bool,
    pub(crate) description: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Text,
    Url,
    Secret,
    List,
    Boolean,
    Integer { min: i64, max: i64 },
    Choice(&'static [&'static str]),
}

impl Setting {
    const fn new(name: &'static str, kind: Kind, description: &'static str) -> Self {
        Self { name, kind, default: None, is_required: false, description }
    }

    /// Any text.
    pub const fn text(name: &'static str, description: &'static str) -> Self {
        Self::new(name, Kind::Text, description)
    }

    /// `scheme://...`. A password written into it is refused, because configurations are stored and shown.
    pub const fn url(name: &'static str, description: &'static str) -> Self {
        Self::new(name, Kind::Url, description)
    }

    /// Text that must come from `${env:..}` or `${file:..}`, because configurations are stored and shown.
    pub const fn secret(name: &'static str, description: &'static str) -> Self {
        Self::new(name, Kind::Secret, description)
    }

    /// Texts separated by commas.
    pub const fn list(name: &'static str, description: &'static str) -> Self {
        Self::new(name, Kind::List, description)
    }

    /// `true` or `false`.
    pub const fn boolean(name: &'static str, description: &'static str) -> Self {
        Self::new(name, Kind::Boolean, description)
    }

    /// A whole number from `min` to `max`, both included.
    pub const fn integer(name: &'static str, min: i64, max: i64, description: &'static str) -> Self {
        Self::new(name, Kind::Integer { min, max }, description)
    }

    /// One of these words.
    pub const fn choice(name: &'static str, words: &'static [&'static str], description: &'static str) -> Self {
        Self::new(name, Kind::Choice(words), description)
    }

    /// The value if the configuration has none.
    pub const fn default(self, value: &'static str) -> Self {
        Self { default: Some(value), ..self }
    }

    /// The configuration must have a value that is not empty.
    pub const fn required(self) -> Self {
        Self { is_required: true, ..self }
    }
}

/// A connector's settings, both its own and the common ones: checked, with defaults, and with references resolved.
///
/// # Panics
/// All getters but [`Settings::optional`] and [`Settings::list`] need a setting that is required or has a default.
#[derive(Clone, Default)]
pub struct Settings {
    values: BTreeMap<String, String>,
}

impl Settings {
    /// The connector's name.
    pub fn name(&self) -> &str {
        self.text("name")
    }

    /// The value, unless it is absent or empty.
    pub fn optional(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// The value of a text, URL, secret or choice.
    pub fn text(&self, name: &str) -> &str {
        self.values.get(name).unwrap_or_else(|| panic!("`{name}` is neither required nor has a default"))
    }

    /// The items of a list, without surrounding spaces. It is empty if the setting is absent.
    pub fn list(&self, name: &str) -> Vec<&str> {
        split(self.optional(name).unwrap_or_default()).collect()
    }

    /// The value of a boolean.
    pub fn boolean(&self, name: &str) -> bool {
        self.text(name) == "true"
    }

    /// The value of an integer, in any type that holds its declared range.
    pub fn integer<T: std::str::FromStr>(&self, name: &str) -> T {
        self.text(name).parse().unwrap_or_else(|_| panic!("`{name}` is not declared as an integer of this range"))
    }
}

impl fmt::Debug for Settings {
    /// Leaves out the values, which may be secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.values.keys()).finish()
    }
}

fn split(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}
