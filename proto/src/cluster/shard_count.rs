//! How many shards a cluster needs, and how it merges down to a number of them.
//!
//! The automatic splits, the advice to merge and `borough cluster merge --to` share these rules, so that none undoes another.

use crate::health::conditions::text;
use crate::limits::LIMIT_FACTOR_MAX;
use crate::rest::http_api::ShardStatus;
use crate::wire;

/// With one shard per node, a node that leads two would have twice the load of the others.
const SHARDS_PER_NODE_MIN: usize = 2;
/// Replicas are spread evenly if no node has more than this percentage of the average.
const EVEN_PERCENT_MAX: usize = 125;
/// By default, the only shard of a cluster that started small splits at the size limit divided by this, because its
/// split and each repair copy all of the cluster's data.
const FIRST_SPLIT_DIVISOR: u64 = 4;
/// The disk space that each engine needs per byte.
const SLED_PER_BYTE: u64 = 4;
const FJALL_PER_BYTE: u64 = 2;
/// What an engine stores for a document besides its body.
const RECORD_EXTRA_BYTES: u64 = 100;

/// When a cluster splits shards for their size or for its number of nodes.
#[derive(Debug, Clone, Copy)]
pub struct SplitRules {
    pub started_small: bool,
    /// Those that are neither draining nor removed.
    pub nodes: usize,
    pub replicas: usize,
    /// `placement.split-bytes`.
    pub split_bytes: u64,
    /// `placement.first-split-bytes`.
    pub first_split_bytes: Option<u64>,
}

impl SplitRules {
    /// The most bytes of one of this many shards. It may outgrow the usual limit only while it `has_room`: while its
    /// nodes have [`room_to_grow`].
    pub fn bytes_max(&self, shards: usize, has_room: bool) -> u64 {
        let usual =
            self.split_bytes / if self.started_small && shards == 1 { FIRST_SPLIT_DIVISOR } else { 1 };
        let Some(first) = self.first_split_bytes.filter(|_| self.started_small) else { return usual };
        // With a lower limit, the halves would split again at once.
        let wanted = if shards == 1 { first } else { first.max(usual) };
        if has_room { wanted } else { wanted.min(usual) }
    }

    /// The shards that its nodes need. Fewer nodes never need more, so removing a node splits nothing, and the number
    /// does not depend on whether nodes join together or one by one.
    pub fn shards_needed(&self) -> usize {
        if !self.started_small {
            return if self.nodes > 1 { SHARDS_PER_NODE_MIN * self.nodes } else { 1 };
        }
        // While every node has a replica of every shard, more shards spread only the leaders' work.
        (self.replicas + 1..=self.nodes).map(|nodes| even_spread(nodes, self.replicas)).max().unwrap_or(1)
    }

    /// Placement counts shards, not hashes, so a node that gets the wider ones would limit the cluster's throughput.
    /// Other clusters may have settled under an older release, and an upgrade must not start splits.
    pub fn is_too_wide(&self, first: u64, last: u64) -> bool {
        self.started_small && last.saturating_sub(first) > u64::MAX / self.shards_needed() as u64
    }

    /// Why the cluster would split again once each of `groups` is one shard.
    pub fn objection(
        &self,
        groups: &[&[ShardStatus]],
        has_room: impl Fn(&[ShardStatus]) -> bool,
    ) -> Option<String> {
        let (nodes, needed) = (self.nodes, self.shards_needed());
        if groups.len() < needed {
            return Some(format!("its {nodes} nodes need {needed} shards"));
        }
        let merged = || groups.iter().filter(|group| group.len() > 1);
        let ends = merged().filter_map(|group| group.first().zip(group.last()));
        let widest = ends.map(|(low, high)| range(high).last.saturating_sub(range(low).first)).max();
        if widest.is_some_and(|span| self.is_too_wide(0, span)) {
            return Some(format!(
                "a shard would have more than 1/{needed} of the hashes, which is too much for its {nodes} nodes"
            ));
        }
        merged().find_map(|group| {
            let bytes = group.iter().map(|shard| shard.bytes).sum::<u64>();
            // Finding the room is costly, and matters only above the lower limit.
            let has_room = bytes > self.bytes_max(groups.len(), false) && has_room(group);
            let bytes_max = self.bytes_max(groups.len(), has_room);
            (bytes > bytes_max).then(|| {
                let why = if bytes > self.bytes_max(groups.len(), true) { "" } else { " on disks this full" };
                let [bytes, bytes_max] = [bytes, bytes_max].map(text::bytes);
                format!("a shard would have {bytes}, and splits above {bytes_max}{why}")
            })
        })
    }
}

/// The fewest equal shards that give every node an even share of the replicas. Leaders need no more: a saturated one
/// has its shard split.
fn even_spread(nodes: usize, replicas: usize) -> usize {
    let is_even = |shards: &usize| {
        let all = shards * replicas;
        all >= nodes && all.div_ceil(nodes) * nodes * 100 <= all * EVEN_PERCENT_MAX
    };
    // Release 0.4 made this many, and an upgrade must not start splits.
    let most = (SHARDS_PER_NODE_MIN * nodes).next_power_of_two();
    (1..most.ilog2()).map(|power| 1_usize << power).find(is_even).unwrap_or(most)
}

/// The hashes of a shard, with both ends included.
struct HashRange {
    first: u64,
    last: u64,
}

fn range(shard: &ShardStatus) -> HashRange {
    let hash = |text: &str| u64::from_str_radix(text.trim_start_matches("0x"), 16).unwrap_or(0);
    let [first, last] = &shard.range;
    HashRange { first: hash(first), last: hash(last) }
}

/// Divides `shards`, which are in the order of their hashes, into at most `count` runs of about equal width. Merges
/// within a run do not change the division, so work that was interrupted continues towards the same result.
pub fn groups(shards: &[ShardStatus], count: usize) -> Vec<&[ShardStatus]> {
    let count = count.min(shards.len());
    let mut groups = Vec::new();
    let mut rest = shards;
    for number in 1..=count {
        let ideal_end = ((number as u128) << u64::BITS) / count as u128;
        // Each of the later runs needs a shard.
        let length_max = rest.len() - (count - number);
        let early = rest.partition_point(|shard| u128::from(range(shard).last) + 1 < ideal_end);
        // The nearest end is the last one before the ideal, or the next.
        let first = early.min(length_max).saturating_sub(1);
        let ends = (first..length_max).take(2).filter_map(|at| Some((at + 1, rest.get(at)?)));
        let nearest = ends.min_by_key(|(_, shard)| (u128::from(range(shard).last) + 1).abs_diff(ideal_end));
        let length = nearest.map_or(0, |(length, _)| length);
        assert!(length > 0, "run {number} of {count} got none of {} shards", shards.len());
        let (group, later) = rest.split_at(length);
        groups.push(group);
        rest = later;
    }
    groups
}

/// A shard, and the number of the group that it is to be merged into.
struct GroupedShard {
    id: u32,
    group: usize,
    /// Of its range of hashes.
    width: u128,
}

/// What the cluster would do if it were asked to merge `shard`.
struct Merge {
    shard: u32,
    crosses_groups: bool,
    /// Of both shards together.
    width: u128,
}

/// The shard to merge next, so that each of `groups` becomes one shard.
///
/// A request names only one shard, and the cluster merges it with its narrower neighbour. For the equal shards
/// `[a b] [c d]`, naming `b` could join it with `c`, whereas `a` can only join `b`. So a merge that stays within its
/// group goes first, and among those the narrowest pair, which copies the least.
pub fn next_merge(groups: &[&[ShardStatus]]) -> Option<u32> {
    let mut shards: Vec<GroupedShard> = Vec::new();
    for (group, members) in groups.iter().enumerate() {
        for shard in *members {
            let HashRange { first, last } = range(shard);
            shards.push(GroupedShard { id: shard.id, group, width: u128::from(last.saturating_sub(first)) });
        }
    }
    let merges = (0..shards.len()).filter_map(|position| merge_at(&shards, position));
    let best = merges.min_by_key(|merge| (merge.crosses_groups, merge.width))?;
    Some(best.shard)
}

/// `None` if the shard at `position` has no neighbour.
fn merge_at(shards: &[GroupedShard], position: usize) -> Option<Merge> {
    let shard = shards.get(position)?;
    let left = position.checked_sub(1).and_then(|left| shards.get(left));
    let right = shards.get(position + 1);
    let neighbours = left.into_iter().chain(right);
    // The cluster may pick either of two equal neighbours, so assume the one in another group.
    let partner = neighbours.min_by_key(|other| (other.width, other.group == shard.group))?;
    Some(Merge {
        shard: shard.id,
        crosses_groups: partner.group != shard.group,
        width: shard.width + partner.width,
    })
}

/// About what a replica's documents take in an engine's records.
pub fn stored_bytes(document_bytes: u64, documents: u64) -> u64 {
    document_bytes.saturating_add(documents.saturating_mul(RECORD_EXTRA_BYTES))
}

/// The disk space that a byte of records needs.
pub fn disk_per_byte(on_fjall: bool) -> u64 {
    if on_fjall { FJALL_PER_BYTE } else { SLED_PER_BYTE }
}

/// The disk space that a copy of a shard needs.
pub fn copy_bytes(document_bytes: u64, documents: u64, on_fjall: bool) -> u64 {
    let records = stored_bytes(document_bytes, documents).saturating_mul(disk_per_byte(on_fjall));
    // sled's factor already covers what a record has besides its document.
    records.min(document_bytes.saturating_mul(SLED_PER_BYTE))
}

/// The free disk space below which a large shard splits early. The rest is for what is written until the split ends.
pub fn room_to_grow(copy_bytes: u64) -> u64 {
    copy_bytes.saturating_add(copy_bytes / 2)
}

/// The number of hashes in a standard shard, which is one eighth of them.
const STANDARD_SHARD_HASHES: u64 = u64::MAX / LIMIT_FACTOR_MAX as u64 + 1;

/// The lowest number by which the limits of `shard` may be multiplied: the number of standard shards that its range covers, rounded up. It
/// is 1 unless the cluster started small.
pub fn limit_factor_min(map: &wire::ClusterMap, shard: &wire::ShardInfo) -> u32 {
    if !map.started_small() {
        return 1;
    }
    // The range has `last - first + 1` hashes, which would overflow for the only shard. Adding the 1 after the division
    // avoids that, and rounds up.
    let standard_shards = shard.last.saturating_sub(shard.first) / STANDARD_SHARD_HASHES + 1;
    u32::try_from(standard_shards).unwrap_or(LIMIT_FACTOR_MAX)
}

#[cfg(test)]
mod tests;
