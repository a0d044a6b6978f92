//! The declaration of a setting, and a connector's checked values.
//!
//! Invariant: a [`Settings`] holds only values that their declarations accept, so its getters do not fail.

use std::{collections::BTreeMap, fmt, path::Path};

use regex_lite::{Regex, RegexBuilder};

use crate::{Error, Result, access::Access};

/// The memory for matching is the compiled size of a regular expression times its groups.
const REGEX_BYTES_MAX: usize = 256 << 10;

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
    condition: Option<Condition>,
}

/// See [`Setting::only_with`].
#[derive(Clone, Copy, Debug)]
struct Condition {
    setting: &'static str,
    values: &'static [&'static str],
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
        Self { name, kind, default: None, is_required: false, description, condition: None }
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

    /// It has an effect only if another setting has one of these values, or any value if there are none. A configuration
    /// that sets it in vain gets a warning.
    pub const fn only_with(self, setting: &'static str, values: &'static [&'static str]) -> Self {
        Self { condition: Some(Condition { setting, values }), ..self }
    }

    /// What the settings lack for this one to have an effect.
    pub(crate) fn unmet_condition(&self, settings: &Settings) -> Option<String> {
        let Condition { setting, values } = self.condition?;
        match settings.optional(setting) {
            Some(value) if values.is_empty() || values.contains(&value) => None,
            _ if values.is_empty() => Some(setting.to_owned()),
            _ => Some(format!("{setting}={}", values.join(" or "))),
        }
    }

    /// The value that a connector gets for what the configuration says. An error never quotes a secret or a URL.
    fn resolve(&self, written: &str, access: &Access, secrets: &mut Vec<String>) -> Result<String, String> {
        const ADVICE: &str = "configurations are stored and shown, so write ${env:CONNECT_NAME} or ${file:/path}";
        let accept = |is_valid: bool, wanted: &str| match is_valid {
            true => Ok(written.to_owned()),
            false => Err(format!("it must be {wanted}, and is `{written}`")),
        };
        match self.kind {
            Kind::Secret if !Access::has_reference(written) => Err(format!("it is a secret; {ADVICE}")),
            Kind::Secret => access.resolve(written, secrets),
            Kind::Url => {
                if password_of(written).is_some_and(|password| !Access::has_reference(password)) {
                    return Err(format!("it contains a password; {ADVICE}"));
                }
                let url = access.resolve(written, secrets)?;
                secrets.extend(password_of(&url).map(str::to_owned));
                if url.contains("://") { Ok(url) } else { Err("it must be a URL, as in scheme://host".to_owned()) }
            }
            // Other values become parts of records and names of topics.
            _ if Access::has_reference(written) => Err("only secrets and URLs can have references".to_owned()),
            Kind::Text => Ok(written.to_owned()),
            Kind::List => accept(split(written).next().is_some(), "a list, separated by commas"),
            Kind::Boolean => accept(matches!(written, "true" | "false"), "`true` or `false`"),
            Kind::Integer { min, max } => accept(
                written.parse().is_ok_and(|number| (min..=max).contains(&number)),
                &format!("a whole number from {min} to {max}"),
            ),
            Kind::Choice(words) => accept(words.contains(&written), &format!("one of {}", words.join(", "))),
        }
    }
}

/// A connector's settings, both its own and the common ones: checked, with defaults, and with references resolved.
///
/// # Panics
/// All getters but [`Settings::optional`] and [`Settings::list`] need a setting that is required or has a default.
#[derive(Clone, Default)]
pub struct Settings {
    values: BTreeMap<String, String>,
    /// What references have resolved to.
    secrets: Vec<String>,
    access: Access,
    /// The transforms may give the records of one topic different topics.
    #[cfg_attr(not(any(feature = "postgres", feature = "mysql")), allow(dead_code))]
    pub(crate) splits_topics: bool,
    /// The transforms may give a record another topic.
    #[cfg_attr(not(feature = "elasticsearch"), allow(dead_code))]
    pub(crate) renames_topics: bool,
}

impl Settings {
    /// Checks the values of the declared settings, whose names in `written` and in errors begin with `prefix`.
    pub(crate) fn resolve(
        declared: &[Setting],
        prefix: &str,
        written: &BTreeMap<String, String>,
        access: &Access,
    ) -> Result<Self, Vec<Error>> {
        let mut settings = Self { access: access.clone(), ..Self::default() };
        let mut errors = Vec::new();
        for setting in declared {
            let name = format!("{prefix}{}", setting.name);
            let value = match written.get(&name).filter(|value| !value.is_empty()) {
                Some(value) => setting.resolve(value, access, &mut settings.secrets).map(Some),
                None if setting.is_required => Err("it is required, and has no value".to_owned()),
                None => Ok(setting.default.map(str::to_owned)),
            };
            match value {
                Ok(value) => settings.values.extend(value.map(|value| (setting.name.to_owned(), value))),
                Err(reason) => errors.push(Error::setting(&name, reason)),
            }
        }
        // A secret that contains another must be replaced first. A repeated one could match its own replacement.
        settings.secrets.sort_by(|a, b| (b.len(), b).cmp(&(a.len(), a)));
        settings.secrets.dedup();
        if errors.is_empty() { Ok(settings) } else { Err(errors) }
    }

    /// Replaces every resolved secret in a message. The worker does this to all errors; do it before you log.
    pub fn redact(&self, message: &str) -> String {
        let secrets = self.secrets.iter().filter(|secret| !secret.is_empty());
        secrets.fold(message.to_owned(), |message, secret| message.replace(secret, "[hidden]"))
    }

    /// Whether connectors may read this path: it lies below an `--allow-path`. Resolve its symbolic links first.
    pub fn allows(&self, canonical: &Path) -> bool {
        self.access.allows(canonical)
    }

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

/// The password in `scheme://user:password@host` or in `?password=`. It may have characters that should be escaped.
fn password_of(url: &str) -> Option<&str> {
    let before_host = || {
        let (user, password) = url.split_once("://")?.1.rsplit_once('@')?.0.split_once(':')?;
        // In `host:80/@bob` and `[::1]/@bob`, the `@` belongs to the path.
        let is_port = password.split_once(['/', '?']).is_some_and(|(port, _)| port.parse::<u16>().is_ok());
        (!is_port && !user.contains(['/', '?', '['])).then_some(password)
    };
    before_host().or_else(|| url.split(['?', '&']).skip(1).find_map(|pair| pair.strip_prefix("password=")))
}

/// Compiles the regular expression of a setting, which must match a whole name.
pub(crate) fn whole_match(setting: &str, pattern: &str) -> Result<Regex> {
    let build = |text: &str| RegexBuilder::new(text).size_limit(REGEX_BYTES_MAX).build();
    // Alone first, because `a)|(b` is well-formed only inside of the anchors, and would escape them.
    build(pattern).and_then(|_| build(&format!("^(?:{pattern})$"))).map_err(|error| {
        let advice = if pattern.contains("(?!") {
            "; leave names out with an exclude list, or with a Filter and TopicNameMatches"
        } else {
            ""
        };
        Error::setting(setting, format!("{error}{advice}"))
    })
}

pub(crate) fn split(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}
