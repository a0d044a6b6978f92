//! Codecs for Rust types.
//!
//! Invariant: a record is read with the schema that its id names, and a mistake in the codec's own settings is never
//! blamed on a record.

use std::{marker::PhantomData, sync::Arc};

use crate::{
    Budget, Error, Format, Parsed, Reference, Registered, Registry, Result, Schema, cache::Key, schema::split_record,
    typed,
};

/// Avro for a type with serde's derives.
///
/// With a [schema](Codec::schema), the writer's schema is resolved to it: defaults, aliases and promotions apply.
/// Without one, the type takes the writer's fields by name.
///
/// | Avro | Rust |
/// |---|---|
/// | record, array, map | a struct, `Vec`, a map with `String` keys |
/// | enum | an enum with the same names, or `String` |
/// | union with null | `Option` |
/// | other union | an enum with a variant for each type, named like it |
/// | bytes, fixed | `Vec<u8>` |
/// | decimal | `String`, or a type that serializes as text |
/// | dates and times | `i32` or `i64`, in the schema's unit |
#[cfg(feature = "avro")]
pub type Avro<T> = Codec<T, encodings::Avro>;

/// JSON for a type with serde's derives. What it writes is checked against the schema.
#[cfg(feature = "json")]
pub type JsonSchema<T> = Codec<T, encodings::Json>;

/// Protobuf for a type of prost 0.14. It needs the [schema](Codec::schema) that the type was made from.
#[cfg(feature = "protobuf")]
pub type Protobuf<T> = Codec<T, encodings::Protobuf>;

/// Reads and writes a `T` in the wire format of a registry. Name it as [`Avro`], [`JsonSchema`] or [`Protobuf`].
///
/// With the feature `schemas` of `kauri-streams`, it is also a codec of topics and stores.
#[derive(Debug)]
pub struct Codec<T, E> {
    settings: Settings,
    types: PhantomData<fn() -> (T, E)>,
}

#[derive(Clone, Debug)]
struct Settings {
    registry: Registry,
    schema: Option<Arc<Schema>>,
    subject: Option<String>,
    message: Option<String>,
    registers: bool,
}

impl<T, E> Clone for Codec<T, E> {
    fn clone(&self) -> Self {
        Self { settings: self.settings.clone(), types: PhantomData }
    }
}

impl<T, E: Encoding<T>> Codec<T, E> {
    /// A codec without a schema of its own. It writes with the version that is the subject's newest at its first write.
    pub fn new(registry: &Registry) -> Self {
        let settings =
            Settings { registry: registry.clone(), schema: None, subject: None, message: None, registers: true };
        Self { settings, types: PhantomData }
    }

    /// Sets the text of the schema of `T`. The first write to a subject registers it.
    #[must_use]
    pub fn schema(mut self, text: &str) -> Self {
        self.own_schema().text = text.to_owned();
        self
    }

    /// Adds a [`Reference`] to the schema.
    #[must_use]
    pub fn reference(mut self, name: &str, subject: &str, version: i32) -> Self {
        self.own_schema().references.push(Reference { name: name.to_owned(), subject: subject.to_owned(), version });
        self
    }

    /// Writes under this subject. Default: `<topic>-key` or `<topic>-value`.
    #[must_use]
    pub fn subject(mut self, subject: &str) -> Self {
        self.settings.subject = Some(subject.to_owned());
        self
    }

    /// Names the message of Protobuf, with or without its package. Default: the first one of the schema.
    #[must_use]
    pub fn message(mut self, name: &str) -> Self {
        self.settings.message = Some(name.to_owned());
        self
    }

    /// Never registers: a write fails unless the subject has the schema already.
    #[must_use]
    pub fn without_registering(mut self) -> Self {
        self.settings.registers = false;
        self
    }

    /// The bytes of a value in this topic.
    ///
    /// # Errors
    /// [`Error::Record`] if the item does not fit the schema, and those of the [`Registry`].
    pub async fn encode(&self, topic: &str, item: &T) -> Result<Vec<u8>> {
        let (writer, mut out) = (self.settings.registry.get(&self.writer(topic, false)).await?, Vec::new());
        self.write(&writer, item, &mut out).map(|()| out)
    }

    /// As [`Codec::encode`], for a key. The bytes include the schema's id, so another schema moves the key to another
    /// partition.
    pub async fn encode_key(&self, topic: &str, item: &T) -> Result<Vec<u8>> {
        let (writer, mut out) = (self.settings.registry.get(&self.writer(topic, true)).await?, Vec::new());
        self.write(&writer, item, &mut out).map(|()| out)
    }

    /// Reads a key or a value.
    ///
    /// # Errors
    /// [`Error::Record`] if the bytes are malformed or are no `T`, and those of the [`Registry`].
    pub async fn decode(&self, bytes: &[u8]) -> Result<T> {
        let ((id, payload), registry) = (split_record(bytes)?, &self.settings.registry);
        let own = if let Some(own) = self.reader() { Some(registry.get(&own).await?) } else { None };
        self.read(&*registry.by_id(id).await?, own.as_deref(), payload)
    }

    /// As [`Codec::encode`], for code that cannot wait: a [retriable](Error::is_retriable) error asks for a later call.
    pub fn try_encode(&self, topic: &str, is_key: bool, item: &T, out: &mut Vec<u8>) -> Result<()> {
        self.write(&*self.settings.registry.get_now(&self.writer(topic, is_key))?, item, out)
    }

    /// As [`Codec::decode`], for code that cannot wait: a [retriable](Error::is_retriable) error asks for a later call.
    pub fn try_decode(&self, bytes: &[u8]) -> Result<T> {
        let ((id, payload), registry) = (split_record(bytes)?, &self.settings.registry);
        let own = self.reader().map(|own| registry.get_now(&own)).transpose()?;
        self.read(&*registry.get_now(&Key::Id(id))?, own.as_deref(), payload)
    }

    fn own_schema(&mut self) -> &mut Schema {
        Arc::make_mut(self.settings.schema.get_or_insert_with(|| Schema::new(E::FORMAT, "").into()))
    }

    fn reader(&self) -> Option<Key> {
        self.settings.schema.clone().map(Key::Own)
    }

    fn writer(&self, topic: &str, is_key: bool) -> Key {
        let Settings { schema, subject, registers, .. } = &self.settings;
        let subject = subject.clone().unwrap_or_else(|| [topic, if is_key { "-key" } else { "-value" }].concat());
        match schema.clone() {
            None => Key::Latest(subject),
            Some(schema) if *registers => Key::Registered(subject, schema),
            Some(schema) => Key::LookedUp(subject, schema),
        }
    }

    fn write(&self, writer: &Registered, item: &T, out: &mut Vec<u8>) -> Result<()> {
        if writer.schema.format != E::FORMAT {
            return Err(Error::Invalid(format!(
                "the subject has {}, and the codec {}",
                writer.schema.format,
                E::FORMAT
            )));
        }
        E::write(writer, self.settings.message.as_deref(), item, out)
    }

    fn read(&self, writer: &Registered, own: Option<&Registered>, payload: &[u8]) -> Result<T> {
        if writer.schema.format != E::FORMAT {
            return Err(writer.misfit(format_args!("it is not {}", E::FORMAT)));
        }
        E::read(writer, own, self.settings.message.as_deref(), payload)
    }
}

/// How a format holds a `T`. The schemas that it gets have that format.
#[doc(hidden)]
pub trait Encoding<T>: 'static {
    const FORMAT: Format;

    fn write(writer: &Registered, message: Option<&str>, item: &T, out: &mut Vec<u8>) -> Result<()>;

    fn read(writer: &Registered, own: Option<&Registered>, message: Option<&str>, payload: &[u8]) -> Result<T>;
}

#[doc(hidden)]
#[allow(irrefutable_let_patterns, reason = "each format is a feature")]
pub mod encodings {
    use serde::{Serialize, de::DeserializeOwned};

    use super::*;
    #[cfg(feature = "protobuf")]
    use crate::protobuf;

    const CHECKED: &str = "the codec has checked the format";

    #[derive(Debug)]
    pub struct Avro;
    #[derive(Debug)]
    pub struct Json;
    #[derive(Debug)]
    pub struct Protobuf;

    #[cfg(feature = "avro")]
    impl<T: Serialize + DeserializeOwned> Encoding<T> for Avro {
        const FORMAT: Format = Format::Avro;

        fn write(writer: &Registered, _: Option<&str>, item: &T, out: &mut Vec<u8>) -> Result<()> {
            writer.encode(&typed::to_value(item, Format::Avro).map_err(Error::Record)?, None, out)
        }

        fn read(writer: &Registered, own: Option<&Registered>, _: Option<&str>, payload: &[u8]) -> Result<T> {
            let (Parsed::Avro(written), Parsed::Avro(own)) = (&writer.parsed, &own.unwrap_or(writer).parsed) else {
                unreachable!("{CHECKED}")
            };
            let value = own.read(written, payload, &mut Budget::default()).map_err(|why| writer.misfit(why))?;
            T::deserialize(typed::FromValue(&value)).map_err(|why| writer.misfit(why))
        }
    }

    #[cfg(feature = "json")]
    impl<T: Serialize + DeserializeOwned> Encoding<T> for Json {
        const FORMAT: Format = Format::Json;

        fn write(writer: &Registered, _: Option<&str>, item: &T, out: &mut Vec<u8>) -> Result<()> {
            writer.encode(&typed::to_value(item, Format::Json).map_err(Error::Record)?, None, out)
        }

        fn read(writer: &Registered, _: Option<&Registered>, _: Option<&str>, payload: &[u8]) -> Result<T> {
            serde_json::from_slice(payload).map_err(|why| writer.misfit(why))
        }
    }

    #[cfg(feature = "protobuf")]
    impl<T: prost_reflect::prost::Message + Default> Encoding<T> for Protobuf {
        const FORMAT: Format = Format::Protobuf;

        fn write(writer: &Registered, message: Option<&str>, item: &T, out: &mut Vec<u8>) -> Result<()> {
            let Parsed::Protobuf(file) = &writer.parsed else { unreachable!("{CHECKED}") };
            let (message, bytes) = (protobuf::find(file, message)?, item.encode_to_vec());
            protobuf::check_fields(&message, &bytes).map_err(|why| writer.misfit(why))?;
            writer.begin_record(out);
            protobuf::write_indexes(&message, out);
            out.extend(bytes);
            Ok(())
        }

        fn read(writer: &Registered, own: Option<&Registered>, message: Option<&str>, payload: &[u8]) -> Result<T> {
            let own = own.ok_or_else(|| {
                Error::Invalid("to read Protobuf, give the codec its .proto file with `schema`".to_owned())
            })?;
            let (Parsed::Protobuf(file), Parsed::Protobuf(known)) = (&writer.parsed, &own.parsed) else {
                unreachable!("{CHECKED}")
            };
            let (found, bytes) =
                protobuf::open(file, payload, &mut Budget::default()).map_err(|why| writer.misfit(why))?;
            // Any message would decode, with wrong values.
            let wanted = protobuf::find(known, message)?;
            if wanted.full_name() != found.full_name() {
                return Err(writer.misfit(format_args!(
                    "it is a {}, and no {}",
                    found.full_name(),
                    wanted.full_name()
                )));
            }
            let item = T::decode(bytes).map_err(|why| writer.misfit(why))?;
            let kept = protobuf::check_kept(&found, &wanted, bytes, &item.encode_to_vec());
            kept.map(|()| item).map_err(|why| writer.misfit(why))
        }
    }
}
