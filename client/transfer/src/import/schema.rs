//! What a collection says about the types of its fields, so that every table imported into it gets the same ones.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use borough_client::{Client, Error, Json, Search};
use borough_proto::rest::http_api::{FieldType, Index, IndexField};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::Value;
use tokio::runtime::Handle;

use crate::cli::{ColumnType, Format, ImportArgs};

/// Stored documents from which a table takes its types.
const SAMPLE_DOCUMENTS: u32 = 100;
/// A field with fewer values in the sample is looked for in the rest of the collection.
const SAMPLE_VALUES_MIN: usize = 20;
/// Time for all those scans together.
const SCANS_MAX: Duration = Duration::from_secs(10);
const SCANS_AT_ONCE: usize = 8;

/// The type of each value that was seen, by field name.
type Types = BTreeMap<String, Vec<ColumnType>>;

#[derive(Default)]
pub struct Schema {
    /// The types that indexes require, by field path.
    pub indexed: BTreeMap<String, ColumnType>,
    /// The types in a sample of the stored documents.
    pub stored: Types,
    /// Set if the collection has more documents than the sample.
    pub rest: Option<Box<Search<Json>>>,
}

impl Schema {
    /// As much as the token may read. A dry run has no cluster, and JSON has its own types.
    pub async fn load(client: &Client, args: &ImportArgs) -> Result<Self> {
        let mut schema = Self::default();
        let may_be_table = matches!(args.format, None | Some(Format::Csv | Format::Tsv));
        let Some(name) = args.collection().filter(|_| may_be_table && !args.dry_run) else {
            return Ok(schema);
        };
        let indexes = indexes(client, name).await?.into_iter().flatten();
        schema.add_indexed(indexes.flat_map(|index| index.fields).collect());
        match client.raw(name).list().stored().page_size(SAMPLE_DOCUMENTS).page().await {
            Ok(page) => {
                page.items.iter().for_each(|document| schema.add_stored(document.get()));
                schema.rest = page.next.is_some().then(|| Box::new(client.raw(name).search()));
            }
            Err(Error::Forbidden(_) | Error::CollectionNotFound(_)) => {}
            Err(error) => {
                return Err(error).with_context(|| format!("read the types of the fields of {name}"));
            }
        }
        Ok(schema)
    }

    pub fn add_indexed(&mut self, mut fields: Vec<IndexField>) {
        // A word index accepts any type, so another index on its field decides.
        fields.sort_by_key(|field| field.kind == FieldType::Words);
        for field in fields {
            let kind = match field.kind {
                _ if field.array => ColumnType::Json,
                FieldType::String | FieldType::Timestamp | FieldType::Words => ColumnType::Text,
                FieldType::Number => ColumnType::Number,
                FieldType::Boolean => ColumnType::Boolean,
                _ => continue,
            };
            self.indexed.entry(field.field).or_insert(kind);
        }
    }

    pub fn add_stored(&mut self, document: &str) {
        for (name, kind) in types_in(document) {
            self.stored.entry(name).or_default().push(kind);
        }
    }

    /// The sample's types, and those that a scan finds for the rare ones among `fields`. It blocks the thread.
    pub fn stored_types(&self, mut fields: Vec<String>) -> Result<Types> {
        let mut types = self.stored.clone();
        let Some(rest) = &self.rest else { return Ok(types) };
        // A query shows the keys under these two names, whatever is stored.
        fields.retain(|name| {
            !matches!(name.as_str(), "id" | "sort") && types.get(name).map_or(0, Vec::len) < SAMPLE_VALUES_MIN
        });
        let limit = SCANS_MAX / u32::try_from(fields.len().div_ceil(SCANS_AT_ONCE).max(1))?;
        let scans: Vec<_> = fields.into_iter().map(|name| scan(Search::clone(rest), name, limit)).collect();
        let runtime = Handle::current();
        let task = runtime.spawn(stream::iter(scans).buffer_unordered(SCANS_AT_ONCE).try_concat());
        let mut found = Types::new();
        for (name, kind) in runtime.block_on(task)?.context("read the types of the stored fields")? {
            found.entry(name).or_default().push(kind);
        }
        types.extend(found);
        Ok(types)
    }
}

/// The type that nine in ten values have.
pub fn prevailing(kinds: &[ColumnType]) -> Option<ColumnType> {
    let count = |kind: ColumnType| kinds.iter().filter(|other| **other == kind).count();
    kinds.iter().copied().find(|kind| 10 * count(*kind) >= 9 * kinds.len())
}

/// The types of the fields that are not null.
fn types_in(document: &str) -> Vec<(String, ColumnType)> {
    let mut types = Vec::new();
    for (name, value) in serde_json::from_str::<BTreeMap<String, Json>>(document).unwrap_or_default() {
        let kind = match value.get().as_bytes().first() {
            Some(b'n') | None => continue,
            Some(b'"') => ColumnType::Text,
            Some(b't' | b'f') => ColumnType::Boolean,
            Some(b'{' | b'[') => ColumnType::Json,
            Some(_) => ColumnType::Number,
        };
        types.push((name, kind));
    }
    types
}

/// The types of the first values of one field that are found within `limit`.
async fn scan(
    search: Search<Json>,
    name: String,
    limit: Duration,
) -> Result<Vec<(String, ColumnType)>, Error> {
    let path = format!(".[{}]", Value::from(name));
    let matches = search.scan().strict(false).differs(&path, Value::Null).fields::<Json>([path]).stream();
    let types = matches.map_ok(|found| types_in(found.value.get())).take(SAMPLE_DOCUMENTS as usize);
    match types.take_until(tokio::time::sleep(limit)).try_concat().await {
        // The token may not scan, or no filter can name the field.
        Err(Error::Forbidden(_) | Error::Invalid(_)) => Ok(Vec::new()),
        result => result,
    }
}

/// The collection's indexes, or `None` if the token may not read them.
pub async fn indexes(client: &Client, name: &str) -> Result<Option<Vec<Index>>> {
    match client.admin().indexes(name).await {
        Ok(indexes) => Ok(Some(indexes)),
        Err(Error::Forbidden(_)) => Ok(None),
        // The collection is missing, or the router is from before indexes.
        Err(Error::CollectionNotFound(_) | Error::NotFound(_) | Error::Invalid(_)) => Ok(Some(Vec::new())),
        Err(error) => Err(error).with_context(|| format!("read the indexes of {name}")),
    }
}
