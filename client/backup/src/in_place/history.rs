//! Finds the documents that the interval has changed, with their states before and after it.
//!
//! The changes of the interval are read first. They give the later states, and tell which files and records of the
//! earlier backup are needed. If the interval lasts until now, the later states are those of the live partition.

use std::collections::{BTreeSet, HashMap};

use anyhow::Result;
use borough_net::exchange::backup::BackupClient;
use borough_proto::CollectionId;
use borough_proto::cluster::key::hash_id;
use borough_proto::wire::{CopyRecord, Document, DocumentKey};

use super::changes::{Changes, read_files};
use super::later::Later;
use super::spill::{Combine, Spill};
use super::targets::{Kind, Target};
use super::transactions::{self, Transaction};
use super::{Options, fields, label, revert};
use crate::chains::plan::Plan;
use crate::format::DataFile;
use crate::{Event, Observer, Storage, without_hint};

/// The memory that a document takes besides its key and bodies.
const OVERHEAD_BYTES: usize = 768;
/// The changes that are remembered for one document. Further ones only lack from the list of partial transactions.
const STEPS_MAX: usize = 10_000;

/// What the interval did to one document.
#[derive(Clone, PartialEq, prost::Message)]
pub struct History {
    /// Its collection's position among the targets.
    #[prost(uint32, tag = "1")]
    pub target: u32,
    #[prost(string, tag = "2")]
    pub id: String,
    #[prost(string, optional, tag = "3")]
    pub sort: Option<String>,
    /// Until the parts of a history are combined, a removal is a document without a body.
    #[prost(message, optional, tag = "4")]
    pub before: Option<Document>,
    #[prost(message, optional, tag = "5")]
    pub after: Option<Document>,
    #[prost(message, repeated, tag = "6")]
    pub steps: Vec<Step>,
    /// Why the last attempt to write it was refused.
    #[prost(string, tag = "7")]
    pub refusal: String,
    /// Parts with a later change must follow those with the two states.
    #[prost(message, optional, boxed, tag = "20")]
    pub later: Option<Box<Later>>,
}

/// One change of a document, for finding the transactions that are undone only in part.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Step {
    #[prost(uint64, tag = "1")]
    pub version: u64,
    #[prost(uint64, tag = "2")]
    pub time_ms: u64,
    #[prost(fixed64, optional, tag = "3")]
    pub transaction: Option<u64>,
    /// Of the chosen fields after the change.
    #[prost(fixed64, tag = "4")]
    pub digest: u64,
}

fn key_hash(target: u32, id: &str, sort: Option<&str>) -> u64 {
    hash_id(id) ^ hash_id(sort.unwrap_or_default()).wrapping_add(target.into()).rotate_left(1)
}

impl Combine for History {
    type Key = (String, u32, Option<String>);

    fn key(&self) -> Self::Key {
        (self.id.clone(), self.target, self.sort.clone())
    }

    /// The documents of an id stay together for as long as they can, because they often refer to each other.
    fn hash(&self) -> u64 {
        (key_hash(self.target, &self.id, self.sort.as_deref()) << 8) | (hash_id(&self.id) & 0xff)
    }

    fn weight(&self) -> usize {
        let key_bytes = self.id.len() + self.sort.as_ref().map_or(0, String::len);
        let bodies: usize = self.before.iter().chain(&self.after).map(|document| document.body.len()).sum();
        let later = self.later.as_deref().map_or(0, Later::weight);
        OVERHEAD_BYTES + 4 * key_bytes + bodies + later + size_of_val(self.steps.as_slice())
    }

    /// The higher version wins, because a page can be newer than the changes that follow it.
    fn absorb(&mut self, other: Self) {
        for (own, other) in [(&mut self.before, other.before), (&mut self.after, other.after)] {
            *own = own.take().into_iter().chain(other).max_by_key(|document| document.version);
        }
        self.steps.extend(other.steps);
        self.steps.truncate(STEPS_MAX);
        if let Some(change) = other.later {
            self.later.get_or_insert_default().add([self.before.as_ref(), self.after.as_ref()], *change);
        }
    }
}

impl History {
    /// Whether the document differs between the two moments.
    pub fn is_change(&self) -> bool {
        !revert::is_same(self.before.as_ref(), self.after.as_ref())
    }
}

/// Tells in bounded memory which documents may have changed.
#[derive(Default)]
pub struct Changed {
    /// The leading bits of their ids' hashes.
    prefixes: BTreeSet<u64>,
    /// A bit for each hash of a key. Empty while there is none.
    keys: Vec<u8>,
}

impl Changed {
    const PREFIX_SHIFT: u32 = 44;
    const KEY_BYTES: usize = 8 << 20;

    fn bit(target: u32, id: &str, sort: Option<&str>) -> (usize, u8) {
        let hash = key_hash(target, id, sort);
        ((hash / 8) as usize % Self::KEY_BYTES, 1 << (hash % 8))
    }

    pub fn insert(&mut self, target: u32, id: &str, sort: Option<&str>) {
        self.prefixes.insert(hash_id(id) >> Self::PREFIX_SHIFT);
        self.keys.resize(Self::KEY_BYTES, 0);
        let (index, mask) = Self::bit(target, id, sort);
        if let Some(byte) = self.keys.get_mut(index) {
            *byte |= mask;
        }
    }

    pub fn may_have(&self, target: u32, record: &CopyRecord) -> bool {
        let (index, mask) = Self::bit(target, &record.id, record.sort.as_deref());
        self.keys.get(index).is_some_and(|byte| byte & mask != 0)
    }

    pub fn may_be_in(&self, file: &DataFile) -> bool {
        let (first, last) = file.hashes().into_inner();
        let next = self.prefixes.range(first >> Self::PREFIX_SHIFT..).next();
        next.is_some_and(|&prefix| prefix <= last >> Self::PREFIX_SHIFT)
    }
}

pub fn is_document(record: &CopyRecord) -> bool {
    !record.id.is_empty() && record.origin.as_ref().is_none_or(|origin| !origin.is_erasure)
}

/// The part of a history that names the record's document, and the state that the record gives it.
pub fn split(target: u32, record: CopyRecord) -> (History, Option<Document>) {
    let CopyRecord { id, sort, version, expires_ms, flags, body, removed, .. } = record;
    let body = if removed { Default::default() } else { body };
    let history = History { target, id: id.clone(), sort: sort.clone(), ..Default::default() };
    (history, Some(Document { id, sort, version, expires_ms, flags, body }))
}

/// Collects the histories of the documents that a restore covers.
pub struct Reader<'a> {
    client: &'a BackupClient,
    storage: &'a Storage,
    options: &'a Options<'a>,
    observer: Observer<'a>,
    targets: &'a [Target],
    /// The positions of the targets, by their ids at the two moments.
    positions: [HashMap<u32, (u32, &'a Target)>; 2],
    parts: Spill<History>,
    changed: Changed,
    has_transactions: bool,
    /// The changes of transactions that the restore does not cover.
    pub others: Spill<Transaction>,
    /// The positions of the targets that cannot be compared, but would have to be.
    pub uncompared: BTreeSet<u32>,
    /// The ids of the collections in which the backup has records of the partition.
    pub written: BTreeSet<u32>,
}

impl<'a> Reader<'a> {
    pub fn new(
        client: &'a BackupClient,
        storage: &'a Storage,
        options: &'a Options<'a>,
        targets: &'a [Target],
        observer: Observer<'a>,
    ) -> Self {
        let numbered = || (0..).zip(targets);
        let before = numbered().filter_map(|(position, one)| Some((one.before?, (position, one)))).collect();
        let after = numbered().filter_map(|(position, one)| Some((one.after?, (position, one)))).collect();
        let is_doubtful = |one: &Target| {
            one.kind == Kind::LeftOut || (one.kind == Kind::Unknown && options.until_ms.is_some())
        };
        Self {
            client,
            storage,
            options,
            observer,
            targets,
            positions: [before, after],
            parts: Spill::default(),
            changed: Changed::default(),
            has_transactions: false,
            others: Spill::default(),
            uncompared: numbered()
                .filter(|(_, one)| is_doubtful(one))
                .map(|(position, _)| position)
                .collect(),
            written: BTreeSet::new(),
        }
    }

    /// Returns a history for each document that has changed, or that belongs to a transaction of the interval.
    pub async fn read(
        &mut self,
        start: &Plan,
        end: Option<&Plan>,
        changes: Option<&Changes<'_>>,
        now_ms: u64,
    ) -> Result<Spill<History>> {
        if let Some(changes) = changes
            && let Err(error) = Box::pin(self.read_changes(changes)).await
        {
            // Without an end, the documents do not depend on the changes.
            if end.is_some() {
                return Err(error);
            }
            let text = format!("the preview may not name all transactions: {}", without_hint(&error));
            (self.observer)(Event::Notice(text));
        }
        Box::pin(self.read_state(start, false)).await?;
        match end {
            Some(end) => Box::pin(self.read_state(end, true)).await?,
            None => Box::pin(self.read_live()).await?,
        }
        let (start_times, end_times) =
            (start.cut.shard_times(now_ms), end.map(|end| end.cut.shard_times(now_ms)));
        let (mut histories, remaining_expiry) = (Spill::default(), self.options.remaining_expiry);
        std::mem::take(&mut self.parts).combine(|mut history| {
            // `Changed` lets some documents through that have no changes, and so no later state.
            let target = self.targets.get(history.target as usize);
            if history.after.is_none() && target.is_some_and(|target| target.kind == Kind::Changes) {
                return Ok(());
            }
            let hash = hash_id(&history.id);
            let (start_ms, end_ms) =
                (start_times.at(hash), end_times.as_ref().map_or(0, |times| times.at(hash)));
            for (state, time_ms) in [(&mut history.before, start_ms), (&mut history.after, end_ms)] {
                state.take_if(|one| one.body.is_empty() || revert::has_expired(one.expires_ms, time_ms));
            }
            // An interval with an end has no effect on the expiry times that it left alone.
            if let Some(before) = history.before.as_mut().filter(|_| remaining_expiry)
                && (end.is_none()
                    || history.after.as_ref().is_none_or(|after| !revert::expire_together(before, after)))
            {
                before.expires_ms = before.expires_ms.map(|at| now_ms.saturating_add(at - start_ms));
            }
            if history.is_change() || history.steps.iter().any(|step| step.transaction.is_some()) {
                histories.push(&history)?;
            }
            Ok(())
        })?;
        Ok(histories)
    }

    fn covers_id(&self, record: &CopyRecord) -> bool {
        self.options.id.is_none_or(|id| id == record.id)
    }

    /// The target that a change belongs to, unless the restore does not cover it.
    fn target_of(&self, record: &CopyRecord) -> Option<(u32, &'a Target)> {
        let found = self.positions.iter().find_map(|ids| ids.get(&record.collection));
        found.copied().filter(|_| self.covers_id(record))
    }

    async fn read_changes(&mut self, changes: &Changes<'_>) -> Result<()> {
        let (id, observer, map) = (self.options.id, self.observer, self.client.map().await?);
        let name = |collection| map.collection_by_id(CollectionId(collection)).map(|info| info.name.as_str());
        let add_other = |this: &mut Self, record: &CopyRecord| {
            let (Some(step), Some(name), None) =
                (transactions::step_of(record), name(record.collection), this.target_of(record))
            else {
                return Ok(());
            };
            this.others.push(&Transaction::part(
                step,
                &label(name, &record.id, record.sort.as_deref()),
                false,
                true,
            ))
        };
        let visit = |record: CopyRecord| {
            if id.is_none() && is_document(&record) {
                add_other(self, &record)?;
            }
            self.add_change(record)
        };
        changes.visit(id, observer, visit).await?;
        // The changes of other ids matter only if the partition's transactions may have included them.
        if id.is_some() && self.has_transactions {
            changes
                .visit(
                    None,
                    observer,
                    |record| if is_document(&record) { add_other(self, &record) } else { Ok(()) },
                )
                .await?;
        }
        Ok(())
    }

    fn add_change(&mut self, record: CopyRecord) -> Result<()> {
        let Some((position, target)) = self.target_of(&record).filter(|_| is_document(&record)) else {
            return Ok(());
        };
        if !target.is_compared() {
            self.uncompared.insert(position);
            return Ok(());
        }
        let chosen = &self.options.fields;
        let mut step = transactions::step_of(&record);
        self.has_transactions |= step.is_some();
        if !chosen.is_empty() {
            step.get_or_insert(Step { version: record.version, ..Default::default() }).digest =
                fields::digest(&record.body, chosen);
        }
        let is_state = target.kind == Kind::Changes;
        if is_state {
            self.changed.insert(position, &record.id, record.sort.as_deref());
        } else if step.is_none() {
            return Ok(());
        }
        let (history, state) = split(position, record);
        self.parts.push(&History {
            after: state.filter(|_| is_state),
            steps: step.into_iter().collect(),
            ..history
        })
    }

    /// Reads the states at the start or the end of the interval, except those that the changes have given.
    async fn read_state(&mut self, plan: &Plan, is_end: bool) -> Result<()> {
        let [before, after] = &self.positions;
        let ids = if is_end { after } else { before };
        let needs_all = ids.values().any(|(_, target)| target.kind == Kind::States);
        let hash = self.options.id.map(hash_id);
        let is_needed = |file: &&DataFile| {
            hash.is_none_or(|hash| file.may_hold(hash))
                && (needs_all || (!is_end && self.changed.may_be_in(file)))
        };
        let files = plan.files().filter(is_needed).collect();
        let visit = |_: &DataFile, record: CopyRecord| {
            if !is_document(&record) || self.options.id.is_some_and(|id| id != record.id) {
                return Ok(());
            }
            self.written.insert(record.collection);
            let Some(&(position, target)) = ids.get(&record.collection) else { return Ok(()) };
            let is_changed =
                || target.kind == Kind::Changes && !is_end && self.changed.may_have(position, &record);
            if target.kind != Kind::States && !is_changed() {
                return Ok(());
            }
            let (history, state) = split(position, record);
            self.parts.push(&if is_end {
                History { after: state, ..history }
            } else {
                History { before: state, ..history }
            })
        };
        read_files(self.storage, plan, files, self.observer, visit).await
    }

    /// Takes the partition's present documents as the end of the interval.
    async fn read_live(&mut self) -> Result<()> {
        let (Some(id), map) = (self.options.id, self.client.map().await?) else { return Ok(()) };
        for (position, target) in (0..).zip(self.targets) {
            let Some(info) = target.live.as_ref().filter(|info| map.restore_of(info.id).is_none()) else {
                continue;
            };
            let mut last = None;
            loop {
                let page = Box::pin(self.client.scan_partition(info.id, id, last)).await?;
                if target.kind == Kind::Copy && !page.items.is_empty() {
                    let text =
                        format!("collection {} was made by a restore, and stays as it is", target.name);
                    (self.observer)(Event::Notice(text));
                } else if !target.is_compared() && !page.items.is_empty() {
                    self.uncompared.insert(position);
                }
                if !target.is_compared() {
                    break;
                }
                last = page.items.last().filter(|_| page.more).map(|one| DocumentKey {
                    collection: info.id,
                    id: id.to_owned(),
                    sort: one.sort.clone(),
                });
                for live in page.items {
                    let (id, sort) = (live.id.clone(), live.sort.clone());
                    self.parts.push(&History {
                        target: position,
                        id,
                        sort,
                        after: Some(live),
                        ..Default::default()
                    })?;
                }
                if last.is_none() {
                    break;
                }
            }
        }
        Ok(())
    }
}
