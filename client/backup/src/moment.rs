//! Chooses the changes of an increment that lead to a moment between its two cuts.
//!
//! A shard's stamps never fall, so its changes up to a time are a prefix of its history. A transaction across shards is
//! recorded in each of them at another time: in its coordinator when it commits, and in the others later. Its documents are
//! locked meanwhile, so it counts as a whole at its first stamp.
//!
//! If clocks differ, a part that is included for that reason may build on changes with later stamps. They have really
//! happened before, so they are included too, and in turn their transactions.

#[cfg(test)]
mod tests;

use std::collections::HashSet;

use anyhow::{Result, ensure};
use borough_proto::positions::{HashRange, Positions};
use borough_proto::wire::{ChangeOrigin, CopyRecord, TransactionPart};

use crate::format::Cut;

/// The changes of one increment that count at a time.
#[derive(Default)]
pub(crate) struct Moment {
    pub time_ms: u64,
    /// Changes up to here count, whatever their stamps.
    positions: Positions,
    transactions: HashSet<u64>,
}

impl Moment {
    pub fn includes(&self, record: &CopyRecord) -> bool {
        record.origin.as_ref().is_some_and(|origin| {
            origin.stamp_ms <= self.time_ms
                || origin.part.is_some_and(|part| self.transactions.contains(&part.transaction))
                || position(record, origin) <= self.positions.at(*record.hashes().start())
        })
    }
}

fn position(record: &CopyRecord, origin: &ChangeOrigin) -> u64 {
    if origin.position == 0 { record.version } else { origin.position }
}

/// What is known of an increment once all its records have been added.
#[derive(Default)]
pub(crate) struct Survey {
    moment: Moment,
    /// The changes of transactions that are stamped after the moment, each with its hash and position.
    late_parts: Vec<(TransactionPart, u64, u64)>,
    /// The collections that have changes up to the moment.
    pub collections: HashSet<u32>,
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
        self.latest_ms = self.latest_ms.max(origin.stamp_ms);
        if origin.stamp_ms <= self.moment.time_ms {
            self.moment.transactions.extend(origin.part.map(|part| part.transaction));
            self.collections.extend((!record.id.is_empty()).then_some(record.collection));
        } else if let Some(part) = origin.part {
            self.late_parts.push((part, *record.hashes().start(), position(record, origin)));
        }
    }

    /// `cut` ends the increment.
    pub fn finish(self, cut: &Cut) -> Result<Moment> {
        let Self { mut moment, late_parts: mut left, latest_ms, lacks_times, .. } = self;
        let (last, first) = (cut.number, cut.number - 1);
        let remedy =
            format!("nothing was changed\nhint: restore one of those with --cut {first} or --cut {last}");
        ensure!(
            !lacks_times,
            "the changes between cuts {first} and {last} were backed up without their times, by an older release; {remedy}"
        );
        ensure!(
            latest_ms <= cut.time_ms,
            "a shard's time was in the future between cuts {first} and {last}; {remedy}"
        );
        loop {
            let before = left.len();
            left.retain(|&(part, hash, position)| {
                if position <= moment.positions.at(hash) {
                    moment.transactions.insert(part.transaction);
                }
                let is_included = moment.transactions.contains(&part.transaction);
                if is_included {
                    moment.positions.advance(
                        part.shard.unwrap_or(HashRange { first: hash, last: hash }),
                        part.depends_on,
                    );
                }
                !is_included
            });
            if left.len() == before {
                return Ok(moment);
            }
        }
    }
}
