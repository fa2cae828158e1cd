//! Lets a long `skip` leave most of its ranks on the nodes.
//!
//! A node sends only every n-th rank, which stands for the matches since its previous one. Merging these **samples**
//! undercounts by less than one **stride** for each shard. Before that could pass the end of the skip, each shard goes
//! back to its last sample that was counted, and the rest is merged rank by rank.

use std::collections::BTreeMap;

use borough_proto::ShardId;
use bytes::Bytes;

use super::{Answer, Pending, Run};

/// A shorter stride saves less than its further round costs.
const STRIDE_MIN: u32 = 16;

/// The samples of one skip.
pub(super) struct Samples {
    pub stride: u32,
    /// A sample may be counted while the count is below this.
    pub count_max: u32,
    /// The shards of each reply, the rank after which it starts, and its samples.
    replies: Vec<(Vec<ShardId>, Option<Bytes>, Vec<Bytes>)>,
}

impl Samples {
    /// For so many shards whose ranks interleave. `None` if the skip is short.
    pub fn new(skip: u32, shards: usize) -> Option<Self> {
        let shards = u32::try_from(shards).ok()?;
        // As many ranks are then sent as samples as are read twice.
        let stride = skip.checked_div(shards)?.isqrt();
        (stride >= STRIDE_MIN).then(|| Self {
            stride,
            count_max: skip - stride * shards,
            replies: Vec::new(),
        })
    }

    pub fn note(&mut self, answer: &Answer) {
        let ranks = answer.reply.items.iter().map(|item| item.position.clone()).collect();
        self.replies.push((answer.shards.clone(), answer.after.clone(), ranks));
    }

    /// Makes the shards report again what the samples from `first` on stand for.
    pub fn go_back(self, run: &Run<'_>, first: &Bytes, pending: &mut Vec<Pending>) {
        let mut places = BTreeMap::new();
        for (shards, after, ranks) in self.replies {
            let counted = ranks.partition_point(|rank| run.follows(first, rank));
            if counted < ranks.len() {
                let through = ranks.into_iter().take(counted).next_back().or(after);
                for shard in shards {
                    places.entry(shard).or_insert_with(|| through.clone());
                }
            }
        }
        pending.retain(|other| !places.contains_key(&other.shard));
        pending.extend(places.into_iter().map(|(shard, through)| Pending { shard, through, last: None }));
    }
}
