//! Restores in place: undoes the changes of an interval, in one partition or in whole collections, and keeps later ones.
//!
//! Putting a partition back to a moment is the case in which the interval lasts until the preview.
//!
//! The command calls these functions in order:
//!
//! 1. [`preview`] finds the changed documents and counts the differences, which the operator then confirms.
//! 2. [`save`] backs up the present state, so that the restore can itself be undone.
//! 3. [`Preview::add_later_changes`] and [`Preview::add_late_erasures`] catch up on what has happened since the preview.
//! 4. [`apply`] compares the documents again, and writes the differences.
//! 5. [`Preview::check_concurrent_erasures`] names the ids that were erased during the writes.
//! 6. [`finish`] tells the cluster that the restore has ended.
//!
//! The writes are ordinary ones with a mark, so indexes and later backups need nothing special. Each is conditional on the version
//! that was compared, and no deletion cascades. No progress is stored, because a second run finds only what still differs.

mod changes;
mod erasure;
mod events;
mod fields;
mod history;
mod jobs;
mod later;
mod live;
mod order;
mod resume;
mod revert;
mod spill;
mod targets;
mod transactions;
mod write;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use borough_net::exchange::backup::BackupClient;
use borough_proto::ClusterMap;
use borough_proto::limits::ID_BYTES_MAX;
use borough_proto::rest::http_api::format_time;
use borough_proto::wire::{self, ChangeKind, Document};
use borough_query::language::path;
use serde::Serialize;

use self::changes::Changes;
pub use self::events::Effects;
use self::events::Marks;
use self::history::{History, Reader};
pub use self::resume::{abandon, finish};
use self::spill::Spill;
use self::targets::Target;
pub use self::transactions::Transaction;
pub use self::write::{Unrestored, apply, save};
use crate::chains::plan::{Plan, Purpose, Side};
use crate::erasures::Erasures;
use crate::restore::point::{self, Scope};
use crate::{Event, Observer, Point, Storage, cluster_time_ms};

const NO_CUT: &str = "a collection had writes by then, but no backup has it; it is a restored copy, or was both created and \
                      deleted between two backups";

/// What to restore, and to which point.
#[derive(Default)]
pub struct Options<'a> {
    /// The partition. `None` means all ids, and needs `until_ms`.
    pub id: Option<&'a str>,
    pub point: Point,
    /// The end of the interval. `None` means the preview.
    pub until_ms: Option<u64>,
    /// The collections to restore. An empty list means all of them.
    pub collections: Vec<&'a str>,
    /// The paths of the fields to restore. An empty list means whole documents.
    pub fields: Vec<String>,
    /// Give documents the time to live that they had left at that point.
    pub remaining_expiry: bool,
    /// Refuse unless the cut's file has this SHA-256.
    pub pin: Option<&'a str>,
    /// Also restore what was erased after that point.
    pub even_if_erased: bool,
    /// The cut to go by, if the backups cannot tell whether a collection had been replaced at a moment.
    pub definitions: Option<Side>,
    /// Also send the events to the subscriptions that are limited by type.
    pub all_subscriptions: bool,
    /// The words that named the two times, by which a repeated command is recognized.
    pub typed_time: Option<&'a str>,
    pub typed_until: Option<&'a str>,
    /// The other flags that a command needs to finish this restore.
    pub flags: Vec<String>,
}

impl Options<'_> {
    fn includes(&self, collection: &str) -> bool {
        self.collections.is_empty() || self.collections.contains(&collection)
    }
}

/// A document that the interval has changed, and what the restore makes of it.
#[derive(Debug)]
pub struct Difference {
    pub collection: String,
    pub key: wire::DocumentKey,
    pub live: Option<Document>,
    /// The document as it should be. `None` if it should not exist.
    pub wanted: Option<Document>,
    /// Why some of the interval's changes stay, if any do.
    pub kept: Option<String>,
    history: History,
}

impl Difference {
    pub fn is_write(&self) -> bool {
        !revert::is_same(self.live.as_ref(), self.wanted.as_ref())
    }

    /// Whether the document becomes exactly what it was at the start of the interval.
    pub fn is_whole(&self) -> bool {
        revert::is_same(self.history.before.as_ref(), self.wanted.as_ref())
    }

    fn kind(&self) -> ChangeKind {
        match (&self.live, &self.wanted) {
            (None, _) => ChangeKind::Created,
            (_, None) => ChangeKind::Deleted,
            _ => ChangeKind::Replaced,
        }
    }
}

/// A document, as messages name it.
pub fn label(collection: &str, id: &str, sort: Option<&str>) -> String {
    format!("{collection} {id:?}{}", sort.map(|sort| format!(" {sort:?}")).unwrap_or_default())
}

#[derive(Debug, Default, Serialize)]
pub struct Counts {
    pub add: u64,
    pub change: u64,
    pub delete: u64,
    /// The documents in which some of the interval's changes stay.
    pub keep: u64,
}

impl Counts {
    pub fn writes(&self) -> u64 {
        self.add + self.change + self.delete
    }
}

/// What a restore in place would do.
#[derive(Default, Serialize)]
pub struct Preview {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partition: Option<String>,
    #[serde(rename = "time", serialize_with = "crate::event::rfc3339")]
    pub time_ms: u64,
    /// The end of the interval, in RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<String>,
    pub collections: BTreeMap<String, Counts>,
    #[serde(flatten)]
    pub effects: Effects,
    /// The documents that are left out, because they have been erased.
    pub erased: u64,
    /// The erased ids that an earlier run may have written again.
    #[serde(skip)]
    pub returned: BTreeSet<String>,
    /// Why collections are not restored, although they may differ.
    #[serde(skip)]
    pub uncompared: Vec<String>,
    #[serde(skip)]
    fields: Vec<String>,
    #[serde(skip)]
    record: wire::InPlaceRestore,
    /// The plan for the end of the interval.
    #[serde(skip)]
    end: Option<Box<Plan>>,
    #[serde(skip)]
    targets: Vec<Target>,
    #[serde(skip)]
    histories: Spill<History>,
    #[serde(skip)]
    partial: Spill<Transaction>,
    #[serde(skip)]
    marks: Marks,
    #[serde(skip)]
    erasures: Erasures,
}

impl Preview {
    /// How many documents the restore would write.
    pub fn writes(&self) -> u64 {
        self.collections.values().map(Counts::writes).sum()
    }

    /// The transactions that the restore would undo only in part.
    pub fn partial_transactions(&self) -> impl Iterator<Item = Result<Transaction>> + '_ {
        self.partial.entries()
    }
}

/// What the preview counts while it compares the documents.
#[derive(Default)]
struct Tally {
    collections: BTreeMap<String, Counts>,
    effects: Effects,
}

impl Tally {
    fn add(&mut self, marks: &Marks, difference: &Difference) {
        if difference.kept.is_some() {
            self.collections.entry(difference.collection.clone()).or_default().keep += 1;
        }
        if !difference.is_write() {
            return;
        }
        let (kind, counts) =
            (difference.kind(), self.collections.entry(difference.collection.clone()).or_default());
        match kind {
            ChangeKind::Created => counts.add += 1,
            ChangeKind::Deleted => counts.delete += 1,
            _ => counts.change += 1,
        }
        marks.count(difference, &mut self.effects);
    }
}

/// Finds what the restore would change. This changes no document, but may take an incremental backup to reach a moment.
pub async fn preview(
    client: &BackupClient,
    storage: &Storage,
    options: &Options<'_>,
    observer: Observer<'_>,
) -> Result<Preview> {
    check(&*client.map().await?, options)?;
    let (point, until_ms, started_ms) =
        Box::pin(resume::interval(client, storage, options, observer)).await?;
    let (start, end_plan) = Box::pin(plans(client, storage, options, (point, until_ms), observer)).await?;
    let (map, end) = (client.map().await?, end_plan.as_deref());
    let changes = match end {
        Some(_) => Some(Box::pin(Changes::new(client, storage, &start, end)).await?),
        // The changes of another cluster do not lead to these documents.
        None if start.cluster.as_deref() != Some(map.cluster_id()) => None,
        None => Box::pin(Changes::new(client, storage, &start, end)).await.ok(),
    };
    let targets = targets::choose(&map, &start.cut, end.map(|end| &end.cut), changes.as_ref(), options)?;
    let mut reader = Reader::new(client, storage, options, &targets, observer);
    let now_ms = cluster_time_ms(client).await?;
    let (is_resumed, started_ms) = (started_ms.is_some(), started_ms.unwrap_or(now_ms));
    let found = Box::pin(reader.read(&start, end, changes.as_ref(), started_ms)).await?;
    let Reader { others: mut parts, mut uncompared, written, .. } = reader;
    let histories = writable(found, &targets, &options.fields, &mut uncompared)?;
    let uncompared = uncompared.into_iter().filter_map(|position| targets.get(position as usize));
    let mut uncompared =
        Vec::from_iter(uncompared.map(|one| format!("collection {} {}", one.name, one.reason())));
    if options.collections.is_empty()
        && start
            .between
            .iter()
            .flat_map(|between| &between.unknown_collections)
            .any(|id| options.id.is_none() || written.contains(id))
    {
        uncompared.push(NO_CUT.to_owned());
    }
    let mut preview = Preview {
        partition: options.id.map(str::to_owned),
        time_ms: start.cut.time_ms,
        until: until_ms.map(format_time),
        record: resume::describe(storage, options, &start, until_ms, started_ms),
        uncompared,
        fields: options.fields.clone(),
        end: end_plan,
        targets,
        histories,
        ..Preview::default()
    };
    Box::pin(preview.add_later_changes(client, storage, observer)).await?;
    preview.marks =
        Box::pin(Marks::read(client, storage, &start, &preview, options.all_subscriptions, observer)).await?;
    Box::pin(preview.find_erasures(client, storage, (&start, options), observer)).await?;
    let (mut tally, mut returned) = (Tally::default(), BTreeSet::new());
    let count = |difference: &Difference| {
        tally.add(&preview.marks, difference);
        returned.extend(preview.has_returned(difference).then(|| difference.key.id.clone()));
        transactions::add(&mut parts, difference, &options.fields)
    };
    Box::pin(compare(client, &preview, count)).await?;
    preview.marks.check(&tally.effects)?;
    (preview.collections, preview.effects) = (tally.collections, tally.effects);
    preview.returned = returned;
    if let Some(id) = options.id.filter(|_| is_resumed && until_ms.is_none()) {
        Box::pin(preview.check_erased_partition(client, id)).await?;
    }
    preview.partial = transactions::partial(parts)?;
    Ok(preview)
}

/// Compares the changed documents with the live ones, and visits each.
pub async fn compare(
    client: &BackupClient,
    preview: &Preview,
    mut visit: impl FnMut(&Difference) -> Result<()>,
) -> Result<()> {
    let mut histories = preview.histories.entries();
    loop {
        let mut slice = live::next_slice(&mut histories)?;
        if slice.is_empty() {
            return Ok(());
        }
        while !slice.is_empty() {
            Box::pin(live::differences(client, preview, &mut slice))
                .await?
                .iter()
                .try_for_each(&mut visit)?;
        }
    }
}

fn check(map: &ClusterMap, options: &Options<'_>) -> Result<()> {
    ensure!(
        options.id.is_some() || options.until_ms.is_some(),
        "give a partition, or the end of the interval"
    );
    ensure!(
        options.id.is_none_or(|id| (1..=ID_BYTES_MAX).contains(&id.len())),
        "an id has 1 to {ID_BYTES_MAX} bytes"
    );
    options.fields.iter().try_for_each(|field| path::validate(field, "--fields"))?;
    ensure!(map.standby().is_none(), "this cluster is a standby; run `borough standby promote` first");
    Ok(())
}

/// The plans for the start and the end of the interval.
async fn plans(
    client: &BackupClient,
    storage: &Storage,
    options: &Options<'_>,
    (point, until_ms): (Point, Option<u64>),
    observer: Observer<'_>,
) -> Result<(Box<Plan>, Option<Box<Plan>>)> {
    let scope = options.id.map_or(Scope::Collection, Scope::Partition);
    let mut start = Box::new(Box::pin(point::plan(client, storage, point, scope, observer)).await?);
    start.check_pin(options.pin)?;
    let mut end = None;
    if let Some(until_ms) = until_ms {
        let [first, last] = [start.cut.time_ms, until_ms].map(format_time);
        ensure!(start.cut.time_ms < until_ms, "--until {last} is not after {first}; nothing was changed");
        // Its notice would call this the state that is restored.
        let quiet = |event| {
            if !matches!(event, Event::Notice(_)) {
                observer(event);
            }
        };
        end = Some(Box::new(
            Box::pin(point::plan(client, storage, Point::Moment(until_ms), scope, &quiet)).await?,
        ));
    }
    for plan in end.iter_mut().chain([&mut start]) {
        plan.settle(options.definitions, Purpose::InPlace, |name| options.includes(name), observer)?;
    }
    Ok((start, end))
}

/// Drops the histories whose collections cannot be written, and adds those collections to `uncompared` if they have lost
/// documents. Fails if no changed document has one of the `chosen` fields, which is then probably misspelled.
fn writable(
    found: Spill<History>,
    targets: &[Target],
    chosen: &[String],
    uncompared: &mut BTreeSet<u32>,
) -> Result<Spill<History>> {
    let (mut histories, mut unseen, mut has_changes) = (Spill::default(), Vec::from_iter(chosen), false);
    for history in found.entries() {
        let history = history?;
        let Some(target) = targets.get(history.target as usize) else { continue };
        if history.is_change() {
            let states = || history.before.iter().chain(&history.after);
            unseen.retain(|field| states().all(|state| fields::values(&state.body, field).is_empty()));
            has_changes = true;
        }
        if target.obstacle.is_none() {
            histories.push(&history)?;
        } else if history.is_change() && (history.before.is_some() || target.live.is_some()) {
            uncompared.insert(history.target);
        }
    }
    if let Some(field) = unseen.first().filter(|_| has_changes) {
        bail!(
            "no document that changed in the interval has the field {field}; nothing was changed\nhint: to see those \
             documents, leave out --fields and add --dry-run --documents"
        );
    }
    Ok(histories)
}
