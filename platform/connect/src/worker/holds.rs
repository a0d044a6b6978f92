//! The records for which tables of a source are [held](crate::Source::hold). They outlast the restarts of its task.
//!
//! Releasing a table takes the source back in its log, which delays the other tables. So the task first tries the
//! table's record again, and releases the table only when that succeeds.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
};

use crate::Record;

/// By the topic before transforms.
#[derive(Debug, Default)]
pub(super) struct Holds(Mutex<BTreeMap<String, Hold>>);

#[derive(Debug)]
enum Hold {
    /// A record of the table has failed before. Sending consumes a record, so those of this table are copied first.
    Watched,
    Failed(Record),
}

impl Holds {
    pub(super) fn is_watched(&self, topic: &str) -> bool {
        self.lock().contains_key(topic)
    }

    /// Also forgets the table's record.
    pub(super) fn watch(&self, topic: &str) {
        self.lock().insert(topic.to_owned(), Hold::Watched);
    }

    pub(super) fn keep(&self, record: Record) {
        self.lock().insert(record.topic.to_string(), Hold::Failed(record));
    }

    /// `None` if an earlier task has held the table.
    pub(super) fn record(&self, topic: &str) -> Option<Record> {
        match self.lock().get(topic)? {
            Hold::Watched => None,
            Hold::Failed(record) => Some(record.clone()),
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Hold>> {
        self.0.lock().expect("no thread panics while it holds this lock")
    }
}
