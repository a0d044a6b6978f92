//! Notices the statements that change rows without logging them, by their traces in PostgreSQL's catalog.
//!
//! Most traces are also left by harmless work, such as `VACUUM FULL`. Those only give a suspicion.

use std::collections::{BTreeMap, BTreeSet};

use tokio_postgres::Row;

use crate::connector::database::capture::{RETYPED, Remedy, Tables, name_hash};

/// What a survey keeps of a table. A position has it as lists of numbers, in this order.
struct Traces {
    oid: u32,
    /// By their numbers, also the dropped ones.
    columns: Vec<Column>,
    /// For each column, the transaction that has last altered it.
    versions: Vec<u32>,
    /// The hashes of the values of its enums.
    labels: Vec<u32>,
    /// Its file, or those of its partitions. A rewrite or a truncation makes a new one.
    files: Vec<u32>,
    /// The partitions that were tables of their own before.
    attached: Vec<u32>,
    /// The transaction that has last altered the publication, and the table's row there or 0.
    publication: Vec<u32>,
    /// For each file, the transaction that has made it a partition.
    links: Vec<u32>,
    /// The table of its large values, or 0.
    toast: u32,
    /// If its schema is published: that row of the publication, and the transaction that has put it into the schema.
    schema: Vec<u32>,
}

/// The hash of a column's name above two flags, of which the lower says that it is in the key. A dropped column is 0.
#[derive(Clone, Copy)]
struct Column(u32);

impl Column {
    const FLAG_BITS: u32 = 2;

    fn name(self) -> u32 {
        self.0 >> Self::FLAG_BITS
    }

    fn is_key(self) -> bool {
        self.0 & 1 == 1
    }

    fn is_dropped(self) -> bool {
        self.0 == 0
    }
}

/// What has happened to the values or the keys of a table's rows, from the weakest to the strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    MayChangeValues,
    MayChangeKeys,
    ChangesValues,
    ChangesKeys,
}

impl Traces {
    /// `facts` is the table's row of the survey's query.
    fn new(facts: &Row, publication: Vec<u32>) -> Self {
        let names: Vec<Option<&str>> = facts.get("names");
        let flags: Vec<u32> = facts.get("flags");
        let column = |(name, flags): (Option<&str>, u32)| {
            Column(name.map_or(0, |name| name_hash(name) << Column::FLAG_BITS | flags))
        };
        let labels = BTreeSet::from_iter(facts.get::<_, Vec<&str>>("labels").into_iter().map(name_hash));
        Self {
            oid: facts.get("oid"),
            columns: names.into_iter().zip(flags).map(column).collect(),
            versions: facts.get("versions"),
            labels: labels.into_iter().collect(),
            files: facts.get("files"),
            attached: facts.get("attached"),
            publication,
            links: facts.get("links"),
            toast: facts.get("toast"),
            schema: facts.get("schema"),
        }
    }

    /// `None` before the first survey.
    fn from_lists(lists: Vec<Vec<u32>>) -> Option<Self> {
        let [oid, columns, versions, labels, files, attached, publication, links, toast, schema] =
            lists.try_into().ok()?;
        let columns = columns.into_iter().map(Column).collect();
        Some(Self {
            oid: *oid.first()?,
            columns,
            versions,
            labels,
            files,
            attached,
            publication,
            links,
            toast: *toast.first()?,
            schema,
        })
    }

    fn into_lists(self) -> Vec<Vec<u32>> {
        let Self { oid, columns, versions, labels, files, attached, publication, links, toast, schema } = self;
        let columns = columns.into_iter().map(|column| column.0).collect();
        vec![vec![oid], columns, versions, labels, files, attached, publication, links, vec![toast], schema]
    }

    fn is_rewritten(&self, old: &Self) -> bool {
        old.files.iter().any(|file| !self.files.contains(file))
    }

    /// Adds the names that columns have lost since `old`. 0 stands for a column that no survey has seen.
    fn add_former_names(&self, old: &Self, former: &mut BTreeSet<u32>) {
        for (at, column) in self.columns.iter().enumerate() {
            match old.columns.get(at) {
                Some(old) if old.name() != column.name() => _ = former.insert(old.name()),
                None if column.is_dropped() => _ = former.insert(0),
                _ => {}
            }
        }
    }

    fn effects(&self, old: &Self, facts: &Row, former: &BTreeSet<u32>, with_nulls: &[usize]) -> BTreeSet<Effect> {
        let filled: Vec<bool> = facts.get("filled");
        let defaults: Vec<bool> = facts.get("defaults");
        let is_rewritten = self.is_rewritten(old);
        let mut effects = BTreeSet::new();
        if old.labels.iter().any(|label| !self.labels.contains(label)) {
            // A label was renamed, unless it has gone with a column that was dropped or got another type.
            let is_altered = old.versions.iter().zip(&self.versions).any(|(old, new)| old != new);
            effects.insert(if is_altered { Effect::MayChangeValues } else { Effect::ChangesValues });
            effects.extend(facts.get::<_, bool>("has_enum_key").then_some(Effect::MayChangeKeys));
        }
        for (at, column) in self.columns.iter().enumerate().filter(|(_, column)| !column.is_dropped()) {
            let before = old.columns.get(at);
            // Nothing tells whether `ALTER .. TYPE` had a `USING`.
            let is_retyped = is_rewritten && old.versions.get(at) != self.versions.get(at);
            effects.insert(match before {
                _ if column.is_key() && !before.is_some_and(|before| before.is_key()) => Effect::ChangesKeys,
                // A constant default fills the old rows in the catalog, and any other by a rewrite.
                None if filled[at] || is_rewritten && defaults[at] && !with_nulls.contains(&at) => {
                    Effect::ChangesValues
                }
                // A copy still has the values of the earlier column of this name.
                None if former.contains(&column.name()) => Effect::ChangesValues,
                None if former.contains(&0) => Effect::MayChangeValues,
                Some(before) if before.name() != column.name() || before.is_key() != column.is_key() => {
                    Effect::ChangesValues
                }
                _ if is_retyped && column.is_key() => Effect::MayChangeKeys,
                _ if is_retyped => Effect::MayChangeValues,
                _ => continue,
            });
        }
        effects
    }

    /// Whether a partition may have come or gone with rows. `streamed` are those that the stream has had rows of.
    fn has_other_partitions(&self, old: &Self, facts: &Row, streamed: &BTreeSet<u32>) -> bool {
        let leaves: Vec<u32> = facts.get("leaves");
        let empty: Vec<u32> = facts.get("empty");
        let files = BTreeMap::from_iter(leaves.iter().zip(&self.files));
        // The first file of a table has the table's OID.
        let is_intact = |oid: &u32| files.get(oid).is_some_and(|file| *file == oid || old.files.contains(file));
        let old_links = BTreeMap::from_iter(old.files.iter().zip(&old.links));
        let is_relinked = |(file, link)| old_links.get(file).is_some_and(|old| *old != link);
        self.is_rewritten(old)
            || !streamed.iter().chain(leaves.iter().filter(|oid| !empty.contains(oid))).all(is_intact)
            || self.files.iter().zip(&self.links).any(is_relinked)
            || self.attached.iter().any(|oid| !old.attached.contains(oid) && !empty.contains(oid))
    }
}

/// The new columns that a rewrite may have filled, by their indexes. The catalog looks the same if a column got its
/// default only after it was added, and the rewrite was a `VACUUM FULL`.
pub(super) fn possibly_filled<'a>(tables: &mut Tables, name: &str, facts: &'a Row) -> BTreeMap<usize, &'a str> {
    let old = tables.state(name).and_then(|state| Traces::from_lists(state.catalog.clone()));
    let Some(old) = old.filter(|old| Traces::new(facts, Vec::new()).is_rewritten(old)) else { return BTreeMap::new() };
    let names: Vec<Option<&str>> = facts.get("names");
    let defaults: Vec<bool> = facts.get("defaults");
    let new = (old.columns.len()..names.len()).filter(|&at| defaults[at]);
    // The survey's query marks the names of generated columns, which always have their values.
    new.filter_map(|at| Some((at, names[at].filter(|name| !name.ends_with(" generated"))?))).collect()
}

/// Compares a table with the last survey. `entry` is its row in the publication, or 0 if that does not name it.
/// `with_nulls` are those of the [`possibly_filled`] columns that some row has no value in. They give only a suspicion.
pub(super) fn compare(
    tables: &mut Tables,
    name: &str,
    facts: &Row,
    publication_version: u32,
    entry: u32,
    with_nulls: &[usize],
) {
    let Some(state) = tables.state(name) else { return };
    let new = Traces::new(facts, vec![publication_version, entry]);
    let streamed = std::mem::take(&mut state.partitions);
    let Some(old) = Traces::from_lists(std::mem::take(&mut state.catalog)) else {
        state.catalog = new.into_lists();
        return;
    };
    new.add_former_names(&old, &mut state.former);
    let effects = new.effects(&old, facts, &state.former, with_nulls);
    let is_named = entry != 0;
    let mut signs = Vec::new();
    if facts.get("is_partitioned") {
        if new.has_other_partitions(&old, facts, &streamed) {
            signs.push("has a partition that was attached, detached, dropped, truncated or rewritten");
        }
    } else if new.is_rewritten(&old) && effects.is_empty() && !is_named && (new.toast != old.toast || new.toast == 0) {
        // A table that a publication names cannot become unlogged. `VACUUM FULL` and `TRUNCATE` keep a TOAST table.
        signs.push("was rewritten, which does harm only if it was unlogged for a while");
    }
    if new.publication != old.publication {
        signs.push("is in a publication that was altered");
    }
    if new.schema != old.schema && !is_named {
        signs.push("was outside of its published schema");
    }
    let is_altered = new.versions != old.versions;
    state.catalog = new.into_lists();

    if is_altered {
        tables.altered.insert(name.to_owned());
    }
    for sign in signs {
        tables.suspect(name, sign, Remedy::Warn);
    }
    match effects.last() {
        Some(Effect::ChangesKeys) => return tables.migrated(name, true),
        Some(Effect::ChangesValues) => tables.migrated(name, false),
        Some(Effect::MayChangeValues) => tables.suspect(name, RETYPED, Remedy::Snapshot),
        Some(Effect::MayChangeKeys) | None => {}
    }
    if effects.contains(&Effect::MayChangeKeys) {
        let why = "has a column of its key that was altered, which may have changed its keys";
        tables.suspect(name, why, Remedy::TruncateAndSnapshot);
    }
}

/// Whether a survey has seen each of these columns of the table. They are the hashes of names.
pub(super) fn knows(tables: &mut Tables, name: &str, columns: &[u32]) -> bool {
    let surveyed = surveyed(tables, name);
    let Some(state) = tables.state(name) else { return true };
    columns.iter().all(|hash| surveyed.iter().any(|it| it.name() == *hash) || state.former.contains(hash))
}

/// Whether these columns include the whole key that the last survey has seen.
pub(super) fn has_key_columns(tables: &mut Tables, name: &str, columns: &[u32]) -> bool {
    surveyed(tables, name).iter().all(|column| !column.is_key() || columns.contains(&column.name()))
}

fn surveyed(tables: &mut Tables, name: &str) -> Vec<Column> {
    let traces = tables.state(name).and_then(|state| Traces::from_lists(state.catalog.clone()));
    traces.map(|traces| traces.columns).unwrap_or_default()
}
