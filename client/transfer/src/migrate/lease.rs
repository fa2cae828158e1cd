//! The only way in which a migration writes the application's collections.
//!
//! Every write is a transaction that checks the lease, and a worker takes the lease before it reads a row. So nothing that
//! an earlier worker has sent, or will send when it wakes up, can be applied afterwards. A worker whose own write has an
//! unknown outcome must start again, with a new lease.
//!
//! A precondition on each document could not replace the lease, because a late create would find a deleted
//! document absent and bring it back.

use anyhow::{Context as _, Result};
use borough_client::{Client, DocumentKey, Error, Etag, Json, Outcome};
use borough_postgres::key::Key;
use borough_postgres::migration::plan::Plan;
use borough_proto::cluster::key::hash_id;
use borough_proto::limits::BATCH_ITEMS_MAX;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::value::RawValue;

use super::{CONCURRENCY, Migration};
use crate::import::requests::{side_by_side, split_by};
use crate::import::send::is_collection_full;

/// The lease has a document in each of these equal parts of the hash space, so that most transactions stay in one shard.
const PARTS: u64 = 64;

pub struct Lease {
    client: Client,
    /// The id and version of each part's document.
    parts: Vec<(String, Etag)>,
}

pub struct Write {
    pub key: Key,
    /// `None` deletes.
    pub document: Option<Json>,
}

impl Lease {
    pub async fn take(Migration { client, plan, .. }: &Migration) -> Result<Self> {
        let (mut batch, mut parts) = (client.raw(Plan::PROGRESS).batch_write(), Vec::new());
        let (ids, empty) = (ids(plan), RawValue::from_string("{}".to_owned())?);
        for id in &ids {
            batch = batch.put(id.as_str(), &empty);
        }
        for (id, written) in ids.into_iter().zip(batch.await?) {
            parts.push((id, written.context("take the lease")?.etag));
        }
        Ok(Self { client: client.clone(), parts })
    }

    /// Ends whichever lease there is.
    pub async fn revoke(Migration { client, plan, .. }: &Migration) -> Result<()> {
        let deletes = ids(plan)
            .into_iter()
            .fold(client.transact(), |all, id| all.delete((Plan::PROGRESS, id)).if_exists());
        deletes.commit().await.map(drop).context("revoke the lease")
    }

    /// Returns the writes that Borough refuses because of their documents.
    pub async fn write(&self, collection: &str, writes: Vec<Write>) -> Result<Vec<(Write, Error)>> {
        let requests = split_by(writes, BATCH_ITEMS_MAX - 1, |write| {
            (&write.key.id, write.document.as_ref().map_or(0, |json| json.get().len()))
        });
        let sent = stream::iter(side_by_side(requests)).map(|writes| self.write_each(collection, writes));
        sent.buffer_unordered(CONCURRENCY).try_concat().await
    }

    /// Halves a refused transaction until the cause is alone.
    async fn write_each(&self, collection: &str, writes: Vec<Write>) -> Result<Vec<(Write, Error)>> {
        let (mut requests, mut refused) = (vec![writes], Vec::new());
        while let Some(mut writes) = requests.pop() {
            let Some(first) = writes.first() else { continue };
            let (id, etag) =
                self.parts.get(part(&first.key.id) as usize).context("the lease is incomplete")?;
            // As the first operation it is checked at the commit, and never locked.
            let mut transaction = self.client.transact().check((Plan::PROGRESS, id)).if_match(etag);
            for Write { key: Key { id, sort, .. }, document } in &writes {
                let key = match sort {
                    Some(sort) => DocumentKey::from((collection, id, sort)),
                    None => DocumentKey::from((collection, id)),
                };
                transaction = match document {
                    Some(document) => transaction.put(key, document),
                    None => transaction.delete(key).if_exists(),
                };
            }
            match transaction.commit().await {
                Ok(_) => {}
                Err(error) if !is_caused_by_a_document(&error) => {
                    return Err(error)
                        .with_context(|| format!("write {collection} under the migration's lease"));
                }
                Err(error) if writes.len() == 1 => refused.extend(writes.pop().zip(Some(error))),
                Err(_) => requests.extend([writes.split_off(writes.len() / 2), writes]),
            }
        }
        Ok(refused)
    }
}

fn is_caused_by_a_document(error: &Error) -> bool {
    matches!(
        error,
        Error::Taken { .. }
            | Error::RuleViolation { .. }
            | Error::Invalid(_)
            | Error::Conflict(_)
            | Error::QuotaExceeded(_)
    ) && error.outcome() == Outcome::NotApplied
        && !is_collection_full(error)
}

fn part(id: &str) -> u64 {
    hash_id(id) >> (u64::BITS - PARTS.ilog2())
}

/// An id in each part.
fn ids(plan: &Plan) -> Vec<String> {
    let candidates = || (0_u32..).map(|number| format!("{}.lease.{number}", plan.name));
    (0..PARTS).filter_map(|wanted| candidates().find(|id| part(id) == wanted)).collect()
}
