//! The metrics of a node.
//!
//! Owns the metric types and measures requests. Each component counts its own events, the broker collects them, and
//! drivers format them. Invariant: no decision depends on a metric, and a counter never decreases within a process.
//!
//! Names and units follow Prometheus: seconds, bytes, and the suffix `_total` for counters.

mod histogram;
mod requests;
mod traffic;

use std::borrow::Cow;

pub use histogram::Histogram;
pub use requests::Requests;
pub use traffic::Traffic;

/// All samples of one metric name.
#[derive(Clone, Debug, PartialEq)]
pub struct Family {
    pub name: &'static str,
    /// A description in one sentence.
    pub help: &'static str,
    pub kind: Kind,
    pub samples: Vec<Sample>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Counter,
    Gauge,
    Histogram,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    pub labels: Vec<(&'static str, Cow<'static, str>)>,
    pub value: Value,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    Number(f64),
    Times(Box<Histogram>),
}

impl Family {
    pub fn new(kind: Kind, name: &'static str, help: &'static str) -> Self {
        Self { name, help, kind, samples: Vec::new() }
    }

    /// One number without labels.
    pub fn single(kind: Kind, name: &'static str, help: &'static str, number: f64) -> Self {
        let mut family = Self::new(kind, name, help);
        family.add([], number);
        family
    }

    /// Removes the samples that name a topic or a consumer group, which ACLs protect.
    pub fn hide_names(&mut self) {
        self.samples.retain(|sample| !sample.labels.iter().any(|(label, _)| ["topic", "group"].contains(label)));
    }

    pub fn add<const N: usize>(&mut self, labels: [(&'static str, Cow<'static, str>); N], number: f64) {
        self.samples.push(Sample { labels: labels.into(), value: Value::Number(number) });
    }

    pub fn add_times<const N: usize>(&mut self, labels: [(&'static str, Cow<'static, str>); N], times: &Histogram) {
        self.samples.push(Sample { labels: labels.into(), value: Value::Times(Box::new(times.clone())) });
    }
}
