//! Makes the documents of some keys equal to their rows.
//!
//! Each write depends on the ETag from before its row was read. So a write that arrives late, from a retry or a dead
//! worker, cannot replace a newer one.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::Result;
use borough_client::http_api::ReadKey;
use borough_client::{Client, Error, Etag, ItemKey, Json};
use borough_postgres::key::Key;
use borough_postgres::migration::source::Source;
use borough_postgres::migration::table::{Table, is_storable};
use borough_proto::limits::BATCH_ITEMS_MAX;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{CONCURRENCY, POLL_EVERY};
use crate::import::requests::{side_by_side, split_by};
use crate::import::send::{STALL_MAX, is_collection_full};

/// Why a row is not stored.
pub struct Failure {
    pub reason: String,
    /// Another document has its unique value, and will probably give it up.
    pub taken: bool,
}

struct Write {
    key: Key,
    etag: Option<Etag>,
    /// `None` deletes.
    document: Option<Json>,
}

pub async fn sync(
    client: &Client,
    source: &Source,
    table: &Table,
    mut keys: Vec<Key>,
) -> Result<Vec<(Key, Failure)>> {
    let (mut failures, mut progressed) = (Vec::new(), Instant::now());
    while !keys.is_empty() {
        let before = keys.len();
        let chunk = keys.split_off(before.saturating_sub(table.page_rows()));
        let mut etags = etags(client, table, &chunk).await?;
        let Some(mut rows) = table.rows(source, &chunk).await? else {
            keys.extend(chunk);
            continue;
        };
        let mut writes = Vec::new();
        for key in chunk {
            match (rows.remove(&key).transpose(), etags.remove(&key)) {
                (Ok(None), None) => {}
                (Ok(document), etag) => writes.push(Write { key, etag, document }),
                (Err(reason), _) => failures.push((key, Failure { reason, taken: false })),
            }
        }
        let (mut releases, left) = (Vec::new(), keys.len());
        for (Write { key, etag, document }, error) in write(client, table, writes).await? {
            let raced = matches!(
                error,
                Error::PreconditionFailed { .. } | Error::AlreadyExists { .. } | Error::NotFound(_)
            );
            if (raced || error.is_retryable()) && progressed.elapsed() < STALL_MAX {
                keys.push(key);
                continue;
            }
            if raced || error.is_retryable() || is_collection_full(&error) {
                return Err(error.into());
            }
            let taken = matches!(error, Error::Taken { .. });
            if let Some(document) = document.filter(|_| taken) {
                releases.push(Write {
                    key: key.clone(),
                    etag,
                    document: Some(without_unique_values(table, &document)?),
                });
            }
            failures.push((key, Failure { reason: error.to_string(), taken }));
        }
        // Their keys are tried again anyway, so a failure needs no handling.
        write(client, table, releases).await?;
        if keys.len() < before {
            progressed = Instant::now();
        }
        if keys.len() > left {
            tokio::time::sleep(POLL_EVERY).await;
        }
    }
    Ok(failures)
}

async fn etags(client: &Client, table: &Table, keys: &[Key]) -> Result<BTreeMap<Key, Etag>> {
    let keys: Vec<_> = keys.iter().filter(|key| is_storable(key)).collect();
    let reads = stream::iter(side_by_side(split_by(keys, BATCH_ITEMS_MAX, |key| (&key.id, 0)))).map(
        |keys| async move {
            let wanted = keys.iter().map(|key| {
                let mut read = ReadKey::new(&table.collection, &key.id);
                (read.sort, read.fields) = (key.sort.clone(), Some(Vec::new()));
                read
            });
            client.batch_get::<Json>(wanted).await.map(|found| keys.into_iter().zip(found))
        },
    );
    let mut etags = BTreeMap::new();
    for (key, found) in
        reads.buffer_unordered(CONCURRENCY).try_collect::<Vec<_>>().await?.into_iter().flatten()
    {
        etags.extend(found?.map(|document| (key.clone(), document.etag)));
    }
    Ok(etags)
}

/// Returns the writes that failed.
async fn write(client: &Client, table: &Table, writes: Vec<Write>) -> Result<Vec<(Write, Error)>> {
    let requests = split_by(writes, BATCH_ITEMS_MAX, |write| {
        (&write.key.id, write.document.as_ref().map_or(0, |json| json.get().len()))
    });
    let sent = stream::iter(side_by_side(requests)).map(|writes| async move {
        let mut batch = client.raw(&table.collection).batch_write();
        for Write { key, etag, document } in &writes {
            let key = key
                .sort
                .as_ref()
                .map_or_else(|| key.id.as_str().into(), |sort| ItemKey::from((&key.id, sort)));
            batch = match document {
                Some(document) => batch.put(key, document),
                None => batch.delete(key),
            };
            batch = match etag {
                Some(etag) => batch.if_match(etag),
                None => batch.if_absent(),
            };
        }
        let results = writes.into_iter().zip(batch.await?);
        Ok(results.filter_map(|(write, result)| Some((write, result.err()?))).collect::<Vec<_>>())
    });
    sent.buffer_unordered(CONCURRENCY).try_concat().await
}

/// Frees the document's old unique values, which breaks a cycle of rows that exchanged theirs.
fn without_unique_values(table: &Table, document: &Json) -> Result<Json> {
    let mut members: BTreeMap<String, Json> = serde_json::from_str(document.get())?;
    let fields = table.mapping.indexes.values().filter(|index| index.unique).flat_map(|index| &index.fields);
    for name in fields.filter_map(|field| field.field.split('.').next()) {
        members.remove(name);
    }
    Ok(serde_json::value::to_raw_value(&members)?)
}
