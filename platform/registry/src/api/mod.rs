//! The requests of Confluent's API.
//!
//! Invariant: a request is decided from one state, without I/O, and makes at most one change.

mod body;
mod deletions;
mod reads;
mod settings;

use percent_encoding::percent_decode_str;
use serde_json::{Value as Json, json};

use self::body::Body;
pub(crate) use self::reads::LIST_BYTES_MAX;
use crate::{
    refusal::{Code, Refusal, Result},
    registration::{Candidate, NAME_BYTES_MAX, Registration},
    state::{Change, GLOBAL, State, Version},
};

/// Clients may name the default context before a subject. It is the only one here.
const DEFAULT_CONTEXT: &str = ":.:";

const PARAMETERS_MAX: usize = 64;

pub(crate) struct Request {
    method: String,
    path: Vec<String>,
    query: Vec<(String, String)>,
    body: Body,
    /// Whether the client ignores unknown JSON fields. Old ones fail if a registration returns more than the id.
    accepts_new_members: bool,
}

pub(crate) struct Outcome {
    /// Of the response. It holds once the change is applied.
    pub(crate) body: String,
    pub(crate) change: Option<Change>,
}

impl Outcome {
    fn new(json: &Json, change: Option<Change>) -> Self {
        Self { body: json.to_string(), change }
    }
}

impl Request {
    pub(crate) fn parse(method: &str, target: &str, body: &[u8]) -> Result<Self> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let query: Vec<_> = serde_urlencoded::from_str(query).map_err(|error| Code::Malformed.because(error))?;
        if query.len() > PARAMETERS_MAX {
            return Err(Code::Malformed.because(format!("the query has more than {PARAMETERS_MAX} parameters")));
        }
        Ok(Self {
            method: method.to_owned(),
            body: if matches!(method, "POST" | "PUT") { Body::parse(body)? } else { Body::default() },
            path: path.trim_matches('/').split_terminator('/').map(parse_segment).collect::<Result<_>>()?,
            query,
            accepts_new_members: false,
        })
    }

    pub(crate) fn accepting_new_members(self, accepts_new_members: bool) -> Self {
        Self { accepts_new_members, ..self }
    }

    /// Whether an older state gives the same response, if it has one: an id never changes its schema.
    pub(crate) fn is_timeless(&self) -> bool {
        match self.segments()[..] {
            [] | ["contexts"] | ["schemas", "types"] | ["v1", "metadata", "version"] => true,
            ["schemas", "ids" | "guids", _] | ["schemas", "ids", _, "schema"] => !self.flag("fetchMaxId"),
            _ => false,
        }
    }

    /// Whether deciding it may parse schemas or go through all of them.
    pub(crate) fn is_costly(&self) -> bool {
        !self.is_timeless() || self.parameter("format").is_some()
    }

    pub(crate) fn decide(&self, state: &State) -> Result<Outcome> {
        let outcome = match (&*self.method, &self.segments()[..]) {
            ("GET" | "HEAD", path) => Outcome { body: self.read(state, path)?, change: None },
            ("POST", ["subjects", subject, "versions"]) => self.register(state, subject)?,
            ("POST", ["subjects", subject]) => self.look_up(state, subject)?,
            ("POST", ["compatibility", "subjects", subject, "versions"]) => self.compare(state, subject, None)?,
            ("POST", ["compatibility", "subjects", subject, "versions", number]) => {
                self.compare(state, subject, Some(number))?
            }
            ("DELETE", ["subjects", subject]) => self.delete(state, subject, None)?,
            ("DELETE", ["subjects", subject, "versions", number]) => self.delete(state, subject, Some(number))?,
            ("PUT", ["config", rest @ ..]) => self.set_config(state, self.scope(rest)?)?,
            ("PUT", ["mode", rest @ ..]) => self.set_mode(state, self.scope(rest)?)?,
            ("DELETE", ["config", rest @ ..]) => self.remove_config(state, self.scope(rest)?)?,
            ("DELETE", ["mode", rest @ ..]) => self.remove_mode(state, self.scope(rest)?)?,
            _ => return Err(self.unknown()),
        };
        if outcome.change.as_ref().is_some_and(|change| !state.has_room_for(change)) {
            return Err(Code::NotPermitted.because("the registry is full; delete subjects permanently"));
        }
        Ok(outcome)
    }

    /// Whether the caller names an id, which may be one that records of any subject have.
    pub(crate) fn chooses_id(&self) -> bool {
        self.body.choice().id.is_some()
    }

    fn register(&self, state: &State, subject: &str) -> Result<Outcome> {
        let Registration { version, stored, change } = self.candidate(state, subject)?.register(self.body.choice())?;
        let json = if self.accepts_new_members {
            reads::with_version(self.schema_json(state, &stored)?, subject, &version)
        } else {
            json!({"id": version.id})
        };
        Ok(Outcome::new(&json, change))
    }

    fn look_up(&self, state: &State, subject: &str) -> Result<Outcome> {
        self.versions(state, subject)?;
        let candidate = self.candidate(state, subject)?;
        let Some(version) = candidate.find(|version| self.flag("deleted") || !version.is_deleted) else {
            // Only now, because an import may have brought a schema that does not parse.
            candidate.parse()?;
            return Err(Code::NoSchema.because(format!("{subject} does not have this schema")));
        };
        Ok(Outcome::new(&self.version_json(state, subject, version)?, None))
    }

    fn compare(&self, state: &State, subject: &str, number: Option<&str>) -> Result<Outcome> {
        let only = match number.map(|number| self.version(state, subject, number)) {
            // Anything may be the first version.
            Some(Err(Refusal { code: Code::NoSubject, .. })) if number == Some("latest") => None,
            found => found.transpose()?,
        };
        let conflicts = self.candidate(state, subject)?.conflicts(only)?;
        let mut json = json!({"is_compatible": conflicts.is_empty()});
        if self.flag("verbose") {
            json["messages"] = json!(conflicts);
        }
        Ok(Outcome::new(&json, None))
    }

    fn candidate<'a>(&self, state: &'a State, subject: &'a str) -> Result<Candidate<'a>> {
        let metadata = self.body.metadata()?;
        let schema = match (self.body.schema()?, state.latest(subject)) {
            (Some(schema), _) => schema,
            // This gives the newest schema other metadata.
            (None, Some(latest)) if metadata.is_some() => state.stored_of(latest).schema().clone(),
            (None, _) => return Err(Code::InvalidSchema.because("the body has no schema")),
        };
        Ok(Candidate::new(state, subject, schema, metadata, self.flag("normalize")))
    }

    /// The subject of a setting, from the rest of its path.
    fn scope<'a>(&self, rest: &[&'a str]) -> Result<&'a str> {
        match rest {
            [] => Ok(GLOBAL),
            [subject] => Ok(subject),
            _ => Err(self.unknown()),
        }
    }

    fn versions<'a>(&self, state: &'a State, subject: &str) -> Result<Vec<&'a Version>> {
        let shown = Vec::from_iter(state.versions(subject).iter().filter(|it| self.shows(it)));
        if shown.is_empty() { Err(no_subject(subject)) } else { Ok(shown) }
    }

    fn version<'a>(&self, state: &'a State, subject: &str, number: &str) -> Result<&'a Version> {
        find(&self.versions(state, subject)?, subject, number)
    }

    fn shows(&self, version: &Version) -> bool {
        if self.flag("deletedOnly") { version.is_deleted } else { !version.is_deleted || self.flag("deleted") }
    }

    fn flag(&self, name: &str) -> bool {
        self.parameter(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    fn parameter<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        self.parameters(name).last()
    }

    fn parameters<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.query.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    fn segments(&self) -> Vec<&str> {
        self.path.iter().map(String::as_str).collect()
    }

    fn unknown(&self) -> Refusal {
        Code::NoPath.because(format!("this registry has no {} /{}", self.method, self.path.join("/")))
    }
}

fn parse_segment(text: &str) -> Result<String> {
    let name = percent_decode_str(text).decode_utf8().unwrap_or_default();
    let name = name.strip_prefix(DEFAULT_CONTEXT).unwrap_or(&name);
    if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
        let reason = format!("a subject has 1 to {NAME_BYTES_MAX} bytes of UTF-8, and no control character");
        return Err(Code::InvalidSubject.because(reason));
    }
    Ok(name.to_owned())
}

fn is_latest(number: &str) -> bool {
    matches!(number, "latest" | "-1")
}

fn find<'a>(versions: &[&'a Version], subject: &str, number: &str) -> Result<&'a Version> {
    let found = match number.parse() {
        _ if is_latest(number) => versions.last(),
        Ok(number @ 1..) => versions.iter().find(|it| it.number == number),
        Ok(_) | Err(_) => {
            let reason = format!("{number} is no version; use a number from 1 on, or latest");
            return Err(Code::InvalidVersion.because(reason));
        }
    };
    found.copied().ok_or_else(|| Code::NoVersion.because(format!("{subject} has no version {number}")))
}

fn no_subject(subject: &str) -> Refusal {
    Code::NoSubject.because(format!("there is no subject {subject}"))
}
