//! The operator that holds records back, and sends them in the order of their timestamps.
//!
//! A record waits under `RECORDS, timestamp, number, key`, and its headers under `HEADERS, number`. Invariant: each is
//! sent once, and all but stragglers have the same delay.

use std::{sync::Arc, time::Duration};

use kauri_client::Bytes;

use super::{key_text, time_at};
use crate::{
    BoxError, Codec, Headers, Record, Store, Stream,
    codec::{append_part, take_part},
    record::milliseconds,
    store::{Encoded, Typed},
    task::{State, TimerName},
    topology::{Fate, SORT_LABEL, StoreKind, TimerSpec, Timing},
};

const RECORDS: &[u8] = &[0];
const HEADERS: &[u8] = &[1];
const NUMBER_START: usize = 9;
const KEY_START: usize = 17;

impl<K: 'static, V: 'static, P: 'static> Stream<K, V, P> {
    /// Sends the records in the order of their timestamps. Each waits in `store` for all that earlier windows and joins
    /// hold back, and then for `grace`. A lookup after it sees the table as of the record's timestamp.
    ///
    /// A record that is out of order by more than the grace is sent at once, and counted in
    /// [`Metrics::stragglers`](crate::Metrics::stragglers). As with a window, only later input lets the last records go.
    pub fn sort_by_time<KC: Codec<Item = K>, VC: Codec<Item = V>>(self, store: Store<KC, VC>, grace: Duration) -> Self {
        let mut sorted: Self = self.child(SORT_LABEL, None);
        sorted.is_null = self.is_null;
        let node = sorted.node;
        let name = store.name();
        let entries = self.topology.entries(store);
        let mut builder = sorted.topology.builder();
        builder.require(store.expiry.is_none(), format_args!("the store {name} of a sort takes no expire_after"));
        builder.set_timing(node, Timing::Sorted);
        builder.add_delay(node, milliseconds(grace) + 1);
        let format = format!("{SORT_LABEL} of {} to {}", KC::format(), VC::format());
        let id = builder.add_store(node, name, StoreKind::Internal, format);
        builder.graph.stores[id.0].check = Some(entries.check_decoding(waiting_record));
        builder.graph.stores[id.0].fields = VC::fields();
        let delay = builder.delay(node);
        let store = Typed { id, entries: Arc::clone(&entries) };
        let next = Arc::clone(&sorted.edge);
        let fire = Box::new(move |state: &mut State, entry: &[u8], value: &[u8], fate: Fate| {
            let headers_key = [HEADERS, &entry[NUMBER_START..KEY_START]].concat();
            let headers = state.store(id).get(&headers_key)?.unwrap_or_default();
            if !headers.is_empty() {
                state.store(id).put(headers_key, None);
            }
            if fate == Fate::Skipped {
                return Ok(());
            }
            let headers = decode_headers(&headers).map_err(|error| entries.unreadable(error))?;
            let key = entries.decode_key(&entry[KEY_START..])?;
            let (value, timestamp) = entries.decode_value(value)?;
            next.send(state, Record { key, value, timestamp, headers })
        });
        let describe = |entry: &[u8]| {
            let key = key_text(entry.get(KEY_START..));
            let at = time_at(entry, 1);
            TimerName { text: format!("the sorted record of {key} at {at}"), key: KEY_START..entry.len() }
        };
        builder.add_timer(node, TimerSpec { store: id, tag: RECORDS, delay, rank: 0, describe, fire });
        drop(builder);
        self.feed(&sorted, move |state, record, next| {
            // What is loaded first must not wait for its timestamp.
            if state.time() < 0 {
                return next.send(state, record);
            }
            if record.timestamp + delay <= state.time() {
                state.note_straggler();
                return next.send(state, record);
            }
            let number = state.store(id).number()? + 1;
            state.store(id).set_number(number);
            let number = number.to_be_bytes();
            let key = store.encode_key(&record.key)?;
            if !record.headers.is_empty() {
                store.put_encoded(state, [HEADERS, &number].concat(), encode_headers(&record.headers))?;
            }
            let entry = [RECORDS, &record.timestamp.to_be_bytes(), &number, &key].concat();
            store.put(state, entry, &record.value, record.timestamp)
        });
        sorted
    }
}

fn waiting_record<'a>(entry: &'a [u8], value: &'a [u8]) -> Option<Encoded<'a>> {
    let key = entry.get(KEY_START..).filter(|_| entry.starts_with(RECORDS))?;
    Some(Encoded { key, value })
}

fn encode_headers(headers: &Headers) -> Bytes {
    let mut bytes = Vec::new();
    for (name, value) in headers {
        append_part(&mut bytes, Some(name.as_bytes()));
        append_part(&mut bytes, value.as_deref());
    }
    bytes.into()
}

fn decode_headers(mut bytes: &[u8]) -> Result<Headers, BoxError> {
    let mut headers = Headers::new();
    while !bytes.is_empty() {
        let name = str::from_utf8(take_part(&mut bytes)?.unwrap_or_default())?.to_owned();
        headers.push((name, take_part(&mut bytes)?.map(Bytes::copy_from_slice)));
    }
    Ok(headers)
}
