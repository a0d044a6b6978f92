//! Turns records into statements for one table.
//!
//! Invariant: statements have the order of their records, and neighbours share one only if the result is the same.
//! Names reach SQL only from the catalog or quoted, and values only as parameters.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
};

use super::{Cascade, Column, ColumnKind, ColumnType, Database, Described, Failure, Limit, Parameter};
use crate::{Cause, Change, Error, Record, Result, Row, Schema, Settings, Type, Value, connector::database::quoted};

const ROWS_MAX: usize = 128;
/// Both databases count the parameters of a statement in 16 bits, and a column may take two.
const PARAMETERS_MAX: usize = 30_000;
/// Far below MySQL's `max_allowed_packet`.
const BYTES_MAX: usize = 1 << 20;

/// The settings that say what a record means.
#[derive(Clone)]
pub(super) struct Rules {
    pub(super) is_upsert: bool,
    has_key: bool,
    is_key_in_value: bool,
    key_fields: Vec<String>,
    has_deletes: bool,
    has_cascades: bool,
    /// The sink chooses the types of columns, so it must not let them round.
    owns_types: bool,
}

/// A table that records are written to.
pub(super) struct Target {
    /// Quoted.
    name: String,
    /// As `DELETE` and `UPDATE` name it.
    from: String,
    columns: Vec<Column>,
    /// Indexes of the primary key's columns. It is empty if that is of no use.
    key: Vec<usize>,
    cascades: Vec<Cascade>,
    /// A delete would cascade to another table through a foreign key.
    pub(super) has_dependents: bool,
    rules: Rules,
}

/// Why a record does not fit the table.
pub(super) struct Misfit {
    pub(super) reason: String,
    /// The statement after which it would.
    pub(super) cure: Option<String>,
}

pub(super) struct Statement {
    pub(super) sql: String,
    pub(super) parameters: Vec<Parameter>,
    /// A query with the same parameters that must find nothing before.
    pub(super) guard: Option<String>,
    /// How many rows it must match, and what it means otherwise.
    pub(super) expects: Option<(u64, Failure)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Insert,
    Upsert,
    /// Also for a record that lacks a value. An upsert would check `NOT NULL` before it finds the existing row.
    Update,
    Delete,
}

/// What a record does. Cells have the indexes of their columns.
struct Action {
    operation: Operation,
    cells: Vec<(usize, Parameter)>,
    /// The primary key, or all columns of the old row in a table without one.
    key: Vec<(usize, Parameter)>,
}

pub(super) fn quoted_table(name: &str, quote: char) -> String {
    Vec::from_iter(name.splitn(2, '.').map(|part| quoted(part, quote))).join(".")
}

impl From<&str> for Misfit {
    fn from(reason: &str) -> Self {
        reason.to_owned().into()
    }
}

impl From<String> for Misfit {
    fn from(reason: String) -> Self {
        Self { reason, cure: None }
    }
}

impl Rules {
    pub(super) fn new(settings: &Settings) -> Result<Self> {
        let is_upsert = settings.text("insert.mode") == "upsert";
        let key_fields = settings.list("pk.fields");
        let rules = Self {
            has_key: is_upsert || settings.optional("pk.mode").is_some(),
            is_key_in_value: settings.optional("pk.mode") == Some("record_value"),
            key_fields: key_fields.into_iter().map(str::to_owned).collect(),
            has_deletes: settings.boolean("delete.enabled"),
            has_cascades: settings.text("foreign.keys") != "wait",
            owns_types: settings.boolean("auto.create"),
            is_upsert,
        };
        match rules.is_key_in_value && rules.owns_types && rules.key_fields.is_empty() {
            true => Err(Error::setting(
                "pk.fields",
                "it must name the key of a new table, because pk.mode is `record_value`",
            )),
            false => Ok(rules),
        }
    }

    /// The statement that creates a table for this record. `None` if it only removes rows.
    pub(super) fn creation<D: Database>(&self, table: &str, record: &Record) -> Result<Option<String>, String> {
        const ADVICE: &str = "set schemas.enable=true on the converters of both sides";
        let Change::Upsert { row: Row { schema, .. }, .. } = record.change() else { return Ok(None) };
        let key = record.key.schema.as_deref();
        let fields = schema
            .map(Schema::fields)
            .filter(|it| !it.is_empty())
            .ok_or(format!("the value has no schema of a struct; {ADVICE}"))?;
        let names: Vec<&str> = match &record.key.value {
            _ if !self.has_key => Vec::new(),
            _ if !self.key_fields.is_empty() => self.key_fields.iter().map(|name| &**name).collect(),
            Value::Struct(fields) => fields.iter().map(|(name, _)| &**name).collect(),
            Value::Null => Vec::new(),
            _ => return Err("the record's key has no fields: name its column in pk.fields".to_owned()),
        };
        let mut columns = Vec::from_iter(fields.iter().map(|field| (&*field.name, ColumnType::of(&field.schema))));
        for name in names.iter().filter(|name| fields.iter().all(|field| *field.name != ***name)) {
            let kind = match &record.key.value {
                Value::String(_) if key.is_none() => Some(ColumnType::Text),
                Value::Struct(_) => key.and_then(|key| key.field(name)).map(|it| ColumnType::of(it)),
                _ => key.map(ColumnType::of),
            };
            columns.push((name, kind.ok_or(format!("no schema has the field {name}; {ADVICE}"))?));
        }
        let mut parts =
            Vec::from_iter(columns.iter().map(|(name, kind)| {
                format!("{} {}", quoted(name, D::QUOTE), D::type_name(kind, names.contains(name)))
            }));
        parts.extend((!names.is_empty()).then(|| {
            format!("PRIMARY KEY ({})", Vec::from_iter(names.iter().map(|name| quoted(name, D::QUOTE))).join(", "))
        }));
        Ok(Some(format!("CREATE TABLE {} ({}){}", quoted_table(table, D::QUOTE), parts.join(", "), D::TABLE_OPTIONS)))
    }
}

impl Target {
    pub(super) fn new<D: Database>(
        table: &str,
        Described { columns, has_heirs, mut cascades }: Described,
        rules: Rules,
    ) -> Result<Self> {
        let key = Vec::from_iter((0..columns.len()).filter(|&index| rules.has_key && columns[index].is_key));
        let is_named = |&at: &usize| rules.key_fields.iter().any(|name| name.eq_ignore_ascii_case(&columns[at].name));
        if rules.has_key
            && !rules.key_fields.is_empty()
            && !(rules.key_fields.len() == key.len() && key.iter().all(is_named))
        {
            return Err(Error::setting("pk.fields", format!("they are not the primary key of {table}")));
        }
        let has_dependents = cascades.iter().any(|it| !it.is_own);
        cascades.retain(|_| !rules.has_cascades);
        let name = quoted_table(table, D::QUOTE);
        Ok(Self {
            from: format!("{}{name}", if has_heirs { "ONLY " } else { "" }),
            name,
            columns,
            key,
            cascades,
            has_dependents,
            rules,
        })
    }

    /// Statements that change nothing, and need the rights that records need.
    pub(super) fn probes<D: Database>(&self) -> Vec<String> {
        let name = &self.columns.iter().rfind(|column| !column.is_generated).unwrap_or(&self.columns[0]).name;
        let table = &self.name;
        let name = quoted(name, D::QUOTE);
        let mut all = vec![format!("INSERT INTO {table} ({name}) {} SELECT NULL WHERE false", D::BEFORE_VALUES)];
        if self.rules.is_upsert {
            all.push(format!("UPDATE {table} SET {name} = DEFAULT WHERE false AND {name} IS NULL"));
            all.extend(self.rules.has_deletes.then(|| format!("DELETE FROM {table} WHERE false")));
        }
        all
    }

    /// The statement that removes all rows.
    pub(super) fn truncation(&self) -> Statement {
        let guard = self.guard("true", self.cascades.iter().filter(|it| !it.is_own));
        Statement { sql: format!("DELETE FROM {}", self.from), parameters: Vec::new(), guard, expects: None }
    }

    fn guard<'a>(&self, condition: &str, cascades: impl Iterator<Item = &'a Cascade>) -> Option<String> {
        let cascades = Vec::from_iter(cascades.map(|it| &*it.condition)).join(" OR ");
        (!cascades.is_empty())
            .then(|| format!("SELECT '' FROM {} AS kauri_old WHERE ({condition}) AND ({cascades}) LIMIT 1", self.from))
    }

    /// The offsets of the records whose rows the next one of their key replaces or deletes.
    pub(super) fn overwritten<D: Database>(&self, records: &[Record]) -> BTreeSet<i64> {
        let mut last = BTreeMap::new();
        let mut overwritten = BTreeSet::new();
        for record in records.iter().filter(|_| self.rules.is_upsert && !self.key.is_empty()) {
            let Ok(Some(Action { operation, cells, key })) = self.action::<D>(record) else { continue };
            let columns = BTreeSet::from_iter(cells.iter().map(|(at, _)| *at));
            let covers = |earlier: &BTreeSet<usize>| {
                operation == Operation::Delete || operation == Operation::Upsert && earlier.is_subset(&columns)
            };
            overwritten.extend(last.remove(&key).filter(|(_, earlier)| covers(earlier)).map(|(offset, _)| offset));
            // A delete also clears the columns that the next row lacks.
            last.extend((operation != Operation::Delete).then_some((key, (record.offset, columns))));
        }
        overwritten
    }

    /// The statements for all records but the `overwritten` ones, each with the indexes of its records.
    pub(super) fn statements<D: Database>(
        &self,
        records: &[Record],
        overwritten: Option<&BTreeSet<i64>>,
    ) -> impl Iterator<Item = (Range<usize>, Result<Statement, Misfit>)> + Send {
        let needed = records
            .iter()
            .enumerate()
            .filter(move |(_, record)| overwritten.is_none_or(|it| !it.contains(&record.offset)));
        let mut rows = needed.filter_map(|(index, record)| Some((index, self.action::<D>(record).transpose()?)));
        let mut ahead = VecDeque::new();
        std::iter::from_fn(move || {
            ahead.extend(rows.by_ref().take(ROWS_MAX - ahead.len()));
            let (start, first) = match ahead.pop_front()? {
                (start, Ok(first)) => (start, first),
                (start, Err(misfit)) => return Some((start..start + 1, Err(misfit))),
            };
            let is_alone =
                first.operation == Operation::Update || self.key.is_empty() && first.operation == Operation::Delete;
            let mut keys = BTreeSet::from([&first.key]);
            let mut bytes = first.bytes();
            let same_shape = ahead.iter().map_while(|(_, row)| row.as_ref().ok()).take_while(|row| {
                bytes += row.bytes();
                !is_alone
                    && row.operation == first.operation
                    && row.cells.iter().map(|(at, _)| at).eq(first.cells.iter().map(|(at, _)| at))
                    && bytes <= BYTES_MAX
                    && (self.key.is_empty() || keys.insert(&row.key))
            });
            let count = (1 + same_shape.count()).min(PARAMETERS_MAX / (first.cells.len() + first.key.len()));
            // Powers of two, so that few statements are prepared.
            let mut end = start + 1;
            let mut all = vec![first];
            for (index, row) in ahead.drain(..(1 << count.ilog2()) - 1) {
                end = index + 1;
                all.extend(row);
            }
            Some((start..end, Ok(self.statement::<D>(all))))
        })
    }

    fn statement<D: Database>(&self, rows: Vec<Action>) -> Statement {
        let columns = |cells: &[(usize, Parameter)]| Vec::from_iter(cells.iter().map(|(at, _)| &self.columns[*at]));
        let operation = rows[0].operation;
        let count = rows.len() as u64;
        let others = columns(&rows[0].cells);
        let key = columns(&rows[0].key);
        let name = |column: &Column| quoted(&column.name, D::QUOTE);
        let Self { name: table, from, .. } = self;
        let mut parameters = Vec::new();
        let mut guard = None;
        let mut expects = None;
        let mut bind = |at: usize, parameter| {
            parameters.push(parameter);
            D::placeholder(parameters.len(), &self.columns[at].kind)
        };
        let sql = if matches!(operation, Operation::Insert | Operation::Upsert) {
            let values = |row: Action| {
                Vec::from_iter(row.cells.into_iter().chain(row.key).map(|(at, value)| bind(at, value))).join(", ")
            };
            let values = Vec::from_iter(rows.into_iter().map(values));
            let names = Vec::from_iter(others.iter().chain(&key).map(|it| name(it)));
            let conflict =
                if operation == Operation::Upsert { D::on_conflict(table, &key, &others) } else { String::new() };
            if key.iter().any(|column| column.folds) {
                expects = Some((count, Failure::Duplicate("a row has this key in another spelling".to_owned())));
            }
            format!(
                "INSERT INTO {table} ({}) {} VALUES ({}) {conflict}",
                names.join(", "),
                D::BEFORE_VALUES,
                values.join("), (")
            )
        } else {
            let mut assignments = Vec::new();
            let mut conditions = Vec::new();
            for row in rows {
                assignments.extend(
                    row.cells
                        .into_iter()
                        .map(|(at, value)| format!("{} = {}", name(&self.columns[at]), bind(at, value))),
                );
                let mut equations = Vec::new();
                for (at, value) in row.key {
                    match value {
                        Parameter::Null => equations.push(format!("{} IS NULL", name(&self.columns[at]))),
                        _ => equations.extend(
                            self.columns[at]
                                .equals
                                .iter()
                                .map(|[left, right]| format!("{left}{}{right}", bind(at, value.clone()))),
                        ),
                    }
                }
                conditions.push(equations.join(" AND "));
            }
            let mut condition = conditions.join(" OR ");
            if self.key.is_empty() {
                condition = D::one_row(from, &condition);
                expects = Some((
                    1,
                    Failure::Refused(
                        "the table has no key, and no row that equals the one before this change. Let such records become dead \
 letters, and request a snapshot with a truncation".to_owned(),
                    ),
                ));
            } else if operation == Operation::Update {
                let reason = "the row is new here, and the record lacks a large value that did not change at the source. \
                              With unchanged.values=reread for the source, records have all values";
                expects = Some((1, Failure::Refused(reason.to_owned())));
            } else {
                guard = self.guard(&condition, self.cascades.iter());
            }
            assignments.extend(assignments.is_empty().then(|| format!("{0} = {0}", name(key[0]))));
            match operation {
                Operation::Update => format!("UPDATE {from} SET {} WHERE {condition}", assignments.join(", ")),
                _ => format!("DELETE FROM {from} WHERE {condition}"),
            }
        };
        Statement { sql, parameters, guard, expects }
    }

    /// What the record means for this table. A table with the envelope's columns stores whole events, unless the captured
    /// table has such columns too.
    fn change<'a>(&self, record: &'a Record) -> Change<'a> {
        let change = record.change();
        let (Change::Upsert { row, .. } | Change::Delete { before: Some(row) }) = change else { return change };
        let has_column = |name: &&str| self.columns.iter().any(|column| column.name == *name);
        if ["after", "op", "source"].iter().all(has_column) && record.is_event() && row.field("after").is_none() {
            return Change::Upsert { row: Row::from(&record.value), before: None, cause: Cause::Unknown };
        }
        change
    }

    /// `None` for a record that changes nothing.
    fn action<D: Database>(&self, record: &Record) -> Result<Option<Action>, Misfit> {
        let change = self.change(record);
        let (before, after) = match change {
            // A truncation gets here only with truncate.enabled=false.
            Change::Truncation { .. } | Change::Superseded => return Ok(None),
            Change::Delete { .. } if !self.rules.has_deletes => return Ok(None),
            Change::Delete { before } => (before, None),
            Change::Upsert { row, before, .. } => (before, Some(row)),
        };
        let operation = self.operation(record, change)?;
        let key = match before.filter(|_| self.key.is_empty() && operation != Operation::Insert) {
            Some(before) => self.cells::<D>(before)?,
            None => {
                self.key.iter().map(|&at| self.key_cell::<D>(at, record, after.or(before))).collect::<Result<_, _>>()?
            }
        };
        // After the key: if a renamed column of it were added, the user could not rename it in the copy.
        let cells = after.map(|row| self.cells::<D>(row)).transpose()?.unwrap_or_default();
        if key.is_empty() && (cells.is_empty() || operation != Operation::Insert) {
            return Err("the value has no fields".into());
        }
        Ok(Some(Action { operation, cells, key }))
    }

    /// The statement that an upsert or a delete needs.
    fn operation(&self, record: &Record, change: Change<'_>) -> Result<Operation, &'static str> {
        let lacks_value = matches!(change, Change::Upsert { row, .. } if row.unavailable().next().is_some());
        if !self.rules.is_upsert {
            return match change {
                Change::Delete { .. } => {
                    Err("it deletes a row, which needs insert.mode=upsert, or delete.enabled=false")
                }
                // The new row would have NULL in place of that value.
                _ if lacks_value => {
                    Err("it lacks a large value that did not change; set unchanged.values=reread for its source")
                }
                _ => Ok(Operation::Insert),
            };
        }
        if !self.key.is_empty() {
            return Ok(match change {
                Change::Delete { .. } => Operation::Delete,
                _ if lacks_value => Operation::Update,
                _ => Operation::Upsert,
            });
        }
        match change {
            _ if !record.key.value.is_null() => Err("upsert needs a primary key, and the table has none"),
            Change::Upsert { cause: Cause::Insert | Cause::Snapshot, .. } => Ok(Operation::Insert),
            Change::Upsert { cause: Cause::Update, before: Some(_), .. } => Ok(Operation::Update),
            Change::Delete { before: Some(_) } => Ok(Operation::Delete),
            _ => Err("a table without a key needs whole change events, with the old row: do not unwrap them"),
        }
    }

    /// The fields of a row, without those of the primary key and those that are unavailable.
    fn cells<D: Database>(&self, row: Row<'_>) -> Result<Vec<(usize, Parameter)>, Misfit> {
        let schema = row.schema;
        let Value::Struct(fields) = row.value else { return Err("the value has no fields".into()) };
        // The row of a captured table.
        let is_exact = schema.is_some_and(|schema| schema.name.as_ref().is_some_and(|name| name.ends_with(".Value")));
        let mut cells: Vec<(usize, Parameter)> = Vec::with_capacity(fields.len());
        for (name, value) in fields {
            let schema = schema.and_then(|schema| schema.field(name)).map(|schema| &**schema);
            let at = self.column_of::<D>(row, name)?;
            if cells.iter().any(|(other, _)| *other == at) {
                return Err(format!("the value has the field {name} twice").into());
            } else if !self.key.contains(&at) && !self.columns[at].is_generated && !row.is_unavailable(value) {
                cells.push((at, self.parameter::<D>(at, value, schema, is_exact)?));
            }
        }
        Ok(cells)
    }

    /// The first field of the record's row that the table has no column for.
    pub(super) fn missing_column<D: Database>(&self, record: &Record) -> Option<Misfit> {
        let Change::Upsert { row, .. } = self.change(record) else { return None };
        let Value::Struct(fields) = row.value else { return None };
        fields.iter().find_map(|(name, _)| self.column_of::<D>(row, name).err())
    }

    /// The index of the column for a field of the row.
    fn column_of<D: Database>(&self, row: Row<'_>, name: &str) -> Result<usize, Misfit> {
        let folded = || {
            self.columns
                .iter()
                .position(|column| column.name.eq_ignore_ascii_case(name) && row.field(&column.name).is_none())
        };
        self.columns.iter().position(|column| column.name == name).or_else(folded).ok_or_else(|| {
            let schema = row.schema.and_then(|schema| schema.field(name));
            let kind = schema.map(|schema| D::type_name(&ColumnType::of(schema), false));
            let cure =
                kind.map(|kind| format!("ALTER TABLE {} ADD COLUMN {} {kind}", self.name, quoted(name, D::QUOTE)));
            let advice = if cure.is_none() { ": add it" } else { "" };
            Misfit { reason: format!("there is no column {name}{advice}"), cure }
        })
    }

    fn key_cell<D: Database>(
        &self,
        at: usize,
        record: &Record,
        row: Option<Row<'_>>,
    ) -> Result<(usize, Parameter), Misfit> {
        let name = &self.columns[at].name;
        let key = Row::from(&record.key);
        let find = |part: Row<'_>| {
            let Value::Struct(fields) = part.value else { return None };
            let folded = || {
                fields
                    .iter()
                    .find(|(found, _)| found.eq_ignore_ascii_case(name))
                    .and_then(|(found, _)| part.field(found))
            };
            part.field(name).or_else(folded).map(|found| self.parameter::<D>(at, found.value, found.schema, true))
        };
        let parameter = match key.value {
            _ if self.rules.is_key_in_value => find(row.unwrap_or(key)),
            Value::Struct(fields) => {
                find(key).filter(|_| fields.len() == self.key.len() || !self.rules.key_fields.is_empty())
            }
            _ => (self.key.len() == 1).then(|| self.parameter::<D>(at, key.value, key.schema, true)),
        };
        let parameter = parameter.transpose()?.filter(|it| *it != Parameter::Null);
        Ok((
            at,
            parameter.ok_or_else(|| {
                format!("the record's key does not match the primary key, which has the column {name}: give the table the record's key")
            })?,
        ))
    }

    fn parameter<D: Database>(
        &self,
        at: usize,
        value: &Value,
        schema: Option<&Schema>,
        is_exact: bool,
    ) -> Result<Parameter, Misfit> {
        let column @ Column { name, limit, .. } = &self.columns[at];
        let parameter = Parameter::new(value, schema, &column.kind).map_err(|why| format!("the field {name} {why}"))?;
        let is_exact = is_exact || self.rules.owns_types;
        let schema = match (schema.map(|schema| &schema.kind), &column.kind) {
            (Some(Type::Array(items)), ColumnKind::Array(_)) => Some(&**items),
            _ => schema,
        };
        // Only the user knows what the numbers in the column mean, so this has no cure.
        if is_exact
            && matches!(limit, Limit::Bits(_) | Limit::Digits(_))
            && !value.is_null()
            && let Some(wanted) = schema.map(ColumnType::of).filter(|it| it.needs_own_type(D::QUOTE == '`'))
        {
            let wanted = D::type_name(&wanted, column.is_key);
            return Err(format!(
                "the field {name} is no number: convert its column to {wanted}, or keep numbers with the transforms \
                 ExtractNewRecordState and Cast"
            )
            .into());
        }
        let wider = match (&column.kind, &parameter) {
            // Numbers and times have none of these characters. The database refuses a text that is too long.
            (ColumnKind::Array(_), Parameter::Text(text)) => text
                .split(['{', '}', ',', '"'])
                .skip(1)
                .map(str::trim)
                .filter(|item| !matches!((*item, limit), ("" | "NULL", _) | (_, Limit::None | Limit::Length(_))))
                .find_map(|item| limit.exceeded_by(&Parameter::Text(item.to_owned()), schema, is_exact)),
            _ => limit.exceeded_by(&parameter, schema, is_exact),
        };
        let Some(wider) = wider else {
            return Ok(parameter);
        };
        let cure = D::retype(column, &D::type_name(&wider, column.is_key))
            .filter(|_| schema.is_some())
            .map(|change| format!("ALTER TABLE {} {change}", self.name));
        Err(Misfit {
            reason: format!(
                "the field {name} would be rounded, changed or out of range; its column needs another type"
            ),
            cure,
        })
    }
}

impl Action {
    fn bytes(&self) -> usize {
        self.cells.iter().chain(&self.key).map(|(_, parameter)| parameter.as_bytes().len()).sum()
    }
}
