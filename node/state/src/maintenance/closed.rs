//! The deleted collections and indexes that a shard has closed. It serves them no more, whatever its node's map says (I18).
//!
//! Ids are never reused, so the set only grows. Between two of its ranges lies an id that is in use, which bounds it.

use std::sync::Arc;

use borough_node_storage::store::StoreError;
use borough_proto::wire::subscription_task::Task;
use borough_proto::wire::{self, IdRange};
use bytes::Bytes;
use prost::Message;

use crate::{Apply, View, damaged, keys};

#[derive(Clone, PartialEq, Message)]
pub struct Closed {
    /// The closed ids, as ranges in order and with gaps between them.
    #[prost(message, repeated, tag = "1")]
    pub ranges: Vec<IdRange>,
    /// The epoch of the latest rules that the shard has confirmed. A split or merge need not pass it on: its targets
    /// serve only by a later map.
    #[prost(uint64, tag = "2")]
    pub rules_epoch: u64,
}

impl Closed {
    pub fn load<V: View + ?Sized>(view: &V) -> Result<Self, StoreError> {
        Self::decode(view.get(&keys::CLOSED)?.unwrap_or_default())
            .map_err(|error| damaged("closed ids", &error))
    }

    pub fn contains(&self, id: u32) -> bool {
        self.ranges
            .get(self.ranges.partition_point(|range| range.end <= id))
            .is_some_and(|range| range.start <= id)
    }

    /// A closed collection that `command` would use. Resolves name none, so transactions that were prepared still end.
    pub fn used_by(&self, command: &wire::Command) -> Option<u32> {
        let dead_letters = match command.subscription_task.as_ref().and_then(|task| task.task.as_ref()) {
            Some(Task::DeadLetters(letters)) => Some(letters.collection),
            _ => None,
        };
        let used = command.units.iter().flat_map(|unit| &unit.ops).flat_map(wire::Op::collections);
        used.chain(dead_letters).find(|&id| self.contains(id))
    }

    /// Whether `command` would store documents for a leader whose map is older than the confirmed rules.
    pub fn may_lack_rules(&self, command: &wire::Command) -> bool {
        command.map_epoch < self.rules_epoch
            && command.units.iter().flat_map(|unit| &unit.ops).any(wire::Op::stores)
    }

    fn with(&self, more: &[IdRange]) -> Self {
        let mut ranges = [self.ranges.as_slice(), more].concat();
        ranges.retain(|range| range.start < range.end);
        ranges.sort_by_key(|range| range.start);
        ranges.dedup_by(|next, kept| {
            let touches = next.start <= kept.end;
            if touches {
                kept.end = kept.end.max(next.end);
            }
            touches
        });
        Self { ranges, rules_epoch: self.rules_epoch }
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    pub(crate) fn close_deleted(&mut self, ids: &[IdRange], rules_epoch: u64) {
        let mut closed = self.shard.indexes.closed().with(ids);
        closed.rules_epoch = closed.rules_epoch.max(rules_epoch);
        if closed != *self.shard.indexes.closed() {
            self.header.has_tables = true;
            self.overlay.put(Bytes::from_static(&keys::CLOSED), closed.encode_to_vec().into());
            Arc::make_mut(&mut self.shard.indexes).set_closed(closed);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use borough_proto::cluster::format;
    use borough_proto::wire::step::Kind;
    use borough_proto::wire::step_reply::State;

    use super::*;
    use crate::tests::{Shard, close, command, dump, put, unit};
    use crate::txn::{state_of, step_unit};

    const TXN: wire::Txn = wire::Txn { nonce: 1, expires_ms: u64::MAX };

    pub(crate) fn closed_ids(shard: &Shard) -> Vec<u32> {
        let closed = Closed::load(&shard.view).unwrap();
        (0..20).filter(|&id| closed.contains(id)).collect()
    }

    fn step(kind: Kind, ops: Vec<wire::Op>) -> wire::Command {
        command(0, vec![wire::Unit { ops, ..step_unit(TXN, kind) }])
    }

    #[test]
    fn a_late_entry_reopens_nothing() {
        let mut shard = Shard::default();
        for (start, end) in [(7, 9), (2, 5), (3, 4), (5, 6), (12, 10), (2, 3)] {
            shard.apply(close(start, end));
        }
        assert_eq!(closed_ids(&shard), [2, 3, 4, 5, 7, 8]);
        assert_eq!(Closed::load(&shard.view).unwrap().ranges.len(), 2);
    }

    #[test]
    fn a_closed_collection_takes_no_write_but_its_prepares_are_resolved() {
        let mut shard = Shard::default();
        shard.apply(step(Kind::Prepare(1), vec![put("early", "{}")]));
        shard.apply(close(1, 2));
        let resolved = shard.apply(step(Kind::Resolve(wire::Resolve { commit: true, entry: 1 }), Vec::new()));
        assert_eq!(state_of(&resolved.units[0]), State::Committed);
        let (before, other) = (dump(&shard.view), wire::Op { collection: 2, ..put("a", "{}") });
        for refused in [
            command(0, vec![unit(vec![other.clone(), put("a", "{}")])]),
            step(Kind::Prepare(1), vec![put("a", "{}")]),
            step(Kind::Commit(wire::Commit::default()), vec![put("a", "{}")]),
        ] {
            let reply = shard.apply(refused);
            assert!(
                reply.sealed
                    && matches!(reply.ignored, Some(wire::command_reply::Ignored::ClosedCollection(_))),
                "{reply:?}"
            );
        }
        assert_eq!(dump(&shard.view), before);
        assert!(shard.op(0, other).succeeded());
    }

    #[test]
    fn a_closed_index_has_no_conflicts() {
        let key =
            |collection, id: &str| Some(wire::DocumentKey { collection, id: id.to_owned(), sort: None });
        let claim = |shard: &mut Shard, owner| {
            let mut commit = step(Kind::Commit(wire::Commit::default()), Vec::new());
            let claim = wire::Claim { key: key(9, "value"), owner: key(1, owner), replaces: 0 };
            commit.units[0].step.as_mut().unwrap().claims.push(claim);
            state_of(&shard.apply(commit).units[0])
        };
        let shard = &mut Shard::default();
        assert_eq!([claim(shard, "a"), claim(shard, "b")], [State::Committed, State::Pending]);
        shard.apply(close(9, 10));
        assert_eq!(claim(shard, "b"), State::Committed);
    }

    #[test]
    fn a_sweep_closes_what_it_empties_from_format_4() {
        for (format, closed) in [(format::V3, vec![]), (format::V4, vec![5])] {
            let mut shard = Shard::default();
            let sweep = Some(wire::Sweep { collections: vec![5], ..Default::default() });
            shard.apply(wire::Command { format, sweep, ..Default::default() });
            assert_eq!(closed_ids(&shard), closed);
        }
    }
}
