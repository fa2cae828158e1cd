//! Finds the moments before a new chain that its location cannot restore, so that the cluster can report them.

use std::collections::HashMap;

use anyhow::Result;
use borough_proto::wire::LostMoments;
use futures::TryStreamExt as _;

use super::Worker;
use crate::Chain;
use crate::format::DataFile;

impl Worker<'_> {
    /// What is lost before the first cut of `chain`, which must be stored, unless the cluster has been told.
    pub(super) async fn lost_before(&self, chain: &Chain, is_bridged: bool) -> Result<Option<LostMoments>> {
        let first = chain.cuts.start;
        // A worker may have stopped between storing the first cut and recording it.
        if !chain.cuts.is_empty() && self.client.last_cut_in(&self.storage.fingerprint()).await? >= first {
            return Ok(None);
        }
        let is_earlier = |old: &Chain| old.cuts.start < first && !old.cuts.is_empty() && !old.is_deleted();
        let since_ms = match Chain::all(self.storage).await?.into_iter().rfind(is_earlier) {
            Some(old) => match self.intact_until(&old).await? {
                (_, true) if is_bridged => return Ok(None),
                (time_ms, _) => time_ms,
            },
            None if is_bridged => return Ok(None),
            None => 0,
        };
        Ok(chain.time_ms(self.storage, first).await?.map(|until_ms| LostMoments { since_ms, until_ms }))
    }

    /// The time of the last cut that has all its files, or else of the chain's start, and whether no cut lacks any.
    async fn intact_until(&self, chain: &Chain) -> Result<(u64, bool)> {
        let mut sizes = HashMap::new();
        for folder in ["changes", "pages"] {
            let files = self.storage.list(&format!("{}/{folder}", chain.name)).await?;
            sizes.extend(files.into_iter().map(|file| (file.name, file.bytes)));
        }
        let is_there = |file: &DataFile| file.check_size(sizes.get(&file.name).copied()).is_ok();
        let mut time_ms = chain.head.as_ref().map_or(0, |head| head.started_ms);
        let mut cuts = chain.read(self.storage, chain.cuts.clone());
        while let Some(read) = cuts.try_next().await? {
            match read {
                Ok((cut, _)) if cut.files().all(is_there) => time_ms = cut.time_ms,
                _ => return Ok((time_ms, false)),
            }
        }
        Ok((time_ms, true))
    }
}
