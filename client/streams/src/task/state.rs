//! Everything that the operators of one task read and change.
//!
//! Invariant: a step that fails leaves no trace: no output, no write to a store, no count and no later stream time.

use std::collections::BTreeMap;

use kauri_client::{Bytes, Str};

use crate::{
    Result,
    metrics::Counts,
    record::Raw,
    store::Overlay,
    topology::{SinkId, StoreId, Variable},
};

/// The record that is being processed.
pub(super) struct Source {
    pub(super) topic: Str,
    pub(super) partition: i32,
    pub(super) offset: i64,
    pub(super) record: Raw,
}

pub(crate) struct State {
    pub(super) stores: BTreeMap<StoreId, Overlay>,
    /// The records that the caller of the task has yet to send.
    pub(super) outputs: Vec<(SinkId, Raw)>,
    /// `None` in a timer.
    pub(super) source: Option<Source>,
    /// An operator has left work for another step, so that the transaction can end in between.
    pub(super) is_unfinished: bool,
    pub(crate) counts: Counts,
    variables: Vec<i64>,
    /// The variables before the running step.
    saved: Vec<i64>,
}

impl State {
    pub(super) fn new(stores: BTreeMap<StoreId, Overlay>, variables: usize) -> Self {
        Self {
            stores,
            outputs: Vec::new(),
            source: None,
            // The previous owner may have committed between two such steps.
            is_unfinished: true,
            counts: Counts::default(),
            variables: vec![-1; variables],
            saved: Vec::new(),
        }
    }

    pub(crate) fn store(&mut self, id: StoreId) -> &mut Overlay {
        self.stores.get_mut(&id).expect("a task has the stores of its operators")
    }

    pub(crate) fn get(&self, variable: Variable) -> i64 {
        self.variables[variable.0]
    }

    pub(crate) fn set(&mut self, variable: Variable, value: i64) {
        self.variables[variable.0] = value;
    }

    /// Raises a variable to at least `value`, and returns it.
    pub(crate) fn raise(&mut self, variable: Variable, value: i64) -> i64 {
        self.set(variable, self.get(variable).max(value));
        self.get(variable)
    }

    pub(crate) fn input(&self) -> Option<&Raw> {
        self.source.as_ref().map(|source| &source.record)
    }

    pub(crate) fn send(&mut self, sink: SinkId, record: Raw) {
        self.outputs.push((sink, record));
    }

    /// Asks for another call of all stream time hooks before the next record.
    pub(crate) fn continue_later(&mut self) {
        self.is_unfinished = true;
    }

    pub(crate) fn skip(&mut self, reason: &str) {
        self.counts.skipped += 1;
        let source = self.source.as_ref();
        let (topic, partition, offset) =
            (source.map(|it| &*it.topic), source.map(|it| it.partition), source.map(|it| it.offset));
        tracing::warn!(topic, partition, offset, reason, "a record is skipped");
    }

    /// Sends the input record, with the headers of Kafka Streams' dead letters (KIP-1034).
    pub(crate) fn send_dead_letter(&mut self, sink: SinkId, reason: &str) {
        let mut letter = self.input().cloned().unwrap_or(Raw::new(None, None, -1));
        let mut add = |name: &str, value: String| {
            letter.headers.push((format!("__streams.errors.{name}"), Some(Bytes::from(value))));
        };
        // A codec's message may quote the record, which would not fit twice.
        add("message", reason.chars().take(1000).collect());
        if let Some(Source { topic, partition, offset, .. }) = &self.source {
            add("topic", topic.to_string());
            add("partition", partition.to_string());
            add("offset", offset.to_string());
        }
        self.counts.dead_letters += 1;
        // The time of sending, because the broker might refuse the record's own timestamp or delete it at once.
        self.send(sink, letter.at(-1));
    }

    /// Runs a step, and takes its changes back if it fails.
    pub(super) fn atomically(&mut self, step: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let (outputs, counts) = (self.outputs.len(), self.counts);
        self.saved.clone_from(&self.variables);
        let result = step(self);
        if result.is_ok() {
            self.stores.values_mut().for_each(Overlay::keep);
        } else {
            self.stores.values_mut().for_each(Overlay::undo);
            self.outputs.truncate(outputs);
            self.variables.clone_from(&self.saved);
            self.counts = counts;
        }
        result
    }
}
