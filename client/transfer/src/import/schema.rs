//! What a collection says about the types of its fields, so that every table imported into it gets the same ones.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use borough_client::{Client, Error, Json};
use borough_proto::http_api::{FieldType, Index, IndexField};

use crate::cli::{ColumnType, Format, ImportArgs};

/// Stored documents from which a table takes its types.
const SAMPLE_DOCUMENTS: u32 = 100;

#[derive(Default)]
pub struct Schema {
    /// The types that indexes require, by field path.
    pub indexed: BTreeMap<String, ColumnType>,
    /// The types of some stored documents' fields. `None` where they differ.
    pub stored: BTreeMap<String, Option<ColumnType>>,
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
            Ok(page) => page.items.iter().for_each(|document| schema.add_stored(document.get())),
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
        for (name, value) in serde_json::from_str::<BTreeMap<String, Json>>(document).unwrap_or_default() {
            let kind = match value.get().as_bytes().first() {
                Some(b'n') | None => continue,
                Some(b'"') => ColumnType::Text,
                Some(b't' | b'f') => ColumnType::Boolean,
                Some(b'{' | b'[') => ColumnType::Json,
                Some(_) => ColumnType::Number,
            };
            self.stored.entry(name).or_insert(Some(kind)).take_if(|known| *known != kind);
        }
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
