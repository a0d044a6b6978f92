//! Records with the present schemas of the selected tables, on which validation tries the transforms and converters.

use std::{collections::BTreeMap, time::Duration};

use futures_util::TryStreamExt;

use super::{Change, Log, Options, Origin, Table, Tables};
use crate::{
    Record, Result, Sample, Schema, Settings, Type, Value,
    connector::database::rows::{Rows, Shape},
};

/// A table that is locked for longer gives no real row.
const LOCK_WAIT: Duration = Duration::from_secs(1);

pub(super) async fn samples<L: Log>(settings: &Settings) -> Result<Vec<Sample>> {
    let mut log = L::connect(settings).await?;
    let mut tables = Tables::new(Options::new(settings)?, log.source_fields(), BTreeMap::new());
    tables.skips_snapshots = !tables.options.has_first_snapshots;
    log.survey(&mut tables, false).await?;
    log.rows().limit_lock_waits(LOCK_WAIT).await?;
    let origin = log.snapshot_origin().await?;
    let mut samples = Vec::from_iter(tables.health().failures.into_iter().map(Sample::Omission));
    for name in Vec::from_iter(tables.captured().cloned()) {
        let shape = log.rows().shape(&name).await?;
        let Ok(table) = tables.try_table(&name, (&shape.fields, &shape.key)) else { continue };
        let real = first_row(log.rows(), &shape).await.and_then(|row| table.expose(row).ok());
        let zeros = Vec::from_iter(table.fields().iter().map(|field| zero(&field.schema)));
        // A transform that parses text takes no invented one, but it lets a null pass.
        let key = table.columns().key;
        let needs_value = |at: &usize| key.contains(at) && (real.is_some() || !matches!(zeros[*at], Value::String(_)));
        let nulls = (0..zeros.len()).map(|at| if needs_value(&at) { zeros[at].clone() } else { Value::Null }).collect();
        let rows = real.iter().cloned().chain([zeros, nulls]);
        samples.push(Sample::Inserts(rows.map(|row| record(&table, Change::Create(row), &origin)).collect()));
        if let Some(row) = real.filter(|_| tables.options.has_first_snapshots) {
            samples.push(Sample::SnapshotRow(record(&table, Change::Read(row), &origin)));
        }
    }
    Ok(samples)
}

async fn first_row<R: Rows>(rows: &mut R, shape: &Shape<R>) -> Option<Vec<Value>> {
    let mut found: Vec<_> = rows.select(shape, " LIMIT 1").await.ok()?.try_collect().await.ok()?;
    found.pop().map(|row| row.values)
}

fn record(table: &Table, change: Change, origin: &Origin) -> Record {
    let mut records = Vec::new();
    table.append(change, origin, &mut records);
    records.swap_remove(0)
}

/// The text is also a number, JSON, and a name for a topic.
fn zero(schema: &Schema) -> Value {
    match &schema.kind {
        Type::Boolean => Value::Boolean(false),
        Type::Int8 | Type::Int16 | Type::Int32 | Type::Int64 => Value::Integer(0),
        Type::Float32 => Value::Float32(0.0),
        Type::Float64 => Value::Float64(0.0),
        Type::Decimal { .. } => Value::Decimal("0".to_owned()),
        Type::String => "0".into(),
        Type::Bytes => Value::Bytes("0".into()),
        Type::Array(_) | Type::Map { .. } => Value::Array(Vec::new()),
        Type::Struct(fields) => Value::Struct(fields.iter().map(|it| (it.name.clone(), zero(&it.schema))).collect()),
    }
}
