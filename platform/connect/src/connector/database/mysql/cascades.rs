//! The foreign keys whose cascades change rows without logging them, as all do before MySQL 9.6.
//!
//! The log has only the change of the parent. That makes each table below it a suspect.

use std::collections::{BTreeMap, BTreeSet};

use mysql_async::Conn;

use super::query;
use crate::{
    Result,
    connector::database::capture::{Remedy, Tables},
};

/// The children of each table, as `schema.table`.
#[derive(Default)]
pub(super) struct Cascades(BTreeMap<String, BTreeSet<String>>);

impl Cascades {
    pub(super) async fn read(connection: &mut Conn) -> Result<Self> {
        let sql = "SELECT concat(unique_constraint_schema, '.', referenced_table_name), concat(constraint_schema, '.', table_name)
                   FROM information_schema.referential_constraints
                   WHERE delete_rule IN ('CASCADE', 'SET NULL') OR update_rule IN ('CASCADE', 'SET NULL')";
        let mut cascades = Self::default();
        for (parent, child) in query::<(String, String)>(connection, sql).await? {
            cascades.0.entry(parent).or_default().insert(child);
        }
        Ok(cascades)
    }

    pub(super) fn is_parent(&self, table: &str) -> bool {
        self.0.contains_key(table)
    }

    pub(super) fn add_notes(&self, tables: &mut Tables) {
        for child in BTreeSet::from_iter(self.0.values().flatten()) {
            if tables.state(child).is_some() {
                tables.note(format!(
                    "the table {child} has a cascading foreign key, and MySQL logs those changes only from 9.6 on, \
                     without innodb_native_foreign_keys"
                ));
            }
        }
    }

    /// A row of this table was deleted, or has got another key.
    pub(super) fn fire(&self, parent: &str, tables: &mut Tables) {
        let mut reached = BTreeSet::new();
        let mut parents = vec![parent];
        while let Some(parent) = parents.pop() {
            let children = self.0.get(parent).into_iter().flatten().map(String::as_str);
            parents.extend(children.filter(|child| reached.insert(*child)));
        }
        for child in reached {
            tables.suspect(child, "may have been changed by a cascade, which the log lacks", Remedy::Warn);
        }
    }
}
