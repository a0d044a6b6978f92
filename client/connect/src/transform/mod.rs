//! Transforms, which change single records between a connector and the converters. They have Java's names and settings.
//!
//! Invariant: a transform changes a value and its schema alike, and gives all records of a topic the same new topic.

mod fields;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc};

use regex_lite::{Regex, RegexBuilder};

use self::fields::Change;
use crate::{
    Config, Data, Error, Record, Result, Schema, Setting, Settings,
    access::Access,
    connector::Direction,
    data::{Budget, PerSchema},
    settings::split,
};

const TRANSFORMS_MAX: usize = 100;
/// The memory for matching is the compiled size of a regular expression times its groups.
const REGEX_BYTES_MAX: usize = 256 << 10;
const REGEX_GROUPS_MAX: usize = 32;
/// The longest replacement and result of a route. A chain of routes could otherwise double a name with each step.
const ROUTE_BYTES_MAX: usize = 1024;

/// A value of `transforms.<name>.type`.
pub(crate) struct Kind {
    pub(crate) name: &'static str,
    pub(crate) description: &'static str,
    pub(crate) settings: &'static [Setting],
    /// Whether the type can end in `$Key` or `$Value`.
    pub(crate) has_part: bool,
    build: fn(&Settings, Part, Direction) -> Result<Transform>,
}

pub(crate) const KINDS: &[Kind] = &[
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
        build: |settings, _, _| Transform::route(settings),
    },
    Kind {
        name: "ExtractNewRecordState",
        description: "Replaces a change event by the row after the change.",
        settings: &[Setting::choice(
            "delete.tombstone.handling.mode",
            &["tombstone", "drop", "rewrite"],
            "`tombstone` turns a delete into a tombstone. `drop` drops deletes and tombstones. `rewrite` turns a delete \
             into the row before it, adds `__deleted` to all rows, and drops tombstones.",
        )
        .default("tombstone")],
        has_part: false,
        build: |settings, _, _| {
            Ok(Transform::NewState(match settings.text("delete.tombstone.handling.mode") {
                "tombstone" => Deletes::Tombstone,
                "drop" => Deletes::Drop,
                _ => Deletes::Rewrite(["false", "true"].map(|it| Fields::new(Change::constant("__deleted", it)))),
            }))
        },
    },
];

/// A connector's transforms with their names, in order.
#[derive(Debug)]
pub(crate) struct Transforms(Vec<(String, Transform)>);

impl Transforms {
    /// Reads `transforms` and all settings that begin with `transforms.`.
    pub(crate) fn new(config: &Config, direction: Direction) -> Result<Self, Vec<Error>> {
        let (mut all, mut errors) = (Vec::new(), Vec::new());
        let prefix = |name| format!("transforms.{name}.");
        let names: Vec<_> = split(config.get("transforms").map_or("", String::as_str)).collect();
        if names.len() > TRANSFORMS_MAX || names.iter().collect::<BTreeSet<_>>().len() < names.len() {
            return Err(vec![Error::setting("transforms", format!("list at most {TRANSFORMS_MAX}, and each once"))]);
        }
        for name in &names {
            match Transform::new(config, &prefix(name), direction) {
                Ok(transform) => all.push(((*name).to_owned(), transform)),
                Err(found) => errors.extend(found),
            }
        }
        for key in config.keys().filter(|key| key.starts_with("transforms.")) {
            if !names.iter().any(|name| key.starts_with(&prefix(name))) {
                errors.push(Error::setting(key, "`transforms` does not list this transform"));
            }
        }
        if errors.is_empty() { Ok(Self(all)) } else { Err(errors) }
    }

    /// Returns `None` if a transform is set to drop such records. A source has no `partition`.
    pub(crate) fn apply(
        &mut self,
        mut record: Record,
        partition: Option<i32>,
        budget: &mut Budget,
    ) -> Result<Option<Record>, String> {
        for (name, transform) in &mut self.0 {
            if !transform
                .apply(&mut record, partition, budget)
                .map_err(|why| format!("the transform `{name}` failed: {why}"))?
            {
                return Ok(None);
            }
        }
        Ok(Some(record))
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
enum Transform {
    Extract(Part, String),
    Change(Part, Fields),
    ValueToKey(Fields),
    Route(Regex, String),
    NewState(Deletes),
}

#[derive(Debug)]
enum Deletes {
    Tombstone,
    Drop,
    /// Marks a row as present, and as deleted.
    Rewrite([Fields; 2]),
}

impl Transform {
    fn new(config: &Config, prefix: &str, direction: Direction) -> Result<Self, Vec<Error>> {
        let type_key = format!("{prefix}type");
        let written = config.get(&type_key).map_or("", String::as_str);
        let (name, part) = match written.split_once('$') {
            Some((name, "Key")) => (name, Some(Part::Key)),
            Some((name, "Value")) => (name, Some(Part::Value)),
            _ => (written, None),
        };
        let Some(kind) = KINDS.iter().find(|kind| kind.name == name && (kind.has_part || part.is_none())) else {
            let names = KINDS.iter().map(|kind| kind.name).collect::<Vec<_>>().join(", ");
            return Err(vec![Error::setting(&type_key, format!("it must be one of {names}, and is `{written}`"))]);
        };
        let is_known = |name| name == "type" || kind.settings.iter().any(|setting| setting.name == name);
        let unknown = config.keys().filter(|key| key.strip_prefix(prefix).is_some_and(|name| !is_known(name)));
        let errors: Vec<_> = unknown.map(|key| Error::setting(key, format!("{name} has no such setting"))).collect();
        if !errors.is_empty() {
            return Err(errors);
        }
        let settings = Settings::resolve(kind.settings, prefix, config, &Access::default())?;
        (kind.build)(&settings, part.unwrap_or(Part::Value), direction).map_err(|mut error| {
            if let Error::Fatal { setting: Some(name), .. } = &mut error {
                name.insert_str(0, prefix);
            }
            vec![error]
        })
    }

    fn route(settings: &Settings) -> Result<Self> {
        let regex = RegexBuilder::new(&format!("^(?:{})$", settings.text("regex"))).size_limit(REGEX_BYTES_MAX).build();
        let regex = regex.map_err(|error| Error::setting("regex", error))?;
        if regex.captures_len() - 1 > REGEX_GROUPS_MAX {
            return Err(Error::setting(
                "regex",
                format!("it has over {REGEX_GROUPS_MAX} groups; write some as (?:...)"),
            ));
        }
        if settings.text("replacement").len() > ROUTE_BYTES_MAX {
            return Err(Error::setting("replacement", format!("it is longer than {ROUTE_BYTES_MAX} bytes")));
        }
        // In Java a group's number ends at the first other character; here `$1_old` would name the group `1_old`.
        let numbers = Regex::new(r"\$(\d+)").expect("the constant regular expression is valid");
        Ok(Self::Route(regex, numbers.replace_all(settings.text("replacement"), "$${$1}").into_owned()))
    }

    fn change(part: Part, change: Change) -> Self {
        Self::Change(part, Fields::new(change))
    }

    /// Returns whether the record is kept.
    fn apply(&mut self, record: &mut Record, partition: Option<i32>, budget: &mut Budget) -> Result<bool, String> {
        let origin = fields::Origin::of(record, partition);
        match self {
            Self::Extract(part, name) => fields::extract(part.of(record), name)?,
            Self::Change(part, fields) => fields.apply(part.of(record), &origin, budget)?,
            Self::ValueToKey(_) if record.value.value.is_null() => {}
            Self::ValueToKey(fields) => {
                record.key = record.value.clone();
                fields.apply(&mut record.key, &origin, budget)?;
            }
            Self::Route(regex, replacement) => {
                record.topic = regex.replace(&record.topic, &*replacement).into();
                if record.topic.len() > ROUTE_BYTES_MAX {
                    return Err(format!("the new name is longer than {ROUTE_BYTES_MAX} bytes"));
                }
                budget.charge_text(&record.topic)?;
            }
            Self::NewState(deletes) if record.value.value.is_null() => {
                return Ok(matches!(deletes, Deletes::Tombstone));
            }
            Self::NewState(deletes) => {
                let is_delete = match record.value.value.field("op").and_then(|op| op.as_str()) {
                    Some("c" | "r" | "u") => false,
                    Some("d") => true,
                    _ => return Err("the value is no change of a row: its `op` must be c, r, u or d".to_owned()),
                };
                match deletes {
                    Deletes::Tombstone if is_delete => record.value = Data::NULL,
                    Deletes::Drop if is_delete => return Ok(false),
                    Deletes::Tombstone | Deletes::Drop => fields::extract(&mut record.value, "after")?,
                    Deletes::Rewrite(marks) => {
                        fields::extract(&mut record.value, if is_delete { "before" } else { "after" })?;
                        marks[usize::from(is_delete)].apply(&mut record.value, &origin, budget)?;
                    }
                }
            }
        }
        Ok(true)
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
