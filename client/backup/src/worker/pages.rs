//! Copies the documents for a full backup, range by range.
//!
//! Each range has a progress file that lists its data files and says where to continue. Every version of it is
//! valid on its own, so two workers on one range only waste effort.

use std::str::FromStr;
use std::time::Duration;

use anyhow::Result;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::Worker;
use super::pipeline::{Filled, Resume};
use crate::chains::chain::head_file;
use crate::format::data::Builder;
use crate::format::{Damage, DataFile, Head};
use crate::keys::Keys;
use crate::{Chain, Event, Phase};

/// Ranges that are read at once. More would compete with the cluster's requests.
const PARALLEL_RANGES: usize = 2;
/// How long other parts wait for the first to start a full backup that is due.
const START_WAIT: Duration = Duration::from_secs(60);
const POLL_EVERY: Duration = Duration::from_millis(500);

/// Worker `K` of `N`, parsed from `K/N`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Part {
    index: usize,
    count: usize,
}

impl Part {
    pub const ALL: Self = Self { index: 0, count: 1 };

    pub fn is_first(self) -> bool {
        self.index == 0
    }

    /// The first part goes on to the others' ranges, from the end, so that it never depends on them.
    fn ranges(self, head: &Head) -> Vec<(u64, u64)> {
        let (own, others): (Vec<_>, Vec<_>) =
            head.ranges.iter().enumerate().partition(|(index, _)| index % self.count == self.index);
        let others = others.into_iter().rev().filter(|_| self.is_first());
        own.into_iter().chain(others).map(|(_, range)| *range).collect()
    }
}

impl FromStr for Part {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text
            .split_once('/')
            .map(|(number, count)| (number.trim().parse::<usize>(), count.trim().parse()))
        {
            Some((Ok(number), Ok(count))) if (1..=count).contains(&number) => {
                Ok(Self { index: number - 1, count })
            }
            _ => Err("expected K/N with K from 1 to N, such as 2/4"),
        }
    }
}

/// `CHAIN/progress/FIRST-LAST.json`.
#[derive(Serialize, Deserialize)]
struct Progress {
    files: Vec<DataFile>,
    /// The hash and the cursor to continue at; none when the range is done.
    next: Option<Resume>,
    /// In an encrypted chain, shows that a worker wrote this file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mac: Option<String>,
}

impl Progress {
    fn expected_mac(&self, keys: &Keys, file: &str, head: &Head) -> Option<String> {
        keys.mac(serde_json::json!([file, head.start, self.files, self.next]).to_string().as_bytes())
    }

    fn is_authentic(&self, keys: &Keys, file: &str, head: &Head) -> bool {
        self.mac == self.expected_mac(keys, file, head)
    }
}

impl Worker<'_> {
    /// The work of a part other than the first.
    pub(super) async fn assist(&self) -> Result<()> {
        let deadline = Instant::now() + START_WAIT;
        loop {
            match self.open_chain().await? {
                Some(chain) if chain.cuts.is_empty() => {
                    let files = self.copy_pages(&chain, &chain.head.clone()?).await?;
                    self.notice(format!("copied this part of chain {} (files: {})", chain.name, files.len()));
                    return Ok(());
                }
                None if Instant::now() < deadline => sleep(POLL_EVERY).await,
                _ if self.succeeded => return Ok(()),
                _ => {
                    self.notice("nothing to copy: part 1 has no full backup in progress".to_owned());
                    return Ok(());
                }
            }
        }
    }

    pub(super) async fn copy_pages(&self, chain: &Chain, head: &Head) -> Result<Vec<DataFile>> {
        let ranges = self.options.part.ranges(head);
        (self.observer)(Event::Phase(Phase::Documents, ranges.len()));
        let copies = stream::iter(ranges).map(|(first, last)| self.copy_range(chain, head, first, last));
        copies.buffer_unordered(PARALLEL_RANGES).boxed().try_concat().await
    }

    /// The first part may have finished or deleted the chain.
    async fn needs_pages(&self, chain: &Chain) -> Result<bool> {
        let head = Damage::split(self.storage.read_json::<Head>(&head_file(&chain.name)).await)?;
        Ok(head.is_ok_and(|head| head.last_cut.is_none() && !head.deleted))
    }

    async fn copy_range(&self, chain: &Chain, head: &Head, first: u64, last: u64) -> Result<Vec<DataFile>> {
        let stem = format!("{}/pages/{first:016x}-{last:016x}", chain.name);
        let progress_file = format!("{}/progress/{first:016x}-{last:016x}.json", chain.name);
        let keys = &self.storage.keys;
        let saved = Damage::split(self.storage.read_json::<Progress>(&progress_file).await)?.ok();
        let saved = saved.filter(|saved| saved.is_authentic(keys, &progress_file, head));
        let mut progress =
            saved.unwrap_or(Progress { files: Vec::new(), next: Some((first, Vec::new())), mac: None });
        let read = move |next: Option<Resume>| async move {
            let Some(from) = next else { return anyhow::Ok(None) };
            if !self.options.part.is_first() && !self.needs_pages(chain).await? {
                return Ok(None);
            }
            // Wait until a round of draining has ended, because the changes have priority over the pages.
            drop(self.draining.lock().await);
            let filled = self.read_file(head, from, last).await?;
            let next = filled.next.clone();
            Ok(Some((filled, next)))
        };
        let files = stream::try_unfold(progress.next.take(), read).boxed();
        let mut files = self.pipeline.store(&stem, progress.files.len(), files);
        let mut saved_at = Instant::now();
        while let Some(stored) = files.try_next().await? {
            progress.files.extend(stored.file);
            progress.next = stored.next;
            // A cursor holds an id, and a worker could not read an encrypted one. So the range would start again.
            let is_due = head.keys.is_empty() && saved_at.elapsed() >= self.storage.rewrite_interval();
            if is_due || progress.next.is_none() {
                progress.mac = progress.expected_mac(keys, &progress_file, head);
                self.storage.write_json(&progress_file, &progress).await?;
                saved_at = Instant::now();
            }
        }
        (self.observer)(Event::Step);
        Ok(progress.files)
    }

    async fn read_file(&self, head: &Head, (hash, cursor): Resume, last: u64) -> Result<Filled> {
        let mut pages = self.client.pages(hash..=last, cursor).with_backlogs(head.subscriptions);
        let mut records = Builder::default();
        while !records.is_full()
            && let Some(batch) = pages.next_batch().await?
        {
            records.extend(&batch)?;
            (self.observer)(Event::Records(batch.len()));
        }
        Ok(Filled { records, next: pages.cursor() })
    }
}

#[cfg(test)]
mod tests {
    use super::{DataFile, Head, Keys, Progress};

    #[test]
    fn encrypted_progress_counts_only_as_it_was_written() {
        let (dir, head) = (tempfile::tempdir().unwrap(), Head::default());
        let [keys, other] = ["a", "b"].map(|name| {
            Keys::read(&[crate::generate_key(&dir.path().join(name)).unwrap().public_key_file]).unwrap()
        });
        let file = DataFile { name: "page".into(), bytes: 1, records: 1, sha256: String::new() };
        let mut progress = Progress { files: vec![file], next: None, mac: None };
        assert!(progress.is_authentic(&Keys::default(), "range", &head));
        assert!(!progress.is_authentic(&keys, "range", &head));
        progress.mac = progress.expected_mac(&keys, "range", &head);
        assert!(progress.is_authentic(&keys, "range", &head));
        assert!(!progress.is_authentic(&keys, "another range", &head));
        assert!(!progress.is_authentic(&other, "range", &head));
        progress.files.clear();
        assert!(!progress.is_authentic(&keys, "range", &head));
    }
}
