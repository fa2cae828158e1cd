//! Reads one partition's documents, from a backup or from the cluster.

use std::collections::{BTreeMap, HashMap, HashSet};

use anyhow::{Result, ensure};
use borough_proto::exchange::backup::BackupClient;
use borough_proto::key::hash_id;
use borough_proto::wire::{self, CopyRecord, Document};
use bytes::Bytes;

use super::Options;
use crate::plan::{Plan, refuse_damage};
use crate::verify::visit_files;
use crate::{Event, Observer, Storage};

const MEMORY_MAX: usize = 2 << 30;
/// The memory that a document takes besides its key and body, until it is written.
const OVERHEAD_BYTES: usize = 512;

/// The partition's documents in one collection, by sort key.
pub type Items = BTreeMap<Option<String>, Document>;

/// Bounds the memory of the documents that are kept for a comparison (I8).
#[derive(Default)]
pub struct Memory(usize);

impl Memory {
    /// Counts `document` against the limit. Its body is copied, or it would keep its whole file or page in memory.
    pub fn keep(&mut self, document: Document) -> Result<Document> {
        self.0 += size(&document);
        ensure!(
            self.0 <= MEMORY_MAX,
            "comparing this partition takes more than {} GiB of memory; nothing was changed\nhint: restore fewer \
             collections at a time, or restore a copy with --as and export the partition from it",
            MEMORY_MAX >> 30
        );
        Ok(Document { body: Bytes::copy_from_slice(&document.body), ..document })
    }

    fn release(&mut self, document: Option<Document>) {
        self.0 -= document.as_ref().map_or(0, size);
    }
}

fn size(document: &Document) -> usize {
    OVERHEAD_BYTES + document.id.len() + document.sort.as_ref().map_or(0, String::len) + document.body.len()
}

/// Reads the partition from the backup, without the documents that have expired. The result has an entry for each
/// chosen collection whose state the plan knows, even if the partition was empty there.
pub async fn saved(
    storage: &Storage,
    plan: &Plan,
    options: &Options<'_>,
    now_ms: u64,
    memory: &mut Memory,
    observer: Observer<'_>,
) -> Result<BTreeMap<String, Items>> {
    let chosen = plan.cut.collections.iter().filter(|collection| options.includes(&collection.name));
    let mut found: HashMap<_, _> = chosen.map(|one| (one.id, (one.name.clone(), Items::new()))).collect();
    let (mut outcome, mut written) = (Ok(()), HashSet::new());
    let files = Plan { between: plan.between.clone(), ..Plan::narrowed(plan.files(), options.id) };
    let damage = visit_files(storage, &files, true, observer, |record| {
        written.extend((record.id == options.id).then_some(record.collection));
        if record.id == options.id
            && outcome.is_ok()
            && let Some((_, items)) = found.get_mut(&record.collection)
        {
            outcome = replay(items, record, memory);
        }
    });
    refuse_damage(plan.cut.number, &damage.await?)?;
    outcome?;
    if options.collections.is_empty()
        && plan.between.as_ref().is_some_and(|between| !between.unknown_collections.is_disjoint(&written))
    {
        let text = "this id also had writes in a collection that no cut has, and those are not restored; it is a restored \
                    copy, or was both created and deleted between two cuts";
        observer(Event::Warning(text.to_owned()));
    }
    let then_ms = plan.cut.shard_times(now_ms).at(hash_id(options.id));
    for (_, items) in found.values_mut() {
        items.retain(|_, document| {
            let Some(expires_ms) = &mut document.expires_ms else { return true };
            let left_ms = expires_ms.saturating_sub(then_ms);
            if options.remaining_expiry {
                *expires_ms = now_ms.saturating_add(left_ms);
            }
            left_ms > 0 && *expires_ms > now_ms
        });
    }
    let empty = plan.between.iter().flat_map(|between| &between.empty_collections);
    let empty = empty.filter(|name| options.includes(name)).map(|name| (name.clone(), Items::new()));
    Ok(empty.chain(found.into_values()).collect())
}

/// Applies one record. The higher version wins, because a page can be newer than the changes that follow it.
fn replay(items: &mut Items, record: &CopyRecord, memory: &mut Memory) -> Result<()> {
    let CopyRecord { id, sort, version, expires_ms, flags, body, removed, .. } = record.clone();
    if items.get(&sort).is_none_or(|held| held.version < version) {
        memory.release(items.remove(&sort));
        if !removed {
            items.insert(sort.clone(), memory.keep(Document { id, sort, version, expires_ms, flags, body })?);
        }
    }
    Ok(())
}

/// Visits the partition's present documents in one collection.
pub async fn live(
    client: &BackupClient,
    collection: u32,
    id: &str,
    mut visit: impl FnMut(Document) -> Result<()>,
) -> Result<()> {
    let mut after = None;
    loop {
        let page = Box::pin(client.scan_partition(collection, id, after)).await?;
        let last = page.items.last().filter(|_| page.more);
        after = last.map(|last| wire::DocumentKey { collection, id: id.to_owned(), sort: last.sort.clone() });
        page.items.into_iter().try_for_each(&mut visit)?;
        if after.is_none() {
            return Ok(());
        }
    }
}
