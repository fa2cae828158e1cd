//! The calls of a backup: start a chain, read its pages, then take cuts and read the changes between them.

use std::ops::RangeInclusive;
use std::time::Duration;

use borough_proto::data::positions::Positions;
use borough_proto::wire;
use borough_proto::wire::backup_change::Action;
use borough_proto::wire::backup_request::Call;

use super::{BackupClient, BackupError, millis};

impl BackupClient {
    /// Takes or renews the lease `name`. A `ttl` of zero releases it.
    ///
    /// # Errors
    /// [`BackupError::Refused`] while somebody else holds it.
    pub async fn lease(&self, name: &str, holder: &str, ttl: Duration) -> Result<(), BackupError> {
        self.change(name, ttl, Action::Lease(holder.to_owned())).await.map(drop)
    }

    /// Makes all shards record changes after the returned positions. The chain ends unless it is renewed within `keep`.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn start_chain(&self, chain: &str, keep: Duration) -> Result<Positions, BackupError> {
        self.change(chain, keep, Action::StartChain(true)).await?;
        let steps = self.hold(chain, None, keep).await?;
        Positions::try_from(steps).map_err(|error| BackupError::Unavailable(error.to_string()))
    }

    /// Keeps the changes after `positions` for another `keep`. `stored` is the number, time and epoch of a finished cut.
    ///
    /// # Errors
    /// [`BackupError::ChainLost`] if the chain has ended.
    pub async fn renew_chain(
        &self,
        chain: &str,
        positions: &Positions,
        keep: Duration,
        stored: Option<(u64, u64, u64)>,
    ) -> Result<(), BackupError> {
        let (cut, time_ms, epoch) = stored.unwrap_or_default();
        let last = wire::LastBackup { chain: chain.to_owned(), cut, time_ms, epoch };
        self.change(chain, keep, Action::RenewChain(last)).await?;
        self.hold(chain, Some(positions.into()), keep).await.map(drop)
    }

    /// Stops recording for a chain, if it still exists.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn end_chain(&self, chain: &str) -> Result<(), BackupError> {
        self.change(chain, Duration::ZERO, Action::RenewChain(wire::LastBackup::default())).await.map(drop)
    }

    /// Tells the cluster why a backup has failed, so that its status shows it until the next one succeeds.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn report_failure(&self, reason: &str) -> Result<(), BackupError> {
        self.call(None, Call::Failure(reason.to_owned())).await.map(drop)
    }

    /// Records a cut of `chain` as the last in its location, and closes the chain's gap. Needs data format 8.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn record_cut(&self, chain: &str, cut: wire::StoredCut) -> Result<(), BackupError> {
        self.change(chain, Duration::ZERO, Action::RecordCut(cut)).await.map(drop)
    }

    /// The number of the last cut that was [recorded](Self::record_cut) for `location`, or 0.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn last_cut_in(&self, location: &str) -> Result<u64, BackupError> {
        Ok(self.call(None, Call::LastCutIn(location.to_owned())).await?.number)
    }

    /// Whether the changes that some shard holds for `chain` fill at least half of their room.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn is_half_full(&self, chain: &str) -> Result<bool, BackupError> {
        Ok(self.call(None, Call::IsHalfFull(chain.to_owned())).await?.number > 0)
    }

    async fn hold(
        &self,
        chain: &str,
        positions: Option<wire::Positions>,
        keep: Duration,
    ) -> Result<Vec<(u64, u64)>, BackupError> {
        let hold = wire::HoldChain { chain: chain.to_owned(), positions, keep_ms: millis(keep) };
        self.call_shards(|_| Some(Call::Hold(hold.clone()))).await
    }

    /// How far each shard has come. Unlike a cut, this pauses no write, and may fall into the middle of a transaction.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn positions(&self) -> Result<Positions, BackupError> {
        // No collection has this id, so the page is empty.
        let probe = wire::ReadPage { probe: Some(u32::MAX), ..Default::default() };
        let steps = self.call_shards(|_| Some(Call::Page(probe.clone()))).await?;
        Positions::try_from(steps).map_err(|error| BackupError::Unavailable(error.to_string()))
    }

    /// A moment during this call, in all shards.
    ///
    /// # Errors
    /// [`BackupError::Unavailable`] names the shard without a leader, or the setting to raise.
    pub async fn cut(&self, chain: &str) -> Result<wire::Cut, BackupError> {
        Ok(self.call(None, Call::Cut(chain.to_owned())).await?.cut.unwrap_or_default())
    }

    /// The changes of definitions between the cuts with these epochs, unless the cluster has dropped some. Format 8.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn definition_changes(
        &self,
        after: u64,
        through: u64,
    ) -> Result<Option<Vec<wire::DefinitionChange>>, BackupError> {
        let reply = self.call(None, Call::History(wire::ReadHistory { after, through })).await?;
        Ok(reply.history.map(|history| history.changes))
    }

    /// The documents and idempotency records of a hash range, while they change. `cursor` is empty, or a
    /// [`Records::cursor`] with whose hash the range starts.
    pub fn pages(&self, hashes: RangeInclusive<u64>, cursor: Vec<u8>) -> Records {
        let (part_last, key) = match cursor.split_first_chunk() {
            Some((last, key)) => (u64::from_be_bytes(*last), key.to_vec()),
            None => (u64::MAX, Vec::new()),
        };
        Records {
            part_last,
            ..self.records(hashes, Call::Page(wire::ReadPage { cursor: key.into(), ..Default::default() }))
        }
    }

    /// The changes of a hash range between two cuts, in order for each id.
    pub fn changes(
        &self,
        chain: &str,
        hashes: RangeInclusive<u64>,
        after: &Positions,
        through: &Positions,
    ) -> Records {
        let (after, through) = (Some(after.into()), Some(through.into()));
        self.records(
            hashes,
            Call::Changes(wire::ReadChain { chain: chain.to_owned(), after, through, ..Default::default() }),
        )
    }

    /// The erasures of a hash range that the shards still have a record of, with or without a chain.
    pub fn erasures(&self, hashes: RangeInclusive<u64>) -> Records {
        self.records(hashes, Call::Changes(wire::ReadChain { erasures: true, ..Default::default() }))
    }

    pub(super) fn records(&self, hashes: RangeInclusive<u64>, call: Call) -> Records {
        Records {
            client: self.clone(),
            first: Some(*hashes.start()),
            last: *hashes.end(),
            part_last: u64::MAX,
            call,
            overtaken: false,
        }
    }
}

/// Reads a hash range shard by shard.
pub struct Records {
    client: BackupClient,
    first: Option<u64>,
    last: u64,
    /// The cursor in `call` says nothing about later hashes, although a merge may bring them into its shard.
    part_last: u64,
    call: Call,
    overtaken: bool,
}

impl Records {
    /// Whether an erasure after the cut has rewritten changes that were read. They then lead only to a later cut.
    pub fn is_overtaken(&self) -> bool {
        self.overtaken
    }

    /// Also reads the backlogs of subscriptions, if `wanted`. The chain must have started with them.
    #[must_use]
    pub fn with_backlogs(mut self, wanted: bool) -> Self {
        if let Call::Page(wire::ReadPage { backlogs, .. }) | Call::Changes(wire::ReadChain { backlogs, .. }) =
            &mut self.call
        {
            *backlogs = wanted;
        }
        self
    }

    /// Reads only these collections' documents.
    #[must_use]
    pub fn of_collections(mut self, collections: &[u32]) -> Self {
        if let Call::Page(page) = &mut self.call {
            page.collections = collections.to_vec();
        }
        self
    }

    /// Where a read of pages continues, or `None` at its end.
    pub fn cursor(&self) -> Option<(u64, Vec<u8>)> {
        let Call::Page(page) = &self.call else { return None };
        let cursor = [&self.part_last.to_be_bytes()[..], &page.cursor].concat();
        self.first.filter(|&first| first <= self.last).map(|first| (first, cursor))
    }

    /// About a megabyte of records, or `None` at the end. After an error it continues where it stopped.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn next_batch(&mut self) -> Result<Option<Vec<wire::CopyRecord>>, BackupError> {
        while let Some(first) = self.first.filter(|&first| first <= self.last) {
            let map = self.client.map().await?;
            let last = map
                .shard_of_hash(first)
                .map_or(u64::MAX, |shard| shard.last)
                .min(self.last)
                .min(self.part_last);
            let mut reply = match self.client.call(Some((first, last)), self.call.clone()).await {
                Err(BackupError::Split) => continue,
                result => result?,
            };
            self.overtaken |= reply.overtaken;
            self.part_last = reply.last.unwrap_or(last).clamp(first, last);
            if !reply.more {
                (self.first, self.part_last) = (self.part_last.checked_add(1), u64::MAX);
                (reply.cursor, reply.number) = Default::default();
            }
            if let Call::Page(page) = &mut self.call {
                page.cursor = reply.cursor;
            } else if let Call::Changes(changes) = &mut self.call {
                changes.resume = reply.number;
            }
            if !reply.records.is_empty() {
                return Ok(Some(reply.records));
            }
        }
        Ok(None)
    }
}
