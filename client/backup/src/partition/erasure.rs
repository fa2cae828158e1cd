//! Looks for an erasure of the id after the restored moment, in the later backups and in the changes that the cluster holds.

use anyhow::{Context as _, Result, ensure};
use borough_proto::exchange::backup::BackupClient;
use borough_proto::http_api::format_time;
use borough_proto::key::hash_id;
use borough_proto::wire::CopyRecord;

use super::Options;
use super::read::narrowed;
use crate::plan::Plan;
use crate::verify::visit_files;
use crate::{Chain, Event, Observer, Storage};

/// A running backup job can move the held changes into a cut while they are being looked for.
const ATTEMPTS: usize = 3;

pub async fn check(
    client: &BackupClient,
    storage: &Storage,
    plan: &Plan,
    options: &Options<'_>,
    observer: Observer<'_>,
) -> Result<()> {
    let mut search = Search {
        storage,
        id: options.id,
        after_ms: plan.cut.time_ms,
        next_cut: plan.cut.number + 1,
        erased_ms: None,
        is_complete: true,
    };
    search.erased_ms = plan
        .between
        .as_ref()
        .and_then(|between| between.moment.later_erasures.get(&hash_id(options.id)).copied());
    let mut has_reached_now = false;
    for _ in 0..ATTEMPTS {
        has_reached_now = has_reached_now || Box::pin(search.run(client)).await.is_ok();
    }
    if let Some(erased_ms) = search.erased_ms {
        let erased = format!("this id was erased at {}", format_time(erased_ms));
        ensure!(
            options.even_if_erased,
            "{erased}; nothing was changed\nhint: to bring its data back all the same, add --even-if-erased"
        );
        observer(Event::Warning(format!("{erased}, along with its writes that were not backed up by then")));
    } else if !has_reached_now || !search.is_complete {
        let text =
            "some changes since that time cannot be read, so check yourself that this id was not erased";
        observer(Event::Warning(text.to_owned()));
    }
    Ok(())
}

struct Search<'a> {
    storage: &'a Storage,
    id: &'a str,
    after_ms: u64,
    next_cut: u64,
    erased_ms: Option<u64>,
    is_complete: bool,
}

impl Search<'_> {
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
        let files = narrowed(&later.changes, self.id);
        let damage = visit_files(self.storage, &files, true, &drop, |record| self.visit(record)).await?;
        self.is_complete &= damage.is_empty() && later.damage.is_empty();
        Ok(())
    }
}
