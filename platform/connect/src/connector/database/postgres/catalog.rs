//! What the source asks PostgreSQL's catalog: whether tables can be captured, and what the publication has.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Connection,
    traces::{compare, possibly_filled},
};
use crate::{
    Error, Result,
    connector::database::{
        TableName,
        capture::{Finding, Tables},
        quoted,
    },
};

/// How many rows are searched for a null in a new column. The stream waits meanwhile.
const PROBED_ROWS_MAX: usize = 1000;

/// One row for each table of the OIDs in `$1`. `$2` is the publication.
///
/// A partition was attached if another transaction has created it, or if one command has written its link and its columns.
const FACTS: &str = "
    WITH part AS (
        SELECT c.oid AS root, p.* FROM pg_class c, LATERAL (SELECT c.oid UNION SELECT relid::oid FROM pg_partition_tree(c.oid)) t (id)
        JOIN pg_class p ON p.oid = t.id WHERE c.oid = ANY ($1)
    ), attribute AS (
        SELECT a.*, a.xmin::text::oid AS version, EXISTS (SELECT FROM pg_constraint WHERE conrelid = attrelid AND contype = 'p' AND attnum = ANY (conkey)) AS is_key
        FROM pg_attribute a WHERE attrelid = ANY ($1) AND attnum > 0
    )
    SELECT c.oid, relkind = 'p' AS is_partitioned, has_any_column_privilege(c.oid, 'SELECT') AS may_read,
        pg_has_role(relowner, 'USAGE') AS is_own,
        (SELECT p.oid::regclass::text FROM part p WHERE root = c.oid AND p.relreplident <> 'f' AND NOT EXISTS (
            SELECT FROM pg_index WHERE indrelid = p.oid AND indisprimary AND indimmediate AND (p.relreplident = 'd' OR indisreplident))
         LIMIT 1) AS unidentified,
        EXISTS (SELECT FROM attribute WHERE attrelid = c.oid AND is_key) OR relreplident = 'i' AS has_index,
        (SELECT attname::text FROM attribute WHERE attrelid = c.oid AND is_key AND attgenerated <> '' LIMIT 1) AS generated_key,
        EXISTS (SELECT FROM attribute JOIN pg_type t ON t.oid = atttypid WHERE attrelid = c.oid AND is_key AND typcategory = 'E') AS has_enum_key,
        (SELECT inhrelid::regclass::text FROM pg_inherits WHERE inhparent = c.oid AND relkind = 'r' AND inhrelid <> ALL ($1) LIMIT 1) AS child,
        (SELECT p.oid::regclass::text FROM part p WHERE root = c.oid AND p.relpersistence = 'u' LIMIT 1) AS unlogged,
        ARRAY(SELECT attname::text FROM attribute WHERE attrelid = c.oid AND attgenerated <> '' AND NOT attisdropped) AS generated,
        ARRAY(SELECT CASE WHEN NOT attisdropped THEN attname || repeat(' generated', (attgenerated <> '')::int) END FROM attribute WHERE attrelid = c.oid ORDER BY attnum) AS names,
        ARRAY(SELECT (is_key::int + 2 * (atttypid IN (20, 21, 23))::int)::oid FROM attribute WHERE attrelid = c.oid ORDER BY attnum) AS flags,
        ARRAY(SELECT version FROM attribute WHERE attrelid = c.oid ORDER BY attnum) AS versions,
        ARRAY(SELECT e.oid || enumlabel FROM pg_enum e WHERE enumtypid IN (
              SELECT unnest(ARRAY[t.oid, typelem, typbasetype]) FROM attribute JOIN pg_type t ON t.oid = atttypid WHERE attrelid = c.oid)) AS labels,
        ARRAY(SELECT EXISTS (SELECT FROM part p JOIN pg_attribute b ON b.attrelid = p.oid WHERE root = c.oid AND b.attname = a.attname AND b.atthasmissing)
              FROM attribute a WHERE attrelid = c.oid ORDER BY attnum) AS filled,
        ARRAY(SELECT p.relfilenode FROM part p WHERE root = c.oid AND p.relkind = 'r' ORDER BY 1) AS files,
        ARRAY(SELECT p.oid FROM part p WHERE root = c.oid AND p.relkind = 'r' ORDER BY p.relfilenode) AS leaves,
        ARRAY(SELECT coalesce(i.xmin::text::oid, 0) FROM part p LEFT JOIN pg_inherits i ON inhrelid = p.oid AND p.oid <> c.oid
              WHERE root = c.oid AND p.relkind = 'r' ORDER BY p.relfilenode) AS links,
        reltoastrelid AS toast,
        ARRAY(SELECT atthasdef OR attnotnull FROM attribute WHERE attrelid = c.oid ORDER BY attnum) AS defaults,
           (SELECT attname::text FROM attribute JOIN pg_publication_rel ON prrelid = attrelid JOIN pg_publication p ON p.oid = prpubid
              WHERE attrelid = c.oid AND is_key AND pubname = $2 AND attnum <> ALL (prattrs::int2[]) LIMIT 1) AS unpublished_key,
        ARRAY(SELECT unnest(ARRAY[n.oid, d.xmin::text::oid]) FROM pg_publication_namespace n JOIN pg_publication p ON p.oid = pnpubid
              JOIN pg_depend d ON (classid, objid, refclassid) = ('pg_class'::regclass, c.oid, 'pg_namespace'::regclass)
              WHERE pubname = $2 AND pnnspid = c.relnamespace) AS schema,
        ARRAY(SELECT p.oid FROM part p JOIN pg_inherits i ON inhrelid = p.oid JOIN pg_type t ON t.oid = p.reltype
              WHERE root = c.oid AND (NOT i.xmin = t.xmin OR EXISTS (
                  SELECT FROM pg_attribute a WHERE attrelid = p.oid AND a.xmin = i.xmin AND a.cmin = i.cmin)) ORDER BY 1) AS attached,
        ARRAY(SELECT p.oid FROM part p WHERE root = c.oid AND CASE WHEN p.relispartition AND p.relkind = 'r' THEN pg_relation_size(p.oid) = 0 END) AS empty
    FROM pg_class c WHERE c.oid = ANY ($1)";

impl Connection {
    /// See [`Log::survey`](crate::connector::database::capture::Log::survey).
    pub(super) async fn survey(&self, publication: &str, tables: &mut Tables, prepares: bool) -> Result<()> {
        let mut selected = self.tables(true).await?;
        selected.retain(|(_, name, is_partition)| tables.options.selects(name, *is_partition));
        let facts = self.query(FACTS, &[&Vec::from_iter(selected.iter().map(|(oid, ..)| *oid)), &publication]).await?;
        let (mut published, may_add) = self.publication(publication, &selected, prepares).await?;
        let sql = "SELECT FROM pg_publication WHERE pubname = $1 AND NOT pubviaroot";
        let lacks_roots = !self.query(sql, &[&publication]).await?.is_empty();
        let mut found = Vec::new();
        let mut captured = Vec::new();
        let quoted = quoted(publication, '"');
        for (oid, name, _) in selected {
            let Some(row) = facts.iter().find(|row| row.get::<_, u32>("oid") == oid) else { continue };
            let text = name.to_string();
            let is_published = published.contains(&name);
            if tables
                .state(&text)
                .and_then(|state| state.catalog.first())
                .is_some_and(|old| *old != [oid] || !is_published)
            {
                tables.stop(&text, format!("was replaced by another table, or has left the publication {publication}"));
            }
            let add = format!("ALTER PUBLICATION {quoted} ADD TABLE {}", from(&name, row.get("is_partitioned")));
            // Publishing a table without a replica identity would make the application's updates of it fail.
            let unidentified =
                row.get::<_, Option<&str>>("unidentified").filter(|_| !is_published || row.get("has_index"));
            let failure = if !row.get::<_, bool>("may_read") {
                Some("may not be read by the user: grant SELECT on it".to_owned())
            } else if let Some(table) = unidentified {
                Some(format!(
                    "has rows that the log cannot identify: give it a primary key that is its replica identity, or run \
                     `ALTER TABLE {table} REPLICA IDENTITY FULL`"
                ))
            } else if let Some(column) = row.get::<_, Option<&str>>("generated_key") {
                Some(format!(
                    "has the generated column {column} in its primary key, and the log lacks that: give it another key"
                ))
            } else if let Some(column) = row.get::<_, Option<&str>>("unpublished_key") {
                let why = format!(
                    "has the column {column} in its key, and {publication} leaves it out: add it to the column list"
                );
                tables.stop(&text, &why);
                Some(why)
            } else if lacks_roots && row.get("is_partitioned") {
                Some(format!("is partitioned: run `ALTER PUBLICATION {quoted} SET (publish_via_partition_root)`"))
            } else if !(is_published || may_add && row.get("is_own")) {
                Some(format!(
                    "is not published. Have its owner run `{add}`, after `CREATE PUBLICATION {quoted} WITH (publish_via_partition_root)` if there is none"
                ))
            } else if !is_published && prepares {
                let added = self.query(&add, &[]).await;
                published = self.publication(publication, &[], false).await?.0;
                match added {
                    Err(error) if error.is_retriable() => return Err(error),
                    Err(error) => Some(format!("cannot be published: {error}. Have its owner run `{add}`")),
                    Ok(_) => (!published.contains(&name)).then(|| {
                        format!("is not published by {quoted}: partitions are published through their root table, with publish_via_partition_root")
                    }),
                }
            } else {
                None
            };
            let child = row.get::<_, Option<&str>>("child");
            let warning = child.map(|child| {
                format!("has the child {child}, whose rows are captured only under its own name: add it to `tables`")
            });
            let warning = warning.or(row.get::<_, Option<&str>>("unlogged").map(|part| {
                format!("has a partition whose changes the log lacks: run `ALTER TABLE {part} SET LOGGED`")
            }));
            let generated: Vec<&str> = row.get("generated");
            tables.unlogged.extend(generated.iter().map(|column| format!("{name}.{column}")));
            let warning = warning.or(generated.into_iter().find(|column| !tables.options.excludes(&name, column)).map(|column| {
                format!("has the generated column {column}, which the log lacks: name it in column.exclude.list if its records need not have it")
            }));
            let finding = match failure {
                // That is what `CREATE TABLE .. AS` makes. A table with a key is meant to last.
                Some(why) if !row.get::<_, bool>("has_index") && !tables.expects(&text) => Finding::Omitted(why),
                Some(why) => Finding::Failure(why),
                None => {
                    captured.push((name.clone(), row));
                    warning.map_or(Finding::Fine, Finding::Warning)
                }
            };
            found.push((name, finding));
        }
        tables.survey(found);
        for (_, name, _) in self.tables(false).await?.into_iter().filter(|(.., is_partition)| !is_partition) {
            if tables.options.selects(&name, false) {
                let advice = format!("run `ALTER TABLE {name} SET LOGGED`, or exclude it");
                let sentence = format!("the table {name} is not captured, because the log lacks its changes: {advice}");
                if tables.expects(&name.to_string()) {
                    tables.warn(sentence);
                } else {
                    tables.note(sentence);
                }
            }
        }
        // A new row filter or column list gives a table another row there.
        let sql = "SELECT coalesce(prrelid, 0), p.xmin::text::oid, coalesce(r.oid, 0) FROM pg_publication p
                   LEFT JOIN pg_publication_rel r ON prpubid = p.oid WHERE pubname = $1";
        let rows = self.query(sql, &[&publication]).await?;
        let entries: BTreeMap<u32, u32> = rows.iter().map(|row| (row.get(0), row.get(2))).collect();
        for (name, row) in captured {
            let entry = entries.get(&row.get("oid")).copied().unwrap_or(0);
            let text = name.to_string();
            let mut with_nulls = Vec::new();
            for (at, column) in possibly_filled(tables, &text, row) {
                if self.finds_null(&from(&name, row.get("is_partitioned")), column).await? {
                    with_nulls.push(at);
                }
            }
            compare(tables, &text, row, rows.first().map_or(0, |row| row.get(1)), entry, &with_nulls);
        }
        Ok(())
    }

    /// Whether one of the table's first rows has no value in the column.
    async fn finds_null(&self, table: &str, column: &str) -> Result<bool> {
        let first = format!("SELECT {} AS cell FROM {table} LIMIT {PROBED_ROWS_MAX}", quoted(column, '"'));
        match self.query(&format!("SELECT FROM ({first}) t WHERE cell IS NULL LIMIT 1"), &[]).await {
            Ok(rows) => Ok(!rows.is_empty()),
            Err(error) if error.is_retriable() => Err(error),
            // A column that cannot be read counts as filled.
            Err(_) => Ok(false),
        }
    }

    /// The tables that the publication has, and whether the user may add some. With `creates`, it exists afterwards.
    async fn publication(
        &self,
        publication: &str,
        selected: &[(u32, TableName, bool)],
        creates: bool,
    ) -> Result<(BTreeSet<TableName>, bool)> {
        let sql = "SELECT pubinsert AND pubupdate AND pubdelete AND pubtruncate, pg_has_role(pubowner, 'USAGE') FROM pg_publication WHERE pubname = $1";
        let may_add = match self.query(sql, &[&publication]).await?.pop() {
            Some(row) if row.get(0) => row.get(1),
            Some(_) => {
                return Err(Error::setting(
                    "publication.name",
                    "it must publish inserts, updates, deletes and truncations",
                ));
            }
            None => {
                let create = |tables| {
                    format!("CREATE PUBLICATION {}{tables} WITH (publish_via_partition_root)", quoted(publication, '"'))
                };
                if !self.query("SELECT has_database_privilege(current_database(), 'CREATE')", &[]).await?[0]
                    .get::<_, bool>(0)
                {
                    let names = Vec::from_iter(selected.iter().map(|(_, name, _)| name.quoted('"'))).join(", ");
                    let statement = create(format!(" FOR TABLE {names}"));
                    return Err(Error::setting(
                        "publication.name",
                        format!("the user may not create it. Have the tables' owner run `{statement}`"),
                    ));
                } else if creates {
                    self.query(&create(String::new()), &[]).await?;
                }
                true
            }
        };
        let rows = self
            .query("SELECT schemaname, tablename FROM pg_publication_tables WHERE pubname = $1", &[&publication])
            .await?;
        Ok((rows.iter().map(|row| TableName::new(row.get(0), row.get(1))).collect(), may_add))
    }
}

/// The table after `FROM`, without tables that inherit from it: the log has their rows under their own names.
pub(super) fn from(name: &TableName, is_partitioned: bool) -> String {
    format!("{}{}", if is_partitioned { "" } else { "ONLY " }, name.quoted('"'))
}
