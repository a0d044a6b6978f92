//! `kauri-connect verify`: compares the tables of a source with the copies of a SQL sink, while both change.
//!
//! Each side is read in ranges of its keys, and those keys are looked up on the other, so their orders may differ.
//! Invariant: a row is reported only if it has differed for the whole wait, and has not changed at the source.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::Hasher,
    time::Duration,
};

use futures_util::TryStreamExt;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::{
    STATEMENT_TIMEOUT, Server, TableName,
    capture::{Options, SourceFields, Table},
    quoted,
    rows::{Cursor, Row, Rows, Shape},
    sink::{ColumnKind, ColumnType, POSITIONS, Parameter, is_float, table_of},
    within,
};
use crate::{Error, Field, Result, Settings, Type, Value, config::Checked, settings::whole_match};

/// The keys of one query.
const LOOKUP_KEYS: usize = 256;
/// The comparison of a table ends after about so many differences.
const DIFFERENCES_MAX: usize = 10_000;
/// So many rows are watched at a time.
const SUSPECTS_MAX: usize = 100_000;
/// A row that changes so often before its copy is seen to be equal cannot be compared.
const CHANGES_MAX: u32 = 3;
/// The server ends a query that waits longer for a lock, so that the connection can go on with the next table.
const LOCK_WAIT: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_secs(1);
/// In a worker, whose memory is small: the limit of watched rows, and of the rows of a table without a key.
const BACKGROUND_SUSPECTS_MAX: usize = 256;
const BACKGROUND_WHOLE_ROWS_MAX: usize = 200_000;
/// A query that has waited for a lock must not suspend the comparison for hours.
const REST_MAX: Duration = Duration::from_secs(300);

/// The result for one table.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    pub(crate) table: String,
    pub(crate) copy: String,
    /// Of the source.
    pub(crate) rows: u64,
    /// The rows that changed faster than they could be compared, while the sink wrote their table.
    pub(crate) changing: u64,
    pub(crate) differences: Vec<String>,
    /// Rows that only the copy has were not looked for.
    #[serde(skip)]
    pub(crate) may_have_more: bool,
    /// Why the comparison is incomplete.
    pub(crate) error: Option<String>,
}

pub(crate) enum Event {
    /// The rows that were read of a table so far.
    Progress(String, u64),
    Done(Report),
}

pub(crate) struct Verification<'a> {
    pub(crate) source: Checked,
    pub(crate) sink: Checked,
    /// Patterns. Without any, all tables are compared.
    pub(crate) tables: &'a [String],
    /// How far the copy may be behind.
    pub(crate) wait: Duration,
    /// Set in a worker: it works for this share of the time, and leaves a table at its first differences.
    pub(crate) load_percent: Option<u32>,
    /// Whether the copy may have extra rows. A worker also allows them in a table with several writers.
    pub(crate) may_have_more: bool,
    pub(crate) tell: &'a mut (dyn FnMut(Event) + Send),
}

/// Tells whether a sink reads a topic.
pub(crate) fn topic_filter(sink: &Settings) -> Result<impl Fn(&str) -> bool> {
    let pattern = sink.optional("topics.regex").map(|pattern| whole_match("topics.regex", pattern)).transpose()?;
    Ok(move |topic: &str| sink.list("topics").contains(&topic) || pattern.as_ref().is_some_and(|it| it.is_match(topic)))
}

/// Evaluates `$body` with the rows of either database. Values have the forms that `$source` has chosen.
macro_rules! with_rows {
    ($settings:expr, $source:expr, $is_source:expr, $rows:ident => $body:expr) => {{
        let server = Server::new($settings)?;
        match server.scheme.as_str() {
            #[cfg(feature = "postgres")]
            scheme if super::postgres::SCHEMES.contains(&scheme) => {
                let publication = if $is_source { super::postgres::publication_name($source)? } else { String::new() };
                let $rows = super::postgres::PostgresRows::open(&server, $source, publication).await?;
                $body
            }
            #[cfg(feature = "mysql")]
            "mysql" => {
                let $rows = super::mysql::MySqlRows::open($settings).await?;
                $body
            }
            _ => Err(server.unsupported()),
        }
    }};
}

impl Verification<'_> {
    pub(crate) async fn run(mut self) -> Result<()> {
        if !matches!(
            (self.source.plugin.class.name, self.sink.plugin.class.name),
            ("postgres-source" | "mysql-source", "sql-sink")
        ) {
            return Err(Error::fatal(
                "name the file of a postgres-source or a mysql-source, and then that of a sql-sink",
            ));
        }
        let source = &self.source.settings.clone();
        let sink = &self.sink.settings.clone();
        with_rows!(source, source, true, from => with_rows!(sink, source, false, to => self.all_tables(from, to).await))
    }

    async fn all_tables<S: Rows, C: Rows>(&mut self, mut source: S, mut copy: C) -> Result<()> {
        let options = Options::new(&self.source.settings)?;
        let sink = self.sink.settings.clone();
        let wanted = self.tables.iter().map(|pattern| whole_match("--table", pattern)).collect::<Result<Vec<_>>>()?;
        let is_read = topic_filter(&sink)?;
        let mut pairs = Vec::new();
        source.limit_lock_waits(LOCK_WAIT).await?;
        copy.limit_lock_waits(LOCK_WAIT).await?;
        for (name, _) in
            source.list().await?.into_iter().filter(|(name, is_partition)| options.selects(name, *is_partition))
        {
            let own = name.topic(self.source.settings.text("topic.prefix"));
            if self.source.transforms.destination(&own).is_some_and(|topic| !is_read(&topic)) {
                continue;
            }
            let topic = self.source.transforms.route(&own)?;
            if is_read(&topic) {
                pairs.push((name, table_of(&sink, &self.sink.transforms.route(&topic)?)));
            }
        }
        let is_wanted =
            |name: &TableName| wanted.is_empty() || wanted.iter().any(|pattern| pattern.is_match(&name.to_string()));
        if !pairs.iter().any(|(name, _)| is_wanted(name)) {
            return Err(Error::fatal("the sink reads the topic of no such table of the source"));
        }
        for (name, target) in pairs.iter().filter(|(name, _)| is_wanted(name)) {
            let mut report = Report { table: name.to_string(), copy: target.clone(), ..Report::default() };
            let compared = async {
                if let Some((other, _)) = pairs.iter().find(|(other, table)| table == target && other != name) {
                    return Err(Error::fatal(format!("its copy also has the rows of {other}")));
                }
                let mut pair = Pair::new((&mut source, name), (&mut copy, target), &options, &mut report, self).await?;
                pair.report.may_have_more = pair.verification.may_have_more
                    || pair.verification.load_percent.is_some() && pair.has_several_writers().await?;
                if pair.key.is_empty() { pair.compare_whole().await } else { pair.compare_by_keys().await }
            };
            report.error =
                compared.await.err().map(|error| self.source.settings.redact(&sink.redact(&error.to_string())));
            (self.tell)(Event::Done(report));
        }
        Ok(())
    }
}

/// The columns of a row that both sides have, in one form. Null is `None`.
type Cells = Vec<Option<String>>;

/// One side of a comparison.
struct Side<'a, R: Rows> {
    rows: &'a mut R,
    shape: Shape<R>,
    /// It hides and converts columns as the connector does.
    table: Option<Table>,
    /// For each compared column: its index in an exposed row, its field, and the type of the copy's column.
    columns: Vec<(usize, Field, ColumnType)>,
    /// MySQL drops the spaces with which PostgreSQL fills a `char`.
    trims: bool,
}

struct Pair<'a, 'v, S: Rows, C: Rows> {
    source: Side<'a, S>,
    copy: Side<'a, C>,
    /// Indexes of compared columns. It is empty if rows cannot be looked up.
    key: Vec<usize>,
    report: &'a mut Report,
    verification: &'a mut Verification<'v>,
    working_since: Instant,
}

/// A row that has differed.
struct Suspect {
    /// The values of its key on the side where it was found, as literals for the source and for the copy.
    literals: [Vec<String>; 2],
    /// The hash of the source's row, and since when it has that.
    version: (u64, Instant),
    changes: u32,
}

fn hash(cells: Option<&Cells>) -> u64 {
    let mut hasher = siphasher::sip::SipHasher13::new();
    std::hash::Hash::hash(&cells, &mut hasher);
    hasher.finish()
}

/// JSON with its fields in order, and its numbers in one notation.
fn sorted(json: Value) -> Value {
    match json {
        Value::Array(items) => Value::Array(items.into_iter().map(sorted).collect()),
        Value::Struct(fields) => {
            Value::Struct(BTreeMap::from_iter(fields).into_iter().map(|(name, it)| (name, sorted(it))).collect())
        }
        Value::Decimal(text) => match text.parse::<f64>() {
            Ok(number) if is_float(&text) => Value::Decimal(number.to_string()),
            _ => Value::Decimal(text),
        },
        json => json,
    }
}

/// A text that is equal for equal values, in whichever type they come.
fn canonical(value: &Value, field: &Field, column: &ColumnType, trims: bool) -> Option<String> {
    let kind = column.kind();
    let Ok(parameter) = Parameter::new(value, Some(&field.schema), &kind) else {
        return serde_json::to_string(value).ok();
    };
    let mut text = parameter.text()?;
    let is_number = matches!(column, ColumnType::Real | ColumnType::Double)
        || matches!(kind, ColumnKind::Decimal | ColumnKind::Integer);
    if (is_number || matches!(kind, ColumnKind::Time | ColumnKind::Timestamp))
        && text.contains('.')
        && !text.contains(['e', 'E'])
    {
        text.truncate(text.trim_end_matches('0').trim_end_matches('.').len());
    }
    Some(match column {
        ColumnType::Json => Value::from_json(text.as_bytes())
            .ok()
            .and_then(|it| serde_json::to_string(&sorted(it)).ok())
            .unwrap_or(text),
        ColumnType::Real | ColumnType::Double | ColumnType::Decimal(..)
            if text.contains(['e', 'E']) && is_float(&text) =>
        {
            text.parse::<f64>().map_or(text, |number| number.to_string())
        }
        ColumnType::Timestamp | ColumnType::ZonedTimestamp => text.replace('T', " "),
        ColumnType::Decimal(..) => text.to_ascii_lowercase(),
        ColumnType::Text if trims => text.trim_end_matches(' ').to_owned(),
        _ => text,
    })
}

impl<R: Rows> Side<'_, R> {
    /// The values of the compared columns.
    fn values(table: Option<&Table>, columns: &[(usize, Field, ColumnType)], row: Row) -> Result<Vec<Value>> {
        let exposed = match table {
            Some(table) => table.expose(row.values).map_err(|why| Error::fatal(format!("the table {why}")))?,
            None => row.values,
        };
        let mut exposed = Vec::from_iter(exposed.into_iter().map(Some));
        Ok(columns.iter().map(|(at, ..)| exposed[*at].take().unwrap_or_default()).collect())
    }

    fn cells(columns: &[(usize, Field, ColumnType)], trims: bool, values: &[Value]) -> Cells {
        values.iter().zip(columns).map(|(value, (_, field, column))| canonical(value, field, column, trims)).collect()
    }

    /// Calls `each` for the rows with this condition.
    async fn read(&mut self, rest: &str, mut each: impl FnMut(Cells)) -> Result<()> {
        let mut rows = self.rows.select(&self.shape, rest).await?;
        while let Some(row) = within(STATEMENT_TIMEOUT, "a row", rows.try_next()).await? {
            each(Self::cells(&self.columns, self.trims, &Self::values(self.table.as_ref(), &self.columns, row)?));
        }
        Ok(())
    }

    /// The literals for this side of a key whose values have the fields of `of`.
    fn literals(&self, key: &[usize], values: &[Value], of: &[(usize, Field, ColumnType)]) -> Vec<String> {
        let literal = |&at: &usize| {
            let parameter =
                Parameter::new(&values[at], Some(&of[at].1.schema), &ColumnType::of(&self.columns[at].1.schema).kind());
            R::literal(&parameter.unwrap_or(Parameter::Null))
        };
        key.iter().map(literal).collect()
    }

    /// The rows that have these keys, by the cells of their keys.
    async fn look_up(&mut self, key: &[usize], literals: &[&Vec<String>]) -> Result<BTreeMap<Cells, Cells>> {
        let names = Vec::from_iter(key.iter().map(|&at| quoted(&self.columns[at].1.name, R::QUOTE))).join(", ");
        let mut found = BTreeMap::new();
        for some in literals.chunks(LOOKUP_KEYS) {
            let rest =
                format!(" AND ({names}) IN (({}))", Vec::from_iter(some.iter().map(|key| key.join(", "))).join("), ("));
            self.read(&rest, |cells| _ = found.insert(key.iter().map(|&at| cells[at].clone()).collect(), cells))
                .await?;
        }
        Ok(found)
    }

    /// The next rows, as their cells and values.
    async fn next(&mut self, cursor: &mut Cursor) -> Result<Vec<(Cells, Vec<Value>)>> {
        let values = cursor
            .next(self.rows, &self.shape)
            .await?
            .into_iter()
            .map(|row| Self::values(self.table.as_ref(), &self.columns, row));
        values.map(|values| values.map(|values| (Self::cells(&self.columns, self.trims, &values), values))).collect()
    }
}

impl<'a, 'v, S: Rows, C: Rows> Pair<'a, 'v, S, C> {
    async fn new(
        (source, name): (&'a mut S, &TableName),
        (copy, target): (&'a mut C, &str),
        options: &Options,
        report: &'a mut Report,
        verification: &'a mut Verification<'v>,
    ) -> Result<Self> {
        let working_since = Instant::now();
        let target = match target.split_once('.') {
            Some((schema, table)) => TableName::new(schema, table),
            None => TableName::new(&copy.schema_of(target).await?, target),
        };
        let shape = source.shape(name).await?;
        let unused =
            SourceFields { connector: "", database: None, coordinates: [("", Type::Int64), ("", Type::Int64)] };
        let table = Table::new(options, &unused, name, (&shape.fields, &shape.key))
            .map_err(|why| Error::fatal(format!("the table {why}")))?;
        let copy_shape = match copy.shape(&target).await {
            // The sink creates a table for its first row.
            Err(error)
                if !error.is_retriable() && source.select(&shape, " LIMIT 1").await?.try_next().await?.is_none() =>
            {
                Shape {
                    fields: Vec::new(),
                    kinds: Vec::new(),
                    key: Vec::new(),
                    has_order: false,
                    select: "SELECT 1 WHERE false".to_owned(),
                }
            }
            found => found?,
        };
        let mut ours = Vec::new();
        let mut theirs = Vec::new();
        for (index, field) in table.fields().iter().enumerate().filter(|_| !copy_shape.fields.is_empty()) {
            let find = |is_same: &dyn Fn(&str) -> bool| copy_shape.fields.iter().position(|it| is_same(&it.name));
            let Some(at) = find(&|it| *it == *field.name).or_else(|| find(&|it| it.eq_ignore_ascii_case(&field.name)))
            else {
                // The sink adds a column for the first record that has it.
                let rest = format!(" AND {} IS NOT NULL LIMIT 1", quoted(&field.name, S::QUOTE));
                let has_values = source.select(&shape, &rest).await?.try_next().await?.is_some();
                report.differences.extend(has_values.then(|| format!("the copy lacks the column {}", field.name)));
                continue;
            };
            let column = ColumnType::of(&copy_shape.fields[at].schema);
            if matches!(
                column,
                ColumnType::SmallInt | ColumnType::Integer | ColumnType::BigInt | ColumnType::Decimal(..)
            ) && ColumnType::of(&field.schema).needs_own_type(C::QUOTE == '`')
            {
                report.differences.push(format!("the column {} has numbers only in the copy", field.name));
            }
            ours.push((index, field.clone(), column.clone()));
            theirs.push((at, copy_shape.fields[at].clone(), column));
        }
        let key = shape
            .key
            .iter()
            .map(|&at| ours.iter().position(|(_, field, _)| field.name == shape.fields[at].name))
            .collect::<Option<Vec<_>>>();
        let is_same = |key: &Vec<usize>| {
            BTreeSet::from_iter(key.iter().map(|&at| theirs[at].0)) == copy_shape.key.iter().copied().collect()
        };
        let key = key.filter(|key| shape.has_order && copy_shape.has_order && is_same(key)).unwrap_or_default();
        let trims = (S::QUOTE, C::QUOTE) == ('"', '`');
        let source = Side { rows: source, shape, table: Some(table), columns: ours, trims };
        Ok(Self {
            source,
            copy: Side { rows: copy, shape: copy_shape, table: None, columns: theirs, trims },
            key,
            report,
            verification,
            working_since,
        })
    }

    /// Tells the progress, and pauses for at least `pause`. No query is open meanwhile.
    async fn rest(&mut self, pause: Duration) {
        (self.verification.tell)(Event::Progress(self.report.table.clone(), self.report.rows));
        let percent = self.verification.load_percent.unwrap_or(100);
        sleep(pause.max(REST_MAX.min(self.working_since.elapsed() * (100 - percent) / percent))).await;
        self.working_since = Instant::now();
    }

    fn describe(&self, columns: impl IntoIterator<Item = usize>, cells: &Cells) -> String {
        let cell = |(at, cell): (usize, &Option<String>)| {
            format!("{}={:.80}", self.source.columns[at].1.name, cell.as_deref().unwrap_or("NULL"))
        };
        Vec::from_iter(columns.into_iter().zip(cells).map(cell)).join(", ")
    }

    async fn compare_by_keys(&mut self) -> Result<()> {
        let key = self.key.clone();
        let mut suspects = BTreeMap::new();
        let key_of = |cells: &Cells| Vec::from_iter(key.iter().map(|&at| cells[at].clone()));
        let is_background = self.verification.load_percent.is_some();
        for is_source in [true, false].into_iter().take(if self.report.may_have_more { 1 } else { 2 }) {
            let mut cursor = Cursor::new(Vec::new());
            while !cursor.is_done {
                let rows =
                    if is_source { self.source.next(&mut cursor).await? } else { self.copy.next(&mut cursor).await? };
                let of = if is_source { &self.source.columns } else { &self.copy.columns };
                let literals = rows
                    .iter()
                    .map(|(_, values)| [self.source.literals(&key, values, of), self.copy.literals(&key, values, of)]);
                let literals = Vec::from_iter(literals);
                let others = Vec::from_iter(literals.iter().map(|both| &both[usize::from(is_source)]));
                let found = if is_source {
                    self.copy.look_up(&key, &others).await?
                } else {
                    self.source.look_up(&key, &others).await.inspect_err(|error| {
                        // The first pass could read the source, so it is the keys that the server refuses.
                        let misfit = "the copy has a key that does not fit the type of the source's key";
                        self.report.differences.extend((!error.is_retriable()).then(|| misfit.to_owned()));
                    })?
                };
                self.report.rows += if is_source { rows.len() as u64 } else { 0 };
                for ((cells, _), literals) in rows.into_iter().zip(literals) {
                    // The second pass looks only for rows that the first could not see.
                    if found.get(&key_of(&cells)).is_none_or(|other| is_source && *other != cells) {
                        let version = (hash(Some(&cells).filter(|_| is_source)), Instant::now());
                        suspects.insert(key_of(&cells), Suspect { literals, version, changes: 0 });
                    }
                }
                self.rest(Duration::ZERO).await;
                if cursor.is_done
                    || suspects.len() >= if is_background { BACKGROUND_SUSPECTS_MAX } else { SUSPECTS_MAX }
                {
                    self.settle(std::mem::take(&mut suspects)).await?;
                    if is_background && !self.report.differences.is_empty() {
                        return Ok(());
                    }
                }
            }
        }
        Ok(())
    }

    /// Looks at rows again, until each was equal once or has differed for the whole wait.
    async fn settle(&mut self, mut suspects: BTreeMap<Cells, Suspect>) -> Result<()> {
        let key = self.key.clone();
        let wait = self.verification.wait;
        let began = Instant::now();
        let positions = self.positions().await?;
        while !suspects.is_empty() {
            let literals = |side: usize| Vec::from_iter(suspects.values().map(|suspect| &suspect.literals[side]));
            let ours = self.source.look_up(&key, &literals(0)).await?;
            let read_at = Instant::now();
            let theirs = self.copy.look_up(&key, &literals(1)).await?;
            let is_written = self.positions().await? != positions;
            for (cells, mut suspect) in std::mem::take(&mut suspects) {
                let ours = ours.get(&cells);
                let theirs = theirs.get(&cells);
                if ours == theirs || ours.is_none() && self.report.may_have_more {
                    continue;
                } else if hash(ours) != suspect.version.0 {
                    suspect.version = (hash(ours), read_at);
                    suspect.changes = suspect.changes + 1;
                }
                if suspect.changes >= CHANGES_MAX && is_written && theirs.is_some() && began.elapsed() >= wait {
                    self.report.changing += 1;
                } else if read_at - suspect.version.1 >= wait
                    || suspect.changes >= CHANGES_MAX && read_at - began >= 2 * wait
                {
                    let how = match ours.zip(theirs) {
                        Some((ours, theirs)) => {
                            let columns = Vec::from_iter((0..ours.len()).filter(|&at| ours[at] != theirs[at]));
                            let [ours, theirs] = [ours, theirs].map(|row| {
                                self.describe(columns.clone(), &columns.iter().map(|&at| row[at].clone()).collect())
                            });
                            format!("has {ours}, and its copy {theirs}")
                        }
                        None => {
                            if ours.is_some() { "is missing in the copy" } else { "is only in the copy" }.to_owned()
                        }
                    };
                    self.report.differences.push(format!("the row {} {how}", self.describe(key.clone(), &cells)));
                } else {
                    suspects.insert(cells, suspect);
                }
            }
            self.rest(if suspects.is_empty() { Duration::ZERO } else { PAUSE }).await;
        }
        match self.report.differences.len() > DIFFERENCES_MAX {
            true => Err(Error::fatal(format!(
                "the comparison has ended early, after more than {DIFFERENCES_MAX} differences"
            ))),
            false => Ok(()),
        }
    }

    /// The sink's rows of positions for this table, which change while it writes.
    async fn positions(&mut self) -> Result<Vec<Vec<Value>>> {
        self.bookkeeping("table_name = ?").await
    }

    /// Whether the copy has had rows from several sinks, topics or sources.
    async fn has_several_writers(&mut self) -> Result<bool> {
        let claims = self.bookkeeping("table_name = ? AND connector <> ''").await?;
        // Only the id after `@` differs between the incarnations of a topic.
        let name = |value: &Value| match value {
            Value::String(text) => text.split('@').next().map(str::to_owned),
            _ => None,
        };
        let writers = BTreeSet::from_iter(claims.iter().map(|row| Vec::from_iter(row.iter().take(2).map(name))));
        Ok(writers.len() > 1 || self.bookkeeping("topic = ? AND connector LIKE '/%'").await?.len() > 1)
    }

    /// Rows of the table of positions. `?` stands for the name of the copy.
    async fn bookkeeping(&mut self, condition: &str) -> Result<Vec<Vec<Value>>> {
        let name = TableName::new(&self.copy.rows.schema_of(POSITIONS).await?, POSITIONS);
        let Ok(shape) = self.copy.rows.shape(&name).await else { return Ok(Vec::new()) };
        let condition = condition.replace('?', &C::literal(&Parameter::Text(self.report.copy.clone())));
        let rest = format!(" AND {condition} ORDER BY 1, 2, 3");
        self.copy.rows.select(&shape, &rest).await?.map_ok(|row| row.values).try_collect().await
    }

    /// Compares as multisets. The copy must have each row as often as the source had it at some time around.
    async fn compare_whole(&mut self) -> Result<()> {
        if self.verification.load_percent.is_some() {
            let beyond = format!(" LIMIT 1 OFFSET {BACKGROUND_WHOLE_ROWS_MAX}");
            let mut is_large = false;
            self.source.read(&beyond, |_| is_large = true).await?;
            self.copy.read(&beyond, |_| is_large = true).await?;
            if is_large {
                return Err(Error::fatal("it is large and has no key, so only `kauri-connect verify` compares it"));
            }
        }
        // By the hash of a row: the least and the most of its counts in the source.
        let mut bounds = BTreeMap::<u64, (u32, u32)>::new();
        self.source
            .read("", |cells| {
                _ = bounds.entry(hash(Some(&cells))).and_modify(|it| *it = (it.0 + 1, it.1 + 1)).or_insert((1, 1));
            })
            .await?;
        self.report.rows = bounds.values().map(|(count, _)| u64::from(*count)).sum();
        let mut is_first = true;
        let began = Instant::now();
        loop {
            let is_last = !is_first && began.elapsed() >= self.verification.wait;
            let [mut ours, mut theirs] = [(); 2].map(|()| BTreeMap::<u64, (u32, Option<Cells>)>::new());
            let count = |counts: &mut BTreeMap<u64, (u32, Option<Cells>)>, cells: Cells| {
                let row = hash(Some(&cells));
                let keeps = is_last && counts.len() <= DIFFERENCES_MAX;
                if is_first || bounds.contains_key(&row) {
                    counts.entry(row).or_insert((0, keeps.then_some(cells))).0 += 1;
                }
            };
            self.copy.read("", |cells| count(&mut theirs, cells)).await?;
            self.source.read("", |cells| count(&mut ours, cells)).await?;
            let mut left = BTreeMap::new();
            for &row in BTreeSet::from_iter(bounds.keys().chain(ours.keys()).chain(theirs.keys())) {
                let [ours, theirs] = [&ours, &theirs].map(|counts| counts.get(&row).map_or(0, |(count, _)| *count));
                let (least, most) = bounds.get(&row).copied().unwrap_or_default();
                let least = least.min(ours);
                let most = most.max(ours);
                let differs = theirs < least || theirs > most && !self.report.may_have_more;
                left.extend(differs.then_some((row, (theirs, least, most))));
            }
            self.rest(Duration::ZERO).await;
            if left.is_empty() || is_last {
                for (row, (count, _, most)) in left.iter().take(DIFFERENCES_MAX) {
                    let cells = ours.get(row).or(theirs.get(row)).and_then(|(_, cells)| cells.as_ref());
                    let row = cells
                        .map_or_else(|| "a row".to_owned(), |cells| format!("the row {}", self.describe(0.., cells)));
                    self.report
                        .differences
                        .push(format!("{row} is {most} times in the source, and {count} times in the copy"));
                }
                return Ok(());
            }
            bounds = left.iter().map(|(row, (_, least, most))| (*row, (*least, *most))).collect();
            is_first = false;
            self.rest(PAUSE.max(began.elapsed() / 2).min(self.verification.wait.saturating_sub(began.elapsed()))).await;
        }
    }
}
