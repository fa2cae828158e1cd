//! Keeps a restore in place from bringing back erased data. Such documents stay as they are now.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use borough_net::exchange::backup::BackupClient;

use super::history::History;
use super::{Difference, Options, Preview};
use crate::chains::plan::Plan;
use crate::erasures::{Erasures, left_out};
use crate::{Event, Observer, Storage};

impl Preview {
    /// Whether undoing `history` would bring back erased data.
    pub(super) fn is_erased(&self, history: &History) -> bool {
        self.is_erased_by(&self.erasures, history)
    }

    fn is_erased_by(&self, erasures: &Erasures, history: &History) -> bool {
        let target = self.targets.get(history.target as usize);
        history.before.is_some()
            && target.is_some_and(|target| erasures.covers(&target.name, &history.id))
            && history.is_change()
    }

    /// Whether an erased document is there as a restore would have written it. After an erasure a run can write only
    /// whole documents, because its other writes need the live version.
    pub(super) fn has_returned(&self, Difference { history, live, .. }: &Difference) -> bool {
        self.is_erased(history)
            && history
                .before
                .as_ref()
                .zip(live.as_ref())
                .is_some_and(|(before, live)| before.version != live.version && before.body == live.body)
    }

    /// For a resumed restore of a partition, whose histories lack what the earlier run has written. Adds the id to
    /// `returned` if it has documents in a collection that it was erased from.
    pub(super) async fn check_erased_partition(&mut self, client: &BackupClient, id: &str) -> Result<()> {
        for info in self.targets.iter().flat_map(|target| &target.live) {
            if self.erasures.covers(&info.name, id)
                && !Box::pin(client.scan_partition(info.id, id, None)).await?.items.is_empty()
            {
                self.returned.insert(id.to_owned());
            }
        }
        Ok(())
    }

    /// Counts the erased documents again. Returns the ids of those that the `earlier` erasures did not cover.
    fn count_erased(&mut self, earlier: &Erasures) -> Result<BTreeSet<String>> {
        let (mut count, mut ids) = (0, BTreeSet::new());
        if !self.erasures.is_empty() {
            for history in self.histories.entries() {
                let history = history?;
                if self.is_erased(&history) {
                    count += 1;
                    ids.extend((!self.is_erased_by(earlier, &history)).then_some(history.id));
                }
            }
        }
        self.erased = count;
        Ok(ids)
    }

    /// Finds the erasures after the `start` of the interval.
    pub(super) async fn find_erasures(
        &mut self,
        client: &BackupClient,
        storage: &Storage,
        (start, options): (&Plan, &Options<'_>),
        observer: Observer<'_>,
    ) -> Result<()> {
        if options.even_if_erased {
            return Ok(());
        }
        self.erasures = Box::pin(Erasures::search(client, storage, start, options.id, observer)).await?;
        self.count_erased(&Erasures::default())?;
        let is_covered = |id: &str| self.targets.iter().any(|target| self.erasures.covers(&target.name, id));
        if self.erased > 0 {
            observer(Event::Notice(left_out(self.erased)));
        } else if options.id.is_some_and(is_covered) {
            let text =
                "this id was erased after that time, along with its writes that were not backed up by then";
            observer(Event::Notice(text.to_owned()));
        }
        Ok(())
    }

    async fn catch_up(
        &mut self,
        client: &BackupClient,
        storage: &Storage,
        observer: Observer<'_>,
    ) -> Result<BTreeSet<String>> {
        let earlier = self.erasures.clone();
        Box::pin(self.erasures.catch_up(client, storage, observer)).await?;
        self.count_erased(&earlier)
    }

    /// Also leaves out what has been erased since the preview, for example while the operator was reading it.
    pub async fn add_late_erasures(
        &mut self,
        client: &BackupClient,
        storage: &Storage,
        observer: Observer<'_>,
    ) -> Result<()> {
        if !self.catch_up(client, storage, observer).await?.is_empty() {
            observer(Event::Notice(left_out(self.erased)));
        }
        Ok(())
    }

    /// Fails if ids were erased while their documents were being written.
    pub async fn check_concurrent_erasures(
        &mut self,
        client: &BackupClient,
        storage: &Storage,
        observer: Observer<'_>,
    ) -> Result<()> {
        let ids = self.catch_up(client, storage, observer).await?;
        ensure!(
            ids.is_empty(),
            "these ids were erased during the restore, which may have written them again: {ids:?}\nhint: erase them again"
        );
        Ok(())
    }
}
