//! Keeps a walk at one moment of each shard: names the moments in its requests, and notices when a reply has another.

use std::collections::BTreeMap;

use borough_proto::{NodeId, ShardId, wire};

use super::{ForwardError, Why, failure};

/// How often a walk starts over before it fails.
const RESTARTS_MAX: u32 = 4;

pub(super) struct Moments {
    id: u64,
    shards: BTreeMap<ShardId, Known>,
    restarts: u32,
    /// The last shard that has lost its moment.
    lost: ShardId,
}

#[derive(Default)]
struct Known {
    /// The legs of the walk in this shard.
    reads: u32,
    /// The one that has the moment.
    node: Option<NodeId>,
    /// The moment of the shard, or of each of its successors.
    parts: Vec<(wire::HashRange, u64)>,
}

impl Moments {
    /// `legs` has the shard of each leg.
    pub fn new(legs: impl Iterator<Item = ShardId>) -> Self {
        let mut shards = BTreeMap::<ShardId, Known>::new();
        legs.for_each(|shard| shards.entry(shard).or_default().reads += 1);
        Self { id: rand::random(), shards, restarts: 0, lost: ShardId(0) }
    }

    pub fn request(&self, shard: ShardId) -> wire::Moment {
        let reads = self.shards.get(&shard).map_or(1, |known| known.reads);
        wire::Moment { id: self.id, reads }
    }

    /// The node that all legs in `shard` ask first. `any` chooses it.
    pub fn node(&mut self, shard: ShardId, any: impl FnOnce() -> Option<NodeId>) -> Option<NodeId> {
        let known = self.shards.get_mut(&shard)?;
        known.node = known.node.or_else(any);
        known.node
    }

    /// Whether a reply for these `hashes` of `shard` has the same `moment` as the earlier ones.
    pub fn note(
        &mut self,
        shard: ShardId,
        node: NodeId,
        hashes: Option<wire::HashRange>,
        moment: u64,
    ) -> bool {
        let (known, hashes) = (self.shards.entry(shard).or_default(), hashes.unwrap_or(wire::HashRange::ALL));
        known.node = Some(node);
        if known.parts.iter().any(|&(other, own)| own != moment && other.intersect(hashes).is_some()) {
            self.lost = shard;
            return false;
        }
        if !known.parts.contains(&(hashes, moment)) {
            known.parts.push((hashes, moment));
        }
        true
    }

    /// # Errors
    /// If that has happened too often.
    pub fn start_over(&mut self) -> Result<(), ForwardError> {
        if self.restarts == RESTARTS_MAX {
            let detail =
                "the shard changed too fast to be read at one moment; try again, or narrow the filter";
            return Err(failure(self.lost, Why::Overloaded, detail));
        }
        (self.id, self.restarts) = (rand::random(), self.restarts + 1);
        self.shards.values_mut().for_each(|known| known.parts.clear());
        Ok(())
    }
}
