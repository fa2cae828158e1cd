//! The change records that a shard inherits in a split or merge.
//!
//! Each source counted its positions by itself. So after a merge, the positions below the merge do not compare across
//! the old boundaries: reads take that history in parts, and it is trimmed as a whole.

use std::collections::BTreeMap;
use std::sync::Arc;

use borough_proto::format::Feature;
use borough_proto::wire::{self, HashRange, Hold};
use bytes::Bytes;
use prost::Message;

use super::retention::Outline;
use super::{Rule, Rules, decode, position_of};
use crate::apply::{bytes_u64, subtract};
use crate::size::Usage;
use crate::store::StoreError;
use crate::{Apply, Header, View};

#[derive(Clone, PartialEq, Message)]
pub struct History {
    /// The last position and the time of the newest merge.
    #[prost(uint64, tag = "1")]
    pub position: u64,
    #[prost(uint64, tag = "2")]
    pub time_ms: u64,
    /// The size of the records at that time. They do not count towards the size limit.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// In the order of their hashes.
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
        let own =
            |id: u32, rule: Rule| part.collections.get(&id).map_or(rule, |&start| rule.not_before(start));
        let rules = Self {
            collections: self.collections.iter().map(|(&id, &rule)| (id, own(id, rule))).collect(),
            all: self.all.map(|rule| rule.not_before(part.all)),
            trimmed: Some(part.trimmed),
            history: None,
            reserves: None,
            ..*self
        };
        (HashRange { last: range.last.min(part.hashes.last), ..range }, Arc::new(rules))
    }

    /// The parts of a source within `hashes`. Collections that only `joined` records start at `now` in these parts.
    fn parts(self: &Arc<Self>, hashes: HashRange, trimmed: Rule, joined: &Self, now: Rule) -> Vec<Part> {
        let (mut parts, mut first) = (Vec::new(), Some(hashes.first));
        while let Some(rest) = first.and_then(|first| hashes.intersect(HashRange { first, last: u64::MAX })) {
            let (hashes, own) = Arc::clone(self).for_read(rest, trimmed.since);
            parts.push(Part {
                hashes,
                trimmed: trimmed.not_before(own.trimmed.unwrap_or_default()),
                collections: joined
                    .collections
                    .keys()
                    .map(|id| (*id, *own.collections.get(id).unwrap_or(&now)))
                    .collect(),
                all: own.all.unwrap_or(now),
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
        match value {
            Some(value) => self.overlay.put(key, Bytes::copy_from_slice(value)),
            None => self.overlay.remove(key),
        }
        Ok(())
    }

    /// Takes over the rules and holds of the sources. The shard's positions must already be above theirs.
    pub(crate) fn inherit_changes(
        &mut self,
        hashes: HashRange,
        sources: &[wire::SealedSource],
    ) -> Result<(), StoreError> {
        let inherited = sources.iter().map(|source| decode::<Rules>(source.rules.clone()).map(Arc::new));
        let inherited = inherited.collect::<Result<Vec<_>, _>>()?;
        if inherited.iter().all(|rules| **rules == Rules::default()) {
            return Ok(());
        }
        let trimmed = |source: &wire::SealedSource| (source.changes_trimmed, source.changes_trimmed_ms);
        (self.header.changes_trimmed, self.header.changes_trimmed_ms) =
            sources.iter().map(trimmed).min().unwrap_or_default();
        let (mut joined, now) = (join(&inherited), self.rule_from_now());
        let mut parts = Vec::new();
        for (source, rules) in sources.iter().zip(&inherited) {
            let Some(hashes) = source.hashes.and_then(|own| own.intersect(hashes)) else { continue };
            parts.extend(rules.parts(hashes, Rule::default().starting_at(trimmed(source)), &joined, now));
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
            && self.header.has(Feature::SeparateExpiry)
        {
            joined.reserves = split.reserves.as_ref().map(|reserves| reserves.emptied(self.trimmed()));
        }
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
