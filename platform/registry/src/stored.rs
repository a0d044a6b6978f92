//! A schema as the topic has it, and what makes two of them equal.
//!
//! Equality is computed, and not stored. So it also holds for what 0.1.0 wrote, which compared texts.
//!
//! Invariant: a schema's text, metadata and GUID never change.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, OnceLock},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use kauri_schema::{Canonical, Format, Parsed, SCHEMA_BYTES_MAX, Schema, Value, protobuf};
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};
use sha2::{Digest, Sha256};

use crate::{
    references::{parse, used},
    state::State,
};

/// About the memory of a reference, without its texts.
const REFERENCE_BYTES: usize = 100;
const METADATA_BYTES_MAX: usize = 128 << 10;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Stored {
    #[serde(flatten)]
    schema: Schema,
    /// Hashes of its spelling, by [`Equality`].
    digests: [Arc<str>; 2],
    /// A registry of 0.1.0 ignores this member and the next.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    metadata: Option<Metadata>,
    /// The one that another registry gave it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    imported_guid: Option<Guid>,
    /// `None` if it does not parse.
    #[serde(skip)]
    meaning: OnceLock<Option<Meaning>>,
}

/// Hashes of the [`Canonical`] forms, by [`Equality`].
type Meaning = [[u8; 32]; 2];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Equality {
    Exact = 0,
    /// With `normalize=true`.
    Normalized = 1,
}

/// Tags and properties for people and tools, as compact JSON with sorted members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Metadata(String);

/// Names a schema in a record's header, instead of its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Guid([u8; 16]);

impl Stored {
    /// JSON loses its white space, and a descriptor becomes text. A schema that does not parse stays as it is.
    pub(crate) fn new(state: &State, mut schema: Schema, metadata: Option<Metadata>) -> Self {
        let spellings = match schema.format {
            Format::Protobuf => respell_protobuf(state, &mut schema),
            Format::Avro | Format::Json => respell_json(&mut schema),
        };
        let digests = spellings.unwrap_or_else(|| [schema.text.clone(), schema.text.clone()]).map(|text| {
            let all = json!([schema.format, BTreeSet::from_iter(&schema.references), text]);
            BASE64_STANDARD.encode(Sha256::digest(all.to_string())).into()
        });
        Self { schema, digests, metadata, imported_guid: None, meaning: OnceLock::new() }
    }

    pub(crate) fn with_guid(self, imported_guid: Option<Guid>) -> Self {
        Self { imported_guid, ..self }
    }

    /// Takes the metadata of an earlier version, unless it has its own.
    pub(crate) fn inheriting(self, earlier: Option<&Self>) -> Self {
        let metadata = self.metadata.or_else(|| earlier?.metadata.clone());
        Self { metadata, ..self }
    }

    pub(crate) fn schema(&self) -> &Schema {
        &self.schema
    }

    pub(crate) fn metadata(&self) -> Option<&Metadata> {
        self.metadata.as_ref()
    }

    /// It follows from the content, so it outlasts a restore, and the schemas of 0.1.0 have one too.
    pub(crate) fn guid(&self) -> Guid {
        self.imported_guid.unwrap_or_else(|| {
            let metadata = self.metadata.as_ref().map_or("", |metadata| &metadata.0);
            let hash =
                Sha256::new().chain_update(&*self.digests[Equality::Exact as usize]).chain_update(metadata).finalize();
            Guid(*hash.first_chunk().expect("SHA-256 has 32 bytes"))
        })
    }

    /// About its memory, without the metadata.
    pub(crate) fn schema_bytes(&self) -> usize {
        let references = self.schema.references.iter().map(|it| REFERENCE_BYTES + it.name.len() + it.subject.len());
        self.schema.text.len() + references.sum::<usize>()
    }

    pub(crate) fn metadata_bytes(&self) -> usize {
        self.metadata.as_ref().map_or(0, |metadata| metadata.0.len())
    }

    /// Whether the texts are equal, as 0.1.0 compared them.
    pub(crate) fn is_spelled_as(&self, other: &Self, equality: Equality) -> bool {
        self.digests[equality as usize] == other.digests[equality as usize]
    }

    /// Whether both parse to the same thing. Their metadata does not count.
    pub(crate) fn equals(&self, other: &Self, state: &State, equality: Equality) -> bool {
        let hash_of = |stored: &Self| stored.meaning(state).map(|hashes| hashes[equality as usize]);
        self.is_spelled_as(other, equality)
            || self.schema.format == other.schema.format
                && hash_of(self).is_some_and(|hash| hash_of(other) == Some(hash))
    }

    /// Parses the schema when it is first called.
    pub(crate) fn meaning(&self, state: &State) -> Option<Meaning> {
        if let Some(known) = self.meaning.get() {
            return *known;
        }
        // An import may yet bring a missing reference, so that failure is not kept.
        let used = used(state, &self.schema.references).ok()?;
        *self.meaning.get_or_init(|| {
            let Canonical { exact, normalized } = Canonical::new(&self.schema, &used).ok()?;
            Some([exact, normalized].map(|text| Sha256::digest(text).into()))
        })
    }
}

/// Returns the spellings by [`Equality`].
fn respell_protobuf(state: &State, schema: &mut Schema) -> Option<[String; 2]> {
    let Ok(Parsed::Protobuf(file)) = parse(state, schema) else { return None };
    if protobuf::has_unresolved_options(&schema.text, &used(state, &schema.references).ok()?) {
        return None;
    }
    let printed = protobuf::print(&file);
    if protobuf::descriptor_bytes(&schema.text).is_some() {
        schema.text.clone_from(&printed);
    }
    Some([printed.clone(), printed])
}

/// Returns the spellings by [`Equality`].
fn respell_json(schema: &mut Schema) -> Option<[String; 2]> {
    if schema.text.len() > SCHEMA_BYTES_MAX {
        return None;
    }
    let mut value = Value::from_json(schema.text.as_bytes()).ok()?;
    schema.text = serde_json::to_string(&value).expect("the value was JSON");
    sort_keys(&mut value);
    Some([schema.text.clone(), serde_json::to_string(&value).expect("the value was JSON")])
}

fn sort_keys(value: &mut Value) {
    if let Value::Struct(members) = value {
        members.sort_by(|one, other| one.0.cmp(&other.0));
        members.iter_mut().for_each(|(_, member)| sort_keys(member));
    } else if let Value::Array(items) = value {
        items.iter_mut().for_each(sort_keys);
    }
}

impl Metadata {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        #[derive(Serialize, Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Members {
            #[serde(skip_serializing_if = "Option::is_none")]
            properties: Option<BTreeMap<String, String>>,
            #[serde(skip_serializing_if = "Option::is_none")]
            sensitive: Option<BTreeSet<String>>,
            #[serde(skip_serializing_if = "Option::is_none")]
            tags: Option<BTreeMap<String, BTreeSet<String>>>,
        }
        if text.len() > METADATA_BYTES_MAX {
            return Err(format!("the metadata has more than {METADATA_BYTES_MAX} bytes"));
        }
        let mut members: Members =
            serde_json::from_str(text).map_err(|error| format!("the metadata is malformed: {error}"))?;
        members.properties.take_if(|it| it.is_empty());
        members.sensitive.take_if(|it| it.is_empty());
        members.tags.take_if(|it| it.is_empty());
        Ok(Self(serde_json::to_string(&members).expect("the members were JSON")))
    }

    pub(crate) fn to_json(&self) -> Json {
        serde_json::from_str(&self.0).unwrap_or_default()
    }

    pub(crate) fn has_properties(&self, wanted: &[(&str, &str)]) -> bool {
        let json = self.to_json();
        wanted.iter().all(|(key, value)| json["properties"][key] == *value)
    }
}

impl Guid {
    /// Takes the usual form of a UUID.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let guid = Self(u128::from_str_radix(&text.replace('-', ""), 16).ok()?.to_be_bytes());
        guid.to_string().eq_ignore_ascii_case(text).then_some(guid)
    }
}

impl fmt::Display for Guid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = format!("{:032x}", u128::from_be_bytes(self.0));
        write!(f, "{}-{}-{}-{}-{}", &digits[..8], &digits[8..12], &digits[12..16], &digits[16..20], &digits[20..])
    }
}
