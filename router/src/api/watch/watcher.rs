//! Fills one watcher's batches: from the shared tails if it has caught up, else with reads of its own.
//!
//! Nothing is read ahead and no read outlives its batch, so a consumer that stalls holds up nothing at the nodes.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use borough_net::exchange::changes::{ChangeBounds, ChangeQuery, ChangesError};
use borough_net::exchange::cluster_time;
use borough_proto::data::positions::HashRange;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::request::Parts;
use rand::seq::SliceRandom as _;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::app::App;
use crate::changes::batch::Batch;
use crate::changes::feed::{Feed, Run};
use crate::changes::refusal;
use crate::changes::tail::{Listener, RETRY_PAUSE};
use crate::fair::Slot;
use crate::http::refusal::Refusal;

mod open;

pub use open::Subject;

/// No event is delivered on rights that are older than this, or than the map.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The longest sleep of a watcher that has caught up. Only then does it notice reloaded settings and keys.
const IDLE_PAUSE: Duration = Duration::from_secs(10);
/// Shards that one watcher reads at a time.
const PARALLEL_MAX: usize = 8;

pub struct Watcher {
    app: Arc<App>,
    head: Parts,
    subject: Subject,
    fingerprint: u64,
    feed: Feed,
    /// For `from=oldest`: what was retained when the watch began.
    history: Option<ChangeBounds>,
    /// One for the watched range of each shard. Empty until the watcher first waits.
    tails: Vec<Listener>,
    /// Notified by the tails.
    wake: Arc<Notify>,
    /// When the watcher last got positions from somewhere other than its tails.
    positioned: Instant,
    checked: Instant,
    pub slot: Slot,
}

/// Whether the watcher can continue after this error, once a shard is back.
pub fn is_temporary(refusal: &Refusal) -> bool {
    refusal.status() >= 500
}

impl Watcher {
    /// The token for everything that was put into batches so far.
    pub fn token(&self) -> String {
        self.feed.cursor.encode(self.fingerprint)
    }

    /// Reads linearizably and without waiting: if the batch stays empty, the watcher has caught up.
    ///
    /// # Errors
    /// After a temporary error, the batch and the token are still valid.
    pub async fn read(&mut self, batch: &mut Batch, deadline: Instant) -> Result<(), Refusal> {
        if self.feed.cursor.snapshot.is_some() {
            return Box::pin(self.feed.list(&self.app.forwarder, batch, deadline)).await;
        }
        self.catch_up(self.feed.scope.range.by_shard(&self.feed.scope.map), batch, deadline).await
    }

    /// Returns once the batch has an event, `until` has passed, or the slot has ended.
    ///
    /// # Errors
    /// As for [`Self::read`].
    pub async fn wait(
        &mut self,
        batch: &mut Batch,
        until: Instant,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let mut epochs = self.app.forwarder.watch().epochs();
        loop {
            let result =
                self.step(batch, deadline.min(Instant::now() + self.app.config.request_timeout)).await;
            let is_fatal = result.as_ref().is_err_and(|refusal| !is_temporary(refusal));
            if is_fatal || !batch.is_empty() || Instant::now() >= until || self.slot.ended.is_cancelled() {
                return result.map(drop);
            }
            let pause = result.unwrap_or(RETRY_PAUSE).min(self.rights_left());
            let next_check = self.checked + CHECK_EVERY;
            // A burst of new maps must not wake every watcher for each of them.
            let new_map = async {
                let _ = epochs.changed().await;
                sleep_until(next_check).await;
            };
            tokio::select! {
                () = self.wake.notified() => {}
                () = new_map => {}
                () = sleep_until(until.min(Instant::now() + pause)) => {}
                () = self.slot.ended.cancelled() => {}
            }
        }
    }

    /// The time until the caller's token expires, but long enough for the next step to check it.
    fn rights_left(&self) -> Duration {
        let expires_ms = self.feed.scope.principal.as_ref().and_then(|principal| principal.expires_ms);
        let left_ms = expires_ms.unwrap_or(u64::MAX).saturating_sub(cluster_time::now_ms());
        Duration::from_millis(left_ms).max(CHECK_EVERY)
    }

    /// Returns how long the watcher may sleep, unless a tail wakes it.
    async fn step(&mut self, batch: &mut Batch, deadline: Instant) -> Result<Duration, Refusal> {
        let epoch = self.app.forwarder.watch().topology().map().epoch();
        if epoch != self.feed.scope.map.epoch() || self.checked.elapsed() >= CHECK_EVERY {
            Box::pin(self.check()).await?;
        }
        if self.feed.cursor.snapshot.is_some() {
            return self.read(batch, deadline).await.map(|()| RETRY_PAUSE);
        }
        if self.tails.is_empty() {
            self.subscribe();
        }
        // Shards that are behind go first, because trimming threatens them.
        let behind = self.behind();
        let caught_up = self.catch_up(behind, batch, deadline).await;
        // No shard is always last in line for a full batch.
        let turn = rand::random_range(0..=self.tails.len());
        self.tails.rotate_left(turn);
        let (mut failure, mut pause) = (None, IDLE_PAUSE);
        for listener in &self.tails {
            let (range, tail) = (listener.range(), listener.look(&mut self.feed.cursor.positions));
            let after = self.feed.cursor.positions.lowest(range);
            failure = failure.or_else(|| tail.failure.clone());
            if let Some(buffer) = tail.buffer.as_ref().filter(|buffer| buffer.from <= after) {
                self.feed.take_buffered(batch, range, buffer)?;
            }
            pause = pause.min(match listener.leave(tail, &self.feed.cursor.positions) {
                // The rest of a unit may have no record that would wake this watcher.
                Some(Ordering::Less) => RETRY_PAUSE,
                Some(Ordering::Equal) => IDLE_PAUSE,
                // The position may turn out to be in the future, or the tail may fail.
                Some(Ordering::Greater) | None => CHECK_EVERY,
            });
        }
        caught_up.and(failure.map_or(Ok(pause), |failure| Err(failure.into())))
    }

    fn subscribe(&mut self) {
        let (scope, watches) = (&self.feed.scope, &self.app.watches);
        let (wake, nodes) = (&self.wake, &self.app.forwarder);
        self.tails.extend(scope.map.shards().iter().map(HashRange::of_shard).filter_map(|shard| {
            let (range, key) = (scope.range.intersect(shard)?, (scope.filter.collection, shard));
            Some(watches.tails.subscribe(key, range, wake, nodes, &watches.stop))
        }));
    }

    /// The available ranges that their tails cannot serve.
    fn behind(&mut self) -> Vec<HashRange> {
        let (positions, positioned) = (&mut self.feed.cursor.positions, self.positioned);
        let ranges = self.tails.iter().filter_map(|listener| {
            let (range, tail) = (listener.range(), listener.look(positions));
            let after = positions.lowest(range);
            let buffer = tail.buffer.as_ref().filter(|_| tail.failure.is_none())?;
            // Only the shard's leader can tell whether such a position exists.
            let is_in_future = after > buffer.through && buffer.read_at > positioned;
            (after < buffer.from || is_in_future).then_some(range)
        });
        ranges.collect()
    }

    /// Reads `ranges` from the nodes, until each is read to its end or the batch is full.
    async fn catch_up(
        &mut self,
        mut ranges: Vec<HashRange>,
        batch: &mut Batch,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        ranges.shuffle(&mut rand::rng());
        let app = Arc::clone(&self.app);
        let (app, mut reads, mut result) = (&*app, FuturesUnordered::new(), Ok(()));
        while !batch.is_full() {
            // The reads in flight share the rest of the batch, so that little is read in vain.
            let shares = (ranges.len() + reads.len()).clamp(1, PARALLEL_MAX);
            if reads.is_empty() || batch.is_empty() {
                let (events, bytes) = batch.left();
                let (limit, limit_bytes) = (events.div_ceil(shares as u32), bytes.div_ceil(shares as u32));
                for range in ranges.drain(..ranges.len().min(shares - reads.len())) {
                    let filter = self.feed.scope.filter.clone();
                    let query = ChangeQuery { filter, limit, limit_bytes, ..ChangeQuery::default() };
                    let after = self.feed.cursor.positions.restricted(range);
                    crate::metrics::change_read("watcher");
                    reads.push(async move {
                        let _permit = timeout_at(deadline, app.watches.reads.acquire()).await;
                        (range, app.forwarder.read_changes(range, &after, &query, deadline).await)
                    });
                }
            }
            let Some((range, page)) = reads.next().await else { break };
            self.positioned = Instant::now();
            if matches!(page, Err(ChangesError::Expired { .. }))
                && Box::pin(self.skip_trimmed(range, deadline)).await
            {
                ranges.push(range);
                continue;
            }
            match page.map_err(|error| refusal(error, self.subject.collection_name())) {
                Ok(page) => {
                    let (records, started) = (page.records.iter(), &page.started);
                    self.feed.take(
                        batch,
                        Run { range: page.range, records, through: page.position, started, shared: false },
                    )?;
                    ranges.extend(page.more.then_some(page.range));
                    ranges.extend(
                        (page.range.last < range.last)
                            .then(|| HashRange { first: page.range.last + 1, ..range }),
                    );
                }
                Err(refusal) if is_temporary(&refusal) => result = Err(refusal),
                Err(refusal) => return Err(refusal),
            }
        }
        result
    }
}
