//! Keeps a partition restore from bringing back data that was erased on purpose.
//!
//! It looks for an erasure of the id after the restored moment, first in the later backups and then in the changes that
//! the cluster holds. If some of those cannot be read, the preview warns instead of failing.

use anyhow::{Context as _, Result, bail, ensure};
use borough_proto::exchange::backup::BackupClient;
use borough_proto::http_api::format_time;
use borough_proto::key::hash_id;
use borough_proto::wire::CopyRecord;

use super::{Options, Preview};
use crate::plan::Plan;
use crate::verify::visit_files;
use crate::{Chain, Event, Observer, Storage};

/// A search is retried, because a running backup job can move the held changes into a cut while they are being read.
const ATTEMPTS: usize = 3;
const REFUSAL: &str = "nothing was changed\nhint: to bring its data back all the same, add --even-if-erased";

/// Fails if the id was erased after the plan's time, unless the options allow that. Returns the first cut that it has
/// not searched, where [`check_erasure_again`] continues.
pub async fn check(
    client: &BackupClient,
    storage: &Storage,
    plan: &Plan,
    id: &str,
    options: &Options<'_>,
    observer: Observer<'_>,
) -> Result<u64> {
    let mut search = Search::new(storage, id, plan.cut.time_ms, plan.cut.number + 1);
    search.erased_ms =
        plan.between.as_ref().and_then(|between| between.moment.later_erasures.get(&hash_id(id)).copied());
    let has_reached_now = search.reach_now(client).await;
    if let Some(erased) = search.erasure() {
        ensure!(options.even_if_erased, "{erased}; {REFUSAL}");
        observer(Event::Warning(format!("{erased}, along with its writes that were not backed up by then")));
    } else if !has_reached_now || !search.is_complete {
        let text =
            "some changes since that time cannot be read, so check yourself that this id was not erased";
        observer(Event::Warning(text.to_owned()));
    }
    Ok(search.next_cut)
}

/// Fails if the id has been erased since the preview, for example while the operator was reading it.
pub async fn check_erasure_again(client: &BackupClient, storage: &Storage, preview: &Preview) -> Result<()> {
    let Some((next_cut, id)) = preview.unsearched_cut.zip(preview.partition.as_deref()) else {
        return Ok(());
    };
    let mut search = Search::new(storage, id, preview.time_ms, next_cut);
    search.reach_now(client).await;
    search.erasure().map_or(Ok(()), |erased| bail!("{erased}; {REFUSAL}"))
}

struct Search<'a> {
    storage: &'a Storage,
    id: &'a str,
    after_ms: u64,
    next_cut: u64,
    erased_ms: Option<u64>,
    /// Whether no history was missing, damaged, or written by a release that records no erasures.
    is_complete: bool,
}

impl<'a> Search<'a> {
    fn new(storage: &'a Storage, id: &'a str, after_ms: u64, next_cut: u64) -> Self {
        Self { storage, id, after_ms, next_cut, erased_ms: None, is_complete: true }
    }

    fn erasure(&self) -> Option<String> {
        self.erased_ms.map(|erased_ms| format!("this id was erased at {}", format_time(erased_ms)))
    }

    /// Searches from `next_cut` up to the present. Returns whether it got as far as the changes that the cluster holds.
    async fn reach_now(&mut self, client: &BackupClient) -> bool {
        for _ in 0..ATTEMPTS {
            if Box::pin(self.run(client)).await.is_ok() {
                return true;
            }
        }
        false
    }

    fn visit(&mut self, record: &CopyRecord) {
        let origin = record.origin.as_ref().filter(|origin| origin.is_erasure && record.id == self.id);
        self.erased_ms = self
            .erased_ms
            .or(origin.map(|origin| origin.stamp_ms).filter(|&time_ms| time_ms >= self.after_ms));
        self.is_complete &= record.origin.is_some();
    }

    async fn run(&mut self, client: &BackupClient) -> Result<()> {
        let chains = Chain::list(self.storage).await?;
        for chain in &chains {
            let first = self.next_cut.max(chain.cuts.start);
            if chain.cuts.contains(&first) {
                self.read_cuts(chain, first).await?;
                self.next_cut = chain.cuts.end;
            }
        }
        let newest = chains.last().context("no chain")?;
        let (last, _) = newest.cut(self.storage, newest.last().context("no cut")?).await?;
        let hash = hash_id(self.id);
        let mut held =
            client.changes(&newest.name, hash..=hash, &last.positions, &client.position_of(hash).await?);
        while let Some(batch) = held.next_batch().await? {
            batch.iter().for_each(|record| self.visit(record));
        }
        Ok(())
    }

    async fn read_cuts(&mut self, chain: &Chain, first: u64) -> Result<()> {
        let mut later = Plan::of_cuts(self.storage, chain, first..=chain.cuts.end - 1, false).await?;
        if first == chain.cuts.start {
            match chain.head.as_ref().ok().and_then(|head| head.bridge.as_ref()) {
                Some(bridge) => later.changes.extend(bridge.history().cloned()),
                None => self.is_complete = false,
            }
        }
        let files = Plan::narrowed(&later.changes, self.id);
        let damage = visit_files(self.storage, &files, true, &drop, |record| self.visit(record)).await?;
        self.is_complete &= damage.is_empty() && later.damage.is_empty();
        Ok(())
    }
}
