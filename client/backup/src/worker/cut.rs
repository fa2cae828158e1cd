//! Takes a cut, copies the changes up to it, and commits it by writing its file.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Result, bail, ensure};
use borough_net::exchange::backup::BackupError;
use borough_proto::cluster::format::Feature;
use borough_proto::data::positions::Positions;
use borough_proto::wire::{CopyRecord, StoredCut};
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};

use super::Worker;
use super::drain::Drained;
use super::pipeline::Filled;
use crate::chains::chain::head_file;
use crate::format::data::Builder;
use crate::format::{Cut, DataFile, Head};
use crate::{Chain, CutSummary, Event, Observer, Phase};

const PARALLEL_RANGES: usize = 4;
/// Cuts that one run takes at most, while erasures overtake them.
const ROUNDS_MAX: usize = 100;

/// What is known about the changes that [`Worker::copy_changes`] has stored.
pub(super) struct Copied {
    /// The changes lead exactly to the cut.
    is_exact: bool,
    /// Every change has its time, so a restore can stop between them.
    pub has_times: bool,
}

/// Packs batches of records into files, of which all but the last are full.
pub(super) fn fill_files(batches: BoxStream<'_, Result<Vec<CopyRecord>>>) -> BoxStream<'_, Result<Builder>> {
    let files = stream::try_unfold(batches.fuse(), |mut batches| async move {
        let mut records = Builder::default();
        while !records.is_full()
            && let Some(batch) = batches.try_next().await?
        {
            records.extend(&batch)?;
        }
        anyhow::Ok((!records.is_empty()).then_some((records, batches)))
    });
    files.boxed()
}

/// Passes full files on at once, and merges the partly filled ones.
fn merge_remainders(parts: BoxStream<'_, Result<Builder>>) -> BoxStream<'_, Result<Builder>> {
    let files =
        stream::try_unfold((parts.fuse(), Builder::default()), |(mut parts, mut merged)| async move {
            while !merged.is_full()
                && let Some(part) = parts.try_next().await?
            {
                if part.is_full() {
                    return Ok(Some((part, (parts, merged))));
                }
                merged.append(part);
            }
            anyhow::Ok((!merged.is_empty()).then_some((merged, (parts, Builder::default()))))
        });
    files.boxed()
}

impl Worker<'_> {
    pub(super) async fn add_cut(&self, chain: &Chain) -> Result<CutSummary> {
        let (cut, summary) = Box::pin(self.store_cut(chain, self.follows_restore)).await?;
        // A restore may have ended meanwhile.
        self.check_gap(chain).await?;
        self.release_changes(&cut).await?;
        Ok(summary)
    }

    /// Stores the chain's next cut, without telling the cluster to release the changes up to it.
    pub(super) async fn store_cut(&self, chain: &Chain, for_restore: bool) -> Result<(Cut, CutSummary)> {
        let mut head = chain.head.clone()?;
        let mut cut =
            Cut { chain: chain.name.clone(), number: chain.cuts.end, has_times: true, ..Cut::default() };
        cut.restores.took_it = for_restore;
        let drained;
        if let Some(last) = chain.last() {
            let (previous, checksum) = chain.cut(self.storage, last).await?;
            previous.authenticate(&self.storage.keys)?;
            (cut.after, cut.previous) = (previous.positions, Some(checksum));
            drained = Drained::none_after(cut.after.clone());
        } else {
            // All pages are read before the cut is taken, so none holds a later write.
            (cut.pages, drained) = Box::pin(self.copy_pages_draining(chain, &mut head)).await?;
            cut.after.clone_from(&head.start);
            let gap = head.gap.take().unwrap_or_default();
            head.mac = head.expected_mac(&self.storage.keys, &chain.name);
            (cut.restores.installed, cut.restores.closed_ms) = (gap.collections, gap.closed_ms);
            cut.has_times = head.bridge_has_times;
        }
        let collections = Box::pin(self.reach_exact_cut(&mut cut, &head, drained)).await?;
        Box::pin(self.add_history(&mut cut, chain, &head)).await?;
        let is_bridged = head.bridge.is_some();
        let summary = self.commit(chain, head, &cut).await?;
        if self.client.map().await?.has(Feature::RestoredPages) {
            let stored = StoredCut {
                location: self.storage.fingerprint(),
                cut: cut.number,
                collections,
                time_ms: cut.time_ms,
                is_one_off: self.options.one_off,
                lost: Box::pin(self.lost_before(chain, is_bridged)).await?,
            };
            self.client.record_cut(&chain.name, stored).await?;
        }
        (self.observer)(Event::Cut(summary.clone()));
        Ok((cut, summary))
    }

    /// An erasure after a cut may rewrite changes that are not copied yet. They are right for every later cut, so
    /// another round takes one, and copies only the changes in between. Returns the restored collections that it has copied.
    async fn reach_exact_cut(&self, cut: &mut Cut, head: &Head, drained: Drained) -> Result<Vec<u32>> {
        let stem = format!("{}/changes/{:06}", cut.chain, cut.number);
        let (mut after, mut files) = (drained.positions, drained.files);
        let mut restored = Vec::new();
        for _ in 0..ROUNDS_MAX {
            let mut restoring = self.restoring().await?;
            let taken = Box::pin(self.cut_with_restored(cut, &mut restored)).await?;
            cut.define(taken, head.subscriptions)?;
            restoring.extend(self.restoring().await?);
            restoring.extend(std::mem::take(&mut cut.restoring));
            restoring.retain(|name| cut.collections.iter().all(|included| included.name != *name));
            cut.restoring = restoring.into_iter().collect();
            let copied = self.copy_changes(cut, &after, head, &stem, &mut files, self.observer).await?;
            cut.has_times &= copied.has_times;
            if copied.is_exact {
                cut.changes = files;
                return Ok(restored);
            }
            after.clone_from(&cut.positions);
        }
        bail!("erasures have overtaken {ROUNDS_MAX} attempts in a row; pause them, and run the backup again")
    }

    /// Stores the changes from `after` up to `cut`, and adds their files to `files`. The changes of an id stay in
    /// order.
    ///
    /// A full file has the changes of only one range, so that restoring an id can skip the files of the others. The
    /// remainders of the ranges share files, so that a small increment is one file.
    pub(super) async fn copy_changes(
        &self,
        cut: &Cut,
        after: &Positions,
        head: &Head,
        stem: &str,
        files: &mut Vec<DataFile>,
        observer: Observer<'_>,
    ) -> Result<Copied> {
        let lacks_times = &AtomicBool::new(false);
        let (overtaken, ranges) = (&AtomicBool::new(false), head.ranges.clone());
        observer(Event::Phase(Phase::Changes, ranges.len()));
        let read = |(first, last)| {
            let changes = self.client.changes(&cut.chain, first..=last, after, &cut.positions);
            let changes = changes.with_backlogs(cut.subscriptions.is_some());
            let batches = stream::try_unfold(changes, move |mut changes| async move {
                let batch = changes.next_batch().await?;
                overtaken.fetch_or(changes.is_overtaken(), Relaxed);
                lacks_times.fetch_or(batch.iter().flatten().any(|record| record.origin.is_none()), Relaxed);
                observer(batch.as_ref().map_or(Event::Step, |batch| Event::Records(batch.len())));
                anyhow::Ok(batch.map(|batch| (batch, changes)))
            });
            fill_files(batches.boxed())
        };
        let parts = stream::iter(ranges).flat_map_unordered(PARALLEL_RANGES, read).boxed();
        self.store_files(merge_remainders(parts), stem, files).await?;
        Ok(Copied { is_exact: !overtaken.load(Relaxed), has_times: !lacks_times.load(Relaxed) })
    }

    pub(super) async fn store_files(
        &self,
        records: BoxStream<'_, Result<Builder>>,
        stem: &str,
        files: &mut Vec<DataFile>,
    ) -> Result<()> {
        let filled = records.map_ok(|records| Filled { records, next: None }).boxed();
        let mut stored = self.pipeline.store(stem, files.len(), filled);
        while let Some(stored) = stored.try_next().await? {
            files.extend(stored.file);
        }
        Ok(())
    }

    async fn commit(&self, chain: &Chain, head: Head, cut: &Cut) -> Result<CutSummary> {
        // The storage may have been emptied or replaced since the files were written.
        for file in cut.files() {
            file.check_size(self.storage.size(&file.name).await?)?;
        }
        self.lease.renew().await?;
        let file = chain.cut_file(cut.number);
        ensure!(
            self.storage.size(&file).await?.is_none(),
            "another worker wrote {file}; run the backup again"
        );
        let summary = self.storage.write_cut(cut, &head).await?;
        self.storage
            .write_json(&head_file(&chain.name), &Head { last_cut: Some(cut.number), ..head })
            .await?;
        if cut.previous.is_none() {
            // Leftovers are harmless, and the credentials may forbid deleting.
            drop(self.storage.delete_folder(&format!("{}/progress", chain.name)).await);
        }
        Ok(summary)
    }

    /// Records the backup in the catalog, and lets the cluster drop the changes that are stored now.
    async fn release_changes(&self, cut: &Cut) -> Result<(), BackupError> {
        let stored = Some((cut.number, cut.time_ms, cut.epoch().unwrap_or(0)));
        match self.client.renew_chain(&cut.chain, &cut.positions, self.options.record_for, stored).await {
            // The cut is complete all the same. The next run starts a new chain.
            Err(BackupError::ChainLost) => Ok(()),
            Ok(()) if self.options.one_off => self.client.end_chain(&cut.chain).await,
            result => result,
        }
    }
}
