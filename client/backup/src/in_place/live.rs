//! Compares histories with the live documents, a bounded number at a time (I8).

use std::collections::{BTreeMap, VecDeque};

use anyhow::{Context as _, Result};
use borough_net::exchange::backup::BackupClient;
use borough_proto::ClusterMap;
use borough_proto::limits::BATCH_ITEMS_MAX;
use borough_proto::wire::{Document, DocumentKey};
use futures::future::try_join_all;

use super::history::History;
use super::later::Later;
use super::revert::revert;
use super::spill::Combine as _;
use super::{Difference, Preview};
use crate::cluster_time_ms;

/// The most memory for the histories that are compared together, and again for their live documents.
const SLICE_BYTES: usize = 24 << 20;
/// The requests that are sent at once.
pub const PARALLEL_CALLS: usize = 8;

/// The next of `histories` that fit in memory. None are left if it is empty.
pub fn next_slice(histories: &mut impl Iterator<Item = Result<History>>) -> Result<Vec<History>> {
    let (mut slice, mut bytes) = (Vec::new(), 0);
    while bytes < SLICE_BYTES
        && let Some(history) = histories.next().transpose()?
    {
        bytes += history.weight();
        slice.push(history);
    }
    Ok(slice)
}

/// Divides `items` into batches for one shard each, in an order that takes the shards in turn. `describe` gives an
/// item's id and its size. A batch ends before the item that would take it past `bytes_max`.
pub fn batches<T>(
    map: &ClusterMap,
    items: Vec<T>,
    bytes_max: usize,
    describe: impl Fn(&T) -> (&str, usize),
) -> Vec<Vec<T>> {
    // By shard, the number and the size of its last batch.
    let (mut all, mut last) = (BTreeMap::<_, Vec<T>>::new(), BTreeMap::<_, (usize, usize)>::new());
    for item in items {
        let (id, size) = describe(&item);
        let shard = map.shard_of_id(id).map(|info| info.id);
        let (number, bytes) = last.entry(shard).or_default();
        *bytes += size;
        if all
            .get(&(*number, shard))
            .is_some_and(|batch| *bytes > bytes_max || batch.len() >= BATCH_ITEMS_MAX)
        {
            (*number, *bytes) = (*number + 1, size);
        }
        all.entry((*number, shard)).or_default().push(item);
    }
    all.into_values().collect()
}

/// Compares the first of the `waiting` histories with their live documents, until those take enough memory.
pub async fn differences(
    client: &BackupClient,
    preview: &Preview,
    waiting: &mut Vec<History>,
) -> Result<Vec<Difference>> {
    let (map, now_ms) = (client.map().await?, cluster_time_ms(client).await?);
    let mut queue =
        VecDeque::from(batches(&map, std::mem::take(waiting), 0, |history| (history.id.as_str(), 0)));
    let (mut differences, mut bytes) = (Vec::new(), 0);
    while bytes < SLICE_BYTES && !queue.is_empty() {
        let round = Vec::from_iter(queue.drain(..queue.len().min(PARALLEL_CALLS)));
        let reads = Vec::from_iter(round.iter().map(|batch| Box::pin(read(client, preview, batch))));
        let found = try_join_all(reads).await?;
        for (mut batch, found) in round.into_iter().zip(found) {
            let unread = batch.split_off(found.len().min(batch.len()));
            queue.extend((!unread.is_empty()).then_some(unread));
            for (history, live) in batch.into_iter().zip(found) {
                let states = [&history.before, &history.after, &live].map(Option::as_ref);
                let (wanted, kept) = if history.is_change() && !preview.is_erased(&history) {
                    revert(
                        states,
                        history.later.as_deref().unwrap_or(&Later::default()),
                        &preview.fields,
                        now_ms,
                    )
                } else {
                    (live.clone(), None)
                };
                bytes += live.iter().chain(&wanted).map(|document| document.body.len()).sum::<usize>();
                let (collection, key) = locate(preview, &history)?;
                differences.push(Difference {
                    collection: collection.to_owned(),
                    key,
                    live,
                    wanted,
                    kept,
                    history,
                });
            }
        }
    }
    waiting.extend(queue.into_iter().flatten());
    differences.sort_unstable_by(|one, other| one.key.cmp(&other.key));
    Ok(differences)
}

async fn read(client: &BackupClient, preview: &Preview, batch: &[History]) -> Result<Vec<Option<Document>>> {
    let keys = batch.iter().map(|history| Ok(locate(preview, history)?.1)).collect::<Result<Vec<_>>>()?;
    Ok(client.read_documents(&keys).await?)
}

/// The name of a document's collection, and its key in the cluster.
pub fn locate<'p>(preview: &'p Preview, history: &History) -> Result<(&'p str, DocumentKey)> {
    let target = preview.targets.get(history.target as usize).and_then(|target| target.live.as_ref());
    let info = target.context("a document has no collection")?;
    Ok((&info.name, DocumentKey { collection: info.id, id: history.id.clone(), sort: history.sort.clone() }))
}
