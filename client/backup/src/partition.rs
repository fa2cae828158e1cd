//! Puts one partition back in place: compares its documents in a backup with the live ones, and writes the differences.
//!
//! The command calls these functions in order:
//!
//! 1. [`preview`] finds the differences, which the operator then confirms.
//! 2. [`save`] backs up the present state, so that the restore can itself be undone.
//! 3. [`check_erasure_again`] refuses an id that has been erased since the preview.
//! 4. [`apply`] writes the differences.
//!
//! The writes are ordinary ones, so watchers, indexes and later backups need nothing special. Each is conditional on the
//! version that the preview saw, and no deletion cascades. No progress is stored, because a second run finds only what
//! still differs.

mod erasure;
mod order;
mod read;
mod write;

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use borough_proto::ClusterMap;
use borough_proto::exchange::backup::BackupClient;
use borough_proto::format::Feature;
use borough_proto::limits::ID_BYTES_MAX;
use borough_proto::wire::{self, ChangeKind, Document};
use serde::Serialize;

pub use self::erasure::check_erasure_again;
use self::read::{Items, Memory};
pub use self::write::{Skipped, apply, save};
use crate::plan::Plan;
use crate::restore::point::{self, Scope};
use crate::{Event, Observer, Point, Storage, cluster_time_ms};

/// Expiry times that differ by less than this count as equal. The log stores a time to live instead of a time, so a
/// write in a busy shard can expire a little later than it asked to.
const EXPIRY_TOLERANCE_MS: u64 = 1000;

/// Which partition to restore, and to which point.
pub struct Options<'a> {
    pub id: &'a str,
    pub point: Point,
    /// The collections to restore. An empty list means all of them.
    pub collections: Vec<&'a str>,
    /// Give documents the time to live that they had left at that point.
    pub remaining_expiry: bool,
    /// Refuse unless the cut's file has this SHA-256.
    pub pin: Option<&'a str>,
    /// Only warn if the id was erased after that point, instead of refusing.
    pub even_if_erased: bool,
}

/// A document that differs from its backup.
#[derive(Debug)]
pub struct Difference {
    pub collection: String,
    pub key: wire::DocumentKey,
    pub live: Option<Document>,
    /// The document in the backup. `None` if the restore deletes it.
    pub wanted: Option<Document>,
}

impl Difference {
    fn kind(&self) -> ChangeKind {
        match (&self.live, &self.wanted) {
            (None, _) => ChangeKind::Created,
            (_, None) => ChangeKind::Deleted,
            _ => ChangeKind::Replaced,
        }
    }
}

#[derive(Debug, Default, Serialize)]
pub struct Counts {
    pub add: u64,
    pub change: u64,
    pub delete: u64,
}

/// What restoring a partition would do.
#[derive(Debug, Default, Serialize)]
pub struct Preview {
    pub partition: String,
    #[serde(rename = "time", serialize_with = "crate::event::rfc3339")]
    pub time_ms: u64,
    pub collections: BTreeMap<String, Counts>,
    /// How many events each subscription would get, by its name.
    pub subscriptions: BTreeMap<String, u64>,
    #[serde(skip)]
    pub differences: Vec<Difference>,
    /// The first cut that was not searched for an erasure. `None` with `even_if_erased`, which needs no second search.
    #[serde(skip)]
    unsearched_cut: Option<u64>,
}

impl Preview {
    fn add(
        &mut self,
        map: &ClusterMap,
        info: &wire::CollectionInfo,
        live: Option<Document>,
        wanted: Option<Document>,
    ) {
        let sort = live.as_ref().or(wanted.as_ref()).and_then(|document| document.sort.clone());
        let key = wire::DocumentKey { collection: info.id, id: self.partition.clone(), sort };
        let difference = Difference { collection: info.name.clone(), key, live, wanted };
        let (kind, counts) = (difference.kind(), self.collections.entry(info.name.clone()).or_default());
        match kind {
            ChangeKind::Created => counts.add += 1,
            ChangeKind::Deleted => counts.delete += 1,
            _ => counts.change += 1,
        }
        for subscription in &map.wire().subscriptions {
            if subscription.collection == info.id && subscription.kinds().any(|wanted| wanted == kind) {
                *self.subscriptions.entry(subscription.name.clone()).or_default() += 1;
            }
        }
        self.differences.push(difference);
    }
}

/// Compares the partition with its backup. This changes no document, but may take an incremental backup to reach the
/// moment.
pub async fn preview(
    client: &BackupClient,
    storage: &Storage,
    options: &Options<'_>,
    observer: Observer<'_>,
) -> Result<Preview> {
    let (id, map) = (options.id, client.map().await?);
    ensure!((1..=ID_BYTES_MAX).contains(&id.len()), "an id has 1 to {ID_BYTES_MAX} bytes");
    ensure!(map.standby().is_none(), "this cluster is a standby; run `borough standby promote` first");
    ensure!(
        map.has(Feature::PartitionRestore),
        "restoring a partition needs data format {}; nothing was changed\nhint: run `borough cluster upgrade`",
        Feature::PartitionRestore.format()
    );
    let plan = Box::pin(point::plan(client, storage, options.point, Scope::Partition(id), observer)).await?;
    plan.check_pin(options.pin)?;
    if let Some(between) = &plan.between {
        between.doubt(plan.cut.number, |name| options.includes(name), observer);
    }
    let (now_ms, mut memory) = (cluster_time_ms(client).await?, Memory::default());
    let mut saved = Box::pin(read::saved(storage, &plan, options, now_ms, &mut memory, observer)).await?;
    let map = client.map().await?;
    check_collections(&map, &plan, options, &saved)?;
    let mut preview = Preview { partition: id.to_owned(), time_ms: plan.cut.time_ms, ..Preview::default() };
    for info in map.wire().collections.iter().filter(|info| options.includes(&info.name)) {
        let Some(mut wanted) = saved.remove(&info.name) else {
            if map.restore_of(info.id).is_none()
                && !client.scan_partition(info.id, id, None).await?.items.is_empty()
            {
                let name = &info.name;
                observer(Event::Notice(format!(
                    "collection {name} is not in the backup of that time, and stays as it is"
                )));
            }
            continue;
        };
        let compare = |live: Document| {
            let wanted = wanted.remove(&live.sort);
            if !wanted.as_ref().is_some_and(|wanted| is_same(wanted, &live)) {
                preview.add(&map, info, Some(memory.keep(live)?), wanted);
            }
            Ok(())
        };
        read::live(client, info.id, id, compare).await?;
        wanted.into_values().for_each(|wanted| preview.add(&map, info, None, Some(wanted)));
    }
    let next_cut = Box::pin(erasure::check(client, storage, &plan, options, observer)).await?;
    preview.unsearched_cut = (!options.even_if_erased).then_some(next_cut);
    Ok(preview)
}

impl Options<'_> {
    fn includes(&self, collection: &str) -> bool {
        self.collections.is_empty() || self.collections.contains(&collection)
    }
}

fn is_same(one: &Document, other: &Document) -> bool {
    let [first_ms, second_ms] = [one, other].map(|document| document.expires_ms.unwrap_or(u64::MAX));
    (&one.body, one.flags) == (&other.body, other.flags) && first_ms.abs_diff(second_ms) < EXPIRY_TOLERANCE_MS
}

/// Fails unless every collection that was asked for is in the backup, and can take its documents.
fn check_collections(
    map: &ClusterMap,
    plan: &Plan,
    options: &Options<'_>,
    saved: &BTreeMap<String, Items>,
) -> Result<()> {
    if let Some(name) = options.collections.iter().find(|&&name| !saved.contains_key(name)) {
        let names = Vec::from_iter(plan.cut.collections.iter().map(|collection| &collection.name));
        bail!("the backup of that time has no collection {name:?}, only {names:?}; nothing was changed");
    }
    for (name, items) in saved {
        let problem = match (map.collection(name), items.keys().next()) {
            (None, Some(_)) => "has been deleted",
            (Some(info), _) if map.restore_of(info.id).is_some() => "is being restored",
            (Some(info), Some(sort)) if info.sort_key != sort.is_some() => {
                "was created again with other keys"
            }
            _ => continue,
        };
        bail!(
            "collection {name} {problem}; nothing was changed\nhint: first restore all of it, without --partition, or \
             choose the other collections with --collection"
        );
    }
    Ok(())
}
