//! Finds the chains in a location and reads their cuts.
//!
//! Cut numbers run on from chain to chain. A chain's name starts with its first one, so order needs no clock.

use std::collections::BTreeSet;
use std::ops::Range;

use anyhow::{Result, ensure};
use borough_proto::text::age::is_future;
use futures::StreamExt as _;
use futures::stream::BoxStream;

use crate::Storage;
use crate::format::{Cut, Damage, Head, decode_json, sha256};
use crate::keys::SUFFIX;

/// A chain this long is followed by a full backup. It bounds the memory for the list of its files.
pub(crate) const CUTS_MAX: u64 = 100_000;
const PARALLEL_READS: usize = 16;

/// A cut and the SHA-256 of its file.
type Checked = (Cut, String);

/// A full backup and its increments.
#[derive(Debug, Clone)]
pub struct Chain {
    pub name: String,
    /// The cuts that it should have. Empty until the full backup is finished.
    pub cuts: Range<u64>,
    pub(crate) head: Result<Head, Damage>,
}

impl Chain {
    /// Oldest first. Fails if there are none.
    pub async fn list(storage: &Storage) -> Result<Vec<Self>> {
        let mut chains = Self::all(storage).await?;
        chains.retain(|chain| !chain.is_deleted());
        ensure!(
            !chains.is_empty(),
            "no backups in {storage}; use the location given to `borough backup run --to`"
        );
        Ok(chains)
    }

    pub(crate) async fn all(storage: &Storage) -> Result<Vec<Self>> {
        Self::since(storage, "").await
    }

    /// The chain `oldest` and the later ones, or all if it does not exist.
    pub(crate) async fn since(storage: &Storage, oldest: &str) -> Result<Vec<Self>> {
        let names = names(storage).await?;
        let earlier = names.iter().position(|(_, name)| name == oldest).unwrap_or(0);
        Self::load_all(storage, names.into_iter().skip(earlier).collect()).await
    }

    /// Leaves out the chains that a job has deleted since their names were listed.
    pub(crate) async fn load_all(storage: &Storage, names: Vec<(u64, String)>) -> Result<Vec<Self>> {
        let mut chains = Vec::new();
        for (first, name) in names {
            let chain = Self::load(storage, first, name).await?;
            if chain.head.is_ok() || !chain.is_gone(storage).await? {
                chains.push(chain);
            }
        }
        Ok(chains)
    }

    pub(crate) async fn newest(storage: &Storage) -> Result<Option<Self>> {
        let Some((first, name)) = names(storage).await?.pop_last() else { return Ok(None) };
        Self::load(storage, first, name).await.map(Some)
    }

    async fn load(storage: &Storage, first: u64, name: String) -> Result<Self> {
        let head = Damage::split(storage.read_json::<Head>(&head_file(&name)).await)?;
        let possible = |number: &u64| (first..first + CUTS_MAX).contains(number);
        let last = match &head {
            Ok(head) => head.last_cut.filter(possible),
            Err(_) => (storage.list(&format!("{name}/cuts")).await?.iter())
                .filter_map(|file| file.name.rsplit('/').next()?.strip_suffix(".json")?.parse().ok())
                .filter(possible)
                .max(),
        };
        let mut chain = Self { name, cuts: first..last.map_or(first, |last| last + 1), head };
        // A worker may have stopped between writing a cut and the head.
        while storage.size(&chain.cut_file(chain.cuts.end)).await?.is_some() {
            chain.cuts.end += 1;
        }
        Ok(chain)
    }

    pub(crate) fn new_name(first: u64) -> String {
        format!(
            "{first:06}-{}-{:08x}",
            jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ"),
            rand::random::<u32>()
        )
    }

    /// The first cut of the chain that follows it.
    pub(crate) fn next_first(&self) -> u64 {
        self.cuts.end.max(self.cuts.start + 1)
    }

    pub(crate) fn last(&self) -> Option<u64> {
        self.cuts.clone().next_back()
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.head.as_ref().is_ok_and(|head| head.deleted)
    }

    /// Whether a job has begun to delete it since it was listed. Its missing files are then no damage.
    pub async fn is_gone(&self, storage: &Storage) -> Result<bool> {
        // A deletion removes the marked head last, so the head must be read first.
        let head = Damage::split(storage.read_json::<Head>(&head_file(&self.name)).await)?;
        if head.is_ok_and(|head| head.deleted) {
            return Ok(true);
        }
        let names = names(storage).await?;
        // A job deletes only a chain that has a successor. Any other was lost.
        Ok(names.iter().all(|(_, name)| *name != self.name)
            && names.iter().any(|(first, _)| *first >= self.next_first()))
    }

    /// What is wrong with the file that records the chain's last cut.
    pub fn damage(&self) -> Option<&Damage> {
        self.head.as_ref().err()
    }

    /// The fingerprints of the keys that it is encrypted to. Empty also if [`Self::damage`] hides them.
    pub fn keys(&self) -> &[String] {
        self.head.as_ref().map(|head| head.keys.as_slice()).unwrap_or_default()
    }

    pub(crate) async fn is_encrypted(&self, storage: &Storage) -> Result<bool> {
        if self.head.is_ok() {
            return Ok(!self.keys().is_empty());
        }
        self.has_encrypted_files(storage).await
    }

    /// Ignores the head, which a job without a key cannot authenticate.
    pub(crate) async fn has_encrypted_files(&self, storage: &Storage) -> Result<bool> {
        if let Some(last) = self.last()
            && let Ok((cut, _)) = Damage::split(self.cut(storage, last).await)?
        {
            return Ok(cut.is_sealed());
        }
        Ok(storage.list(&self.name).await?.iter().any(|file| file.name.ends_with(SUFFIX)))
    }

    pub(crate) fn cut_file(&self, number: u64) -> String {
        cut_file(&self.name, number)
    }

    pub(crate) async fn cut(&self, storage: &Storage, number: u64) -> Result<Checked> {
        let file = self.cut_file(number);
        let bytes = storage.read(&file).await?;
        let cut: Cut = decode_json(&file, &bytes)?;
        ensure!(
            cut.chain == self.name && cut.number == number,
            Damage::new(&file, format!("damaged: holds backup {} of chain {}", cut.number, cut.chain))
        );
        Ok((cut, sha256(&bytes)))
    }

    /// The time of a cut, unless its file is damaged.
    pub(crate) async fn time_ms(&self, storage: &Storage, number: u64) -> Result<Option<u64>> {
        Ok(Damage::split(self.cut(storage, number).await)?.ok().map(|(cut, _)| cut.time_ms))
    }

    /// The time of the cut that follows those dated in the future, or of the first one.
    pub(crate) async fn first_believed_ms(&self, storage: &Storage, now_ms: u64) -> Result<Option<u64>> {
        let (mut candidates, mut found) = (self.cuts.clone(), None);
        let mut number = candidates.start;
        while !candidates.is_empty() {
            match self.time_ms(storage, number).await?.filter(|&time_ms| !is_future(time_ms, now_ms)) {
                None => candidates.start = number + 1,
                believed => (candidates.end, found) = (number, believed),
            }
            number = candidates.start.midpoint(candidates.end);
        }
        Ok(found)
    }

    /// Reads cuts in order. The outer error is a failure of the storage. An encrypted cut lacks its definitions until
    /// [`Storage::unseal`] adds them.
    pub fn read<'a>(
        &'a self,
        storage: &'a Storage,
        numbers: impl Iterator<Item = u64> + Send + 'a,
    ) -> BoxStream<'a, Result<Result<Checked, Damage>>> {
        let reads = futures::stream::iter(numbers).map(|number| self.cut(storage, number));
        reads.buffered(PARALLEL_READS).map(Damage::split).boxed()
    }
}

pub(crate) fn cut_file(chain: &str, number: u64) -> String {
    format!("{chain}/cuts/{number:06}.json")
}

pub(crate) fn head_file(chain: &str) -> String {
    format!("{chain}.json")
}

/// The first cut and the name of each chain. Other files in the location are left alone.
async fn names(storage: &Storage) -> Result<BTreeSet<(u64, String)>> {
    let parse = |entry: String| {
        let name = entry.strip_suffix(".json").unwrap_or(&entry);
        let [first, time, random] = name.split('-').collect::<Vec<_>>().try_into().ok()?;
        let is_chain = time.len() == 16 && time.ends_with('Z') && u32::from_str_radix(random, 16).is_ok();
        is_chain.then_some((first.parse::<u32>().ok()?.into(), name.to_owned()))
    };
    Ok(storage.top_level().await?.into_iter().filter_map(parse).collect())
}
