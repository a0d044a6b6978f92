//! The typed keys and values of a store, and ranges of its keys.
//!
//! A stored value is a big-endian timestamp followed by the codec's bytes. A null value has no bytes, and the
//! complement of its timestamp.

use std::{
    ops::{Bound, RangeBounds},
    sync::Arc,
};

use kauri_client::Bytes;

use crate::{
    BoxError, Codec, Error, Record, Result, Store,
    codec::{Coder, split_i64},
    record::Raw,
    task::State,
    topology::StoreId,
};

/// The limit of an encoded key. It leaves room for prefixes below the 65,535 bytes that a storage allows.
pub(crate) const KEY_BYTES_MAX: usize = 60_000;

/// The keys from `from` to before `to`. The default is all keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyRange {
    pub(crate) from: Vec<u8>,
    pub(crate) to: Option<Vec<u8>>,
}

impl KeyRange {
    pub(crate) fn between(from: impl Into<Vec<u8>>, to: impl Into<Vec<u8>>) -> Self {
        Self { from: from.into(), to: Some(to.into()) }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.to.as_ref().is_some_and(|to| *to <= self.from)
    }

    /// The least key that is greater than `key`.
    pub(crate) fn after(key: &[u8]) -> Vec<u8> {
        [key, &[0]].concat()
    }

    /// The least key that is greater than all keys with this prefix.
    pub(crate) fn end_of_prefix(prefix: &[u8]) -> Vec<u8> {
        let last = prefix.iter().rposition(|byte| *byte < u8::MAX).expect("a key prefix has a tag byte below 0xff");
        [&prefix[..last], &[prefix[last] + 1]].concat()
    }
}

/// Encodes and decodes the entries of one store.
pub(crate) struct Entries<K: 'static, V: 'static> {
    pub(crate) store: Store<K, V>,
    pub(crate) key: Coder<K>,
    pub(crate) value: Coder<V>,
}

impl<K: Codec, V: Codec> Entries<K, V> {
    pub(crate) fn new(store: Store<K, V>, changelog: &str) -> Arc<Self> {
        let (key, value) = (Coder::new(store.codecs.0, changelog, true), Coder::new(store.codecs.1, changelog, false));
        Arc::new(Self { store, key, value })
    }

    pub(crate) fn name(&self) -> &'static str {
        self.store.name()
    }

    pub(crate) fn encode_key(&self, key: &K::Item) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.key.append(key, &mut bytes).map_err(|error| self.unwritable(error))?;
        self.check_length("a key", bytes.len(), KEY_BYTES_MAX).map(|()| bytes)
    }

    pub(crate) fn encode_range(&self, keys: impl RangeBounds<K::Item>) -> Result<KeyRange> {
        let encode = |bound| match bound {
            Bound::Included(key) | Bound::Excluded(key) => self.encode_key(key).map(Some),
            Bound::Unbounded => Ok(None),
        };
        let (from, to) = (encode(keys.start_bound())?, encode(keys.end_bound())?);
        if from != to && !K::keeps_order([from.as_deref(), to.as_deref()], false) {
            return Err(Error::Config(format!(
                "store {} cannot read this range, because the bytes of {} have another order than its keys; filter \
                 `range(..)` instead, or for signed integers give two bounds of the same sign",
                self.name(),
                K::format()
            )));
        }
        let after = |key: Vec<u8>, is_after| if is_after { KeyRange::after(&key) } else { key };
        Ok(KeyRange {
            from: after(from.unwrap_or_default(), matches!(keys.start_bound(), Bound::Excluded(_))),
            to: to.map(|to| after(to, matches!(keys.end_bound(), Bound::Included(_)))),
        })
    }

    pub(crate) fn encode_value(&self, value: &V::Item, timestamp: i64) -> Result<Bytes> {
        let is_null = V::is_null(value);
        let mut bytes = Vec::with_capacity(16);
        bytes.extend(if is_null { !timestamp } else { timestamp }.to_be_bytes());
        if !is_null {
            self.value.append(value, &mut bytes).map_err(|error| self.unwritable(error))?;
        }
        Ok(bytes.into_boxed_slice().into())
    }

    pub(crate) fn decode_key(&self, bytes: &[u8]) -> Result<K::Item> {
        self.key.decode(Some(bytes)).map_err(|error| self.unreadable(error))
    }

    /// The value and its timestamp.
    pub(crate) fn decode_value(&self, bytes: &[u8]) -> Result<(V::Item, i64)> {
        let decoded = split_value(bytes).and_then(|(value, timestamp)| Ok((self.value.decode(value)?, timestamp)));
        decoded.map_err(|error| self.unreadable(error))
    }

    pub(crate) fn decode_entry(&self, key: &[u8], value: &[u8]) -> Result<(K::Item, V::Item)> {
        Ok((self.decode_key(key)?, self.decode_value(value)?.0))
    }

    /// A new value or a deletion, as the changelog has it.
    pub(crate) fn encode_write(&self, record: Record<K::Item, Option<V::Item>>) -> Result<Raw> {
        let key = self.encode_key(&record.key)?.into();
        let value = record.value.as_ref().map(|value| self.encode_value(value, record.timestamp)).transpose()?;
        Ok(record.map(|_, _| (Some(key), value)))
    }

    pub(crate) fn decode_write(&self, raw: &Raw) -> Result<Record<K::Item, Option<V::Item>>> {
        let value = raw.value.as_ref().map(|bytes| self.decode_value(bytes)).transpose()?;
        Ok(raw.derive(self.decode_key(raw.key.as_deref().unwrap_or_default())?, value.map(|(value, _)| value)))
    }

    pub(crate) fn unreadable(&self, error: impl Into<BoxError>) -> Error {
        Error::of_codec(error.into(), format_args!("store {} has an entry that does not fit its types", self.name()))
    }

    pub(crate) fn check_length(&self, what: &str, length: usize, limit: usize) -> Result<()> {
        let problem = || self.unwritable(format!("{what} has {length} bytes, and the limit is {limit}").into());
        if length <= limit { Ok(()) } else { Err(problem()) }
    }

    fn unwritable(&self, error: BoxError) -> Error {
        Error::of_codec(error, format_args!("an entry of store {} cannot be encoded", self.name()))
    }
}

/// The codec's bytes or null, and the timestamp.
pub(crate) fn split_value(bytes: &[u8]) -> Result<(Option<&[u8]>, i64), BoxError> {
    let (stamp, rest) = split_i64(bytes)?;
    Ok(((stamp >= 0).then_some(rest), stamp.max(!stamp)))
}

/// A store as its operator uses it.
pub(crate) struct Typed<K: 'static, V: 'static> {
    pub(crate) id: StoreId,
    pub(crate) entries: Arc<Entries<K, V>>,
}

impl<K: Codec, V: Codec> Typed<K, V> {
    /// The value of an encoded key, and its timestamp.
    pub(crate) fn get(&self, state: &mut State, key: &[u8]) -> Result<Option<(V::Item, i64)>> {
        state.store(self.id).get(key)?.map(|bytes| self.decode_value(&bytes)).transpose()
    }

    pub(crate) fn put(&self, state: &mut State, key: Vec<u8>, value: &V::Item, timestamp: i64) -> Result<()> {
        self.put_encoded(state, key, self.encode_value(value, timestamp)?)
    }

    pub(crate) fn put_encoded(&self, state: &mut State, key: Vec<u8>, value: Bytes) -> Result<()> {
        self.check_length("it", key.len() + value.len(), self.store.entry_bytes_max)?;
        state.store(self.id).put(key, Some(value));
        Ok(())
    }

    pub(crate) fn delete(&self, state: &mut State, key: Vec<u8>) {
        state.store(self.id).put(key, None);
    }
}

impl<K, V> std::ops::Deref for Typed<K, V> {
    type Target = Entries<K, V>;

    fn deref(&self) -> &Entries<K, V> {
        &self.entries
    }
}

impl<K, V> Clone for Typed<K, V> {
    fn clone(&self) -> Self {
        Self { id: self.id, entries: Arc::clone(&self.entries) }
    }
}
