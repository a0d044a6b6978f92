//! Transforms, which change single records between a connector and the converters. They have Java's names and settings.
//!
//! Invariant: a transform changes a value and its schema alike. A truncation keeps its key and value.

mod changes;
mod fields;
mod pattern;
mod shapes;
#[cfg(test)]
mod tests;
mod time;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use regex_lite::Regex;

use self::{
    changes::{NewState, Outbox},
    fields::Change,
    pattern::Pattern,
    shapes::Reshape,
};
use crate::{
    Config, Data, Error, Record, Result, Schema, Setting, Settings, Value,
    access::Access,
    connector::Direction,
    data::{Budget, PerSchema},
    settings::{split, whole_match},
};

const TRANSFORMS_MAX: usize = 100;
const REGEX_GROUPS_MAX: usize = 32;
/// The longest replacement and result of a route. A chain of routes could otherwise double a name with each step.
const ROUTE_BYTES_MAX: usize = 1024;

/// What every transform can have.
pub(crate) const CONDITION: &[Setting] = &[
    Setting::text("predicate", "The name of a predicate. The transform applies only to the records that fulfil it."),
    Setting::boolean("negate", "It applies to the other records instead.").default("false"),
];

/// A value of `transforms.<name>.type` or `predicates.<name>.type`.
pub(crate) struct Kind<T> {
    pub(crate) name: &'static str,
    pub(crate) description: &'static str,
    pub(crate) settings: &'static [Setting],
    /// Whether the type can end in `$Key` or `$Value`.
    pub(crate) has_part: bool,
    build: fn(&Settings, Part, Direction) -> Result<T>,
}

pub(crate) const KINDS: &[Kind<Transform>] = &[
    Kind {
        name: "ExtractField",
        description: "Replaces a struct by one of its fields.",
        settings: &[Setting::text("field", "The field.").required()],
        has_part: true,
        build: |settings, part, _| Ok(Transform::Extract(part, settings.text("field").to_owned())),
    },
    Kind {
        name: "ReplaceField",
        description: "Removes and renames fields.",
        settings: &[
            Setting::list("include", "Keeps only these fields."),
            Setting::list("exclude", "Removes these fields."),
            Setting::list("renames", "Pairs of `old:new`."),
        ],
        has_part: true,
        build: |settings, part, _| Ok(Transform::change(part, Change::replace(settings)?)),
    },
    Kind {
        name: "InsertField",
        description: "Adds fields, or replaces those of the same name.",
        settings: &[
            Setting::text("topic.field", "The field for the topic."),
            Setting::text("partition.field", "The field for the partition. Only for sinks."),
            Setting::text("offset.field", "The field for the offset. Only for sinks."),
            Setting::text("timestamp.field", "The field for the timestamp, in milliseconds since 1970."),
            Setting::text("static.field", "The field for `static.value`."),
            Setting::text("static.value", "A text."),
        ],
        has_part: true,
        build: |settings, part, direction| Ok(Transform::change(part, Change::insert(settings, direction)?)),
    },
    Kind {
        name: "MaskField",
        description: "Replaces the values of fields by zero, false or nothing, as fits their types.",
        settings: &[
            Setting::list("fields", "The fields.").required(),
            Setting::text("replacement", "What replaces strings."),
        ],
        has_part: true,
        build: |settings, part, _| Ok(Transform::change(part, Change::mask(settings))),
    },
    Kind {
        name: "ValueToKey",
        description: "Replaces the key by a struct of some fields of the value. A tombstone keeps its key.",
        settings: &[Setting::list("fields", "The fields.").required()],
        has_part: false,
        build: |settings, _, _| Ok(Transform::ValueToKey(Fields::new(Change::select(settings)))),
    },
    Kind {
        name: "RegexRouter",
        description: "Renames the topic. For a sink, the topic names the table or the index.",
        settings: &[
            Setting::text("regex", "A topic is renamed if this matches all of it.").required(),
            Setting::text("replacement", "The new name. `$1` is the first group.").required(),
        ],
        has_part: false,
        build: |settings, _, _| Route::new(settings, "regex", "replacement").map(Transform::Route),
    },
    Kind {
        name: "RenameTopics",
        description: "Renames some topics, each once.",
        settings: &[Setting::list("renames", "Pairs of `old:new`.").required()],
        has_part: false,
        build: |settings, _, _| Route::by_names(settings).map(Transform::Route),
    },
    Kind {
        name: "TimestampRouter",
        description: "Puts the record's timestamp into the topic's name.",
        settings: &[
            Setting::text("topic.format", "The new name.").default("${topic}-${timestamp}"),
            Setting::text("timestamp.format", "A pattern of Java's `SimpleDateFormat`, in UTC and in English. `YYYY` is the year of the week only beside `w`.").default("yyyyMMdd"),
        ],
        has_part: false,
        build: |settings, _, _| {
            let pattern = Pattern::new("timestamp.format", settings.text("timestamp.format"))?;
            Ok(Transform::RouteByTime(format!("{:.ROUTE_BYTES_MAX$}", settings.text("topic.format")), pattern))
        },
    },
    Kind {
        name: "TimestampConverter",
        description: "Converts a time between text, a number and Kafka Connect's logical types.",
        settings: &[
            Setting::choice("target.type", &["string", "unix", "Date", "Time", "Timestamp"], "The new type.").required(),
            Setting::text("field", "The field. Without it, the whole value is the time."),
            Setting::text("format", "The pattern of text, as for `TimestampRouter`, with `X` or `Z` for a zone."),
            Setting::choice("unix.precision", &["seconds", "milliseconds", "microseconds", "nanoseconds"], "The unit of a number without a logical type.")
                .default("milliseconds"),
        ],
        has_part: true,
        build: |settings, part, _| Ok(Transform::Reshape(part, Reshape::time(settings)?, PerSchema::new())),
    },
    Kind {
        name: "Cast",
        description: "Converts values to other types, and fails for one that is out of range.",
        settings: &[Setting::list("spec", "Pairs of `field:type`, or one type: `int8` to `int64`, `float32`, `float64`, `boolean`, `string`.").required()],
        has_part: true,
        build: |settings, part, _| Ok(Transform::Reshape(part, Reshape::cast(settings)?, PerSchema::new())),
    },
    Kind {
        name: "HoistField",
        description: "Puts the value into a struct.",
        settings: &[Setting::text("field", "The struct's only field.").required()],
        has_part: true,
        build: |settings, part, _| Ok(Transform::Reshape(part, Reshape::Hoist(settings.text("field").into()), PerSchema::new())),
    },
    Kind {
        name: "Flatten",
        description: "Replaces each inner struct by its fields.",
        settings: &[Setting::text("delimiter", "Joins the names.").default(".")],
        has_part: true,
        build: |settings, part, _| Ok(Transform::Reshape(part, Reshape::Flatten(settings.text("delimiter").to_owned()), PerSchema::new())),
    },
    Kind {
        name: "Filter",
        description: "Drops the records that fulfil its `predicate`.",
        settings: &[],
        has_part: false,
        build: |settings, _, _| {
            settings.optional("predicate").map(|_| Transform::Filter).ok_or_else(|| Error::setting("predicate", "without it, every record would be dropped"))
        },
    },
    Kind {
        name: "ExtractNewRecordState",
        description: "Replaces a change event by the row after the change.",
        settings: &[
            Setting::choice(
                "delete.tombstone.handling.mode",
                &["tombstone", "drop", "rewrite", "rewrite-with-tombstone"],
                "`tombstone` turns a delete into a tombstone. `drop` drops deletes, tombstones and truncations. `rewrite` \
                 turns a delete into the row before it, adds `__deleted` to all rows, and drops tombstones.",
            )
            .default("tombstone"),
            Setting::list("add.fields", "Fields of the event to add to the row, such as `op`, `table`, `source.ts_ms` or `op:name`."),
            Setting::text("add.fields.prefix", "Begins their names.").default("__"),
            Setting::list("add.headers", "Such fields to add as headers."),
            Setting::text("add.headers.prefix", "Begins their names.").default("__"),
        ],
        has_part: false,
        build: |settings, _, _| Ok(Transform::NewState(NewState::new(settings))),
    },
    Kind {
        name: "EventRouter",
        description: "Turns each new row of an outbox table into an event, and drops its other changes.",
        settings: &[
            Setting::text("table.field.event.id", "The column for the header `id`.").default("id"),
            Setting::text("table.field.event.key", "The column for the key.").default("aggregateid"),
            Setting::text("table.field.event.payload", "The column for the value.").default("payload"),
            Setting::text("table.field.event.timestamp", "The column for the timestamp. The default is the time of the commit."),
            Setting::list("table.fields.additional.placement", "More columns, each as `column:header` or `column:envelope`, with an optional `:name`."),
            Setting::boolean("table.expand.json.payload", "Whether the payload is parsed, instead of being sent as a string.").default("false"),
            Setting::choice("table.op.invalid.behavior", &["warn", "error", "fatal"], "An update is logged, or with `fatal` rejected.").default("warn"),
            Setting::choice("snapshot.rows", &["reject", "skip", "publish"], "What becomes of the rows of a snapshot, which do not come in the order of their inserts.").default("reject"),
            Setting::text("route.by.field", "The column that chooses the topic.").default("aggregatetype"),
            Setting::text("route.topic.regex", "Must match its value.").default("(?<routedByValue>.*)"),
            Setting::text("route.topic.replacement", "The topic.").default("outbox.event.${routedByValue}"),
            Setting::boolean("route.tombstone.on.empty.payload", "Whether an empty payload becomes a tombstone.").default("false"),
        ],
        has_part: false,
        build: |settings, _, _| Outbox::new(settings).map(Transform::Outbox),
    },
];

const PATTERN: Setting = Setting::text("pattern", "A regular expression that must match all of it.").required();

pub(crate) const PREDICATES: &[Kind<Predicate>] = &[
    Kind {
        name: "TopicNameMatches",
        description: "Holds if the topic's name matches.",
        settings: &[PATTERN],
        has_part: false,
        build: |settings, _, _| whole_match("pattern", settings.text("pattern")).map(Predicate::Topic),
    },
    Kind {
        name: "HasHeaderKey",
        description: "Holds if the record has a header.",
        settings: &[Setting::text("name", "The header's name.").required()],
        has_part: false,
        build: |settings, _, _| Ok(Predicate::Header(settings.text("name").to_owned())),
    },
    Kind {
        name: "RecordIsTombstone",
        description: "Holds if the value is null.",
        settings: &[],
        has_part: false,
        build: |_, _, _| Ok(Predicate::Tombstone),
    },
    Kind {
        name: "FieldMatches",
        description: "Holds if a field exists, and its text or JSON matches.",
        settings: &[Setting::text("field", "Its path, such as `op` or `after.country`.").required(), PATTERN],
        has_part: true,
        build: |settings, part, _| {
            Ok(Predicate::Field(
                part,
                settings.text("field").to_owned(),
                whole_match("pattern", settings.text("pattern"))?,
            ))
        },
    },
];

/// A connector's transforms, in order.
#[derive(Debug)]
pub(crate) struct Transforms(Vec<Step>);

#[derive(Debug)]
struct Step {
    name: String,
    transform: Transform,
    /// With whether it is negated.
    condition: Option<(Predicate, bool)>,
}

impl Transforms {
    /// Reads `transforms`, `predicates` and all settings that begin with them.
    pub(crate) fn new(config: &Config, direction: Direction) -> Result<Self, Vec<Error>> {
        let mut errors = Vec::new();
        let predicates = build_all(config, "predicates", (PREDICATES, &[]), direction, &mut errors);
        let mut steps = Vec::new();
        for (name, transform, settings) in build_all(config, "transforms", (KINDS, CONDITION), direction, &mut errors) {
            let wanted = settings.optional("predicate");
            let found = predicates.iter().find(|(name, ..)| Some(*name) == wanted);
            let unknown = || {
                Error::setting(&format!("transforms.{name}.predicate"), "`predicates` has no valid one of this name")
            };
            errors.extend((wanted.is_some() && found.is_none()).then(unknown));
            let condition = found.map(|(_, predicate, _)| (predicate.clone(), settings.boolean("negate")));
            steps.push(Step { name: name.to_owned(), transform, condition });
        }
        if errors.is_empty() { Ok(Self(steps)) } else { Err(errors) }
    }

    /// Returns `None` if a transform is set to drop such records. A source has no `partition`.
    pub(crate) fn apply(
        &mut self,
        mut record: Record,
        partition: Option<i32>,
        budget: &mut Budget,
    ) -> Result<Option<Record>, String> {
        for Step { name, transform, condition } in &mut self.0 {
            if condition.as_ref().is_none_or(|(predicate, is_negated)| predicate.holds(&record) != *is_negated)
                && !transform
                    .apply(&mut record, partition, budget)
                    .map_err(|why| format!("the transform `{name}` failed: {why}"))?
            {
                return Ok(None);
            }
        }
        Ok(Some(record))
    }

    /// The names of the transforms that only rename topics.
    pub(crate) fn routers(&self) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(|it| matches!(it.transform, Transform::Route(_) | Transform::RouteByTime(..)))
            .map(|it| &*it.name)
    }

    /// As [`Transforms::routers`], without those whose result a later transform may read.
    pub(crate) fn final_routers(&self) -> impl Iterator<Item = &str> {
        let reads_topic = |step: &Step| {
            matches!(step.transform, Transform::Change(_, Fields { change: Change::Insert(_), .. }))
                || matches!(step.condition, Some((Predicate::Topic(_), _)))
        };
        self.routers().filter(move |name| !self.0.iter().skip_while(|it| it.name != *name).skip(1).any(reads_topic))
    }

    /// Whether records of one topic may get different topics.
    pub(crate) fn splits_topics(&self) -> bool {
        self.0.iter().any(|step| match step.transform {
            Transform::Route(_) => !matches!(step.condition, None | Some((Predicate::Topic(_), _))),
            Transform::RouteByTime(..) | Transform::Outbox(_) => true,
            _ => false,
        })
    }

    /// Patterns that match at least all names that a route or an outbox can give to a topic.
    pub(crate) fn route_patterns(&self) -> Vec<Regex> {
        let group = Regex::new(r"\$(\{\w+\}|\w+)").expect("the constant regular expression is valid");
        let pattern = |step: &Step| {
            let (Transform::Route(route) | Transform::Outbox(Outbox { route, .. })) = &step.transform else {
                return None;
            };
            let pattern = match route {
                Route::Pattern { replacement, .. } => {
                    Vec::from_iter(group.split(replacement).map(regex_lite::escape)).join(".*")
                }
                Route::Names(names) => Vec::from_iter(names.values().map(|name| regex_lite::escape(name))).join("|"),
            };
            whole_match("", &pattern).ok()
        };
        self.0.iter().filter_map(pattern).collect()
    }

    /// The topic that all records of this one get, if they get the same.
    pub(crate) fn destination(&self, topic: &str) -> Option<Arc<str>> {
        let first = (!self.splits_topics()).then(|| topic.into())?;
        self.0.iter().try_fold(first, |topic: Arc<str>, step| match (&step.transform, &step.condition) {
            (_, Some((Predicate::Topic(regex), is_negated))) if regex.is_match(&topic) == *is_negated => Some(topic),
            (Transform::Route(route), _) => route.apply(&topic).ok(),
            _ => Some(topic),
        })
    }

    /// The new name of a table's topic. It fails if the transforms would make a copy differ from its table.
    #[cfg(any(feature = "postgres", feature = "mysql"))]
    pub(crate) fn route(&self, topic: &str) -> Result<Arc<str>> {
        self.0.iter().try_fold(topic.into(), |topic: Arc<str>, step| match (&step.transform, &step.condition) {
            (_, Some((Predicate::Topic(regex), is_negated))) if regex.is_match(&topic) == *is_negated => Ok(topic),
            (Transform::Route(route), None | Some((Predicate::Topic(_), _))) => {
                route.apply(&topic).map_err(Error::fatal)
            }
            // Search sinks take the id out of a key that has one field.
            (Transform::Extract(Part::Key, _), _) => Ok(topic),
            (Transform::NewState(state), _) if state.keeps_deletes() => Ok(topic),
            (Transform::Change(Part::Value, Fields { change: Change::Insert(_), .. }), _) => Ok(topic),
            _ => Err(Error::fatal(format!(
                "the transform `{}` changes rows, so their copies cannot be compared",
                step.name
            ))),
        })
    }
}

/// Builds each item of the list `transforms` or `predicates`, and returns it with its name and its settings.
fn build_all<'a, T>(
    config: &'a Config,
    list: &str,
    (kinds, common): (&[Kind<T>], &[Setting]),
    direction: Direction,
    errors: &mut Vec<Error>,
) -> Vec<(&'a str, T, Settings)> {
    let names = Vec::from_iter(split(config.get(list).map_or("", String::as_str)));
    let prefix = |name| format!("{list}.{name}.");
    if names.len() > TRANSFORMS_MAX || names.iter().collect::<BTreeSet<_>>().len() < names.len() {
        errors.push(Error::setting(list, format!("list at most {TRANSFORMS_MAX}, and each once")));
        return Vec::new();
    }
    let own = config.keys().filter(|key| key.strip_prefix(list).is_some_and(|rest| rest.starts_with('.')));
    let unlisted = own.filter(|key| !names.iter().any(|name| key.starts_with(&prefix(name))));
    errors.extend(
        unlisted.map(|key| Error::setting(key, format!("`{list}` does not list this {}", list.trim_end_matches('s')))),
    );
    let build = |prefix: &str| {
        let type_key = format!("{prefix}type");
        let written = config.get(&type_key).map_or("", String::as_str);
        let (name, part) = match written.split_once('$') {
            Some((name, "Key")) => (name, Some(Part::Key)),
            Some((name, "Value")) => (name, Some(Part::Value)),
            _ => (written, None),
        };
        let Some(kind) = kinds.iter().find(|kind| kind.name == name && (kind.has_part || part.is_none())) else {
            let names = kinds.iter().map(|kind| kind.name).collect::<Vec<_>>().join(", ");
            return Err(vec![Error::setting(&type_key, format!("it must be one of {names}, and is `{written}`"))]);
        };
        let declared = [kind.settings, common].concat();
        let is_known = |name| name == "type" || declared.iter().any(|setting| setting.name == name);
        let unknown = config.keys().filter(|key| key.strip_prefix(prefix).is_some_and(|name| !is_known(name)));
        let errors: Vec<_> = unknown.map(|key| Error::setting(key, format!("{name} has no such setting"))).collect();
        if !errors.is_empty() {
            return Err(errors);
        }
        let settings = Settings::resolve(&declared, prefix, config, &Access::default())?;
        let built = (kind.build)(&settings, part.unwrap_or(Part::Value), direction).map_err(|mut error| {
            if let Error::Fatal { setting: Some(name), .. } = &mut error {
                name.insert_str(0, prefix);
            }
            vec![error]
        });
        Ok((built?, settings))
    };
    let built = names.iter().filter_map(|name| {
        build(&prefix(name))
            .map_err(|found| errors.extend(found))
            .ok()
            .map(|(built, settings)| (*name, built, settings))
    });
    built.collect()
}

#[derive(Clone, Debug)]
#[expect(private_interfaces, reason = "other modules read only the table of kinds")]
pub(crate) enum Predicate {
    Topic(Regex),
    Header(String),
    Tombstone,
    Field(Part, String, Regex),
}

impl Predicate {
    fn holds(&self, record: &Record) -> bool {
        match self {
            Self::Topic(regex) => regex.is_match(&record.topic),
            Self::Header(name) => record.header(name).is_some(),
            Self::Tombstone => record.value.value.is_null(),
            Self::Field(part, path, regex) => {
                let whole = if let Part::Key = part { &record.key.value } else { &record.value.value };
                path.split('.').try_fold(whole, |value, name| value.field(name)).is_some_and(|value| match value {
                    Value::String(text) => regex.is_match(text),
                    value => serde_json::to_string(value).is_ok_and(|json| regex.is_match(&json)),
                })
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Part {
    Key,
    Value,
}

impl Part {
    fn of(self, record: &mut Record) -> &mut Data {
        match self {
            Self::Key => &mut record.key,
            Self::Value => &mut record.value,
        }
    }
}

#[derive(Debug)]
#[expect(private_interfaces, reason = "other modules read only the table of kinds")]
pub(crate) enum Transform {
    Extract(Part, String),
    Change(Part, Fields),
    Reshape(Part, Reshape, PerSchema<Option<Arc<Schema>>>),
    ValueToKey(Fields),
    Route(Route),
    RouteByTime(String, Pattern),
    Filter,
    NewState(NewState),
    Outbox(Outbox),
}

impl Transform {
    fn change(part: Part, change: Change) -> Self {
        Self::Change(part, Fields::new(change))
    }

    /// Returns whether the record is kept.
    fn apply(&mut self, record: &mut Record, partition: Option<i32>, budget: &mut Budget) -> Result<bool, String> {
        let origin = fields::Origin::of(record, partition);
        match self {
            Self::Filter => return Ok(false),
            Self::NewState(state) => return state.apply(record, budget),
            Self::Outbox(outbox) => return outbox.apply(record, budget),
            Self::Route(route) => {
                record.topic = route.apply(&record.topic)?;
                budget.charge_text(&record.topic)?;
            }
            Self::RouteByTime(name, pattern) => {
                let time = pattern
                    .format(record.timestamp.ok_or("the record has no timestamp yet; use the transform in a sink")?);
                record.topic = bounded(&name.replace("${timestamp}", &time).replace("${topic}", &record.topic))?;
                budget.charge_text(&record.topic)?;
            }
            _ if record.is_truncation() => {}
            Self::Extract(part, name) => fields::extract(part.of(record), name)?,
            Self::Change(part, fields) => {
                if let Some(name) = fields.change.misses(&part.of(record).value).filter(|_| record.is_event()) {
                    let advice =
                        "use the source's column.mask.list or column.exclude.list, or put ExtractNewRecordState first";
                    return Err(format!("`{name}` is inside of a change event, where it would stay: {advice}"));
                }
                fields.apply(part.of(record), &origin, budget)?;
            }
            Self::Reshape(part, reshape, schemas) => {
                let data = part.of(record);
                if !data.value.is_null() {
                    reshape.value(data, budget)?;
                    data.schema = data
                        .schema
                        .take()
                        .and_then(|schema| schemas.get(&schema, || reshape.schema(&schema).map(Arc::new)).clone());
                }
            }
            Self::ValueToKey(_) if record.value.value.is_null() => {}
            Self::ValueToKey(fields) => {
                record.key = record.value.clone();
                fields.apply(&mut record.key, &origin, budget)?;
            }
        }
        Ok(true)
    }
}

/// Renames topics.
#[derive(Debug)]
enum Route {
    /// Replaces a name if the regular expression matches all of it.
    Pattern { regex: Regex, replacement: String },
    /// New names by old ones.
    Names(BTreeMap<String, String>),
}

impl Route {
    fn new(settings: &Settings, regex: &str, replacement: &str) -> Result<Self> {
        let compiled = whole_match(regex, settings.text(regex))?;
        if compiled.captures_len() - 1 > REGEX_GROUPS_MAX {
            return Err(Error::setting(regex, format!("it has over {REGEX_GROUPS_MAX} groups; write some as (?:...)")));
        }
        bounded(settings.text(replacement)).map_err(|why| Error::setting(replacement, why))?;
        // In Java a group's number ends at the first other character; here `$1_old` would name the group `1_old`.
        let numbers = Regex::new(r"\$(\d+)").expect("the constant regular expression is valid");
        let replacement = numbers.replace_all(settings.text(replacement), "$${$1}").into_owned();
        Ok(Self::Pattern { regex: compiled, replacement })
    }

    fn by_names(settings: &Settings) -> Result<Self> {
        let pair = |pair: &str| match pair.split_once(':') {
            Some((old, new)) if !new.trim().is_empty() => Ok((old.trim().to_owned(), new.trim().to_owned())),
            _ => Err(Error::setting("renames", format!("write `old:new`, not `{pair}`"))),
        };
        settings.list("renames").into_iter().map(pair).collect::<Result<_>>().map(Self::Names)
    }

    fn apply(&self, name: &str) -> Result<Arc<str>, String> {
        match self {
            Self::Pattern { regex, replacement } => bounded(&regex.replace(&bounded(name)?, replacement)),
            Self::Names(names) => bounded(names.get(name).map_or(name, String::as_str)),
        }
    }
}

fn bounded(name: &str) -> Result<Arc<str>, String> {
    if name.len() > ROUTE_BYTES_MAX {
        Err(format!("a name is longer than {ROUTE_BYTES_MAX} bytes"))
    } else {
        Ok(name.into())
    }
}

/// A change of a struct's fields, with the schemas that it has made.
#[derive(Debug)]
struct Fields {
    change: Change,
    schemas: PerSchema<Option<Arc<Schema>>>,
}

impl Fields {
    fn new(change: Change) -> Self {
        Self { change, schemas: PerSchema::new() }
    }

    fn apply(&mut self, data: &mut Data, origin: &fields::Origin, budget: &mut Budget) -> Result<(), String> {
        if data.value.is_null() {
            return Ok(());
        }
        self.change.apply(fields::of(&mut data.value)?, origin, budget)?;
        if let Some(schema) = data.schema.take() {
            data.schema = self.schemas.get(&schema, || self.change.schema(&schema).map(Arc::new)).clone();
        }
        Ok(())
    }
}
