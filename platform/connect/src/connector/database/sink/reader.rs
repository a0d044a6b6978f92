//! Reads the tables of `sql-sink` for a comparison.

use std::collections::BTreeSet;

use super::{
    Database, POSITIONS, marks,
    positions::{Claim, Positions},
    writer::table_of,
};
use crate::{
    BoxFuture, Columns, Field, Result, Settings, TableReader, Value,
    connector::database::{
        STATEMENT_TIMEOUT, TableName,
        rows::{Rows, Scanner},
        within,
    },
};

pub(super) struct SqlReader<R: Rows, D> {
    scanner: Scanner<R>,
    /// For the table of positions.
    database: D,
    settings: Settings,
    /// The selected table, as the table of positions names it.
    table: String,
}

impl<R: Rows, D: Database + 'static> SqlReader<R, D> {
    pub(super) async fn open(rows: R, database: D, settings: &Settings) -> Result<Box<dyn TableReader>> {
        let scanner = Scanner::new(rows).await?;
        Ok(Box::new(Self { scanner, database, settings: settings.clone(), table: String::new() }))
    }

    async fn exists(&mut self, table: &str) -> Result<bool> {
        Ok(!within(STATEMENT_TIMEOUT, "the database", self.database.describe(table)).await?.columns.is_empty())
    }

    /// There are none before a takeover, while another program still writes the copy.
    async fn claims(&mut self) -> Result<Vec<Claim>> {
        match within(STATEMENT_TIMEOUT, "the database", Positions::claims(&mut self.database, &self.table)).await {
            Err(_) if !self.exists(POSITIONS).await? => Ok(Vec::new()),
            claims => claims,
        }
    }
}

impl<R: Rows, D: Database + 'static> TableReader for SqlReader<R, D> {
    fn table_of(&self, topic: &str) -> String {
        table_of(&self.settings, topic)
    }

    fn select<'a>(&'a mut self, table: &'a str, _: &'a Columns) -> BoxFuture<'a, Option<Columns>> {
        Box::pin(async move {
            table.clone_into(&mut self.table);
            if !self.exists(table).await? {
                return Ok(None);
            }
            let name = match table.split_once('.') {
                Some((schema, table)) => TableName::new(schema, table),
                None => TableName::new(&self.scanner.rows().schema_of(table).await?, table),
            };
            self.scanner.select(&name).await.map(Some)
        })
    }

    fn next_rows(&mut self) -> BoxFuture<'_, Vec<Vec<Value>>> {
        Box::pin(self.scanner.next_rows())
    }

    fn look_up<'a>(&'a mut self, fields: &'a [Field], keys: &'a [Vec<Value>]) -> BoxFuture<'a, Vec<Vec<Value>>> {
        Box::pin(self.scanner.look_up(fields, keys))
    }

    fn read_all<'a>(&'a mut self, limit: usize, each: &'a mut (dyn FnMut(Vec<Value>) + Send)) -> BoxFuture<'a, ()> {
        Box::pin(self.scanner.read_all(limit, each))
    }

    fn version(&mut self) -> BoxFuture<'_, Value> {
        Box::pin(async move {
            let claims = self.claims().await?;
            Ok(claims.iter().map(|claim| claim.next_offset).fold(0, i64::wrapping_add).into())
        })
    }

    fn may_have_more(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            if !self.settings.boolean("delete.enabled") || !self.settings.boolean("truncate.enabled") {
                return Ok(true);
            }
            let claims = self.claims().await?;
            let writers = BTreeSet::from_iter(claims.iter().map(|claim| (&claim.connector, &claim.topic)));
            let senders = within(STATEMENT_TIMEOUT, "the database", marks::senders(&mut self.database, &self.table));
            Ok(writers.len() > 1 || senders.await?.len() > 1)
        })
    }

    fn has_mysql_types(&self) -> bool {
        R::IS_MYSQL
    }
}
