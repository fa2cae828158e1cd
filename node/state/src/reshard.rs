//! What splits and merges do to their shards (I16).
//!
//! A **source** keeps serving while its records are copied, and journals the keys that change meanwhile. Then it is
//! **sealed**, after which nothing changes. A **target** is a new shard that installs the records of its hashes, and
//! at last inherits the time, positions and rules of its sources. In a local split it starts from a [`seed`].

mod lookahead;
pub mod seed;
pub mod source;
pub mod target;
#[cfg(test)]
mod tests;

use borough_node_storage::store::StoreError;
use borough_proto::wire;
use borough_proto::wire::reshard_task::Task;

use super::index::is_claim_row;
use super::{Apply, Header, View, changes, keys, subscriptions};

/// A shard's part in the split or merge [`Header::reshard`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Phase {
    /// It has no part in one, or its part has ended.
    Idle = 0,
    Journaling = 1,
    /// The copy cannot be completed, because the journal reached its limit.
    Overflowed = 2,
    /// Likewise, because a seek has changed a backlog without writing its entries.
    Rewound = 3,
    Sealed = 4,
    Filling = 5,
}

impl Header {
    /// Whether the shard ignores commands, and must not be read.
    pub fn is_closed(&self) -> bool {
        matches!(self.phase(), Phase::Sealed | Phase::Filling)
    }

    /// Whether the replica of a target has all of its data.
    pub fn is_filled(&self) -> bool {
        self.reshard != 0 && self.phase() != Phase::Filling
    }

    /// [`owner_of`], and the owners of reserved change records if this source copies them.
    fn owner_of(&self, key: &[u8]) -> Option<Owner> {
        if self.copies_reserves && key.first() == Some(&keys::RESERVED_CHANGE) {
            return changes::hash_of(keys::unscoped(key)).map(Owner::Hash);
        }
        owner_of(key)
    }
}

/// Which targets get a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Owner {
    /// The one with this hash.
    Hash(u64),
    /// The keys of idempotency records and claim rows name no id. Their values may.
    All,
    /// The one with the source's first hash.
    First,
}

/// `None` for records that are not copied: they are derived from the documents, inherited at the end, or stay with
/// the source.
fn owner_of(key: &[u8]) -> Option<Owner> {
    match *key.first()? {
        keys::DOCUMENT => keys::parse_number(keys::unscoped(key)).map(Owner::Hash),
        keys::CHANGE => Some(changes::hash_of(key).map_or(Owner::All, Owner::Hash)),
        keys::SUBSCRIPTION => subscriptions::hash_of(key).map(Owner::Hash),
        keys::IDEMPOTENCY => Some(Owner::All),
        keys::RELEASED => Some(Owner::First),
        keys::ROW => is_claim_row(key).then_some(Owner::All),
        _ => None,
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    pub(super) fn reshard_task(&mut self, task: &wire::ReshardTask) -> Result<(), StoreError> {
        // A late duplicate from an earlier split or merge has a lower id.
        let is_new = task.id > self.header.reshard;
        let phase = (task.id == self.header.reshard).then(|| self.header.phase());
        match (&task.task, phase) {
            (Some(Task::Begin(bytes_max)), _) if is_new => self.begin_journal(task.id, *bytes_max),
            (Some(Task::Seal(_)), Some(Phase::Journaling)) => self.seal(),
            (Some(Task::Abort(_)), Some(phase)) if phase != Phase::Filling => self.abort_copy()?,
            (Some(Task::Create(create)), _) if self.header.reshard == 0 => {
                self.create_target(task.id, create)
            }
            (Some(Task::Copy(page)), Some(Phase::Filling)) => self.install_page(page)?,
            (Some(Task::Index(index)), Some(Phase::Filling)) => self.index_target(index)?,
            (Some(Task::Finish(finish)), Some(Phase::Filling)) => self.finish_target(finish)?,
            _ => {}
        }
        Ok(())
    }
}
