//! Progress through the change feed: a position for every hash.
//!
//! It names hash ranges and no shards, so it stays valid when a range moves to another shard.

use serde::{Deserialize, Serialize};

use crate::cluster::key;
pub use crate::wire::HashRange;
use crate::{ClusterMap, wire};

impl HashRange {
    pub const ALL: Self = Self { first: 0, last: u64::MAX };

    pub fn of_shard(shard: &wire::ShardInfo) -> Self {
        Self { first: shard.first, last: shard.last }
    }

    /// The single hash of `id`.
    pub fn of_id(id: &str) -> Self {
        let hash = key::hash_id(id);
        Self { first: hash, last: hash }
    }

    /// Part `index`, from 0, of `count` equal parts of the hash space.
    pub fn slice(index: u32, count: u32) -> Option<Self> {
        let bound = |index: u32| (u128::from(index) << 64) / u128::from(count);
        (index < count).then(|| Self { first: bound(index) as u64, last: (bound(index + 1) - 1) as u64 })
    }

    pub fn contains(self, hash: u64) -> bool {
        (self.first..=self.last).contains(&hash)
    }

    pub fn intersect(self, other: Self) -> Option<Self> {
        let (first, last) = (self.first.max(other.first), self.last.min(other.last));
        (first <= last).then_some(Self { first, last })
    }

    /// This range, cut at the boundaries of the shards.
    pub fn by_shard(self, map: &ClusterMap) -> Vec<Self> {
        map.shards().iter().filter_map(|shard| self.intersect(Self::of_shard(shard))).collect()
    }
}

/// A step function from hashes to positions. The default is 0 everywhere.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<(u64, u64)>")]
pub struct Positions(Vec<(u64, u64)>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("positions must cover all hashes in ascending order")]
pub struct BadPositions;

impl Positions {
    /// The same position for all hashes.
    pub fn uniform(position: u64) -> Self {
        Self(vec![(u64::MAX, position)])
    }

    /// The last hash and the position of each range, ascending. Neighbours differ. `try_from` is the inverse.
    pub fn steps(&self) -> &[(u64, u64)] {
        &self.0
    }

    pub fn at(&self, hash: u64) -> u64 {
        self.0.get(self.step_of(hash)).map_or(0, |&(_, position)| position)
    }

    /// The parts of `range` with their positions, ascending.
    pub fn within(&self, range: HashRange) -> impl Iterator<Item = (HashRange, u64)> {
        let mut first = range.first;
        self.0.iter().skip(self.step_of(first)).map_while(move |&(last, position)| {
            let part = range.intersect(HashRange { first, last })?;
            first = last.saturating_add(1);
            Some((part, position))
        })
    }

    pub fn lowest(&self, range: HashRange) -> u64 {
        self.within(range).map(|(_, position)| position).min().unwrap_or(0)
    }

    pub fn highest(&self, range: HashRange) -> u64 {
        self.within(range).map(|(_, position)| position).max().unwrap_or(0)
    }

    /// Raises `range` to at least `position`. Nothing ever moves backwards.
    pub fn advance(&mut self, range: HashRange, position: u64) {
        if range.first > range.last {
            return;
        }
        for last in range.first.checked_sub(1).into_iter().chain([range.last]) {
            if let Err(index) = self.0.binary_search_by_key(&last, |step| step.0) {
                self.0.insert(index, (last, self.at(last)));
            }
        }
        for step in self.0.iter_mut().filter(|step| range.contains(step.0)) {
            step.1 = step.1.max(position);
        }
        self.coalesce();
    }

    /// Raises every hash to at least its position in `other`.
    pub fn join(&mut self, other: &Self) {
        other.within(HashRange::ALL).for_each(|(range, position)| self.advance(range, position));
    }

    /// Whether no hash of `range` is behind `other`.
    pub fn has_reached(&self, other: &Self, range: HashRange) -> bool {
        other.within(range).all(|(part, position)| self.lowest(part) >= position)
    }

    /// The same inside `range`, and 0 outside.
    #[must_use]
    pub fn restricted(&self, range: HashRange) -> Self {
        self.within(range).collect()
    }

    fn step_of(&self, hash: u64) -> usize {
        self.0.partition_point(|&(last, _)| last < hash)
    }

    fn coalesce(&mut self) {
        self.0.dedup_by(|next, kept| {
            let equal = next.1 == kept.1;
            if equal {
                kept.0 = next.0;
            }
            equal
        });
    }
}

impl Default for Positions {
    fn default() -> Self {
        Self::uniform(0)
    }
}

impl FromIterator<(HashRange, u64)> for Positions {
    fn from_iter<I: IntoIterator<Item = (HashRange, u64)>>(parts: I) -> Self {
        let mut positions = Self::default();
        parts.into_iter().for_each(|(range, position)| positions.advance(range, position));
        positions
    }
}

impl TryFrom<Vec<(u64, u64)>> for Positions {
    type Error = BadPositions;

    fn try_from(steps: Vec<(u64, u64)>) -> Result<Self, BadPositions> {
        if !steps.is_sorted_by(|a, b| a.0 < b.0) || steps.last().is_none_or(|step| step.0 != u64::MAX) {
            return Err(BadPositions);
        }
        let mut positions = Self(steps);
        positions.coalesce();
        Ok(positions)
    }
}

impl TryFrom<wire::Positions> for Positions {
    type Error = BadPositions;

    fn try_from(wire: wire::Positions) -> Result<Self, BadPositions> {
        match wire.lasts.len() {
            count if count != wire.positions.len() => Err(BadPositions),
            0 => Ok(Self::default()),
            _ => wire.lasts.into_iter().zip(wire.positions).collect::<Vec<_>>().try_into(),
        }
    }
}

impl From<&Positions> for wire::Positions {
    fn from(positions: &Positions) -> Self {
        let (lasts, positions) = positions.0.iter().copied().unzip();
        Self { lasts, positions }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Every gap between range boundaries holds one of these.
    fn hashes() -> impl Iterator<Item = u64> + Clone {
        (0..7).chain(u64::MAX - 6..=u64::MAX)
    }

    fn range() -> impl Strategy<Value = HashRange> {
        let hash = || prop_oneof![0..6_u64, u64::MAX - 5..=u64::MAX];
        (hash(), hash()).prop_map(|(first, last)| HashRange { first, last })
    }

    proptest! {
        #[test]
        fn positions_are_the_maximum_of_their_advances(
            parts in prop::collection::vec((range(), 0..5_u64), 0..12),
            range in range(),
        ) {
            let model = |hash| parts.iter().filter(|part| part.0.contains(hash)).map(|part| part.1).max().unwrap_or(0);
            let positions: Positions = parts.iter().copied().collect();
            let mut part = positions.restricted(range);
            for hash in hashes() {
                assert_eq!(positions.at(hash), model(hash));
                assert_eq!(part.at(hash), if range.contains(hash) { model(hash) } else { 0 });
            }
            let inside = hashes().filter(|&hash| range.contains(hash)).map(model);
            assert_eq!(positions.lowest(range), inside.clone().min().unwrap_or(0));
            assert_eq!(positions.highest(range), inside.max().unwrap_or(0));
            assert_eq!(part.has_reached(&positions, HashRange::ALL), part == positions);
            part.join(&positions);
            assert_eq!(part, positions);
            assert_eq!(positions, parts.iter().rev().copied().collect::<Positions>());
            assert_eq!(positions, Positions::try_from(wire::Positions::from(&positions)).unwrap());
            assert_eq!(positions, serde_json::from_value::<Positions>(serde_json::json!(positions)).unwrap());
        }
    }

    #[test]
    fn incomplete_or_unordered_steps_are_refused() {
        let end = (u64::MAX, 1);
        for steps in [vec![], vec![(5, 1)], vec![(5, 1), (4, 2), end], vec![end, end]] {
            assert_eq!(Positions::try_from(steps), Err(BadPositions));
        }
    }

    #[test]
    fn slices_match_the_ranges_of_as_many_shards() {
        for count in [1, 3, 32] {
            let slices = (0..=count).filter_map(|index| HashRange::slice(index, count));
            assert_eq!(slices.map(|range| (range.first, range.last)).collect::<Vec<_>>(), key::ranges(count));
        }
    }
}
