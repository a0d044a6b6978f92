//! Reads an index as a table with the columns of its source, for a comparison.

use std::sync::Arc;

use reqwest::Method;
use serde_json::json;

use super::{Content, ElasticsearchSink, Scroll, document_id, search::Document};
use crate::{
    BoxFuture, Change, Columns, Data, Error, Field, Record, Settings, TableReader, Value,
    data::{Budget, conform},
};

const LOOKUP_IDS: usize = 256;

pub(super) struct IndexReader {
    sink: ElasticsearchSink,
    may_have_more: bool,
    index: String,
    columns: Columns,
    ids: IdForm,
    scroll: Option<Scroll>,
}

/// How the key of a row has become an id. That depends on the converters of both connectors.
#[derive(Clone, Copy)]
enum IdForm {
    /// As `7`.
    Decoded,
    /// As `{"id":7}`, because the sink reads keys as strings.
    Json,
}

impl IdForm {
    fn id<'a>(self, key: impl Iterator<Item = (&'a Field, &'a Value)>) -> Option<String> {
        let key = Value::Struct(key.map(|(field, value)| (Arc::clone(&field.name), value.clone())).collect());
        match self {
            Self::Decoded => document_id(&key),
            Self::Json => serde_json::to_string(&key).ok(),
        }
    }
}

impl IndexReader {
    pub(super) fn new(sink: ElasticsearchSink, settings: &Settings) -> Self {
        let may_be_shared = settings.renames_topics && settings.optional("truncate.enabled") != Some("true");
        let skips_deletes = sink.skips_truncations || settings.text("behavior.on.null.values") == "ignore";
        let may_have_more = may_be_shared || skips_deletes;
        Self {
            sink,
            may_have_more,
            index: String::new(),
            columns: Columns::default(),
            ids: IdForm::Decoded,
            scroll: None,
        }
    }

    /// `None` for a document that is missing, or is the event of a delete.
    fn row(&self, document: &Document) -> Option<Vec<Value>> {
        let value = Value::from_json(document.source.as_ref()?.get().as_bytes()).ok()?;
        let record = Record::new("", Data::NULL, value);
        let Change::Upsert { row, .. } = record.change() else { return None };
        let cell = |field: &Field| {
            let value = row.value.field(&field.name).cloned().unwrap_or_default();
            conform(value.clone(), &field.schema, &mut Budget::default()).unwrap_or(value)
        };
        Some(self.columns.fields.iter().map(cell).collect())
    }

    fn has_form(&self, document: &Document, form: IdForm) -> bool {
        let Some(row) = self.row(document) else { return false };
        let key = self.columns.key.iter().map(|&at| (&self.columns.fields[at], &row[at]));
        form.id(key).as_ref() == Some(&document.id)
    }
}

impl TableReader for IndexReader {
    fn table_of(&self, topic: &str) -> String {
        topic.to_lowercase()
    }

    fn select<'a>(&'a mut self, index: &'a str, source: &'a Columns) -> BoxFuture<'a, Option<Columns>> {
        Box::pin(async move {
            index.clone_into(&mut self.index);
            self.columns = source.clone();
            self.scroll = None;
            // Without the right to refresh, the newest documents are only found by their ids.
            self.sink.request(Method::POST, &[index, "_refresh"], None).await.ok();
            let Some(found) = self.sink.request(Method::POST, &[index, "_search"], None).await? else {
                return Ok(None);
            };
            let samples = found.hits.hits;
            let fits = |form: &IdForm| samples.is_empty() || samples.iter().any(|it| self.has_form(it, *form));
            let form = [IdForm::Decoded, IdForm::Json].into_iter().find(fits);
            self.ids = form.ok_or_else(|| Error::fatal("the ids of its documents are not the keys of its rows"))?;
            Ok(Some(source.clone()))
        })
    }

    fn next_rows(&mut self) -> BoxFuture<'_, Vec<Vec<Value>>> {
        Box::pin(async move {
            loop {
                let scroll = match &mut self.scroll {
                    Some(scroll) => scroll,
                    none => none.insert(Scroll::open(&self.sink, &self.index, Content::Sources).await?),
                };
                let documents = scroll.next(&self.sink).await?;
                let rows = Vec::from_iter(documents.iter().filter_map(|it| self.row(it)));
                if documents.is_empty() || !rows.is_empty() {
                    return Ok(rows);
                }
            }
        })
    }

    fn look_up<'a>(&'a mut self, fields: &'a [Field], keys: &'a [Vec<Value>]) -> BoxFuture<'a, Vec<Vec<Value>>> {
        Box::pin(async move {
            // An index that was empty has not shown its form yet, so both are tried.
            let ids = keys.iter().flat_map(|key| [self.ids, IdForm::Json].map(|it| it.id(fields.iter().zip(key))));
            let mut ids = Vec::from_iter(ids.flatten().filter(|id| !id.is_empty()));
            ids.dedup();
            let mut rows = Vec::new();
            for ids in ids.chunks(LOOKUP_IDS) {
                let found = self.sink.request(Method::POST, &[&self.index, "_mget"], Some(json!({"ids": ids}))).await?;
                rows.extend(found.unwrap_or_default().docs.iter().filter_map(|it| self.row(it)));
            }
            Ok(rows)
        })
    }

    fn read_all<'a>(&'a mut self, _: usize, _: &'a mut (dyn FnMut(Vec<Value>) + Send)) -> BoxFuture<'a, ()> {
        Box::pin(async { Err(Error::fatal("its rows cannot be looked up by a key")) })
    }

    fn version(&mut self) -> BoxFuture<'_, Value> {
        Box::pin(async move {
            // Each write gives its document a higher sequence number.
            let query = json!({"size": 0, "aggs": {"writes": {"sum": {"field": "_seq_no"}}}});
            let found = self.sink.request(Method::POST, &[&self.index, "_search"], Some(query)).await?;
            Ok(found.unwrap_or_default().aggregations.to_string().into())
        })
    }

    fn may_have_more(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async move { Ok(self.may_have_more) })
    }
}
