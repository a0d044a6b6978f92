//! The requests of Confluent's API.
//!
//! Invariant: a request is decided from one state, without I/O, and makes at most one change.

use std::collections::{BTreeMap, BTreeSet};

use base64::{Engine, prelude::BASE64_STANDARD};
use kauri_schema::{Format, Parsed, Reference, Schema};
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value as Json, json, value::RawValue};

use crate::{
    refusal::{Code, Refusal, Result},
    registration::{Candidate, NAME_BYTES_MAX, parse},
    state::{Change, Mode, Settings, State, Version},
};

pub(crate) const LIST_BYTES_MAX: usize = 16 << 20;

/// The body of the response, which holds once the change is applied.
pub(crate) type Outcome = (String, Option<Change>);

pub(crate) struct Request {
    method: String,
    path: Vec<String>,
    query: BTreeMap<String, String>,
    body: Body,
}

/// The members of all bodies. Clients send null for those that they do not set.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Body {
    schema: Option<String>,
    schema_type: Option<String>,
    references: Option<Vec<Reference>>,
    id: Option<i32>,
    version: Option<i32>,
    compatibility: Option<String>,
    compatibility_level: Option<String>,
    normalize: Option<bool>,
    mode: Option<String>,
    // These would change what clients do, and are refused unless they are empty.
    metadata: Option<Box<RawValue>>,
    rule_set: Option<Box<RawValue>>,
    alias: Option<Box<RawValue>>,
    compatibility_group: Option<Box<RawValue>>,
    default_metadata: Option<Box<RawValue>>,
    override_metadata: Option<Box<RawValue>>,
    default_rule_set: Option<Box<RawValue>>,
    override_rule_set: Option<Box<RawValue>>,
}

impl Request {
    pub(crate) fn parse(method: &str, target: &str, body: &[u8]) -> Result<Self> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let segment = |text| {
            let name = percent_decode_str(text).decode_utf8().ok();
            let name = name
                .filter(|name| name.len() <= NAME_BYTES_MAX && !name.is_empty() && !name.contains(char::is_control));
            name.map(Into::into).ok_or_else(|| {
                Code::InvalidSubject
                    .because(format!("a subject has 1 to {NAME_BYTES_MAX} bytes of UTF-8, and no control character"))
            })
        };
        let body: Body = match method {
            "POST" | "PUT" => serde_json::from_slice(body)
                .map_err(|error| Code::Malformed.because(format!("the body is malformed: {error}")))?,
            _ => Body::default(),
        };
        let lacking = [
            &body.metadata,
            &body.rule_set,
            &body.alias,
            &body.compatibility_group,
            &body.default_metadata,
            &body.override_metadata,
            &body.default_rule_set,
            &body.override_rule_set,
        ];
        if !lacking
            .into_iter()
            .flatten()
            .all(|it| it.get().len() < 1000 && serde_json::from_str(it.get()).is_ok_and(|it| is_empty(&it)))
        {
            return Err(Code::InvalidSchema
                .because("metadata, rules, aliases and compatibility groups are not supported; leave them out"));
        }
        Ok(Self {
            method: method.to_owned(),
            path: path.trim_matches('/').split_terminator('/').map(segment).collect::<Result<_>>()?,
            query: serde_urlencoded::from_str(query).map_err(|error| Code::Malformed.because(error))?,
            body,
        })
    }

    /// Whether an older state gives the same response, if it has one: an id never changes its schema.
    pub(crate) fn is_timeless(&self) -> bool {
        matches!(
            self.segments()[..],
            [] | ["schemas", "types"] | ["schemas", "ids", _] | ["schemas", "ids", _, "schema"]
        )
    }

    /// Whether deciding it may parse schemas or go through all of them.
    pub(crate) fn is_costly(&self) -> bool {
        !self.is_timeless() || self.query.contains_key("format")
    }

    pub(crate) fn decide(&self, state: &State) -> Result<Outcome> {
        let (json, change) = match (&*self.method, &self.segments()[..]) {
            ("GET" | "HEAD", path) => return Ok((self.read(state, path)?, None)),
            ("POST", ["subjects", subject, "versions"]) => {
                let given = |number: Option<i32>| number.filter(|number| *number > 0);
                let (id, change) =
                    self.candidate(state, subject)?.register(given(self.body.id), given(self.body.version))?;
                (json!({"id": id}), change)
            }
            ("POST", ["subjects", subject]) => {
                self.versions(state, subject)?;
                let found = self.candidate(state, subject)?.version(self.flag("deleted"));
                let found =
                    found.ok_or_else(|| Code::NoSchema.because(format!("{subject} does not have this schema")))?;
                (self.describe(state, subject, found)?, None)
            }
            ("POST", ["compatibility", "subjects", subject, "versions", rest @ ..]) if rest.len() < 2 => {
                let only = match rest.first().map(|number| self.version(state, subject, number)) {
                    Some(Err(Refusal { code: Code::NoSubject, .. })) if rest == ["latest"] => None,
                    found => found.transpose()?,
                };
                let conflicts = self.candidate(state, subject)?.conflicts(only)?;
                let mut json = json!({"is_compatible": conflicts.is_empty()});
                if self.flag("verbose") {
                    json["messages"] = json!(conflicts);
                }
                (json, None)
            }
            ("DELETE", ["subjects", subject]) => self.delete(state, subject, None)?,
            ("DELETE", ["subjects", subject, "versions", number]) => self.delete(state, subject, Some(number))?,
            ("PUT" | "DELETE", [kind @ ("config" | "mode"), rest @ ..]) if rest.len() < 2 => {
                self.configure(state, kind, &rest.concat())?
            }
            _ => return Err(self.unknown()),
        };
        if change.as_ref().is_some_and(|change| !state.has_room_for(change)) {
            return Err(Code::NotPermitted.because("the registry is full; delete subjects permanently"));
        }
        Ok((json.to_string(), change))
    }

    fn read(&self, state: &State, path: &[&str]) -> Result<String> {
        let by_id = |id: &str| {
            let found = id.parse().ok().and_then(|id| Some((id, &state.schema(id)?.schema)));
            found.ok_or_else(|| Code::NoSchema.because(format!("there is no schema with the id {id}")))
        };
        // Java's clients ask for all contexts.
        let prefix = self.query.get("subjectPrefix").map_or("", |prefix| prefix.trim_start_matches(":*:"));
        let shown = || state.all_versions().filter(|(subject, it)| subject.starts_with(prefix) && self.shows(it));
        match *path {
            [] => Ok("{}".to_owned()),
            ["schemas", "types"] => self.list([Format::Json, Format::Protobuf, Format::Avro]),
            ["schemas"] => {
                let is_wanted = |(subject, it): &(&str, &Version)| {
                    !self.flag("latestOnly")
                        || state
                            .versions(subject)
                            .iter()
                            .rfind(|it| self.shows(it))
                            .is_some_and(|last| last.number == it.number)
                };
                self.list_with(shown().filter(is_wanted), |(subject, it)| {
                    with_version(schema_json(state.schema_of(it)), subject, it)
                })
            }
            ["schemas", "ids", id] => Ok(schema_json(&self.formatted(state, by_id(id)?.1)?).to_string()),
            ["schemas", "ids", id, "schema"] => Ok(self.formatted(state, by_id(id)?.1)?.text),
            ["schemas", "ids", id, what @ ("versions" | "subjects")] => {
                let id = by_id(id)?.0;
                let uses = shown().filter(|(_, it)| it.id == id);
                match what {
                    "versions" => {
                        self.list_with(uses, |(subject, it)| json!({"subject": subject, "version": it.number}))
                    }
                    _ => self.list(BTreeSet::from_iter(uses.map(|(subject, _)| subject))),
                }
            }
            ["subjects"] => {
                let is_wanted = |subject: &&str| {
                    !self.flag("deletedOnly") || state.versions(subject).iter().all(|it| it.is_deleted)
                };
                self.list(BTreeSet::from_iter(shown().map(|(subject, _)| subject)).into_iter().filter(is_wanted))
            }
            ["subjects", subject, "versions"] => self.list(self.versions(state, subject)?.iter().map(|it| it.number)),
            ["subjects", subject, "versions", number, ref rest @ ..] => {
                match (self.version(state, subject, number)?, rest) {
                    (version, []) => Ok(self.describe(state, subject, version)?.to_string()),
                    (version, ["schema"]) => Ok(self.formatted(state, state.schema_of(version))?.text),
                    (version, ["referencedby"]) => {
                        let users = users(state, subject, Some(version.number)).filter(|(_, it)| !it.is_deleted);
                        self.list(BTreeSet::from_iter(users.map(|(_, it)| it.id)))
                    }
                    _ => Err(self.unknown()),
                }
            }
            [kind @ ("config" | "mode"), ref rest @ ..] if rest.len() < 2 => {
                Ok(self.setting(state, kind, &rest.concat())?.to_string())
            }
            _ => Err(self.unknown()),
        }
    }

    fn delete(&self, state: &State, subject: &str, number: Option<&str>) -> Result<(Json, Option<Change>)> {
        let permanent = self.flag("permanent");
        let mut all = Vec::from_iter(state.versions(subject));
        if matches!(number, Some("latest" | "-1")) && !permanent {
            all.retain(|it| !it.is_deleted);
        }
        if all.is_empty() {
            return Err(no_subject(subject));
        }
        let version = number.map(|number| find(&all, subject, number)).transpose()?.map(|it| it.number);
        all.retain(|it| version.is_none_or(|number| number == it.number));
        let (what, deleted, not_deleted) = match version {
            Some(number) => {
                (format!("version {number} of {subject}"), Code::VersionSoftDeleted, Code::VersionNotSoftDeleted)
            }
            None => (subject.to_owned(), Code::SubjectSoftDeleted, Code::SubjectNotSoftDeleted),
        };
        check_writable(state, subject)?;
        match (permanent, all.iter().all(|it| it.is_deleted)) {
            (true, false) => return Err(not_deleted.because(format!("{what} must be soft-deleted first"))),
            (false, true) => {
                return Err(deleted.because(format!("{what} is soft-deleted; set permanent=true to remove it")));
            }
            _ => {}
        }
        // Records of a soft-deleted schema stay readable, so it keeps what it refers to.
        let stays =
            |(user, it): &(&str, &Version)| (permanent || !it.is_deleted) && (version.is_some() || *user != subject);
        if let Some((user, it)) = users(state, subject, version).find(stays) {
            return Err(Code::Referenced
                .because(format!("version {} of {user} refers to {what}; delete that first", it.number)));
        }
        let numbers = Vec::from_iter(all.iter().filter(|it| it.is_deleted == permanent).map(|it| it.number));
        Ok((
            version.map_or(json!(numbers), Json::from),
            Some(Change::Delete { subject: subject.into(), version, permanent }),
        ))
    }

    fn setting(&self, state: &State, kind: &str, subject: &str) -> Result<Json> {
        let (own, inherits) = (state.settings(subject), subject.is_empty() || self.flag("defaultToGlobal"));
        let level = state.in_force(subject, |it| it.level);
        match kind {
            "mode" if inherits || own.mode.is_some() => Ok(json!({"mode": state.in_force(subject, |it| it.mode)})),
            "mode" => Err(Code::NoMode.because(format!("{subject} has no mode of its own"))),
            _ if own.normalize.is_some() => Ok(json!({"compatibilityLevel": level, "normalize": own.normalize})),
            _ if inherits || own.level.is_some() => Ok(json!({"compatibilityLevel": level})),
            _ => Err(Code::NoConfig.because(format!("{subject} has no compatibility level of its own"))),
        }
    }

    fn configure(&self, state: &State, kind: &str, subject: &str) -> Result<(Json, Option<Change>)> {
        let (old, body) = (state.settings(subject), &self.body);
        if kind == "config" {
            check_writable(state, subject)?;
        }
        let removed = || self.setting(state, kind, subject).map_err(|it| Code::NoSubject.because(it.message));
        let (json, settings) = match (&*self.method, kind) {
            ("DELETE", "mode") => (removed()?, Settings { mode: None, ..old }),
            ("DELETE", _) => (removed()?, Settings { mode: old.mode, ..Settings::default() }),
            (_, "mode") => {
                let mode = word(body.mode.as_deref().unwrap_or_default(), Code::InvalidMode)?;
                let has_schemas =
                    state.all_versions().any(|(name, it)| (subject.is_empty() || name == subject) && !it.is_deleted);
                if mode == Mode::Import && old.mode != Some(mode) && has_schemas && !self.flag("force") {
                    return Err(
                        Code::NotPermitted.because("there are schemas already; set force=true to import beside them")
                    );
                }
                (json!({"mode": mode}), Settings { mode: Some(mode), ..old })
            }
            _ => {
                let level = body
                    .compatibility
                    .as_deref()
                    .or(body.compatibility_level.as_deref())
                    .or(body.normalize.is_none().then_some(""));
                let level = level.map(|level| word(level, Code::InvalidLevel)).transpose()?;
                let given =
                    [level.map(|it| ("compatibility", json!(it))), body.normalize.map(|it| ("normalize", json!(it)))];
                (
                    given.into_iter().flatten().collect(),
                    Settings { level: level.or(old.level), normalize: body.normalize.or(old.normalize), ..old },
                )
            }
        };
        Ok((json, Some(Change::Configure { subject: subject.into(), settings })))
    }

    fn candidate<'a>(&self, state: &'a State, subject: &'a str) -> Result<Candidate<'a>> {
        let Body { schema, schema_type, references, .. } = &self.body;
        let format = word(schema_type.as_deref().filter(|it| !it.is_empty()).unwrap_or("AVRO"), Code::InvalidSchema)?;
        let text = schema
            .clone()
            .filter(|text| !text.is_empty())
            .ok_or(Code::InvalidSchema.because("the body has no schema"))?;
        Candidate::new(
            state,
            subject,
            Schema { format, text, references: references.clone().unwrap_or_default() },
            self.flag("normalize"),
        )
    }

    fn versions<'a>(&self, state: &'a State, subject: &str) -> Result<Vec<&'a Version>> {
        let shown = Vec::from_iter(state.versions(subject).iter().filter(|it| self.shows(it)));
        if shown.is_empty() { Err(no_subject(subject)) } else { Ok(shown) }
    }

    fn version<'a>(&self, state: &'a State, subject: &str, number: &str) -> Result<&'a Version> {
        find(&self.versions(state, subject)?, subject, number)
    }

    fn describe(&self, state: &State, subject: &str, version: &Version) -> Result<Json> {
        Ok(with_version(schema_json(&self.formatted(state, state.schema_of(version))?), subject, version))
    }

    fn formatted(&self, state: &State, schema: &Schema) -> Result<Schema> {
        let mut schema = schema.clone();
        if schema.format == Format::Protobuf
            && self.query.get("format").is_some_and(|format| format == "serialized")
            && let Parsed::Protobuf(file) = parse(state, &schema)?
        {
            schema.text = BASE64_STANDARD.encode(file.encode_to_vec());
        }
        Ok(schema)
    }

    fn list<T: Serialize>(&self, items: impl IntoIterator<Item = T>) -> Result<String> {
        self.list_with(items.into_iter(), |item| json!(item))
    }

    fn list_with<T>(&self, items: impl Iterator<Item = T>, json: impl Fn(T) -> Json) -> Result<String> {
        let number = |name| self.query.get(name).and_then(|number| number.parse().ok());
        let mut text = String::from("[");
        for item in
            items.skip(number("offset").unwrap_or(0)).take(number("limit").filter(|it| *it > 0).unwrap_or(usize::MAX))
        {
            text.extend([if text.len() > 1 { "," } else { "" }, &json(item).to_string()]);
            if text.len() >= LIST_BYTES_MAX {
                return Err(Code::NotPermitted.because("the list is too long; read it in parts, with offset and limit"));
            }
        }
        Ok(text + "]")
    }

    fn shows(&self, version: &Version) -> bool {
        if self.flag("deletedOnly") { version.is_deleted } else { !version.is_deleted || self.flag("deleted") }
    }

    fn flag(&self, name: &str) -> bool {
        self.query.get(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    fn segments(&self) -> Vec<&str> {
        self.path.iter().map(String::as_str).collect()
    }

    fn unknown(&self) -> Refusal {
        Code::NoPath.because(format!("this registry has no {} /{}", self.method, self.path.join("/")))
    }
}

fn find<'a>(versions: &[&'a Version], subject: &str, number: &str) -> Result<&'a Version> {
    let found = match (number, number.parse()) {
        ("latest" | "-1", _) => versions.last(),
        (_, Ok(number @ 1..)) => versions.iter().find(|it| it.number == number),
        _ => {
            return Err(
                Code::InvalidVersion.because(format!("{number} is no version; use a number from 1 on, or latest"))
            );
        }
    };
    found.copied().ok_or_else(|| Code::NoVersion.because(format!("{subject} has no version {number}")))
}

/// The versions whose schemas refer to this one, or to any of the subject.
fn users<'a>(state: &'a State, subject: &'a str, number: Option<i32>) -> impl Iterator<Item = (&'a str, &'a Version)> {
    let is_named = move |it: &Reference| it.subject == subject && number.is_none_or(|number| number == it.version);
    state.all_versions().filter(move |(_, it)| state.schema_of(it).references.iter().any(is_named))
}

fn check_writable(state: &State, subject: &str) -> Result<()> {
    match state.in_force(subject, |it| it.mode) {
        Mode::ReadOnly => Err(Code::NotPermitted.because("the mode is READONLY; change it first, with PUT /mode")),
        Mode::ReadWrite | Mode::Import => Ok(()),
    }
}

fn no_subject(subject: &str) -> Refusal {
    Code::NoSubject.because(format!("there is no subject {subject}"))
}

/// Older clients expect no type for Avro.
fn schema_json(schema: &Schema) -> Json {
    let mut json = json!(schema);
    json.as_object_mut().filter(|_| schema.format == Format::Avro).and_then(|members| members.remove("schemaType"));
    json
}

fn with_version(mut json: Json, subject: &str, version: &Version) -> Json {
    (json["subject"], json["version"], json["id"]) = (subject.into(), version.number.into(), version.id.into());
    json
}

fn word<T: DeserializeOwned>(text: &str, code: Code) -> Result<T> {
    serde_json::from_value(text.to_uppercase().into()).map_err(|error| code.because(error))
}

fn is_empty(json: &Json) -> bool {
    json.as_object()
        .map_or([json!(null), json!([]), json!("")].contains(json), |members| members.values().all(is_empty))
}
