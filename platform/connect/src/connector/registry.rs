//! The connectors that a worker knows, by the names of their classes.

use std::collections::BTreeMap;

use futures_util::{FutureExt, future::BoxFuture};

use super::{Class, Role, Sample, Sink, Source, TableReader};
use crate::{
    Config, Error, Record, Rejected, Result, Setting, Settings,
    config::{self, Checked},
    java,
    worker::{self, Task},
};

/// The classes that configurations can name. Start with [`Connectors::built_in`], and add your own.
#[derive(Clone, Debug, Default)]
pub struct Connectors {
    plugins: BTreeMap<&'static str, Plugin>,
}

impl Connectors {
    /// Adds a source.
    pub fn source<S: Source>(self) -> Self {
        self.with(Plugin {
            class: S::CLASS,
            direction: Direction::Source,
            check: |settings| S::check(settings).boxed(),
            reset: |settings| S::reset(settings).boxed(),
            resource: S::resource,
            samples: |settings| S::samples(settings).boxed(),
            check_samples: |_, _| async { Ok(Vec::new()) }.boxed(),
            uses_topic: true,
            role: |_| Role::Archive,
            reader: |_, _| {
                async { Err(Error::fatal("a source has no copy; name the source first, and then the sink")) }.boxed()
            },
            run: |task, config| worker::run_source::<S>(task, config).boxed(),
        })
    }

    /// Adds a sink.
    pub fn sink<S: Sink>(self) -> Self {
        self.with(Plugin {
            class: S::CLASS,
            direction: Direction::Sink,
            check: |settings| S::check(settings).boxed(),
            reset: |settings| S::reset(settings).boxed(),
            resource: |_| None,
            samples: |_| async { Ok(Vec::new()) }.boxed(),
            check_samples: |settings, records| S::check_samples(settings, records).boxed(),
            uses_topic: S::USES_TOPIC,
            role: S::role,
            reader: |settings, source| S::reader(settings, source).boxed(),
            run: |task, config| worker::run_sink::<S>(task, config).boxed(),
        })
    }

    fn with(mut self, plugin: Plugin) -> Self {
        self.plugins.insert(plugin.class.name, plugin);
        self
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Plugin> {
        self.plugins.values()
    }

    pub(crate) fn named(&self, class: &str) -> Result<Plugin> {
        self.plugins.get(java::class(class)).copied().ok_or_else(|| {
            let known = self.plugins.keys().copied().collect::<Vec<_>>().join(", ");
            Error::setting("connector.class", format!("this program has no class `{class}`; it has {known}"))
        })
    }

    pub(crate) fn of(&self, config: &Config) -> Result<Plugin> {
        self.named(config.get("connector.class").map_or("", String::as_str))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Direction {
    Source,
    Sink,
}

/// A source or a sink without its type.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plugin {
    pub(crate) class: Class,
    pub(crate) direction: Direction,
    pub(crate) check: fn(&Settings) -> BoxFuture<'_, Result<()>>,
    pub(crate) reset: fn(&Settings) -> BoxFuture<'_, Result<()>>,
    pub(crate) resource: fn(&Settings) -> Option<String>,
    pub(crate) samples: fn(&Settings) -> BoxFuture<'_, Result<Vec<Sample>>>,
    pub(crate) check_samples: for<'a> fn(&'a Settings, &'a [Record]) -> super::BoxFuture<'a, Vec<Rejected>>,
    pub(crate) uses_topic: bool,
    pub(crate) role: fn(&Settings) -> Role,
    #[cfg_attr(not(any(feature = "postgres", feature = "mysql")), expect(dead_code))]
    pub(crate) reader: for<'a> fn(&'a Settings, &'a Settings) -> super::BoxFuture<'a, Box<dyn TableReader>>,
    /// Runs a task until it is told to stop, or fails.
    pub(crate) run: for<'a> fn(&'a Task, &'a mut Checked) -> BoxFuture<'a, Result<()>>,
}

impl Plugin {
    /// The common settings with this class's defaults, and then its own.
    pub(crate) fn settings(&self) -> Vec<Setting> {
        let of_direction = match self.direction {
            Direction::Source => config::OF_SOURCES,
            Direction::Sink => config::OF_SINKS,
        };
        let mut all = [config::COMMON, of_direction, self.class.settings, config::OF_REGISTRY].concat();
        for (name, default) in self.class.defaults {
            let setting = all.iter_mut().find(|setting| setting.name == *name);
            setting.unwrap_or_else(|| panic!("{} has a default for the unknown `{name}`", self.class.name)).default =
                Some(default);
        }
        all
    }
}
