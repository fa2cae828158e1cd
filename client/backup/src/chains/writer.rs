//! Writes a full backup from records that do not come from a running cluster.

use std::mem::take;

use anyhow::{Context as _, Result, ensure};
use borough_proto::wire;

use crate::chains::chain::head_file;
use crate::chains::retention;
use crate::format::data::Builder;
use crate::format::{Cut, DataFile, Head};
use crate::{Chain, CutSummary, Storage};

/// A chain of one cut.
pub struct Writer<'a> {
    storage: &'a Storage,
    chain: Chain,
    head: Head,
    records: Builder,
    files: Vec<DataFile>,
}

impl<'a> Writer<'a> {
    /// Fails if the location has a finished backup, which a restore would then pass over.
    pub async fn begin(storage: &'a Storage, cluster: &str) -> Result<Self> {
        let chains = Chain::all(storage).await?;
        ensure!(
            chains.iter().all(|chain| chain.cuts.is_empty()),
            "{storage} already holds a backup; choose an empty directory or prefix"
        );
        let first = chains.last().map_or(1, |chain| chain.cuts.start + 1);
        let head = Head { ranges: vec![(0, u64::MAX)], ..Head::new(cluster, storage.keys.fingerprints()) };
        let chain = Chain { name: Chain::new_name(first), cuts: first..first, head: Ok(head.clone()) };
        storage.write_json(&head_file(&chain.name), &head).await?;
        Ok(Self { storage, chain, head, records: Builder::default(), files: Vec::new() })
    }

    /// Adds a page of records, which must be no larger than a message from a node.
    pub async fn add(&mut self, records: &[wire::CopyRecord]) -> Result<()> {
        self.records.extend(records)?;
        if self.records.is_full() { self.write_file().await } else { Ok(()) }
    }

    async fn write_file(&mut self) -> Result<()> {
        let stem = format!("{}/pages/all", self.chain.name);
        self.storage.write_records(&stem, take(&mut self.records), &mut self.files).await
    }

    /// Makes the backup restorable, and stores `report` beside it as `recovery.json`, or `recovery.json.age`.
    pub async fn finish(&mut self, taken: wire::Cut, report: Vec<u8>) -> Result<CutSummary> {
        self.write_file().await?;
        self.storage.write_private("recovery.json", report).await?;
        let map = taken.definitions.as_ref().context("the backup has no definitions")?;
        let (number, subscriptions) = (self.chain.cuts.start, !map.subscriptions.is_empty());
        let mut cut = Cut { chain: self.chain.name.clone(), number, ..Cut::default() };
        cut.define(taken, subscriptions)?;
        (cut.after, cut.pages) = (cut.positions.clone(), take(&mut self.files));
        let summary = self.storage.write_cut(&cut, &self.head).await?;
        let head =
            Head { start: cut.after.clone(), last_cut: Some(number), subscriptions, ..self.head.clone() };
        self.storage.write_json(&head_file(&cut.chain), &head).await?;
        Ok(summary)
    }

    /// Deletes what was written.
    pub async fn abandon(self) -> Result<()> {
        retention::delete(self.storage, &self.chain.name).await
    }
}
