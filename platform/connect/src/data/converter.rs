//! Converts keys and values to and from the bytes in a topic.
//!
//! Invariant: null is null in every format, so a tombstone stays one.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    Budget, Data, Placement, Schemas, Value,
    envelope::{Envelopes, pack_decimals},
};

#[derive(Debug)]
pub(crate) enum Converter {
    Bytes,
    String,
    Json,
    /// Writes decimals as Java does, in Base64. Only a schema can tell their scale.
    JsonWithPackedDecimals,
    JsonWithSchemas(Envelopes),
    /// It converts only the record that was last prepared.
    Registry(Box<Schemas>),
}

impl Converter {
    /// `format` is a checked value of `key.converter` or `value.converter`.
    pub(crate) fn new(format: &str, has_schemas: bool) -> Self {
        match format {
            "bytes" => Self::Bytes,
            "string" => Self::String,
            _ if has_schemas => Self::JsonWithSchemas(Envelopes::new()),
            "json-base64" => Self::JsonWithPackedDecimals,
            _ => Self::Json,
        }
    }

    pub(crate) fn schemas(&self) -> Option<&Schemas> {
        if let Self::Registry(schemas) = self { Some(schemas) } else { None }
    }

    /// Must precede [`Converter::encode`].
    pub(crate) async fn prepare_write(
        &mut self,
        topic: &Arc<str>,
        data: &Data,
        placement: Placement,
    ) -> crate::Result<()> {
        match self {
            Self::Registry(schemas) if !data.value.is_null() => schemas.prepare_write(topic, data, placement).await,
            _ => Ok(()),
        }
    }

    /// Must precede [`Converter::decode`].
    pub(crate) async fn prepare_read(&mut self, bytes: Option<&Bytes>) -> crate::Result<()> {
        if let (Self::Registry(schemas), Some(bytes)) = (self, bytes) {
            schemas.prepare_read(bytes).await
        } else {
            Ok(())
        }
    }

    /// Whether the data could be written. It registers nothing, and asks the registry only if there is a `topic`.
    pub(crate) async fn try_encode(&mut self, topic: Option<&str>, data: Data) -> Result<(), String> {
        match self {
            Self::Registry(schemas) if !data.value.is_null() => schemas.try_write(topic, &data).await,
            _ => self.encode(data).map(drop),
        }
    }

    /// Gives the decimals in a value the form in which they are written.
    pub(crate) fn pack(&self, data: &mut Data) -> Result<(), String> {
        match (self, &data.schema) {
            (Self::JsonWithPackedDecimals | Self::JsonWithSchemas(_), Some(schema)) => {
                pack_decimals(&mut data.value, schema)
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn encode(&mut self, mut data: Data) -> Result<Option<Bytes>, String> {
        self.pack(&mut data)?;
        let mut out = Vec::new();
        match (self, data.value) {
            (_, Value::Null) => return Ok(None),
            (Self::Bytes | Self::String, Value::Bytes(bytes)) => return Ok(Some(bytes)),
            (Self::Bytes | Self::String, Value::String(text)) => return Ok(Some(text.into())),
            (Self::Bytes, _) => return Err("the converter `bytes` takes only bytes and strings; use `json`".to_owned()),
            (Self::String | Self::Json | Self::JsonWithPackedDecimals, value) => {
                // Most records then need one allocation.
                out.reserve(512);
                value.write_json(&mut out);
            }
            (Self::JsonWithSchemas(envelopes), value) => envelopes.write(&Data { value, ..data }, &mut out),
            (Self::Registry(schemas), value) => {
                out.reserve(256);
                schemas.write(&value, &mut out)?;
            }
        }
        Ok(Some(out.into()))
    }

    pub(crate) fn decode(&mut self, bytes: Option<&Bytes>, budget: &mut Budget) -> Result<Data, String> {
        let Some(bytes) = bytes else { return Ok(Data::NULL) };
        let decoded = match self {
            Self::Bytes => Ok(Value::Bytes(bytes.clone()).into()),
            Self::String => {
                let text = str::from_utf8(bytes).map_err(|error| format!("it is not UTF-8: {error}"))?;
                budget.charge_text(text).map(|()| text.into())
            }
            Self::Json | Self::JsonWithPackedDecimals => Value::parse(bytes, budget).map(Data::from).map_err(|error| {
                let advice = kauri_schema::schema_id(bytes)
                    .map_or("", |_| "; it may have a schema in a registry, which `avro` reads");
                format!("it is not JSON: {error}{advice}")
            }),
            Self::JsonWithSchemas(envelopes) => envelopes.read(bytes, budget),
            Self::Registry(schemas) => schemas.read(bytes, budget),
        };
        // The budget's own error comes first, because a record that is too large is not malformed.
        budget.charge(0).and(decoded)
    }
}
