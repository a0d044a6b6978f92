//! The GET requests.
//!
//! Invariant: a list is complete, or is the part that the caller has asked for.

use std::collections::BTreeSet;

use base64::{Engine, prelude::BASE64_STANDARD};
use kauri_schema::{Format, Parsed};
use serde::Serialize;
use serde_json::{Value as Json, json};

use super::{DEFAULT_CONTEXT, Request};
use crate::{
    references::parse,
    refusal::{Code, Result},
    state::{State, Version},
    stored::{Guid, Stored},
};

pub(crate) const LIST_BYTES_MAX: usize = 16 << 20;
/// Java's clients put it before a prefix.
const ALL_CONTEXTS: &str = ":*:";

impl Request {
    pub(super) fn read(&self, state: &State, path: &[&str]) -> Result<String> {
        match *path {
            [] => Ok("{}".to_owned()),
            ["contexts"] => self.list(["."]),
            ["v1", "metadata", "id"] => {
                let clusters =
                    json!({"kafka-cluster": state.cluster_id(), "schema-registry-cluster": "schema-registry"});
                Ok(json!({"id": "", "scope": {"path": [], "clusters": clusters}}).to_string())
            }
            ["v1", "metadata", "version"] => {
                Ok(json!({"version": env!("CARGO_PKG_VERSION"), "commitId": ""}).to_string())
            }
            ["schemas", "types"] => self.list([Format::Json, Format::Protobuf, Format::Avro]),
            ["schemas"] => self.list_schemas(state),
            ["schemas", "ids", id, ref rest @ ..] => self.read_id(state, id, rest),
            ["schemas", "guids", guid, ref rest @ ..] => self.read_guid(state, guid, rest),
            ["subjects"] => {
                let mut subjects = BTreeSet::from_iter(self.shown(state).map(|(subject, _)| subject));
                subjects.retain(|subject| !self.flag("deletedOnly") || state.latest(subject).is_none());
                self.list(subjects)
            }
            ["subjects", subject, "metadata"] => self.read_by_metadata(state, subject),
            ["subjects", subject, "versions"] => self.list(self.versions(state, subject)?.iter().map(|it| it.number)),
            ["subjects", subject, "versions", number, ref rest @ ..] => self.read_version(state, subject, number, rest),
            ["config", ref rest @ ..] => Ok(self.config(state, self.scope(rest)?)?.to_string()),
            ["mode", ref rest @ ..] => Ok(self.mode(state, self.scope(rest)?)?.to_string()),
            _ => Err(self.unknown()),
        }
    }

    fn list_schemas(&self, state: &State) -> Result<String> {
        let newest = |subject| state.versions(subject).iter().rfind(|it| self.shows(it)).map(|it| it.number);
        let wanted =
            self.shown(state).filter(|(subject, it)| !self.flag("latestOnly") || newest(subject) == Some(it.number));
        self.list_with(wanted, |(subject, version)| {
            with_version(stored_json(state.stored_of(version)), subject, version)
        })
    }

    fn read_id(&self, state: &State, id: &str, rest: &[&str]) -> Result<String> {
        let unknown = || Code::NoSchema.because(format!("there is no schema with the id {id}"));
        let id = id.parse().map_err(|_| unknown())?;
        let stored = state.schema(id).ok_or_else(unknown)?;
        let uses = self.shown(state).filter(|(_, version)| version.id == id);
        match rest {
            [] => {
                let mut json = self.schema_json(state, stored)?;
                if self.flag("fetchMaxId") {
                    json["maxId"] = state.highest_id().into();
                }
                Ok(json.to_string())
            }
            ["schema"] => self.text(state, stored),
            ["versions"] => self.list_with(uses, |(subject, it)| json!({"subject": subject, "version": it.number})),
            ["subjects"] => self.list(BTreeSet::from_iter(uses.map(|(subject, _)| subject))),
            _ => Err(self.unknown()),
        }
    }

    fn read_guid(&self, state: &State, guid: &str, rest: &[&str]) -> Result<String> {
        let unknown = || Code::NoSchema.because(format!("there is no schema with the GUID {guid}"));
        let guid = Guid::parse(guid).ok_or_else(unknown)?;
        let stored = state.ids_of(guid).find_map(|id| state.schema(id)).ok_or_else(unknown)?;
        match rest {
            [] => Ok(self.schema_json(state, stored)?.to_string()),
            ["ids"] => self.list_with(state.ids_of(guid), |id| json!({"context": ".", "id": id})),
            _ => Err(self.unknown()),
        }
    }

    fn read_version(&self, state: &State, subject: &str, number: &str, rest: &[&str]) -> Result<String> {
        let version = self.version(state, subject, number)?;
        match rest {
            [] => Ok(self.version_json(state, subject, version)?.to_string()),
            ["schema"] => self.text(state, state.stored_of(version)),
            ["referencedby"] => {
                let users = state.users(subject, Some(version.number)).filter(|(_, it)| !it.is_deleted);
                self.list(BTreeSet::from_iter(users.map(|(_, it)| it.id)))
            }
            _ => Err(self.unknown()),
        }
    }

    /// The newest version that has all properties of the query, for the clients' `use.latest.with.metadata`.
    fn read_by_metadata(&self, state: &State, subject: &str) -> Result<String> {
        let wanted = Vec::from_iter(self.parameters("key").zip(self.parameters("value")));
        let has_all =
            |version: &&Version| state.stored_of(version).metadata().is_some_and(|it| it.has_properties(&wanted));
        let found = self.versions(state, subject)?.into_iter().rfind(has_all);
        let found =
            found.ok_or_else(|| Code::NoSchema.because(format!("no version of {subject} has this metadata")))?;
        Ok(self.version_json(state, subject, found)?.to_string())
    }

    /// The versions of all subjects that the query selects.
    fn shown<'a>(&'a self, state: &'a State) -> impl Iterator<Item = (&'a str, &'a Version)> {
        let prefix = self.parameter("subjectPrefix").unwrap_or_default();
        let prefix = prefix.trim_start_matches(ALL_CONTEXTS).trim_start_matches(DEFAULT_CONTEXT);
        state.all_versions().filter(move |(subject, version)| subject.starts_with(prefix) && self.shows(version))
    }

    pub(super) fn version_json(&self, state: &State, subject: &str, version: &Version) -> Result<Json> {
        Ok(with_version(self.schema_json(state, state.stored_of(version))?, subject, version))
    }

    pub(super) fn schema_json(&self, state: &State, stored: &Stored) -> Result<Json> {
        let mut json = stored_json(stored);
        json["schema"] = self.text(state, stored)?.into();
        Ok(json)
    }

    /// The schema in the `format` of the query. As in Confluent's registry, a format is for one type of schema.
    fn text(&self, state: &State, stored: &Stored) -> Result<String> {
        let schema = stored.schema();
        let unsupported = |format| Err(Code::NotPermitted.because(format!("format={format} is not supported")));
        match (schema.format, self.parameter("format")) {
            (Format::Protobuf, Some("serialized")) => match parse(state, schema)? {
                Parsed::Protobuf(file) => Ok(BASE64_STANDARD.encode(file.encode_to_vec())),
                Parsed::Avro(_) | Parsed::Json(_) => unreachable!("a schema is parsed in its own format"),
            },
            (Format::Protobuf, Some(format @ "ignore_extensions")) => unsupported(format),
            (Format::Avro, Some(format @ "resolved")) if !schema.references.is_empty() => unsupported(format),
            _ => Ok(schema.text.clone()),
        }
    }

    fn list<T: Serialize>(&self, items: impl IntoIterator<Item = T>) -> Result<String> {
        self.list_with(items.into_iter(), |item| json!(item))
    }

    fn list_with<T>(&self, items: impl Iterator<Item = T>, json: impl Fn(T) -> Json) -> Result<String> {
        let number = |name| self.parameter(name).and_then(|number| number.parse().ok());
        let limit = number("limit").filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let mut text = String::from("[");
        for (index, item) in items.skip(number("offset").unwrap_or(0)).take(limit).enumerate() {
            if index > 0 {
                text.push(',');
            }
            text += &json(item).to_string();
            if text.len() >= LIST_BYTES_MAX {
                return Err(Code::NotPermitted.because("the list is too long; read it in parts, with offset and limit"));
            }
        }
        Ok(text + "]")
    }
}

fn stored_json(stored: &Stored) -> Json {
    let mut json = json!(stored.schema());
    // Older clients expect no type for Avro.
    if let Some(members) = json.as_object_mut().filter(|_| stored.schema().format == Format::Avro) {
        members.remove("schemaType");
    }
    if let Some(metadata) = stored.metadata() {
        json["metadata"] = metadata.to_json();
    }
    json["guid"] = stored.guid().to_string().into();
    json
}

pub(super) fn with_version(mut json: Json, subject: &str, version: &Version) -> Json {
    json["subject"] = subject.into();
    json["version"] = version.number.into();
    json["id"] = version.id.into();
    json
}
