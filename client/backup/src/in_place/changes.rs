//! Reads the changes between two moments, across cuts and chains.

use std::collections::HashSet;

use anyhow::{Context as _, Result};
use borough_net::exchange::backup::BackupClient;
use borough_proto::cluster::key::hash_id;
use borough_proto::wire::CopyRecord;
use futures::{StreamExt as _, TryStreamExt as _};

use crate::chains::plan::{Plan, refuse_damage};
use crate::format::{Cut, DataFile};
use crate::{Chain, Event, Observer, Phase, Storage};

/// A decoded file takes about 20 MiB.
const PARALLEL_FILES: usize = 2;

/// The changes after one plan's moment, up to that of another or up to the present.
pub struct Changes<'a> {
    client: &'a BackupClient,
    storage: &'a Storage,
    start: &'a Plan,
    end: Option<&'a Plan>,
    files: Vec<DataFile>,
    /// Without an end, the changes after this cut, the newest, come from the cluster.
    newest: Option<Cut>,
    /// False if some changes were lost, as when a chain began without a bridge.
    pub is_complete: bool,
    /// The collections that restores have installed meanwhile. Their documents left no changes.
    pub restored: HashSet<u32>,
}

impl<'a> Changes<'a> {
    pub async fn new(
        client: &'a BackupClient,
        storage: &'a Storage,
        start: &'a Plan,
        end: Option<&'a Plan>,
    ) -> Result<Self> {
        let is_split =
            |file: &&DataFile| start.between.as_ref().is_some_and(|one| one.files.contains(&file.name));
        let mut files = Vec::from_iter(start.changes.iter().filter(is_split).cloned());
        let map = client.map().await?;
        let mut restored = HashSet::from_iter(start.cut.restores.installed.iter().copied());
        restored.extend(map.wire().chain_gaps.values().flat_map(|gap| &gap.collections));
        let chains = Chain::list(storage).await?;
        let stored = chains.iter().filter_map(Chain::last).max().unwrap_or(0);
        let (mut next, last) = (start.cut.number + 1, end.map_or(stored, |end| end.cut.number));
        let mut is_complete = true;
        for chain in &chains {
            let numbers = next.max(chain.cuts.start)..(last + 1).min(chain.cuts.end);
            if numbers.is_empty() {
                continue;
            }
            let mut plan = Plan::of_cuts(storage, chain, numbers.start..=numbers.end - 1, true).await?;
            refuse_damage(numbers.end - 1, &plan.damage)?;
            plan.check_bridge(chain)?;
            if numbers.start == chain.cuts.start {
                match chain.head.clone()?.bridge.filter(|bridge| bridge.cut + 1 == next) {
                    Some(bridge) => files.extend(bridge.history().cloned()),
                    None => is_complete = false,
                }
            }
            files.append(&mut plan.changes);
            let mut cuts = chain.read(storage, numbers.clone());
            while let Some(read) = cuts.try_next().await? {
                restored.extend(read?.0.restores.installed);
            }
            next = numbers.end;
        }
        is_complete &= next > last;
        let mut newest = None::<Cut>;
        if let Some(chain) = chains.iter().find(|chain| end.is_none() && chain.last() == Some(last)) {
            newest = Some(chain.cut(storage, last).await?.0);
        }
        // Without a running chain, the cluster records neither changes nor restores.
        is_complete &= end.is_some()
            || newest.as_ref().is_some_and(|cut| map.wire().backup_chains.contains_key(&cut.chain));
        Ok(Self { client, storage, start, end, files, newest, is_complete, restored })
    }

    /// Skips the other files from now on.
    pub fn retain_files(&mut self, is_needed: impl FnMut(&DataFile) -> bool) {
        self.files.retain(is_needed);
    }

    /// Visits the records in no particular order. With an `id`, it skips most of those of other ids.
    pub async fn visit(
        &self,
        id: Option<&str>,
        observer: Observer<'_>,
        mut visit: impl FnMut(CopyRecord) -> Result<()>,
    ) -> Result<()> {
        Box::pin(self.visit_stored(id, observer, &mut visit)).await?;
        Box::pin(self.visit_held(id, visit)).await
    }

    /// Visits the records that are in the backups.
    pub async fn visit_stored(
        &self,
        id: Option<&str>,
        observer: Observer<'_>,
        mut visit: impl FnMut(CopyRecord) -> Result<()>,
    ) -> Result<()> {
        let hash = id.map(hash_id);
        let files = self.files.iter().filter(|file| hash.is_none_or(|hash| file.may_hold(hash))).collect();
        let (unfiltered, start) = (Plan::default(), self.start.between.as_ref());
        let visit_later = |file: &DataFile, record: CopyRecord| {
            let is_earlier =
                start.is_some_and(|one| one.files.contains(&file.name) && one.moment.includes(&record));
            if is_earlier { Ok(()) } else { visit(record) }
        };
        Box::pin(read_files(self.storage, self.end.unwrap_or(&unfiltered), files, observer, visit_later))
            .await
    }

    /// Visits the records that the cluster holds for the next backup.
    pub async fn visit_held(
        &self,
        id: Option<&str>,
        mut visit: impl FnMut(CopyRecord) -> Result<()>,
    ) -> Result<()> {
        let Some(last) = &self.newest else { return Ok(()) };
        let (hashes, now) = match id.map(hash_id) {
            Some(hash) => (hash..=hash, Box::pin(self.client.position_of(hash)).await?),
            None => (0..=u64::MAX, Box::pin(self.client.positions()).await?),
        };
        let mut held = self.client.changes(&last.chain, hashes, &last.positions, &now).with_backlogs(true);
        while let Some(batch) = Box::pin(held.next_batch()).await? {
            batch.into_iter().try_for_each(&mut visit)?;
        }
        Ok(())
    }
}

/// Visits the records of some `files`, without those that come after the moment of `plan`.
pub async fn read_files(
    storage: &Storage,
    plan: &Plan,
    files: Vec<&DataFile>,
    observer: Observer<'_>,
    mut visit: impl FnMut(&DataFile, CopyRecord) -> Result<()>,
) -> Result<()> {
    observer(Event::Phase(Phase::Verify, files.len()));
    let reads = futures::stream::iter(&files).map(|file| plan.read(storage, file));
    let mut reads = reads.buffered(PARALLEL_FILES).boxed();
    for file in &files {
        let records = reads.try_next().await.context("cannot read the backup; nothing was changed")?;
        records.into_iter().flatten().try_for_each(|record| visit(file, record))?;
        observer(Event::Step);
    }
    Ok(())
}
