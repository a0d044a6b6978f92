//! A connector's configuration: as it was written, and checked against the tables of settings.
//!
//! Invariant: only the written form is stored or shown, and a written form that passes the check contains no secret.

use std::{collections::BTreeMap, time::Duration};

use kauri_client::is_topic_name_character;
use tokio::time::timeout;

use crate::{
    Connectors, Error, Result, Role, Setting, Settings,
    access::Access,
    connector::{Direction, Plugin},
    data::{Converter, Schemas},
    java,
    settings::whole_match,
    transform::Transforms,
    worker::guarded,
};

/// The settings of a connector as its user wrote them, with references to secrets.
pub type Config = BTreeMap<String, String>;

pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(45);
const CONVERTERS: &[&str] = &["json", "json-base64", "string", "bytes", "avro", "protobuf", "json-schema"];
pub(crate) const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";

pub(crate) const COMMON: &[Setting] = &[
    Setting::text("name", "The connector's name: up to 200 letters, digits, `.`, `_` and `-`.").required(),
    Setting::text("connector.class", "The kind of connector.").required(),
    Setting::integer("tasks.max", 1, 1000, "The tasks of a sink, which share its partitions. A source always has one.")
        .default("1"),
    Setting::text("worker", "Runs the tasks only on the worker with this name."),
    Setting::choice("key.converter", CONVERTERS, "The format of keys in the topic.").default("json"),
    Setting::choice(
        "value.converter",
        CONVERTERS,
        "The format of values in the topic. `json-base64` writes decimals in Base64, as Java does. The last three need a registry; sources write only `avro`.",
    )
    .default("json"),
    Setting::boolean("key.converter.schemas.enable", "Whether JSON keys have `schema` and `payload`.").default("false"),
    Setting::boolean("value.converter.schemas.enable", "Whether JSON values have `schema` and `payload`.")
        .default("false"),
    Setting::list("transforms", "Names of transforms, in their order. Each needs `transforms.<name>.type`."),
    Setting::list("predicates", "Names of conditions for transforms. Each needs `predicates.<name>.type`."),
    Setting::choice(
        "errors.tolerance",
        &["none", "all"],
        "With `none`, a record that cannot be converted, transformed or stored stops a source, or a sink's partition. \
         With `all` it becomes a dead letter.",
    )
    .default("none"),
    Setting::text(DEAD_LETTER_TOPIC, "The topic for dead letters, which `errors.tolerance=all` requires.").only_with("errors.tolerance", &["all"]),
];

macro_rules! for_both_converters {
    ($($part:literal),*) => {&[$(
        Setting::url(concat!($part, ".converter.schema.registry.url"), "The registry, or several of its instances with commas."),
        Setting::secret(concat!($part, ".converter.basic.auth.user.info"), "Its login, as `user:${env:CONNECT_NAME}`."),
        Setting::secret(
            concat!($part, ".converter.schema.registry.ssl.truststore.certificates"),
            "Its certificate authority in PEM, as `${file:/path}`.",
        ),
        Setting::boolean(concat!($part, ".converter.auto.register.schemas"), "Whether a source registers its schemas.").default("true"),
        Setting::boolean(
            concat!($part, ".converter.use.latest.version"),
            "Whether a source that does not register writes with the subject's newest schema.",
        ).default("false"),
        Setting::choice(
            concat!($part, ".converter.", $part, ".subject.name.strategy"),
            &["topic", "record", "topic-record"],
            "Names a subject after the topic, the Avro record, or both.",
        ).default("topic"),
        Setting::choice(
            concat!($part, ".converter.unknown.ids"),
            &["wait", "reject"],
            "What a sink does with a record whose schema the registry lacks.",
        ).default("wait"),
    )*]};
}

pub(crate) const OF_REGISTRY: &[Setting] = for_both_converters!("key", "value");

pub(crate) const OF_SOURCES: &[Setting] = &[
    Setting::integer("linger.ms", 0, 10_000, "How long a transaction gathers records.").default("100"),
    Setting::integer(
        "topic.creation.default.partitions",
        1,
        10_000,
        "The partitions of a topic that the source creates. Without it, the cluster decides.",
    ),
    Setting::integer("topic.creation.default.replication.factor", 1, 100, "The replicas of such a topic."),
    Setting::choice(
        "topic.creation.default.cleanup.policy",
        &["delete", "compact", "compact,delete"],
        "The `cleanup.policy` of such a topic.",
    ),
    Setting::integer("topic.creation.default.retention.ms", -1, i64::MAX, "The `retention.ms` of such a topic."),
    Setting::integer("topic.creation.default.max.message.bytes", 1, 32 << 20, "The largest record of such a topic.")
        .default("16777216"),
];

pub(crate) const OF_SINKS: &[Setting] = &[
    Setting::list("topics", "The topics to read. One that does not exist is read once it does."),
    Setting::text("topics.regex", "Reads the topics whose whole names match, instead of `topics`."),
    Setting::integer("batch.size", 1, 100_000_000, "A partition's batch is written when it has this many records.")
        .default("1000"),
    Setting::integer("batch.bytes", 1, 1 << 30, "A batch is written when it has this many bytes.").default("1048576"),
    Setting::integer("linger.ms", 0, 86_400_000, "A batch is written when it has waited this long.").default("100"),
    Setting::choice(
        "behavior.on.null.values",
        &["write", "ignore", "fail"],
        "Passes a tombstone to the sink, drops it, or rejects it.",
    )
    .default("write"),
    Setting::integer(
        "verify.load.percent",
        0,
        100,
        "For a sink that keeps a copy: the share of the time in which it compares its tables with those of their sources, \
         and ten times that after a suspicion. A difference becomes a warning. 0 turns that off.",
    )
    .default("1"),
    Setting::integer("verify.wait.ms", 1000, 86_400_000, "How long a row of a busy table may differ in that comparison, and the pause before each pass.")
    .default("60000"),
];

/// A configuration that has passed every check that needs no other system.
#[derive(Debug)]
pub(crate) struct Checked {
    pub(crate) plugin: Plugin,
    pub(crate) settings: Settings,
    pub(crate) keys: Converter,
    pub(crate) values: Converter,
    pub(crate) transforms: Transforms,
    pub(crate) translation: java::Translation,
}

impl Checked {
    /// Returns all mistakes, each with the name of its setting.
    pub(crate) fn new(config: &Config, connectors: &Connectors, access: &Access) -> Result<Self, Vec<Error>> {
        let plugin = connectors.of(config).map_err(|error| vec![error])?;
        let (config, errors, translation) = java::translate(config);
        match Self::translated(plugin, &config, access, errors) {
            Ok(checked) => Ok(Self { translation, ..checked }),
            Err(errors) => Err(errors.into_iter().map(|error| translation.as_written(error)).collect()),
        }
    }

    fn translated(
        plugin: Plugin,
        config: &Config,
        access: &Access,
        mut errors: Vec<Error>,
    ) -> Result<Self, Vec<Error>> {
        let declared = plugin.settings();
        let is_nested = |name: &str| name.starts_with("transforms.") || name.starts_with("predicates.");
        let is_unknown = |name: &&String| !is_nested(name) && declared.iter().all(|it| it.name != *name);
        let class = plugin.class.name;
        let unknown = format!("{class} has no such setting; `kauri-connect settings {class}` lists them");
        errors.extend(config.keys().filter(is_unknown).map(|name| Error::setting(name, &unknown)));

        let settings = Settings::resolve(&declared, "", config, access).map_err(|found| errors.extend(found));
        let transforms = Transforms::new(config, plugin.direction).map_err(|found| errors.extend(found));
        let (Ok(mut settings), Ok(transforms)) = (settings, transforms) else { return Err(errors) };
        settings.splits_topics = transforms.splits_topics();
        settings.renames_topics = transforms.routers().next().is_some();

        let mut refuse_if =
            |is_wrong: bool, name, reason| errors.extend(is_wrong.then(|| Error::setting(name, reason)));
        refuse_if(!is_name(settings.name()), "name", "it must have up to 200 letters, digits, `.`, `_` and `-`");
        let topics = settings.list("topics");
        let dead_letters = settings.optional(DEAD_LETTER_TOPIC);
        let is_tolerant = settings.text("errors.tolerance") == "all";
        let reason = "errors.tolerance=all needs it, because no record is dropped silently";
        refuse_if(is_tolerant && dead_letters.is_none(), DEAD_LETTER_TOPIC, reason);
        let is_read = dead_letters.is_some_and(|topic| topics.contains(&topic));
        refuse_if(is_read, DEAD_LETTER_TOPIC, "the connector would read its own dead letters");
        let pattern = settings.optional("topics.regex");
        let is_sink = plugin.direction == Direction::Sink;
        refuse_if(is_sink && topics.is_empty() == pattern.is_none(), "topics", "set either it or `topics.regex`");
        errors.extend(pattern.and_then(|pattern| whole_match("topics.regex", pattern).err()));
        let mut converter = |part: &'static str| {
            let has_schemas = settings.boolean(&format!("{part}.converter.schemas.enable"));
            let format = format!("{part}.converter");
            match settings.text(&format) {
                "protobuf" | "json-schema" if !is_sink => {
                    errors.push(Error::setting(&format, "only sinks have it; use `avro`"));
                }
                "avro" | "protobuf" | "json-schema" => match Schemas::new(&settings, part) {
                    Ok(schemas) => return Converter::Registry(schemas.into()),
                    Err(error) => errors.push(error),
                },
                _ => {}
            }
            // The default of a class must not hide the schemas.
            Converter::new(
                if has_schemas && !config.contains_key(&format) { "json" } else { settings.text(&format) },
                has_schemas,
            )
        };
        let keys = converter("key");
        let values = converter("value");
        if errors.is_empty() {
            Ok(Self { plugin, settings, keys, values, transforms, translation: java::Translation::default() })
        } else {
            Err(errors)
        }
    }

    /// Names the settings of the `written` configuration that have no effect.
    pub(crate) fn warnings(&self, written: &Config) -> Vec<String> {
        let mut warnings = self.translation.warnings.clone();
        for setting in self.plugin.settings() {
            let is_changed =
                written.get(setting.name).is_some_and(|it| !it.is_empty() && Some(&**it) != setting.default);
            if is_changed && let Some(why) = self.why_unused(&setting) {
                warnings.push(format!("{} has no effect {why}", setting.name));
            }
        }
        if !self.plugin.uses_topic {
            let why = format!("{} does not use the new name of a topic", self.plugin.class.name);
            warnings.extend(
                self.transforms.final_routers().map(|name| format!("the transform `{name}` has no effect: {why}")),
            );
        }
        for predicate in self.settings.list("predicates") {
            if !written.iter().any(|(name, value)| name.ends_with(".predicate") && value == predicate) {
                warnings.push(format!("the predicate `{predicate}` has no effect: no transform names it"));
            }
        }
        warnings
    }

    /// Completes "it has no effect".
    fn why_unused(&self, setting: &Setting) -> Option<String> {
        let name = setting.name;
        let converter = if name.starts_with("key.") { &self.keys } else { &self.values };
        let why = if name == "tasks.max" && self.plugin.direction == Direction::Source {
            "for a source, which has one task"
        } else if name.starts_with("verify.") && (self.plugin.role)(&self.settings) == Role::Archive {
            "for a sink that keeps no copy of a table"
        } else if name.ends_with(".schemas.enable") && !matches!(converter, Converter::JsonWithSchemas(_)) {
            "unless the converter is `json`"
        } else if OF_REGISTRY.iter().any(|it| it.name == name) && converter.schemas().is_none() {
            "unless the converter uses a registry"
        } else {
            return setting.unmet_condition(&self.settings).map(|condition| format!("without {condition}"));
        };
        Some(why.to_owned())
    }

    /// The topic for dead letters, if there are to be any.
    pub(crate) fn dead_letters(&self) -> Option<&str> {
        self.settings.optional(DEAD_LETTER_TOPIC).filter(|_| self.settings.text("errors.tolerance") == "all")
    }

    /// See [`Source::resource`](crate::Source::resource).
    pub(crate) fn resource(&self) -> Option<String> {
        (self.plugin.resource)(&self.settings)
    }

    /// The connector's own check, which asks the other system.
    pub(crate) async fn check(&self) -> Result<()> {
        for converter in [&self.keys, &self.values] {
            if let Some(schemas) = converter.schemas() {
                schemas.check().await?;
            }
        }
        let check = timeout(CHECK_TIMEOUT, guarded(&self.settings, (self.plugin.check)(&self.settings)));
        let checked = check
            .await
            .unwrap_or_else(|_| Err(Error::retriable("the other system does not respond; check its address")));
        checked.map_err(|error| self.translation.as_written(error))
    }
}

/// Reads a JSON object of settings. Numbers and booleans count as their text, and null as absent.
pub(crate) fn from_json(json: &serde_json::Value) -> Result<Config, String> {
    let fields = json.as_object().ok_or("the configuration must be a JSON object")?;
    let present = fields.iter().filter(|(_, value)| !value.is_null());
    present
        .map(|(name, value)| match value {
            serde_json::Value::String(text) => Ok((name.clone(), text.clone())),
            serde_json::Value::Number(_) | serde_json::Value::Bool(_) => Ok((name.clone(), value.to_string())),
            _ => Err(format!("`{name}` must be a string; separate the items of a list by commas")),
        })
        .collect()
}

/// Reads `{"name": .., "config": {..}}`, and returns the configuration with its name in it.
pub(crate) fn from_named_json(json: &serde_json::Value) -> Result<Config, String> {
    let name = json["name"].as_str().ok_or(r#"a connector is written as {"name": "...", "config": {...}}"#)?;
    named(from_json(&json["config"])?, name)
}

pub(crate) fn named(mut config: Config, name: &str) -> Result<Config, String> {
    match config.insert("name".to_owned(), name.to_owned()) {
        Some(other) if other != name => Err(format!("the connector is named `{name}`, but its `name` is `{other}`")),
        _ => Ok(config),
    }
}

/// Names become parts of keys, URLs, group ids and labels of metrics without escaping.
fn is_name(name: &str) -> bool {
    name.len() <= 200 && name.chars().all(is_topic_name_character)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{Class, Partition, Record, Setup, Sink, Written};

    struct Careless;

    impl Sink for Careless {
        const CLASS: Class = Class {
            name: "careless",
            description: "",
            settings: &[Setting::url("url", ""), Setting::secret("password", ""), Setting::text("table", "")],
            defaults: &[],
        };

        async fn check(settings: &Settings) -> Result<()> {
            panic!("{} was refused", settings.optional("password").or(settings.optional("url")).unwrap())
        }

        async fn open(_: &Settings) -> Result<Self> {
            Ok(Self)
        }

        async fn write(&mut self, _: &Partition, records: &[Record]) -> Result<Written> {
            Ok(Written::through(&records[0]))
        }
    }

    /// The errors of a valid configuration with these changes. `@` stands for a directory of secrets.
    async fn errors(changes: &serde_json::Value) -> String {
        let directory = tempfile::tempdir().unwrap();
        let mut setup = Setup::new(Connectors::default().sink::<Careless>());
        std::fs::write(directory.path().join("whole"), "hunter2\n").unwrap();
        std::fs::write(directory.path().join("lines"), "user=bob\npassword = hunter2\n").unwrap();
        std::os::unix::fs::symlink("/etc/passwd", directory.path().join("link")).unwrap();
        setup.allow_path(directory.path()).unwrap();
        let mut config = from_json(&json!({"name": "a", "connector.class": "careless", "topics": "t"})).unwrap();
        for (name, value) in from_json(changes).unwrap() {
            config.insert(name, value.replace("file:@", &format!("file:{}", directory.path().display())));
        }
        crate::error::join(&setup.check(&config).await)
    }

    #[tokio::test]
    async fn mistakes_name_their_settings_and_repeat_no_secret() {
        let route = "transforms.r.type";
        for (changes, expected) in [
            (json!({"pasword": "hunter2"}), "`pasword`: careless has no such setting"),
            (json!({"connector.class": "other"}), "it has careless"),
            (json!({"name": "a/b"}), "`name`"),
            (json!({"topics": " , "}), "`topics`"),
            (json!({"topics": ""}), "`topics`: set either it or `topics.regex`"),
            (
                json!({"name": "", "tasks.max": 0}),
                "has no value; `tasks.max`: it must be a whole number from 1 to 1000",
            ),
            (json!({"errors.tolerance": "all"}), "no record is dropped silently"),
            (json!({DEAD_LETTER_TOPIC: "t"}), "its own dead letters"),
            (json!({"password": "hunter2"}), "`password`: it is a secret"),
            (json!({"url": "db://bob:hunter2@host/"}), "`url`: it contains a password"),
            (json!({"url": "db://bob:hunter2/x@host/"}), "`url`: it contains a password"),
            (json!({"url": "db://host/shop?password=hunter2"}), "`url`: it contains a password"),
            (json!({"password": "${env:HOME}"}), "begin with CONNECT_"),
            (json!({"password": "${env:CONNECT_NOT_SET}"}), "is not set"),
            (json!({"password": "${file:/etc/passwd}"}), "--allow-path"),
            (json!({"password": "${file:@/link}"}), "--allow-path"),
            (json!({"password": "${file:@/../../../../etc/passwd}"}), "--allow-path"),
            (json!({"table": "${file:@/whole}"}), "only secrets and URLs"),
            (json!({"password": "${file:@/whole}"}), "panicked: [hidden] was refused"),
            (json!({"url": "db://bob:${file:@/lines:password}@host/"}), "db://bob:[hidden]@host/ was refused"),
            (json!({"transforms": "r,r"}), "each once"),
            (
                json!({"transforms": "r", route: "RegexRouter", "transforms.r.regex": "(a)".repeat(99), "transforms.r.replacement": "a"}),
                "over 32 groups",
            ),
            (json!({route: "RegexRouter"}), "does not list this transform"),
            (json!({"transforms": "r", route: "Router"}), "`transforms.r.type`: it must be one of"),
            (json!({"transforms": "r", route: "ExtractField", "transforms.r.feld": "a"}), "`transforms.r.feld`"),
            (
                json!({"transforms": "r", route: "RegexRouter", "transforms.r.regex": "(", "transforms.r.replacement": "a"}),
                "`transforms.r.regex`",
            ),
        ] {
            let errors = errors(&changes).await;
            assert!(errors.contains(expected) && !errors.contains("hunter2"), "{changes}: {errors}");
        }
    }
}
