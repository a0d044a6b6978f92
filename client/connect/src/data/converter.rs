//! Converts keys and values to and from the bytes in a topic.
//!
//! Invariant: null is null in every format, so a tombstone stays one.

use bytes::Bytes;

use super::{
    Budget, Data, Value,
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
        let mut json = Vec::new();
        match (self, data.value) {
            (_, Value::Null) => return Ok(None),
            (Self::Bytes | Self::String, Value::Bytes(bytes)) => return Ok(Some(bytes)),
            (Self::Bytes | Self::String, Value::String(text)) => return Ok(Some(text.into())),
            (Self::Bytes, _) => return Err("the converter `bytes` takes only bytes and strings; use `json`".to_owned()),
            (Self::String | Self::Json | Self::JsonWithPackedDecimals, value) => {
                // Most records then need one allocation.
                json.reserve(512);
                value.write_json(&mut json);
            }
            (Self::JsonWithSchemas(envelopes), value) => envelopes.write(&Data { value, ..data }, &mut json),
        }
        Ok(Some(json.into()))
    }

    pub(crate) fn decode(&mut self, bytes: Option<&Bytes>, budget: &mut Budget) -> Result<Data, String> {
        let Some(bytes) = bytes else { return Ok(Data::NULL) };
        let decoded = match self {
            Self::Bytes => Ok(Value::Bytes(bytes.clone()).into()),
            Self::String => {
                let text = str::from_utf8(bytes).map_err(|error| format!("it is not UTF-8: {error}"))?;
                budget.charge_text(text).map(|()| text.into())
            }
            Self::Json | Self::JsonWithPackedDecimals => {
                Value::parse(bytes, budget).map(Data::from).map_err(|error| format!("it is not JSON: {error}"))
            }
            Self::JsonWithSchemas(envelopes) => envelopes.read(bytes, budget),
        };
        // The budget's own error comes first, because a record that is too large is not malformed.
        budget.charge(0).and(decoded)
    }
}
