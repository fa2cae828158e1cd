//! Reads and waits for a replica's change records. Any replica can: applied entries are never taken back.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use borough_proto::wire::{self, HashRange};
use borough_state::changes::{self, Query, Rules, Unreadable};
use borough_state::{Header, load_header};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::{Shard, ShardReadError};
use crate::raft::ReadError;

type Outcome = Result<Result<wire::ChangesPage, Unreadable>, ShardReadError>;

impl Shard {
    /// The oldest position, and a current one that is not before any acknowledged write.
    pub async fn change_bounds(
        &self,
        range: HashRange,
        filter: &wire::ChangeFilter,
        deadline: Instant,
    ) -> Outcome {
        self.group.fresh_within(Duration::ZERO, deadline).await?;
        let header = self.machine.header();
        let (range, rules) = self.machine.rules.load_full().for_read(range, header.changes_trimmed);
        let oldest = changes::oldest(&header, &rules, filter);
        let applied = self.group.state.settle().await;
        let (position, last) = (self.open_header()?.end_of(applied), Some(range.last));
        Ok(oldest.map(|(oldest, _)| wire::ChangesPage { position, oldest, last, ..Default::default() }))
    }

    /// The log of a sealed shard goes on, but its positions belong to its successors.
    fn open_header(&self) -> Result<Header, ShardReadError> {
        Some(self.machine.header()).filter(|header| !header.is_closed()).ok_or(ShardReadError::Sealed)
    }

    /// Limits `query` to the hashes that one page can cover, and returns those.
    pub fn narrow(&self, query: &mut Query) -> HashRange {
        query.range = self.rules_for(query).0;
        query.range
    }

    fn rules_for(&self, query: &Query) -> (HashRange, Arc<Rules>) {
        self.machine.rules.load_full().for_read(query.range, query.after.lowest(query.range))
    }

    /// The next page, waiting up to `wait` for a first record. Each scan takes one of `scans`.
    ///
    /// A replica that lags or is cut off could wrongly report an empty page or an unknown position. So it gives those
    /// answers only after it has caught up with a confirmed leader.
    pub async fn poll_changes(
        &self,
        mut query: Query,
        wait: Duration,
        scans: &Semaphore,
        deadline: Instant,
    ) -> Outcome {
        let (wait_until, mut applied) = (Instant::now() + wait, self.group.state.applied_index());
        self.group.expect_reads(wait);
        let range = self.narrow(&mut query);
        let (start, through) = (query.after.lowest(range), query.through.highest(range));
        let mut confirmed = wait.is_zero();
        if confirmed {
            self.catch_up(&query, deadline).await?;
        }
        let is_open_ended = through == u64::MAX && !wait.is_zero();
        let collection = query.filter.collection.filter(|_| is_open_ended && !query.filter.all);
        let outcome = loop {
            applied.mark_unchanged();
            let waiter = collection.and_then(|collection| self.machine.waiters.register(collection));
            match self.read_changes(&query, scans).await? {
                Ok(page) if !page.records.is_empty() || page.more || page.position >= through => {
                    break Ok(page);
                }
                Ok(page) if Instant::now() < wait_until => {
                    query.after.advance(query.range, page.position);
                    // Skipping is safe only if the page covers every batch from before the waiter was registered.
                    if let Some(waiter) = waiter.filter(|waiter| waiter.since <= page.position) {
                        let quiet = waiter.quiet_through(wait_until).await;
                        let end = self.machine.header().end_of(self.group.state.applied());
                        query.after.advance(query.range, quiet.min(end));
                    } else {
                        let _ = timeout_at(wait_until, applied.changed()).await;
                    }
                }
                outcome if confirmed => break outcome,
                _ => {
                    self.catch_up(&query, deadline).await?;
                    confirmed = true;
                }
            }
        };
        Ok(outcome.map(|page| wire::ChangesPage {
            started: self.started_after(range, start),
            last: Some(range.last),
            ..page
        }))
    }

    /// Waits for every acknowledged write, and for the position of `query` if any replica can have given it out.
    async fn catch_up(&self, query: &Query, deadline: Instant) -> Result<(), ShardReadError> {
        let applied = self.group.fresh_within(Duration::ZERO, deadline).await?;
        if query.after.highest(query.range) > self.open_header()?.end_of(applied) {
            // A follower can apply an entry before the leader has applied and acknowledged it. Only the leader knows
            // how far the log is committed.
            self.group.read_index_by_heartbeat().await?;
        }
        Ok(())
    }

    fn started_after(&self, range: HashRange, position: u64) -> BTreeMap<u32, u64> {
        let (_, rules) = self.machine.rules.load_full().for_read(range, position);
        rules
            .collections
            .iter()
            .map(|(&id, rule)| (id, rule.since))
            .filter(|rule| rule.1 > position)
            .collect()
    }

    async fn read_changes(&self, query: &Query, scans: &Semaphore) -> Outcome {
        // The index comes first: everything loaded after it is at least as new.
        let applied = self.group.state.applied();
        let (header, (_, mut rules)) = (self.open_header()?, self.rules_for(query));
        let end = header.end_of(applied);
        let checked = query.check(&header, &rules, end);
        if checked.is_err() || header.changes_last <= query.after.lowest(query.range) {
            let position = end.min(query.through.highest(query.range));
            return Ok(checked.map(|oldest| wire::ChangesPage { position, oldest, ..Default::default() }));
        }
        let turn = scans.acquire().await;
        let storage = self.group.state.space();
        let (generation, mut scanned, applying) = (storage.number, query.clone(), Arc::clone(&rules));
        // The log has only tombstones there.
        scanned.after.advance(query.range, header.changes_trimmed.min(end));
        let page =
            crate::base::blocking::run(move || changes::read_page(&storage.space, &applying, &scanned, end))
                .await;
        let mut header = self.header_after_scan(generation).await?;
        let mut page = page.map_err(|error| ReadError::NotFresh(error.to_string()))??;
        if rules.trimmed_through(&header) > query.after.lowest(query.range) {
            let (storage, scanned) = (self.group.state.space(), query.clone());
            let reading = crate::base::blocking::run(move || {
                let after = scanned.after.lowest(scanned.range);
                let (_, rules) = Rules::load(&storage.space, &header)?.for_read(scanned.range, after);
                changes::read_reserve(&storage.space, &header, &rules, &scanned, end)
            });
            page = reading.await.map_err(|error| ReadError::NotFresh(error.to_string()))??.unwrap_or(page);
            header = self.header_after_scan(generation).await?;
            let stored = Rules::load(&self.group.state.space().space, &header)?;
            let (_, stored) = stored.for_read(query.range, query.after.lowest(query.range));
            rules = Arc::new(rules.with_reserves_of(&stored));
        }
        drop(turn);
        Ok(query.check(&header, &rules, end).map(|oldest| wire::ChangesPage { oldest, ..page }))
    }

    /// A batch may have trimmed records under a scan, or a snapshot may have replaced them all.
    async fn header_after_scan(&self, generation: u64) -> Result<Header, ShardReadError> {
        self.group.state.settle().await;
        let storage = self.group.state.space();
        if storage.number != generation {
            return Err(ReadError::NotFresh("the replica was replaced by a snapshot".to_owned()).into());
        }
        Ok(load_header(&storage.space)?)
    }
}

#[cfg(test)]
mod tests {
    use borough_proto::data::positions::Positions;
    use borough_state::tests::put;

    use super::*;
    use crate::shard::tests::Alone;

    #[tokio::test(start_paused = true)]
    async fn a_position_that_is_committed_but_not_applied_here_has_not_expired() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let (shard, scans) = (&alone.shard, Semaphore::new(1));
        let read_after = async |index, wait| {
            let mut query = Query::new(HashRange::ALL, wire::ReadChanges::default()).unwrap();
            query.after = Positions::uniform(shard.machine.header().end_of(index));
            let deadline = Instant::now() + Duration::from_secs(60);
            shard.poll_changes(query, wait, &scans, deadline).await.unwrap().map(drop)
        };
        for wait in [Duration::ZERO, Duration::from_millis(100)] {
            // Without memory, the next entry is committed but not applied.
            let rooms = std::iter::repeat_with(|| alone.node.admission.apply_memory.room(None));
            let taken = Vec::from_iter(rooms.take_while(|room| room.fits(1 << 20)));
            let next = shard.group.state.applied() + 1;
            let writing = alone.write(1, vec![put("a", &format!(r#"{{"a":"{}"}}"#, "x".repeat(1_000_000)))]);
            let reading = async {
                tokio::time::sleep(Duration::from_secs(1)).await;
                assert_eq!(shard.group.state.applied() + 1, next);
                read_after(next, wait).await
            };
            let releasing = async move {
                tokio::time::sleep(Duration::from_secs(2)).await;
                drop(taken);
            };
            assert_eq!(tokio::join!(writing, reading, releasing).1, Ok(()));
            assert!(matches!(read_after(next + 100, wait).await, Err(Unreadable::Expired { .. })));
        }
        alone.end().await;
    }
}
