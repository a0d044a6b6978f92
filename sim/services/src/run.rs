//! The topics at the end of a run, as a check sees them.
//!
//! Invariant: the records come from a `read_committed` read, which covers every record acknowledged before it began.

use std::collections::BTreeMap;

use kauri_client::Record;

/// The maximum number of wrong values that a failure message lists.
const SHOWN_MAX: usize = 5;

/// The committed records of all topics. A topic that does not exist has none.
#[derive(Debug, Default)]
pub struct Run {
    pub(crate) topics: BTreeMap<String, Vec<Record>>,
}

impl Run {
    /// A topic's records, sorted by partition and offset.
    pub fn records(&self, topic: &str) -> &[Record] {
        self.topics.get(topic).map_or(&[], Vec::as_slice)
    }

    /// The values of [`Run::records`] as text.
    pub fn values(&self, topic: &str) -> Vec<String> {
        self.records(topic).iter().map(|record| text(record.bytes())).collect()
    }

    /// The last value of each key, as text. A null value deletes its key, and records without a key are left out.
    pub fn table(&self, topic: &str) -> BTreeMap<String, String> {
        let mut table = BTreeMap::new();
        for record in self.records(topic) {
            let Some(key) = record.key.as_deref().map(text) else { continue };
            match &record.value {
                Some(value) => table.insert(key, text(value)),
                None => table.remove(&key),
            };
        }
        table
    }

    /// Asserts that the topic holds exactly these values, in any order. The message names missing and repeated ones.
    #[track_caller]
    pub fn assert_exactly_once(&self, topic: &str, expected: impl IntoIterator<Item: AsRef<[u8]>>) {
        let mut counts: BTreeMap<Vec<u8>, (usize, usize)> = BTreeMap::new();
        for record in self.records(topic) {
            counts.entry(record.bytes().to_vec()).or_default().0 += 1;
        }
        for value in expected {
            counts.entry(value.as_ref().to_vec()).or_default().1 += 1;
        }
        counts.retain(|_, (found, expected)| found != expected);
        let shown: Vec<String> = counts
            .iter()
            .take(SHOWN_MAX)
            .map(|(value, (found, expected))| format!("{:?}: found {found}, expected {expected}", text(value)))
            .collect();
        assert!(counts.is_empty(), "wrong values in {topic}: {}\n{}", counts.len(), shown.join("\n"));
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
