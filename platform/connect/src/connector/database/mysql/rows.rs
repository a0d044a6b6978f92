//! Reads the rows of MySQL's tables, in the binary protocol.

use std::time::Duration;

use futures_util::{StreamExt, stream::BoxStream};
use mysql_async::{Conn, Value as Sql, prelude::*};

use super::{connect, describe, query, types::Kind};
use crate::{
    Error, Field, Result, Settings,
    connector::database::{
        STATEMENT_TIMEOUT, Server, TableName, quoted,
        rows::{Row, Rows, Shape},
        sink::Parameter,
        within,
    },
};

pub(in crate::connector::database) struct MySqlRows(pub(super) Conn);

impl MySqlRows {
    pub(in crate::connector::database) async fn open(settings: &Settings) -> Result<Self> {
        let mut connection = connect(&Server::new(settings)?).await?;
        // The server waits for us while Kauri is slow.
        query::<mysql_async::Row>(
            &mut connection,
            "SET net_write_timeout = 600, transaction_isolation = 'REPEATABLE-READ'",
        )
        .await?;
        Ok(Self(connection))
    }
}

impl Rows for MySqlRows {
    const QUOTE: char = '`';
    /// With whether the column may be null.
    type Kind = (Kind, bool);

    async fn list(&mut self) -> Result<Vec<(TableName, bool)>> {
        let sql = "SELECT table_schema, table_name FROM information_schema.tables WHERE table_type = 'BASE TABLE'
                   AND table_schema NOT IN ('mysql', 'sys', 'performance_schema', 'information_schema') ORDER BY 1, 2";
        Ok(query::<(String, String)>(&mut self.0, sql)
            .await?
            .iter()
            .map(|(schema, table)| (TableName::new(schema, table), false))
            .collect())
    }

    async fn limit_lock_waits(&mut self, wait: Duration) -> Result<()> {
        query::<mysql_async::Row>(&mut self.0, &format!("SET lock_wait_timeout = {}", wait.as_secs())).await.map(drop)
    }

    async fn schema_of(&mut self, _: &str) -> Result<String> {
        Ok(query::<String>(&mut self.0, "SELECT coalesce(database(), '')").await?.concat())
    }

    async fn shape(&mut self, name: &TableName) -> Result<Shape<Self>> {
        let (_, columns) = describe(&mut self.0, Some(&name.schema), &name.table).await?;
        if columns.is_empty() {
            return Err(Error::fatal(format!("there is no table {name} that the user can see")));
        }
        let kinds = Vec::from_iter(columns.iter().map(|column| (Kind::described(column), column.is_nullable)));
        let fields =
            columns.iter().zip(&kinds).map(|(column, (kind, _))| Field::new(&*column.name, kind.schema())).collect();
        let mut key = Vec::from_iter((0..columns.len()).filter(|&at| columns[at].is_key));
        key.sort_by_key(|&at| columns[at].key_position);
        // These compare with a literal otherwise than they sort.
        let has_order = !key.is_empty()
            && !key.iter().any(|&at| {
                matches!(kinds[at].0, Kind::Enum(_) | Kind::Set(_) | Kind::Bits(_) | Kind::Float32 | Kind::Year)
            });
        // The addition removes the zeros of ZEROFILL, which the log does not have.
        let selected = columns
            .iter()
            .map(|column| quoted(&column.name, '`') + if column.data_type == "decimal" { " + 0" } else { "" });
        let select = format!("SELECT {} FROM {} WHERE true", Vec::from_iter(selected).join(", "), name.quoted('`'));
        Ok(Shape { fields, kinds, key, has_order, select })
    }

    async fn select<'a>(&'a mut self, shape: &'a Shape<Self>, rest: &str) -> Result<BoxStream<'a, Result<Row>>> {
        let found = self.0.exec_stream::<mysql_async::Row, _, _>(format!("{}{rest}", shape.select), ());
        let row = move |row: mysql_async::Result<mysql_async::Row>| {
            let row = row?.unwrap();
            let literal = |&at: &usize| match (&shape.kinds[at].0, &row[at]) {
                (Kind::Decimal(_), Sql::Bytes(digits)) => String::from_utf8_lossy(digits).into_owned(),
                (kind, Sql::Bytes(bytes)) => hexadecimal(bytes, matches!(kind, Kind::Text(_))),
                (_, value) => value.as_sql(false),
            };
            let key = shape.key.iter().map(literal).collect();
            let values = shape.kinds.iter().zip(&shape.fields).zip(row).map(|(((kind, is_nullable), field), value)| {
                let misfit = || Error::fatal(format!("a value of {} does not fit its type: correct it", field.name));
                Ok(kind.or_epoch(kind.value(value).ok_or_else(misfit)?, *is_nullable))
            });
            let values = values.collect::<Result<_>>()?;
            Ok(Row { values, key })
        };
        Ok(within(STATEMENT_TIMEOUT, "MySQL", found).await?.map(row).boxed())
    }

    fn after(names: &[String], literals: &[String]) -> String {
        let pairs = names.iter().zip(literals).rev();
        pairs.fold("false".to_owned(), |later, (name, literal)| {
            format!("{name} > {literal} OR {name} = {literal} AND ({later})")
        })
    }

    fn literal(parameter: &Parameter) -> String {
        match parameter {
            Parameter::Null => "NULL".to_owned(),
            Parameter::Integer(number) => number.to_string(),
            Parameter::Text(text) => hexadecimal(text.as_bytes(), true),
            Parameter::Bytes(bytes) => hexadecimal(bytes, false),
        }
    }
}

/// A literal that no mode of the server and no parser of placeholders reads otherwise.
fn hexadecimal(bytes: &[u8], is_text: bool) -> String {
    format!("{} x'{}'", if is_text { "_utf8mb4" } else { "_binary" }, super::super::hexadecimal(bytes))
}
