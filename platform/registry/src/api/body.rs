//! The body of a request.
//!
//! Invariant: a member that would change what clients do has its effect, or the request is refused.

use kauri_schema::{Reference, Schema};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value as Json, value::RawValue};

use crate::{
    compatibility::Level,
    refusal::{Code, Result},
    registration::Choice,
    state::Mode,
    stored::{Guid, Metadata},
};

/// A longer value is not parsed to see whether it is empty.
const EMPTY_BYTES_MAX: usize = 1000;

/// The members of all bodies. Clients send null for those that they do not set.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Body {
    schema: Option<String>,
    schema_type: Option<String>,
    references: Option<Vec<Reference>>,
    metadata: Option<Box<RawValue>>,
    id: Option<i32>,
    version: Option<i32>,
    guid: Option<String>,
    compatibility: Option<String>,
    compatibility_level: Option<String>,
    normalize: Option<bool>,
    mode: Option<String>,
    // The rest is not supported.
    rule_set: Option<Box<RawValue>>,
    schema_tags_to_add: Option<Box<RawValue>>,
    schema_tags_to_remove: Option<Box<RawValue>>,
    alias: Option<Box<RawValue>>,
    validate_fields: Option<Box<RawValue>>,
    compatibility_group: Option<Box<RawValue>>,
    default_metadata: Option<Box<RawValue>>,
    override_metadata: Option<Box<RawValue>>,
    default_rule_set: Option<Box<RawValue>>,
    override_rule_set: Option<Box<RawValue>>,
}

impl Body {
    pub(super) fn parse(bytes: &[u8]) -> Result<Self> {
        let malformed = |error| Code::Malformed.because(format!("the body is malformed: {error}"));
        let body: Self = serde_json::from_slice(bytes).map_err(malformed)?;
        let unsupported = [
            ("ruleSet", &body.rule_set),
            ("schemaTagsToAdd", &body.schema_tags_to_add),
            ("schemaTagsToRemove", &body.schema_tags_to_remove),
            ("alias", &body.alias),
            ("validateFields", &body.validate_fields),
            ("compatibilityGroup", &body.compatibility_group),
            ("defaultMetadata", &body.default_metadata),
            ("overrideMetadata", &body.override_metadata),
            ("defaultRuleSet", &body.default_rule_set),
            ("overrideRuleSet", &body.override_rule_set),
        ];
        let given = unsupported.into_iter().filter(|(_, value)| value.as_deref().is_some_and(is_set));
        let names = Vec::from_iter(given.map(|(name, _)| name)).join(", ");
        if names.is_empty() { Ok(body) } else { Err(Code::InvalidSchema.because(format!("not supported: {names}"))) }
    }

    pub(super) fn schema(&self) -> Result<Option<Schema>> {
        let format = self.schema_type.as_deref().filter(|it| !it.is_empty()).unwrap_or("AVRO");
        let format = word(format, Code::InvalidSchema)?;
        let text = self.schema.clone().filter(|text| !text.is_empty());
        Ok(text.map(|text| Schema { format, text, references: self.references.clone().unwrap_or_default() }))
    }

    pub(super) fn metadata(&self) -> Result<Option<Metadata>> {
        let given = self.metadata.as_deref().filter(|it| is_set(it));
        given.map(|it| Metadata::parse(it.get()).map_err(|why| Code::InvalidSchema.because(why))).transpose()
    }

    /// Clients send 0, -1 or an empty text for what they leave to the registry.
    pub(super) fn choice(&self) -> Choice {
        Choice {
            id: self.id.filter(|id| *id > 0),
            version: self.version.filter(|version| *version > 0),
            guid: self.guid.as_deref().and_then(Guid::parse),
        }
    }

    pub(super) fn mode(&self) -> Result<Mode> {
        word(self.mode.as_deref().unwrap_or_default(), Code::InvalidMode)
    }

    /// A configuration that has only `normalize` needs no level.
    pub(super) fn level(&self) -> Result<Option<Level>> {
        match self.compatibility.as_deref().or(self.compatibility_level.as_deref()) {
            None if self.normalize.is_some() => Ok(None),
            level => word(level.unwrap_or_default(), Code::InvalidLevel).map(Some),
        }
    }

    pub(super) fn normalize(&self) -> Option<bool> {
        self.normalize
    }
}

fn word<T: DeserializeOwned>(text: &str, code: Code) -> Result<T> {
    serde_json::from_value(text.to_uppercase().into()).map_err(|error| code.because(error))
}

fn is_set(value: &RawValue) -> bool {
    value.get().len() > EMPTY_BYTES_MAX || !serde_json::from_str(value.get()).is_ok_and(|json| is_empty(&json))
}

fn is_empty(json: &Json) -> bool {
    match json {
        Json::Null | Json::Bool(false) => true,
        Json::Bool(true) | Json::Number(_) => false,
        Json::String(text) => text.is_empty(),
        Json::Array(items) => items.is_empty(),
        // A property with an empty value is still a property.
        Json::Object(members) => members.values().all(|member| !member.is_string() && is_empty(member)),
    }
}
