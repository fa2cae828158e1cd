//! The change records that a shard inherits in a split or merge.
//!
//! Each source counted its positions by itself. So after a merge, the positions below the merge do not compare across
//! the old boundaries: reads take that history in parts, and it is trimmed as a whole.
//!
//! From format 6, each part notes what it has lost, and outlives its records. A watcher whose token is older than the
//! merge can therefore resume if it has missed nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::wire::{self, HashRange, Hold};
use bytes::Bytes;
use prost::Message;

use super::lost_ids::LostIds;
use super::reserve::{Mark, Reserves};
use super::retention::Outline;
use super::{Rule, Rules, decode, hash_of, position_of};
use crate::apply::{bytes_u64, subtract};
use crate::documents::size::Usage;
use crate::{Apply, Header, View};

/// A source passes on at most this many parts whose records are gone. Otherwise they become one, in which all positions
/// from before its merge have expired. All replicas must agree on this number.
const KEPT_PARTS_MAX: usize = 8;

#[derive(Clone, PartialEq, Message)]
pub struct History {
    /// The last position and the time of the newest merge.
    #[prost(uint64, tag = "1")]
    pub position: u64,
    #[prost(uint64, tag = "2")]
    pub time_ms: u64,
    /// The size of the records at the merge. They do not count towards the size limit.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// The sources' hash ranges, in order.
    #[prost(message, repeated, tag = "4")]
    parts: Vec<Part>,
}

/// A hash range that came from one source, and the start of its history.
#[derive(Clone, PartialEq, Message)]
struct Part {
    #[prost(message, required, tag = "1")]
    hashes: HashRange,
    #[prost(message, required, tag = "2")]
    trimmed: Rule,
    #[prost(btree_map = "uint32, message", tag = "3")]
    collections: BTreeMap<u32, Rule>,
    #[prost(message, required, tag = "4")]
    all: Rule,
    /// Which records up to the merge are lost. These reserves are empty. Format 6.
    #[prost(message, optional, tag = "1712")]
    lost: Option<Reserves>,
}

impl History {
    /// The notes for the record under `key`, if it is from before the merge.
    pub(super) fn notes_for(&mut self, key: &[u8]) -> Option<&mut Reserves> {
        let hash = hash_of(key).filter(|_| position_of(key) <= self.position)?;
        self.parts.iter_mut().find(|part| part.hashes.contains(hash))?.lost.as_mut()
    }

    pub(super) fn part_count(&self) -> u64 {
        bytes_u64(self.parts.len())
    }

    /// Whether the history is of use once the log is gone up to the position `trimmed`.
    pub(super) fn is_needed(&self, trimmed: u64) -> bool {
        self.position > trimmed || self.parts.iter().any(|part| part.lost.is_some())
    }

    /// Shares `count` notes of ids among the parts. `later` has the notes from after the merge.
    pub(super) fn limit_ids(&mut self, count: usize, later: Option<&LostIds>) {
        let share = count / self.parts.len().max(1);
        for ids in self.parts.iter_mut().filter_map(|part| part.lost.as_mut()?.ids.as_mut()) {
            if let Some(later) = later {
                ids.drop_outdated(later, self.position);
            }
            ids.limit(share);
        }
    }
}

impl Rule {
    fn start(self) -> (u64, u64) {
        (self.since, self.since_ms)
    }

    fn starting_at(self, (since, since_ms): (u64, u64)) -> Self {
        Self { since, since_ms, ..self }
    }

    fn not_before(self, other: Self) -> Self {
        self.starting_at(self.start().max(other.start()))
    }

    /// A rule that records what either rule does, from the earlier start.
    fn join(self, other: Self) -> Self {
        Self { images: self.images.max(other.images), ..self }.starting_at(self.start().min(other.start()))
    }
}

impl Rules {
    /// The start of `range` that one read after the position `after` can cover, and the rules that hold for it.
    pub fn for_read(self: Arc<Self>, range: HashRange, after: u64) -> (HashRange, Arc<Self>) {
        let history = self.history.iter().filter(|history| after < history.position);
        let Some(part) =
            history.flat_map(|history| &history.parts).find(|part| part.hashes.contains(range.first))
        else {
            return (range, self);
        };
        let merge = self.history.as_ref().map_or(0, |history| history.position);
        let own =
            |id: u32, rule: Rule| part.collections.get(&id).map_or(rule, |&start| rule.not_before(start));
        let rules = Self {
            collections: self.collections.iter().map(|(&id, &rule)| (id, own(id, rule))).collect(),
            all: self.all.map(|rule| rule.not_before(part.all)),
            trimmed: Some(part.trimmed),
            history: None,
            reserves: part.lost.as_ref().map(|lost| lost.followed_by(self.reserves.as_ref(), merge)),
            ..*self
        };
        (HashRange { last: range.last.min(part.hashes.last), ..range }, Arc::new(rules))
    }

    /// The parts of a source within `hashes`. Collections that only `joined` records start at `now` in these parts.
    fn parts(
        self: &Arc<Self>,
        hashes: HashRange,
        trimmed: Rule,
        joined: &Self,
        now: Rule,
        notes_losses: bool,
    ) -> Vec<Part> {
        let has_few_parts =
            self.history.as_ref().is_some_and(|history| history.parts.len() <= KEPT_PARTS_MAX);
        let after = if notes_losses && has_few_parts { 0 } else { trimmed.since };
        let (mut parts, mut first) = (Vec::new(), Some(hashes.first));
        while let Some(rest) = first.and_then(|first| hashes.intersect(HashRange { first, last: u64::MAX })) {
            let (hashes, own) = Arc::clone(self).for_read(rest, after);
            let trimmed = trimmed.not_before(own.trimmed.unwrap_or_default());
            let mark = Mark { position: trimmed.since, time_ms: trimmed.since_ms };
            parts.push(Part {
                hashes,
                trimmed,
                collections: joined
                    .collections
                    .keys()
                    .map(|id| (*id, *own.collections.get(id).unwrap_or(&now)))
                    .collect(),
                all: own.all.unwrap_or(now),
                lost: notes_losses.then(|| Reserves::of_source(own.reserves.as_ref(), mark, joined)),
            });
            first = hashes.last.checked_add(1);
        }
        parts
    }
}

/// Counts a record that goes straight into a seed, as [`Apply::install_change`] would.
pub(crate) fn count_seeded(header: &mut Header, usage: &mut BTreeMap<u32, Usage>, key: &[u8], value: &[u8]) {
    let bytes = bytes_u64(key.len() + value.len());
    if let Ok(Outline { collection, images: Some(_), .. }) = Outline::decode(value) {
        usage.entry(collection).or_default().changes_bytes += bytes;
    }
    header.changes_bytes += bytes;
    header.changes_last = header.changes_last.max(position_of(key));
}

impl<V: View + ?Sized> Apply<'_, V> {
    pub(crate) fn install_change(&mut self, key: Bytes, value: Option<&Bytes>) -> Result<(), StoreError> {
        let bytes = |value: Option<&Bytes>| value.map_or(0, |value| bytes_u64(key.len() + value.len()));
        let old = self.overlay.get(&key)?;
        let replaced = bytes(old.as_ref());
        if let Some(stored) = value.or(old.as_ref())
            && let Ok(Outline { collection, images: Some(_), .. }) = Outline::decode(stored.clone())
        {
            self.count_change(collection, bytes(value).cast_signed() - replaced.cast_signed());
        }
        self.header.changes_bytes = subtract(self.header.changes_bytes, replaced) + bytes(value);
        self.header.changes_last = self.header.changes_last.max(position_of(&key));
        self.overlay.change(key, value.map(|value| Bytes::copy_from_slice(value)));
        Ok(())
    }

    /// Takes over the rules and holds of the sources. The shard's positions must already be above theirs.
    pub(crate) fn inherit_changes(
        &mut self,
        hashes: HashRange,
        sources: &[wire::SealedSource],
    ) -> Result<(), StoreError> {
        let inherited = sources.iter().map(rules_of).collect::<Result<Vec<_>, _>>()?;
        if inherited.iter().all(|rules| **rules == Rules::default()) {
            return Ok(());
        }
        let trimmed = |source: &wire::SealedSource| (source.changes_trimmed, source.changes_trimmed_ms);
        (self.header.changes_trimmed, self.header.changes_trimmed_ms) =
            sources.iter().map(trimmed).min().unwrap_or_default();
        let (mut joined, now) = (join(&inherited), self.rule_from_now());
        let (mut parts, notes_losses) = (Vec::new(), self.header.has(Feature::SeparateExpiry));
        for (source, rules) in sources.iter().zip(&inherited) {
            let Some(hashes) = source.hashes.and_then(|own| own.intersect(hashes)) else { continue };
            let start = Rule::default().starting_at(trimmed(source));
            parts.extend(rules.parts(hashes, start, &joined, now, notes_losses));
        }
        joined.history = match inherited.as_slice() {
            [split] => split.history.clone().map(|history| History { parts, ..history }),
            _ => Some(History {
                position: now.since,
                time_ms: now.since_ms,
                bytes: self.header.changes_bytes,
                parts,
            }),
        };
        if let [split] = inherited.as_slice()
            && notes_losses
        {
            joined.reserves = split.reserves.as_ref().map(|reserves| reserves.emptied(self.trimmed()));
        }
        joined.inherit_reserves(&self.shard.rules);
        self.edit_rules(|rules| *rules = joined);
        let mut holds = BTreeMap::<&str, Hold>::new();
        for (name, hold) in sources.iter().flat_map(|source| &source.holds) {
            let joined = holds.entry(name).or_insert(*hold);
            (joined.position, joined.until_ms) =
                (joined.position.min(hold.position), joined.until_ms.max(hold.until_ms));
        }
        holds.into_iter().for_each(|(name, hold)| self.put_hold(name, hold));
        Ok(())
    }
}

/// The rules of a source. Their reserves count only the records that were not copied, which are lost.
fn rules_of(source: &wire::SealedSource) -> Result<Arc<Rules>, StoreError> {
    let mut rules: Rules = decode(source.rules.clone())?;
    if source.reserves_copied {
        rules.reserves.iter_mut().for_each(Reserves::hand_over);
    }
    Ok(Arc::new(rules))
}

/// The oldest version is kept, so that the leader brings the result up to date.
fn join(sources: &[Arc<Rules>]) -> Rules {
    let mut joined = Rules {
        version: sources.iter().map(|rules| rules.version).min().unwrap_or(0),
        all: sources.iter().filter_map(|rules| rules.all).reduce(Rule::join),
        // The first source with the largest limit factor gives the limits. `max_by_key` returns the last of equals.
        limits: sources.iter().rev().filter_map(|rules| rules.limits).max_by_key(|limits| limits.factor),
        ..Rules::default()
    };
    for (&id, &rule) in sources.iter().flat_map(|rules| &rules.collections) {
        joined.collections.entry(id).and_modify(|other| *other = other.join(rule)).or_insert(rule);
    }
    joined
}
