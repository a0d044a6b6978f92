//! What the source asks PostgreSQL's catalog: whether tables can be captured, their columns, and the publication.

use tokio_postgres::{Row, types::ToSql};

use super::{Connection, pgoutput::Column, types::Kind};
use crate::{
    Error, Result,
    connector::database::{STATEMENT_TIMEOUT, capture::TableName, quoted, within},
};

/// A table in the setting `tables`.
pub(super) struct Captured {
    pub(super) oid: u32,
    pub(super) name: TableName,
    is_partitioned: bool,
}

impl Captured {
    /// The table after `FROM`, without tables that inherit from it: the log has their rows under their own names.
    pub(super) fn sql(&self) -> String {
        format!("{}{}", if self.is_partitioned { "" } else { "ONLY " }, self.name.quoted('"'))
    }
}

impl Connection {
    /// Runs a query with a timeout.
    pub(super) async fn query(&self, sql: &str, parameters: &[&(dyn ToSql + Sync)]) -> Result<Vec<Row>> {
        within(STATEMENT_TIMEOUT, "PostgreSQL", self.client.query(sql, parameters)).await
    }

    /// Finds the tables, and names what keeps the server or a table from being captured. It changes nothing.
    pub(super) async fn find(&self, names: Vec<TableName>) -> Result<Vec<Captured>> {
        let sql = "SELECT current_setting('server_version_num')::int, current_setting('wal_level')";
        let server = &self.query(sql, &[]).await?[0];
        if server.get::<_, i32>(0) < 150_000 {
            return Err(Error::setting("url", "change capture needs PostgreSQL 15 or newer"));
        }
        if let level @ ("minimal" | "replica") = server.get(1) {
            let advice = "run `ALTER SYSTEM SET wal_level = logical` and restart PostgreSQL";
            return Err(Error::setting("url", format!("the server's wal_level is {level}: {advice}")));
        }

        let mut tables = Vec::new();
        for name in names {
            // Publishing a table without a replica identity would make the application's updates of it fail.
            let sql = "SELECT c.oid, relkind = 'p', has_any_column_privilege(c.oid, 'SELECT'), (
                           SELECT p.oid::regclass::text FROM pg_class p
                           WHERE (p.oid = c.oid OR p.oid IN (SELECT relid FROM pg_partition_tree(c.oid)))
                             AND p.relreplident <> 'f' AND NOT EXISTS (
                               SELECT FROM pg_index WHERE indrelid = p.oid AND indisprimary AND indimmediate
                                  AND (p.relreplident = 'd' OR indisreplident))
                           LIMIT 1)
                       FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
                       WHERE nspname = $1 AND relname = $2 AND relkind IN ('r', 'p') AND relpersistence = 'p'";
            let refuse = |why: String| Err(Error::setting("tables", why));
            let Some(row) = self.query(sql, &[&name.schema, &name.table]).await?.pop() else {
                return refuse(format!("there is no logged table {name}"));
            };
            if !row.get::<_, bool>(2) {
                return refuse(format!("the user may not read {name}: grant SELECT on it"));
            }
            if let Some(table) = row.get::<_, Option<&str>>(3) {
                return refuse(format!(
                    "the log cannot identify the rows of {name}: give it a primary key that is its replica identity, \
                     or run `ALTER TABLE {table} REPLICA IDENTITY FULL`"
                ));
            }
            tables.push(Captured { oid: row.get(0), name, is_partitioned: row.get(1) });
        }
        Ok(tables)
    }

    /// Creates the publication if there is none, and adds the tables that it lacks. Returns their names.
    pub(super) async fn publish(&self, publication: &str, tables: &[Captured]) -> Result<Vec<String>> {
        let name = quoted(publication, '"');
        let sql = "SELECT pubinsert AND pubupdate AND pubdelete FROM pg_publication WHERE pubname = $1";
        match self.query(sql, &[&publication]).await?.pop() {
            None => {
                self.query(&format!("CREATE PUBLICATION {name} WITH (publish_via_partition_root)"), &[]).await?;
            }
            Some(row) if row.get(0) => {}
            Some(_) => return Err(Error::setting("publication.name", "it must publish inserts, updates and deletes")),
        }
        let mut added = Vec::new();
        for table in tables {
            if self.published(publication, table).await?.is_some() {
                continue;
            }
            let statement = format!("ALTER PUBLICATION {name} ADD TABLE {}", table.sql());
            let refused = |error| match error {
                Error::Fatal { .. } => Error::fatal(format!("{error}. Have the table's owner run `{statement}`")),
                Error::Retriable { .. } => error,
            };
            self.query(&statement, &[]).await.map_err(refused)?;
            if self.published(publication, table).await?.is_none() {
                let why = "partitions are published through their root table, with publish_via_partition_root";
                return Err(Error::setting("tables", format!("{name} does not publish {}: {why}", table.name)));
            }
            added.push(table.name.to_string());
        }
        Ok(added)
    }

    /// The first of these names whose table has another OID now, or is not published. A dropped table passes.
    pub(super) async fn first_lost(&self, publication: &str, tables: Vec<(&TableName, u32)>) -> Result<Option<String>> {
        let sql = "SELECT nspname || '.' || relname FROM unnest($2::text[], $3::text[], $4::oid[]) AS known (s, t, id)
                   JOIN pg_namespace n ON nspname = s JOIN pg_class c ON relnamespace = n.oid AND relname = t
                   WHERE c.oid <> id OR (nspname, relname) NOT IN (
                       SELECT schemaname, tablename FROM pg_publication_tables WHERE pubname = $1)";
        let (schemas, (names, oids)): (Vec<_>, (Vec<_>, Vec<_>)) =
            tables.into_iter().map(|(name, oid)| (&name.schema, (&name.table, oid))).unzip();
        Ok(self.query(sql, &[&publication, &schemas, &names, &oids]).await?.first().map(|row| row.get(0)))
    }

    /// The columns that the log has of a table, and the condition that its rows meet.
    ///
    /// A deferrable primary key is no key: two rows can share it for a moment, so a tombstone could delete a live row.
    pub(super) async fn published(&self, publication: &str, table: &Captured) -> Result<Option<(Vec<Column>, String)>> {
        let sql = "SELECT attname, atttypid, atttypmod, coalesce(rowfilter, 'true'),
                          EXISTS (SELECT FROM pg_constraint WHERE conrelid = $4 AND contype = 'p'
                                  AND NOT condeferrable AND attnum = ANY (conkey))
                   FROM pg_publication_tables JOIN pg_attribute ON attrelid = $4 AND attname = ANY (attnames)
                   WHERE pubname = $1 AND schemaname = $2 AND tablename = $3 AND attgenerated = '' ORDER BY attnum";
        let rows = self.query(sql, &[&publication, &table.name.schema, &table.name.table, &table.oid]).await?;
        let columns = rows.iter().map(|row| Column {
            name: row.get(0),
            type_oid: row.get(1),
            type_modifier: row.get(2),
            is_key: row.get(4),
        });
        Ok(rows.first().map(|row| (columns.collect(), row.get(3))))
    }

    /// A domain is read as its base type. A type that has been dropped since is text.
    pub(super) async fn kind(&self, column: &Column) -> Result<Kind> {
        let (mut oid, mut modifier) = (column.type_oid, column.type_modifier);
        loop {
            if let Some(kind) = Kind::built_in(oid, modifier) {
                return Ok(kind);
            }
            let sql = "SELECT typtype::text, typbasetype, typtypmod FROM pg_type WHERE oid = $1";
            match self.query(sql, &[&oid]).await?.pop() {
                Some(row) if row.get::<_, &str>(0) == "d" => (oid, modifier) = (row.get(1), row.get(2)),
                Some(row) if row.get::<_, &str>(0) == "e" => return Ok(Kind::ENUM),
                _ => return Ok(Kind::Text(None)),
            }
        }
    }
}
