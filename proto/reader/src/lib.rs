//! Reads that take several requests: queries, counts, lookups by a unique value and consistent multi-document reads.
//! Writes by filter run here too, because they find their documents by a query.
//!
//! If one shard fails, the read fails. There are no partial results.

use std::time::Duration;

use borough_net::exchange::forward::failure;
use borough_net::exchange::{Answer, ForwardError, Forwarder, Why};
use borough_net::load::memory::Limit;
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::{ClusterMap, ShardId, wire};
use tokio::time::Instant;

mod aggregate;
pub mod costly;
mod expand;
mod many;
mod moments;
mod omission;
mod pace;
mod query;
mod sample;
mod scope;
#[cfg(test)]
#[path = "../../net/src/exchange/scripted.rs"]
mod scripted;
mod select;
mod snapshot;
mod sort;
mod walk;

pub use expand::{Expanded, Referrer};
pub use query::Found;
pub use select::Selected;

/// What a read needs from the request that it serves.
pub trait ReadContext: Send + Sync {
    /// How fresh a read of `shard` must be; `None` is linearizable.
    fn freshness(&self, shard: ShardId) -> Option<wire::Freshness>;

    /// Likewise for a read that follows from earlier answers. In a session, it must not go back behind those.
    fn later_freshness(&self, shard: ShardId) -> Option<wire::Freshness> {
        self.freshness(shard)
    }

    /// The only ids that the caller may read in this collection, or `None` for all. The reader asks for no others.
    fn readable_ids(&self, _collection: &str) -> Option<Vec<&str>> {
        None
    }

    /// Counts one batch of the targets of `expand` against the caller's limits.
    fn admit_batch(&self, _is_first: bool) -> Result<(), Problem> {
        Ok(())
    }

    /// The number of such batches that those limits admit after a long pause.
    fn batches_max(&self) -> usize {
        usize::MAX
    }

    /// Says how many such batches a retry needs, after one was refused.
    fn lacks_batches(&mut self, _count: usize) {}

    /// The shards that may hold a document that the request's session has seen. By default, all of them.
    fn seen_shards(&self, map: &ClusterMap) -> Vec<ShardId> {
        map.shards().iter().map(|shard| ShardId(shard.id)).collect()
    }

    /// Records an answer for the session token.
    fn observe<T>(&mut self, answer: &Answer<T>);

    /// Records the rows that a node has read for a query, also if that fails later.
    fn examined(&mut self, _rows: u64) {}

    /// The most that [`Self::reserve_bytes`] can account for in total.
    fn bytes_max(&self) -> usize {
        usize::MAX
    }

    /// Accounts for buffered groups. `false` ends the read as overloaded.
    fn reserve_bytes(&self, _bytes: usize) -> bool {
        true
    }

    /// Accounts for a buffered document. `false` ends the read as overloaded.
    fn reserve(&self, _document: &wire::Document) -> bool {
        true
    }
}

#[cfg(test)]
struct Linearizable;

#[cfg(test)]
impl ReadContext for Linearizable {
    fn freshness(&self, _: ShardId) -> Option<wire::Freshness> {
        None
    }

    fn observe<T>(&mut self, _: &Answer<T>) {}
}

/// Runs the reads of one request.
pub struct Reader<'a, C> {
    pub forwarder: &'a Forwarder,
    pub map: &'a ClusterMap,
    pub deadline: Instant,
    pub context: C,
}

impl<C: ReadContext> Reader<'_, C> {
    fn shard_of(&self, id: &str) -> Result<ShardId, ForwardError> {
        let shard = self.map.shard_of_id(id).map(|shard| ShardId(shard.id));
        shard.ok_or_else(|| failure(ShardId(0), Why::Unavailable, "the cluster has no shards yet"))
    }

    fn reserve(&self, document: &wire::Document) -> Result<(), ForwardError> {
        if self.context.reserve(document) {
            return Ok(());
        }
        Err(failure(self.shard_of(&document.id)?, Why::Overloaded, &Limit::Replies.to_string()))
    }

    fn reserve_more(&self, bytes: usize) -> Result<(), ForwardError> {
        if bytes == 0 || self.context.reserve_bytes(bytes) {
            return Ok(());
        }
        Err(failure(ShardId(0), Why::Overloaded, &Limit::Memory.to_string()))
    }

    fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }
}

/// Unlike a rate limit, such a refusal does not pass with time.
fn is_too_costly(problem: &Problem) -> bool {
    ProblemType::of(problem) == Some(ProblemType::QueryTooCostly)
}
