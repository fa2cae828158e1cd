//! What is left of a write by filter. The caller keeps it between requests, so any router can continue the write.
//!
//! A step names only what its caller may write anyway, so a forged one gains nothing.

use std::collections::HashSet;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use borough_proto::ClusterMap;
use borough_proto::cluster::key::hash_id;
use borough_proto::limits::PAGE_SIZE_MAX;
use borough_proto::wire::{self, CollectionInfo};
use prost::Message;
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128_with_seed};

use crate::writes::write::check_item;

/// The matches in a new step. A page must fit, because the blocked deletions travel with the only step.
const STEP_MATCHES_MAX: usize = PAGE_SIZE_MAX as usize;
/// The blocked deletions that a step remembers. The others are found again.
const BLOCKED_MAX: usize = 2 * STEP_MATCHES_MAX;

/// A document that matched at this version, or 0 if only its index row was read.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Match {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(string, optional, tag = "2")]
    pub sort: Option<String>,
    #[prost(uint64, tag = "3")]
    pub version: u64,
}

impl From<wire::Document> for Match {
    fn from(wire::Document { id, sort, version, .. }: wire::Document) -> Self {
        Self { id, sort, version }
    }
}

impl Match {
    /// Roughly its size in memory.
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.id.len() + self.sort.as_ref().map_or(0, String::len)
    }

    pub(super) fn is_in(&self, info: &CollectionInfo, partition: Option<&str>) -> bool {
        check_item(info, &self.id, self.sort.as_deref()).is_ok() && partition.is_none_or(|id| id == self.id)
    }

    /// Adds its key to a hash.
    pub(super) fn hash_with(&self, seed: u64) -> u64 {
        let sort = self.sort.as_deref().unwrap_or_default();
        xxh3_64_with_seed(sort.as_bytes(), xxh3_64_with_seed(self.id.as_bytes(), seed))
    }
}

/// How a batch of one document is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub(super) enum Company {
    /// In one command with others.
    Shared = 0,
    /// In a command of its own, which has the whole budget of work.
    Alone = 1,
    /// Before all others. If it is refused, the write ends.
    Last = 2,
}

/// The documents of one unit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    head: BatchHead,
    pub matches: Vec<Match>,
}

#[derive(Clone, PartialEq, Eq, Message)]
struct BatchHead {
    /// Makes its idempotency key.
    #[prost(bytes = "vec", tag = "1")]
    seed: Vec<u8>,
    #[prost(uint64, tag = "2")]
    count: u64,
    /// A [`Company`].
    #[prost(int32, tag = "3")]
    company: i32,
    /// How often others have changed its document first.
    #[prost(uint32, tag = "4")]
    conflicts: u32,
}

fn derive(seed: &[u8], part: u64) -> Vec<u8> {
    xxh3_128_with_seed(seed, part).to_le_bytes().to_vec()
}

impl Batch {
    /// No two batches that come from one `seed` start with the same document.
    fn new(seed: &[u8], matches: Vec<Match>) -> Self {
        let seed = derive(seed, matches.first().map_or(0, |first| first.hash_with(0)));
        Self { head: BatchHead { seed, count: matches.len() as u64, ..Default::default() }, matches }
    }

    pub(super) fn seed(&self) -> &[u8] {
        &self.head.seed
    }

    pub(super) fn company(&self) -> Company {
        Company::try_from(self.head.company).unwrap_or(Company::Shared)
    }

    pub(super) fn conflicts(&self) -> u32 {
        self.head.conflicts
    }

    pub(super) fn first_id(&self) -> &str {
        self.matches.first().map_or("", |first| &first.id)
    }

    pub(super) fn may_share(&self) -> bool {
        self.matches.len() == 1 && self.company() == Company::Shared
    }

    /// Batches of `size` for the documents that it has `left`.
    pub(super) fn divide(&self, left: &[Match], size: usize) -> Vec<Self> {
        left.chunks(size.max(1)).map(|chunk| Self::new(self.seed(), chunk.to_vec())).collect()
    }

    /// The same documents under another key.
    pub(super) fn again(self, company: Company) -> Self {
        let mut batch = Self::new(&self.head.seed, self.matches);
        (batch.head.company, batch.head.conflicts) = (company.into(), self.head.conflicts);
        batch
    }

    /// The batch for its document, which still matches at `version`. Leave it to a later request: a repeat of this one
    /// would read the document again, and count it only if it matches after the write.
    #[must_use]
    pub fn after_conflict(self, version: u64) -> Self {
        let mut batch = self.again(Company::Shared);
        batch.head.conflicts = batch.head.conflicts.saturating_add(1);
        batch.matches.iter_mut().for_each(|found| found.version = version);
        batch
    }
}

/// Where the search for matches continues.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Cursor {
    #[prost(string, optional, tag = "1")]
    pub page_token: Option<String>,
    /// The documents whose ids have lower hashes are done.
    #[prost(uint64, tag = "2")]
    pub first_hash: u64,
    /// How far the next window of hashes reaches beyond the first. Unset is all of them.
    #[prost(uint64, optional, tag = "3")]
    pub span: Option<u64>,
    /// The documents are read by key, although an index could find the matches.
    #[prost(bool, tag = "4")]
    pub scans: bool,
    /// With `scans`: the partition that the filter names.
    #[prost(string, optional, tag = "5")]
    pub partition: Option<String>,
    /// The filter has passed the checks of a first page.
    #[prost(bool, tag = "6")]
    pub is_later: bool,
}

/// The work for one request: first the batches, then the search, and at last the blocked deletions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Step {
    head: StepHead,
    pub batches: Vec<Batch>,
    /// The deletions that referrers have prevented in this round. Those may be among the matches.
    blocked: Vec<Match>,
}

#[derive(Clone, PartialEq, Eq, Message)]
struct StepHead {
    /// Makes the seeds of new batches.
    #[prost(bytes = "vec", tag = "1")]
    seed: Vec<u8>,
    #[prost(message, optional, tag = "2")]
    cursor: Option<Cursor>,
    /// More deletions were blocked than it remembers.
    #[prost(bool, tag = "3")]
    has_forgotten: bool,
    /// This round has changed a document.
    #[prost(bool, tag = "4")]
    has_progressed: bool,
    #[prost(uint64, tag = "5")]
    batches: u64,
}

impl Step {
    pub(super) fn first(seed: [u8; 16]) -> Self {
        let head = StepHead { seed: seed.to_vec(), cursor: Some(Cursor::default()), ..Default::default() };
        Self { head, ..Self::default() }
    }

    pub fn cursor(&self) -> Option<&Cursor> {
        self.head.cursor.as_ref()
    }

    pub fn set_cursor(&mut self, cursor: Option<Cursor>) {
        self.head.cursor = cursor;
    }

    pub fn is_done(&self) -> bool {
        self.matches().next().is_none() && self.head.cursor.is_none() && !self.head.has_forgotten
    }

    pub(super) fn matches(&self) -> impl Iterator<Item = &Match> {
        self.batches.iter().flat_map(|batch| &batch.matches).chain(&self.blocked)
    }

    pub fn note_progress(&mut self) {
        self.head.has_progressed = true;
    }

    /// Puts a deletion off until the others are done. The latest are the most likely to succeed then.
    pub fn block(&mut self, batch: Batch) {
        self.blocked.extend(batch.matches);
        if self.blocked.len() > BLOCKED_MAX {
            self.blocked.drain(..self.blocked.len() - BLOCKED_MAX / 2);
            self.head.has_forgotten = true;
        }
    }

    /// Starts another round, which must change a document or end the write.
    pub(super) fn retry_blocked(&mut self, map: &ClusterMap, documents_max: usize) {
        if !self.head.has_progressed && !self.blocked.is_empty() {
            let first = vec![self.blocked.remove(0)];
            self.batches = vec![Batch::new(&self.next_seed(), first).again(Company::Last)];
            return;
        }
        let mut blocked = std::mem::take(&mut self.blocked);
        // Backwards, one round is enough if parents were found before their children.
        blocked.reverse();
        self.batches = self.divide(map, blocked, documents_max);
        self.head.cursor = self.head.has_forgotten.then(|| Cursor { is_later: true, ..Default::default() });
        (self.head.has_forgotten, self.head.has_progressed) = (false, false);
    }

    fn next_seed(&mut self) -> Vec<u8> {
        let next = derive(&self.head.seed, 0);
        std::mem::replace(&mut self.head.seed, next)
    }

    /// Batches that each lie in one shard, and together have each document once. Those of one id keep their order.
    pub(super) fn divide(&mut self, map: &ClusterMap, matches: Vec<Match>, size: usize) -> Vec<Batch> {
        let is_new: Vec<bool> = {
            let mut seen = HashSet::with_capacity(matches.len());
            matches.iter().map(|found| seen.insert((&found.id, &found.sort))).collect()
        };
        let mut matches: Vec<_> =
            matches.into_iter().zip(is_new).filter_map(|(found, is_new)| is_new.then_some(found)).collect();
        matches.sort_by_cached_key(|found| hash_id(&found.id));
        let (seed, mut batches) = (self.next_seed(), Vec::new());
        let mut matches = matches.into_iter().peekable();
        while let Some(first) = matches.peek() {
            let last = map.shard_of_id(&first.id).map_or(u64::MAX, |shard| shard.last);
            let same_shard = std::iter::from_fn(|| matches.next_if(|found| hash_id(&found.id) <= last));
            batches.push(Batch::new(&seed, same_shard.take(size).collect()));
        }
        batches
    }

    /// Takes the last of `batches`, and returns steps for the others.
    pub(super) fn spread(&mut self, batches: Vec<Batch>) -> Vec<Self> {
        let (mut earlier, mut count) = (Vec::new(), 0);
        for batch in batches {
            count += batch.matches.len();
            if count > STEP_MATCHES_MAX {
                earlier.push(Self { batches: std::mem::take(&mut self.batches), ..Self::default() });
                count = batch.matches.len();
            }
            self.batches.push(batch);
        }
        earlier
    }

    /// Its head, each batch's head and matches, the blocked matches, and a checksum. Nothing nests, so that decoding can
    /// count the matches (I8).
    pub(super) fn encode(&self, fingerprint: u64) -> String {
        fn put(bytes: &mut Vec<u8>, message: &impl Message) {
            // A vector always has room.
            let _ = message.encode_length_delimited(bytes);
        }
        let mut bytes = Vec::new();
        put(&mut bytes, &StepHead { batches: self.batches.len() as u64, ..self.head.clone() });
        for batch in &self.batches {
            put(&mut bytes, &batch.head);
            batch.matches.iter().for_each(|found| put(&mut bytes, found));
        }
        self.blocked.iter().for_each(|found| put(&mut bytes, found));
        let checksum = xxh3_64_with_seed(&bytes, fingerprint);
        bytes.extend(checksum.to_be_bytes());
        URL_SAFE_NO_PAD.encode(bytes)
    }

    pub(super) fn decode(token: &str, fingerprint: u64) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
        let (mut rest, checksum) = bytes.split_last_chunk::<8>()?;
        if xxh3_64_with_seed(rest, fingerprint) != u64::from_be_bytes(*checksum) {
            return None;
        }
        let mut room = STEP_MATCHES_MAX + BLOCKED_MAX;
        let mut next_match = |rest: &mut &[u8]| {
            room = room.checked_sub(1)?;
            Match::decode_length_delimited(rest).ok()
        };
        let mut step = Self { head: StepHead::decode_length_delimited(&mut rest).ok()?, ..Self::default() };
        for _ in 0..std::mem::take(&mut step.head.batches) {
            let head = BatchHead::decode_length_delimited(&mut rest).ok().filter(|head| head.count > 0)?;
            let matches = (0..head.count).map(|_| next_match(&mut rest)).collect::<Option<_>>()?;
            step.batches.push(Batch { head, matches });
        }
        while !rest.is_empty() {
            step.blocked.push(next_match(&mut rest)?);
        }
        Some(step)
    }
}
