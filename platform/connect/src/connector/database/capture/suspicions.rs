//! What becomes of a sign that the log lacks changes of a table.
//!
//! Invariant: a table is sent again only if its values have changed. Either its columns show that, or a comparison does.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Tables, name_hash};
use crate::{
    Field, Result, Suspicion, Verdict,
    connector::database::{rows::Rows, sink::ColumnType},
};

/// One kind of sign on one table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Suspected {
    /// The ids of the first and the last such sign. Any difference since the first confirms the suspicion, but only a
    /// comparison after the last can end it.
    first: u64,
    last: u64,
    remedy: Remedy,
    is_confirmed: bool,
}

impl Suspected {
    pub(super) fn is_about_keys(&self) -> bool {
        self.remedy == Remedy::TruncateAndSnapshot
    }
}

/// What the source does if a comparison confirms a suspicion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::connector::database) enum Remedy {
    Warn,
    /// A migration has changed values, so the rows are sent again.
    Snapshot,
    /// It may have changed keys, so a truncation comes first, unless a copy has the table's keys.
    TruncateAndSnapshot,
}

impl Tables {
    /// The log may lack changes of the table. `why` completes "the table x".
    pub(in crate::connector::database) fn suspect(&mut self, name: &str, why: &str, remedy: Remedy) {
        let id = self.next_id().cast_unsigned();
        let Some(state) = self.live(name) else { return };
        let new = Suspected { first: id, last: id, remedy, is_confirmed: false };
        let suspected = state.suspicions.entry(why.to_owned()).or_insert(new);
        // One more comparison would only confirm it again.
        if suspected.is_confirmed && remedy == Remedy::Warn {
            return;
        }
        suspected.last = id;
        suspected.remedy = remedy;
        if remedy != Remedy::Warn {
            self.altered.insert(name.to_owned());
        }
    }

    /// The log may lack changes of any captured table.
    #[cfg(feature = "mysql")]
    pub(in crate::connector::database) fn suspect_all(&mut self, why: &str) {
        for name in Vec::from_iter(self.states.keys().cloned()) {
            self.suspect(&name, why, Remedy::Warn);
        }
    }

    /// Takes verdicts by the ids of their suspicions.
    pub(super) fn judge(&mut self, verdicts: &BTreeMap<String, BTreeMap<u64, Verdict>>) {
        for (text, name) in self.names.clone() {
            for (id, verdict) in verdicts.get(&name.topic(&self.options.prefix)).into_iter().flatten() {
                self.judge_table(&text, *id, *verdict);
            }
        }
    }

    fn judge_table(&mut self, name: &str, id: u64, verdict: Verdict) {
        let follows_migrations = self.options.follows_migrations;
        let Some(state) = self.live(name) else { return };
        if verdict == Verdict::Equal {
            state.suspicions.retain(|_, it| it.last != id);
            return;
        }
        let mut remedies = Vec::new();
        state.suspicions.retain(|why, it| {
            // Equal keys say nothing about a later migration, which gets its own comparison.
            let first = if verdict == Verdict::DifferentValues && it.is_about_keys() { it.last } else { it.first };
            let is_about_it = (first..=it.last).contains(&id);
            it.is_confirmed |= is_about_it;
            let is_mended = is_about_it && follows_migrations && it.remedy != Remedy::Warn;
            if is_mended {
                remedies.push((why.clone(), it.remedy));
            }
            !is_mended
        });
        for (why, remedy) in remedies {
            // With equal keys, rows may still have swapped them. A snapshot alone mends that.
            self.migrated(name, remedy == Remedy::TruncateAndSnapshot && verdict == Verdict::Different);
            // The next comparison tells whether that has helped. It cannot start a second snapshot.
            self.suspect(name, &why, Remedy::Warn);
        }
    }

    /// Reads the columns of the tables that are new or were altered. If a suspected migration has given a column another
    /// kind of type, its values have changed for every reader, and no comparison is needed.
    pub(in crate::connector::database) async fn compare_forms<R: Rows>(&mut self, rows: &mut R) -> Result<()> {
        while let Some(text) = self.altered.pop_first() {
            let name = self.names[&text].clone();
            let fields = match rows.shape(&name).await {
                Ok(shape) => shape.fields,
                Err(error) if error.is_retriable() => return Err(error),
                // The next survey finds out what has become of it.
                Err(_) => continue,
            };
            let sent = fields.iter().filter(|field| !self.options.excludes(&name, &field.name));
            let forms = BTreeMap::from_iter(sent.map(|field| (field.name.to_string(), form(field))));
            let Some(state) = self.live(&text) else { continue };
            let has_changed = state.forms.replace(&forms);
            if has_changed && state.suspicions.values().any(|it| it.remedy != Remedy::Warn) {
                state.suspicions.remove(RETYPED);
                self.migrated(&text, false);
            }
        }
        Ok(())
    }

    pub(super) fn suspicions(&self) -> Vec<Suspicion> {
        let mut all = Vec::new();
        for (text, state) in &self.states {
            all.extend(state.suspicions.iter().map(|(why, suspected)| Suspicion {
                topic: self.names[text].topic(&self.options.prefix),
                id: suspected.last,
                description: format!("the table {text} {why}"),
                is_confirmed: suspected.is_confirmed,
            }));
        }
        all
    }
}

/// The suspicion after a statement that may have converted the values of a column.
pub(in crate::connector::database) const RETYPED: &str =
    "has a column that was altered, which may have changed its values";

/// For each column of a table, the hash of its name and that of its kind of type. Every position has them, so they
/// are packed into one number each.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Forms(Vec<u64>);

impl Forms {
    /// The low bits of a number, which have the kind of type.
    const BITS: u32 = 16;

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether a column had another form before.
    fn replace(&mut self, forms: &BTreeMap<String, u16>) -> bool {
        let new = Vec::from_iter(
            forms.iter().map(|(name, form)| u64::from(name_hash(name)) << Self::BITS | u64::from(*form)),
        );
        let old = std::mem::replace(&mut self.0, new);
        self.0.iter().any(|new| old.iter().any(|old| old >> Self::BITS == new >> Self::BITS && old != new))
    }
}

/// Equal for types that differ only in their width.
fn form(field: &Field) -> u16 {
    fn widest(kind: ColumnType) -> ColumnType {
        match kind {
            // The decimal is MySQL's `BIGINT UNSIGNED`.
            ColumnType::SmallInt | ColumnType::Integer | ColumnType::Decimal(None, Some(0)) => ColumnType::BigInt,
            ColumnType::Decimal(..) => ColumnType::Decimal(None, None),
            ColumnType::Array(items) => ColumnType::Array(widest(*items).into()),
            kind => kind,
        }
    }
    name_hash(&format!("{:?}", widest(ColumnType::of(&field.schema)))) as u16
}
