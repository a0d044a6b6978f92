//! The storage of an instance without a state directory.

use std::{collections::BTreeMap, ops::Bound, sync::RwLock};

use kauri_client::Bytes;

use super::{Entry, Storage, Write};
use crate::BoxError;

const UNPOISONED: &str = "nothing panics while the map is locked";

#[derive(Default)]
pub(crate) struct Memory(RwLock<BTreeMap<Vec<u8>, Bytes>>);

impl Storage for Memory {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, BoxError> {
        Ok(self.0.read().expect(UNPOISONED).get(key).cloned())
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Entry>, BoxError> {
        let map = self.0.read().expect(UNPOISONED);
        let entries = map.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to)));
        Ok(entries.take(limit).map(|(key, value)| (key.clone(), value.clone())).collect())
    }

    fn commit(&self, writes: Vec<Write>) -> Result<(), BoxError> {
        let mut map = self.0.write().expect(UNPOISONED);
        for (key, value) in writes {
            match value {
                Some(value) => map.insert(key, value),
                None => map.remove(&key),
            };
        }
        Ok(())
    }
}
