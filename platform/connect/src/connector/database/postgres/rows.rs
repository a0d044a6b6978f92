//! Reads the rows of PostgreSQL's tables, as text, with the columns and rows that a publication has.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, future::ready, stream::BoxStream};
use tokio_postgres::SimpleQueryMessage;

use super::{
    Connection,
    catalog::from,
    types::{Forms, Kind},
};
use crate::{
    Error, Field, Result, Settings, Value,
    connector::database::{
        STATEMENT_TIMEOUT, Server, TableName, quoted,
        rows::{Row, Rows, Shape},
        sink::Parameter,
        within,
    },
};

pub(in crate::connector::database) struct PostgresRows {
    pub(super) sql: Connection,
    /// Without it, or for a table that it lacks, all columns and rows are read.
    pub(super) publication: String,
    forms: Forms,
}

impl PostgresRows {
    /// `settings` are those of a source, and choose the forms of values.
    pub(in crate::connector::database) async fn open(
        server: &Server,
        settings: &Settings,
        publication: String,
    ) -> Result<Self> {
        let sql = Connection::open(server).await?;
        // Row security would hide rows that the log has. The connection is idle for as long as the worker does not read.
        let session = "SET row_security = off; SET idle_in_transaction_session_timeout = 0; SET standard_conforming_strings = on; \
                       SELECT set_config(name, '0', false) FROM pg_settings WHERE name IN ('idle_session_timeout', 'transaction_timeout')";
        sql.run(session).await?;
        let forms = Forms {
            has_arrays: settings.optional("array.handling.mode") == Some("array"),
            has_durations: settings.optional("interval.handling.mode") == Some("numeric"),
        };
        Ok(Self { sql, publication, forms })
    }

    /// A domain is read as its base type. A type that has been dropped since is text.
    pub(super) async fn kind(&self, mut oid: u32, mut modifier: i32) -> Result<Kind> {
        let mut is_array = false;
        let kind = loop {
            if let Some(kind) = Kind::built_in(oid, modifier, self.forms) {
                break kind;
            }
            let sql = "SELECT typtype::text, typbasetype, typtypmod, typcategory = 'A' AND typdelim = ',', typelem FROM pg_type WHERE oid = $1";
            match self.sql.query(sql, &[&oid]).await?.pop() {
                Some(row) if row.get::<_, &str>(0) == "d" => {
                    oid = row.get(1);
                    modifier = row.get(2);
                }
                Some(row) if row.get::<_, &str>(0) == "e" => break Kind::ENUM,
                Some(row) if row.get(3) && self.forms.has_arrays && !is_array => {
                    oid = row.get(4);
                    is_array = true;
                }
                _ => break Kind::Text(None),
            }
        };
        Ok(if is_array { Kind::Array(kind.into()) } else { kind })
    }
}

impl Connection {
    /// The logged or the unlogged tables with their OIDs, and whether each is a partition.
    pub(super) async fn tables(&self, are_logged: bool) -> Result<Vec<(u32, TableName, bool)>> {
        let sql =
            "SELECT c.oid, nspname, relname, relispartition FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
                   WHERE relkind IN ('r', 'p') AND relpersistence = CASE WHEN $1 THEN 'p' ELSE 'u' END::\"char\"
                     AND nspname NOT IN ('pg_catalog', 'information_schema') ORDER BY 2, 3";
        Ok(self
            .query(sql, &[&are_logged])
            .await?
            .iter()
            .map(|row| (row.get(0), TableName::new(row.get(1), row.get(2)), row.get(3)))
            .collect())
    }
}

impl Rows for PostgresRows {
    const QUOTE: char = '"';
    type Kind = Kind;

    async fn list(&mut self) -> Result<Vec<(TableName, bool)>> {
        Ok(self.sql.tables(true).await?.into_iter().map(|(_, name, is_partition)| (name, is_partition)).collect())
    }

    async fn limit_lock_waits(&mut self, wait: Duration) -> Result<()> {
        self.sql.run(&format!("SET lock_timeout = {}", wait.as_millis())).await
    }

    async fn schema_of(&mut self, table: &str) -> Result<String> {
        let sql = "SELECT coalesce((SELECT nspname FROM pg_namespace n JOIN pg_class c ON n.oid = relnamespace WHERE c.oid = to_regclass($1)), 'public')";
        Ok(self.sql.query(sql, &[&quoted(table, '"')]).await?[0].get(0))
    }

    /// A deferrable primary key is no key: two rows can share it for a moment, so a tombstone could delete a live row.
    async fn shape(&mut self, name: &TableName) -> Result<Shape<Self>> {
        let sql = "SELECT attname, atttypid, atttypmod, coalesce(rowfilter, 'true'), relkind = 'p',
                          (SELECT array_position(conkey, attnum) FROM pg_constraint WHERE conrelid = c.oid AND contype = 'p' AND NOT condeferrable),
                          (SELECT cardinality(conkey) FROM pg_constraint WHERE conrelid = c.oid AND contype = 'p' AND NOT condeferrable)
                   FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
                   LEFT JOIN pg_publication_tables ON pubname = $1 AND tablename = relname AND schemaname = (SELECT nspname FROM pg_namespace WHERE oid = relnamespace)
                   WHERE c.oid = to_regclass($2) AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
                     AND (attnames IS NULL OR attname = ANY (attnames)) ORDER BY attnum";
        let rows = self.sql.query(sql, &[&self.publication, &name.quoted('"')]).await?;
        let first = rows.first().ok_or_else(|| Error::fatal(format!("there is no table {name}")))?;
        let mut fields = Vec::new();
        let mut kinds = Vec::new();
        for row in &rows {
            let kind = self.kind(row.get(1), row.get(2)).await?;
            fields.push(Field::new(row.get::<_, &str>(0), kind.schema()));
            kinds.push(kind);
        }
        let mut key = Vec::from_iter((0..rows.len()).filter(|&at| rows[at].get::<_, Option<i32>>(5).is_some()));
        if first.get::<_, Option<i32>>(6).is_some_and(|count| count as usize != key.len()) {
            return Err(Error::fatal(format!("a column of the key of {name} is generated, or is not published")));
        }
        key.sort_by_key(|&at| rows[at].get::<_, i32>(5));
        let names = Vec::from_iter(fields.iter().map(|field| quoted(&field.name, '"'))).join(", ");
        let select = format!("SELECT {names} FROM {} WHERE ({})", from(name, first.get(4)), first.get::<_, &str>(3));
        Ok(Shape { fields, kinds, has_order: !key.is_empty(), key, select })
    }

    async fn select<'a>(&'a mut self, shape: &'a Shape<Self>, rest: &str) -> Result<BoxStream<'a, Result<Row>>> {
        let sql = format!("{}{rest}", shape.select);
        let messages = within(STATEMENT_TIMEOUT, "PostgreSQL", self.sql.client.simple_query_raw(&sql)).await?;
        let row = move |message| {
            let SimpleQueryMessage::Row(row) = message else { return Ok(None) };
            let value = |(index, (kind, field)): (usize, (&Kind, &Field))| match row.try_get(index)? {
                None => Ok(Value::Null),
                Some(text) => {
                    kind.value(text).ok_or_else(|| Error::fatal(format!("the table {}", Kind::mismatch(&field.name))))
                }
            };
            let values = shape.kinds.iter().zip(&shape.fields).enumerate().map(value).collect::<Result<_>>()?;
            Ok(Some(Row {
                values,
                key: shape.key.iter().map(|&at| quoted(row.get(at).unwrap_or_default(), '\'')).collect(),
            }))
        };
        Ok(messages.map_err(Error::from).try_filter_map(move |message| ready(row(message))).boxed())
    }

    fn after(names: &[String], literals: &[String]) -> String {
        format!("({}) > ({})", names.join(", "), literals.join(", "))
    }

    fn literal(parameter: &Parameter) -> String {
        parameter.text().map_or_else(|| "NULL".to_owned(), |text| quoted(&text, '\''))
    }
}
