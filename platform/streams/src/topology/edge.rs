//! The typed connection from one operator to the next ones.
//!
//! Invariant: operators are only appended, and only while the topology is built. So workers share edges without locks.

use std::sync::OnceLock;

use crate::{Record, Result, task::State};

type Operator<K, V> = Box<dyn Fn(&mut State, Record<K, V>) -> Result<()> + Send + Sync>;
type Copier<K, V> = fn(&Record<K, V>) -> Record<K, V>;

pub(crate) struct Edge<K, V> {
    first: OnceLock<Box<Link<K, V>>>,
    /// Set when the stream is cloned, which is the only way to attach a second operator.
    copier: OnceLock<Copier<K, V>>,
}

struct Link<K, V> {
    operator: Operator<K, V>,
    next: OnceLock<Box<Self>>,
}

impl<K, V> Edge<K, V> {
    pub(crate) fn new() -> Self {
        Self { first: OnceLock::new(), copier: OnceLock::new() }
    }

    pub(crate) fn attach(&self, operator: impl Fn(&mut State, Record<K, V>) -> Result<()> + Send + Sync + 'static) {
        let mut free = &self.first;
        while let Some(link) = free.get() {
            free = &link.next;
        }
        free.get_or_init(|| Box::new(Link { operator: Box::new(operator), next: OnceLock::new() }));
    }

    pub(crate) fn allow_branches(&self)
    where
        Record<K, V>: Clone,
    {
        self.copier.get_or_init(|| Record::clone);
    }

    pub(crate) fn has_operators(&self) -> bool {
        self.first.get().is_some()
    }

    /// Passes the record through all operators downstream, depth first, in the order of their attachment.
    pub(crate) fn send(&self, state: &mut State, record: Record<K, V>) -> Result<()> {
        let Some(mut link) = self.first.get() else { return Ok(()) };
        while let Some(next) = link.next.get() {
            (link.operator)(state, self.copier.get().expect("a stream with branches can copy records")(&record))?;
            link = next;
        }
        (link.operator)(state, record)
    }
}
