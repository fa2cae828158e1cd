//! Reads pages of change records.

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::StoreError;
use borough_proto::data::positions::{BadPositions, HashRange, Positions};
use borough_proto::limits::{PAGE_BYTES_MAX, PAGE_SIZE_MAX};
use borough_proto::wire::{self, ChangeFilter, ChangeKind, ChangeRecord};
use prost::Message;

use super::{Rule, Rules, decode, record_range};
use crate::{Apply, Header, View};

/// The most bytes of records that one page skips, and that apply reads at once.
const SCANNED_BYTES_MAX: usize = 4 << 20;

/// A validated read.
#[derive(Debug, Clone)]
pub struct Query {
    pub range: HashRange,
    pub filter: ChangeFilter,
    pub after: Positions,
    pub through: Positions,
    pub limit: usize,
    pub limit_bytes: usize,
}

/// Why a read of changes gets no page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unreadable {
    Expired { oldest_ms: u64 },
    NotRecorded,
}

impl Query {
    /// # Errors
    /// [`BadPositions`].
    pub fn new(range: HashRange, read: wire::ReadChanges) -> Result<Self, BadPositions> {
        Ok(Self {
            range,
            filter: read.filter.unwrap_or_default(),
            after: read.after.unwrap_or_default().try_into()?,
            through: read.through.map_or(Ok(Positions::uniform(u64::MAX)), Positions::try_from)?,
            limit: read.limit.clamp(1, 16 * PAGE_SIZE_MAX) as usize,
            limit_bytes: read.limit_bytes.clamp(1, PAGE_BYTES_MAX) as usize,
        })
    }

    /// Checks that a replica that has applied through `end` has every change that the read asks for, and returns
    /// the [`oldest`] position. Scans are live, so this must still hold after one.
    ///
    /// # Errors
    /// [`Unreadable`]. On a replica that lags, this may be only temporary.
    pub fn check(&self, header: &Header, rules: &Rules, end: u64) -> Result<u64, Unreadable> {
        let (oldest, oldest_ms) = oldest(header, rules, &self.filter)?;
        let trimmed = self.after.lowest(self.range) < oldest && !defect::has(Defect::TrimSilently);
        if trimmed || self.after.highest(self.range) > end {
            return Err(Unreadable::Expired { oldest_ms });
        }
        Ok(oldest)
    }

    /// The record as this read returns it, or `None` if it is filtered out.
    fn select(&self, rules: &Rules, mut record: ChangeRecord) -> Option<ChangeRecord> {
        let rule =
            if self.filter.all { rules.all.as_ref() } else { rules.collections.get(&record.collection) };
        let images = rule?.images();
        // A backup keeps queued events whole.
        if !self.filter.all || record.queued.is_empty() {
            record.limit_images(images);
        }
        // An idempotency record without an id belongs to every part of its shard.
        let hash =
            if record.id.is_empty() && record.hash.is_none() { self.range.first } else { record.id_hash() };
        let is_hidden =
            !self.filter.all && record.kind() == ChangeKind::Erased && record.events().next().is_none();
        let selected = self.range.contains(hash)
            && !is_hidden
            && self.filter.collection.is_none_or(|collection| collection == record.collection)
            && self.filter.partition.as_ref().is_none_or(|id| *id == record.id)
            && record.position > self.after.at(hash)
            && record.position <= self.through.at(hash);
        selected.then_some(record)
    }
}

/// The lowest position that a read may start after, and its time.
///
/// # Errors
/// [`Unreadable`] if no rule covers `filter`.
pub fn oldest(header: &Header, rules: &Rules, filter: &ChangeFilter) -> Result<(u64, u64), Unreadable> {
    let rule = match filter.collection {
        _ if filter.all => rules.all.ok_or(Unreadable::Expired { oldest_ms: header.time_ms })?,
        Some(collection) => *rules.collections.get(&collection).ok_or(Unreadable::NotRecorded)?,
        None => Rule::default(),
    };
    let part = rules.trimmed.unwrap_or_default();
    let log = (header.changes_trimmed, header.changes_trimmed_ms).max((part.since, part.since_ms));
    let own =
        rules.reserve_start(filter).or_else(|| rules.id_start(filter).map(|position| (position, log.1)));
    let (position, time_ms) = own.unwrap_or(log).max((rule.since, rule.since_ms));
    // A time repair leaves these times as they are.
    Ok((position, if header.repair == 0 { time_ms } else { time_ms.min(header.time_ms) }))
}

/// All records in (`after`, `through`].
pub fn scan<V: View + ?Sized>(
    view: &V,
    after: u64,
    through: u64,
) -> impl Iterator<Item = Result<ChangeRecord, StoreError>> {
    view.scan(record_range(after, through), false).map(|entry| decode(entry?.1))
}

/// The next page of a replica that has applied through `end`; see [`Query::check`].
///
/// A page ends only where the position changes, and inside a unit only if that unit alone exceeds a limit.
///
/// # Errors
/// [`StoreError`] of the engine, or `Damaged`.
pub fn read_page<V: View + ?Sized>(
    view: &V,
    rules: &Rules,
    query: &Query,
    end: u64,
) -> Result<wire::ChangesPage, StoreError> {
    page_of(rules, query, end, |after, end| scan(view, after, end))
}

/// Like [`read_page`], for the records that `scan` finds between two positions.
pub(super) fn page_of<R: Iterator<Item = Result<ChangeRecord, StoreError>>>(
    rules: &Rules,
    query: &Query,
    end: u64,
    scan: impl FnOnce(u64, u64) -> R,
) -> Result<wire::ChangesPage, StoreError> {
    let end = end.min(query.through.highest(query.range));
    let mut page = wire::ChangesPage { position: end, ..Default::default() };
    let (after, mut bytes, mut skipped) = (query.after.lowest(query.range), 0, 0);
    for record in scan(after, end) {
        let record = record?;
        let (position, size) = (record.position, record.encoded_len());
        let last = page.records.last().map(|last| (last.position, last.unit));
        let same_unit = last.is_some_and(|(_, unit)| unit == record.unit);
        let may_end = last.is_none_or(|(last, _)| last != position) || defect::has(Defect::EndPageAnywhere);
        if skipped >= SCANNED_BYTES_MAX && may_end && !same_unit && position.saturating_sub(1) > after {
            return Ok(wire::ChangesPage { position: position - 1, more: true, ..page });
        }
        let Some(record) = query.select(rules, record) else {
            skipped += size;
            continue;
        };
        if let Some(last) = page.records.last_mut() {
            last.ends_unit = !same_unit;
        }
        if may_end && (page.records.len() >= query.limit || bytes >= query.limit_bytes) {
            if let Some(complete) = page.records.iter().rposition(|record| record.ends_unit) {
                page.records.truncate(complete + 1);
            }
            let position = page.records.last().map_or(0, |last| last.position);
            return Ok(wire::ChangesPage { position, more: true, ..page });
        }
        bytes += size;
        page.records.push(ChangeRecord { ends_unit: true, ..record });
    }
    Ok(page)
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Up to `limit` records of documents after `position`; fewer if they are large. No position is split.
    ///
    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`.
    pub fn changes_after(&self, position: u64, limit: usize) -> Result<Vec<ChangeRecord>, StoreError> {
        let (mut records, mut bytes) = (Vec::<ChangeRecord>::new(), 0);
        for entry in self.overlay.scan(record_range(position.max(self.header.changes_trimmed), u64::MAX)) {
            let record: ChangeRecord = decode(entry?.1)?;
            let is_full = records.len() >= limit || bytes >= SCANNED_BYTES_MAX;
            if is_full && records.last().is_none_or(|last| last.position != record.position) {
                break;
            }
            if !matches!(record.kind(), ChangeKind::Key | ChangeKind::Backlog) {
                bytes += record.encoded_len();
                records.push(record);
            }
        }
        Ok(records)
    }
}
