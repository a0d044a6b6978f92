//! The form by which a registry finds equal schemas.
//!
//! Clients and other registries parse a schema and print it again, so its spelling changes on the way. The form has
//! what was parsed, with the contents of the references that the schema uses. It is never stored, so it may change.
//!
//! Invariant: schemas with the same form give the same bytes the same meaning.

mod avro;
mod json;
mod text;

#[cfg(feature = "protobuf")]
pub(crate) use self::text::number;
use crate::{
    Format, Reference, Schema,
    schema::{by_name, check_size, guarded},
};

/// Two schemas of one format are equal if these texts are.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Canonical {
    pub exact: String,
    /// For a request with `normalize`. It is equal wherever `exact` is.
    pub normalized: String,
}

impl Canonical {
    /// `used` is as for [`Parsed::new`](crate::Parsed::new). Avro and JSON Schema need only be JSON within the limits.
    pub fn new(schema: &Schema, used: &[(&Reference, &str)]) -> Result<Self, String> {
        let used = by_name(schema.format, used)?;
        check_size(schema, &used)?;
        let both = |exact: String| Self { normalized: exact.clone(), exact };
        guarded(|| match schema.format {
            Format::Avro => avro::form(&schema.text, &used).map(both),
            Format::Json => json::form(&schema.text, &used).map(both),
            #[cfg(feature = "protobuf")]
            Format::Protobuf => crate::protobuf::canonical(&schema.text, &used),
            #[cfg(not(feature = "protobuf"))]
            Format::Protobuf => Err("kauri-schema was built without its feature for Protobuf".to_owned()),
        })
    }
}
