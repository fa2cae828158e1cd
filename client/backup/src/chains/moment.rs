//! Chooses the changes of an increment that lead to a moment between its two cuts.
//!
//! The increment is read twice. A [`Survey`] first sees every record, and yields a [`Moment`]. That then filters the
//! records as they are restored.
//!
//! Most changes are included if their timestamp is not after the moment. A shard's timestamps never decrease, so those
//! changes are a prefix of its history.
//!
//! A transaction across shards has one *part* in each of them, and each part has its own timestamp: the coordinator
//! records its part when it commits, and the other shards later. The documents are locked meanwhile, so the whole
//! transaction is included if its earliest part is.
//!
//! If clocks differ, a part that is included for that reason may depend on changes with later timestamps. Those really
//! happened before it, so they are included too, and in turn their transactions.

#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};

use anyhow::{Result, ensure};
use borough_proto::data::positions::{HashRange, Positions};
use borough_proto::wire::{ChangeOrigin, CopyRecord, TransactionPart};

use crate::format::Cut;

/// Decides which changes of one increment are included at `time_ms`.
#[derive(Default)]
pub(crate) struct Moment {
    pub time_ms: u64,
    /// Changes up to these positions are included whatever their timestamps, because an included part depends on them.
    positions: Positions,
    /// The transactions across shards that are included with all their parts.
    transactions: HashSet<u64>,
    /// The collections that the included changes belong to.
    pub collections: HashSet<u32>,
    /// Likewise for subscriptions, each with its collection if one of the changes has queued an event.
    pub subscriptions: HashMap<u64, Option<u32>>,
    /// The seeks up to this epoch of the cluster map are included whole, however long the shards took for them.
    pub epoch: u64,
    /// How many of the writes up to the moment an erasure has since turned into removals.
    pub erased_writes: u64,
}

impl Moment {
    pub fn includes(&self, record: &CopyRecord) -> bool {
        record.origin.as_ref().is_some_and(|origin| {
            origin.stamp_ms <= self.time_ms
                || (1..=self.epoch).contains(&origin.seek)
                || origin.part.is_some_and(|part| self.transactions.contains(&part.transaction))
                || position(record, origin) <= self.positions.at(*record.hashes().start())
        })
    }
}

/// Where the change is in its shard's history. The origin omits a position that equals the record's version.
fn position(record: &CopyRecord, origin: &ChangeOrigin) -> u64 {
    if origin.position == 0 { record.version } else { origin.position }
}

/// A change of a transaction that is stamped after the moment.
struct LatePart {
    part: TransactionPart,
    hash: u64,
    position: u64,
    collection: u32,
}

/// Collects what a [`Moment`] needs to know from the records of an increment, which may be added in any order.
#[derive(Default)]
pub(crate) struct Survey {
    moment: Moment,
    late_parts: Vec<LatePart>,
    latest_ms: u64,
    lacks_times: bool,
}

impl Survey {
    pub fn new(time_ms: u64) -> Self {
        Self { moment: Moment { time_ms, ..Moment::default() }, ..Self::default() }
    }

    pub fn add(&mut self, record: &CopyRecord) {
        let Some(origin) = &record.origin else {
            self.lacks_times = true;
            return;
        };
        // An event comes with the record of its document.
        let collection = (!record.id.is_empty() && !origin.is_erasure).then_some(record.collection);
        self.latest_ms = self.latest_ms.max(origin.stamp_ms);
        if origin.stamp_ms <= self.moment.time_ms {
            self.moment.transactions.extend(origin.part.map(|part| part.transaction));
            self.moment.collections.extend(collection);
            if let Some(change) = &record.backlog {
                for event in &change.events {
                    let source = self.moment.subscriptions.entry(event.subscription).or_default();
                    *source = source.or(change.record.as_ref().map(|queued| queued.collection));
                }
            }
            self.moment.epoch = self.moment.epoch.max(origin.seek);
            self.moment.erased_writes += u64::from(origin.erased);
        } else if let Some((part, collection)) = origin.part.zip(collection) {
            let (hash, position) = (*record.hashes().start(), position(record, origin));
            self.late_parts.push(LatePart { part, hash, position, collection });
        }
    }

    /// Whether a transaction has a part after the moment. An earlier part in another shard would include it, so a
    /// survey of one id is then not enough.
    pub fn has_late_parts(&self) -> bool {
        !self.late_parts.is_empty()
    }

    /// Includes the late parts that belong to included transactions, and all that they depend on. `cut` is the one that
    /// ends the increment. Fails if the timestamps are missing or cannot be trusted.
    pub fn finish(self, cut: &Cut) -> Result<Moment> {
        let Self { mut moment, late_parts: mut left, latest_ms, lacks_times, .. } = self;
        let (last, first) = (cut.number, cut.number - 1);
        let remedy =
            format!("nothing was changed\nhint: restore one of those with --cut {first} or --cut {last}");
        ensure!(
            !lacks_times,
            "the changes between backups {first} and {last} were stored without their times, by an older release; {remedy}"
        );
        ensure!(
            latest_ms <= cut.time_ms,
            "a shard's time was in the future between backups {first} and {last}; {remedy}"
        );
        // Including one part can require others, so this repeats until nothing is added. A removal may depend on a
        // write that is itself a part. Such a write is recorded after the entry that prepared it, so positions do not
        // cover it, and `needed` names it instead.
        let mut needed = HashSet::new();
        loop {
            let before = left.len();
            left.retain(|&LatePart { part, hash, position, collection }| {
                let is_needed = needed.contains(&(hash, part.depends_on));
                if is_needed || position <= moment.positions.at(hash) {
                    moment.transactions.insert(part.transaction);
                }
                let is_included = moment.transactions.contains(&part.transaction);
                if is_included {
                    let shard = part.shard.unwrap_or(HashRange { first: hash, last: hash });
                    moment.positions.advance(shard, part.depends_on);
                    needed.insert((hash, part.depends_on));
                    moment.collections.insert(collection);
                }
                !is_included
            });
            if left.len() == before {
                return Ok(moment);
            }
        }
    }
}
