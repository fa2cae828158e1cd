//! Reads the change records after a point: first those of the later backups, and then those that the cluster holds.

use std::ops::RangeInclusive;

use anyhow::Result;
use borough_net::exchange::backup::{BackupClient, BackupError, Records};
use borough_proto::ClusterMap;
use borough_proto::cluster::key::hash_id;
use borough_proto::data::positions::Positions;
use borough_proto::rest::http_api::format_time;
use borough_proto::wire::CopyRecord;
use futures::TryStreamExt as _;

use crate::chains::plan::Plan;
use crate::format::DataFile;
use crate::verify::visit_files;
use crate::{Chain, Storage};

/// A running backup job can move the held changes into a cut while they are being read.
const ATTEMPTS: usize = 3;

type Visit<'a> = &'a mut (dyn FnMut(&CopyRecord) + Send);

#[derive(Debug, Clone)]
pub(super) struct Search {
    only: Option<String>,
    /// The cluster that was backed up.
    cluster: Option<String>,
    point_ms: u64,
    /// The cut whose changes begin before the point, if that lies between two cuts.
    straddling_cut: Option<u64>,
    next_cut: u64,
    /// The time up to which the cuts have been read.
    reached_ms: u64,
    /// The spans that could not be read, in order. The last may end in the present.
    gaps: Vec<(u64, Option<u64>)>,
}

impl Search {
    pub fn after(plan: &Plan, only: Option<&str>) -> Self {
        let straddling_cut = plan.between.is_some().then_some(plan.cut.number);
        Self {
            only: only.map(str::to_owned),
            cluster: plan.cluster.clone(),
            point_ms: plan.cut.time_ms,
            straddling_cut,
            next_cut: straddling_cut.unwrap_or(plan.cut.number + 1),
            reached_ms: plan.cut.time_ms,
            gaps: Vec::new(),
        }
    }

    /// Whether the backups are those of the cluster with this map.
    pub fn is_of(&self, map: &ClusterMap) -> bool {
        self.cluster.as_deref() == Some(map.cluster_id())
    }

    /// Visits the records up to the present, some of them more than once. Returns a warning for each gap.
    pub async fn run(
        &mut self,
        client: &BackupClient,
        storage: &Storage,
        visit: Visit<'_>,
    ) -> Result<Vec<String>> {
        let only = self.only.clone();
        let visit: Visit<'_> = &mut |record| {
            if only.as_ref().is_none_or(|id| *id == record.id) {
                visit(record);
            }
        };
        let mut has_reached_now = false;
        for attempt in 0..ATTEMPTS {
            let (chains, first) = (Chain::list(storage).await?, self.next_cut);
            for chain in &chains {
                Box::pin(self.read_chain(storage, chain, visit)).await?;
            }
            if attempt > 0 && self.next_cut == first {
                break;
            }
            has_reached_now = Box::pin(self.read_held(client, storage, &chains, visit)).await?;
            if has_reached_now {
                break;
            }
        }
        let mut whole = self.clone();
        if !has_reached_now {
            // The cluster may have records for another location's backups, or for a change feed.
            let later: Visit<'_> = &mut |record| {
                if record.origin.as_ref().is_some_and(|origin| origin.stamp_ms > self.point_ms) {
                    visit(record);
                }
            };
            Box::pin(read_from_cluster(client.erasures(self.hashes()), later)).await?;
            whole.add_gap(None);
        }
        let warning = |&(from_ms, to_ms): &(u64, Option<u64>)| {
            format!(
                "the changes from {} to {} cannot all be searched for erasures; if you erased an id then, erase it again",
                format_time(from_ms),
                to_ms.map_or_else(|| "now".to_owned(), format_time)
            )
        };
        Ok(whole.gaps.iter().map(warning).collect())
    }

    fn hashes(&self) -> RangeInclusive<u64> {
        self.only.as_deref().map(hash_id).map_or(0..=u64::MAX, |hash| hash..=hash)
    }

    /// Notes that records are missing between `reached_ms` and `to_ms`.
    fn add_gap(&mut self, to_ms: Option<u64>) {
        match self.gaps.last_mut() {
            Some((_, end_ms)) if *end_ms == Some(self.reached_ms) => *end_ms = to_ms,
            _ => self.gaps.push((self.reached_ms, to_ms)),
        }
    }

    /// Reads the chain's cuts from `next_cut` on.
    async fn read_chain(&mut self, storage: &Storage, chain: &Chain, visit: Visit<'_>) -> Result<()> {
        let first = self.next_cut.max(chain.cuts.start);
        if !chain.cuts.contains(&first) {
            return Ok(());
        }
        let (mut files, mut is_complete) = (Vec::new(), first == self.next_cut);
        if first == chain.cuts.start {
            let bridge = chain.head.as_ref().ok().and_then(|head| head.bridge.as_ref());
            files.extend(bridge.iter().flat_map(|bridge| bridge.history().cloned()));
            is_complete &= bridge.is_some();
        }
        let has_key = chain.keys().is_empty() || storage.has_private_key(chain.keys());
        let mut cuts = chain.read(storage, first..chain.cuts.end);
        while let Some(read) = cuts.try_next().await? {
            let Ok((cut, _)) = read else {
                is_complete = false;
                continue;
            };
            files.extend(cut.changes);
            is_complete &= has_key && Box::pin(self.read_files(storage, cut.number, &files, visit)).await?;
            if !is_complete {
                self.add_gap(Some(cut.time_ms));
            }
            (self.next_cut, self.reached_ms) = (cut.number + 1, cut.time_ms);
            (files, is_complete) = (Vec::new(), true);
        }
        Ok(())
    }

    /// Returns whether the files are intact, and from a release that records erasures.
    async fn read_files(
        &self,
        storage: &Storage,
        cut: u64,
        files: &[DataFile],
        visit: Visit<'_>,
    ) -> Result<bool> {
        let files = match &self.only {
            Some(id) => Plan::narrowed(files, id),
            None => Plan { changes: files.to_vec(), ..Plan::default() },
        };
        let mut has_origins = true;
        let read = |record: &CopyRecord| match &record.origin {
            Some(origin) if self.straddling_cut == Some(cut) && origin.stamp_ms <= self.point_ms => {}
            Some(_) => visit(record),
            None => has_origins = false,
        };
        let damage = visit_files(storage, &files, true, &drop, read).await?;
        Ok(damage.is_empty() && has_origins)
    }

    /// Reads the changes since the last cut. Returns whether the cluster had them all.
    async fn read_held(
        &self,
        client: &BackupClient,
        storage: &Storage,
        chains: &[Chain],
        visit: Visit<'_>,
    ) -> Result<bool> {
        let (map, number) = (client.map().await?, self.next_cut.saturating_sub(1));
        let Some(chain) = chains.iter().find(|chain| chain.cuts.contains(&number)) else { return Ok(false) };
        if !self.is_of(&map) {
            return Ok(false);
        }
        let Some(Ok((last, _))) = chain.read(storage, number..=number).try_next().await? else {
            return Ok(false);
        };
        let now = match &self.only {
            Some(id) => client.position_of(hash_id(id)).await?,
            None => client.positions().await?,
        };
        let held = |name: &str, after: &Positions| client.changes(name, self.hashes(), after, &now);
        if Box::pin(read_from_cluster(held(&chain.name, &last.positions), visit)).await? {
            return Ok(true);
        }
        // A full backup that is still running has taken over the changes.
        let Some(running) = chains.last().filter(|chain| chain.cuts.is_empty()) else { return Ok(false) };
        let Ok(head) = &running.head else { return Ok(false) };
        let Some(bridge) = head.bridge.as_ref().filter(|bridge| bridge.cut == number) else {
            return Ok(false);
        };
        let files = Vec::from_iter(bridge.history().cloned());
        let has_key = running.keys().is_empty() || storage.has_private_key(running.keys());
        let has_bridge = has_key && Box::pin(self.read_files(storage, self.next_cut, &files, visit)).await?;
        Ok(Box::pin(read_from_cluster(held(&running.name, &head.start), visit)).await? && has_bridge)
    }
}

/// Returns false if the cluster has lost some of the `records`.
async fn read_from_cluster(mut records: Records, visit: Visit<'_>) -> Result<bool> {
    loop {
        match records.next_batch().await {
            Ok(Some(batch)) => batch.iter().for_each(&mut *visit),
            Ok(None) => return Ok(true),
            Err(BackupError::ChainLost) => return Ok(false),
            Err(error) => return Err(error.into()),
        }
    }
}
