//! The codecs of `kauri-schema`.
//!
//! Invariant: only a fault of the record itself makes it malformed. Otherwise the task waits, or the application stops.

use kauri_schema::Encoding;

use super::{Codec, Subject};
use crate::{BoxError, Error};

impl<T: 'static, E: Encoding<T>> Codec for kauri_schema::Codec<T, E> {
    type Item = T;

    const HAS_SCHEMA_ID: bool = true;

    fn encode(&self, subject: Subject<'_>, item: &T, bytes: &mut Vec<u8>) -> Result<(), BoxError> {
        self.try_encode(subject.topic, subject.is_key, item, bytes).map_err(classify)
    }

    fn decode(&self, _: Subject<'_>, bytes: &[u8]) -> Result<T, BoxError> {
        self.try_decode(bytes).map_err(classify)
    }

    fn format() -> String {
        format!("registered {}", E::FORMAT)
    }
}

fn classify(error: kauri_schema::Error) -> BoxError {
    match error {
        kauri_schema::Error::Record(reason) => reason.into(),
        error if error.is_retriable() => Error::Retry(error.to_string()).into(),
        error => Error::Config(error.to_string()).into(),
    }
}
