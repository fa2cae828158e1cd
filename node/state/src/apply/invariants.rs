//! Asserts what one log entry may do to a shard, so that a bug stops the node at its cause.
//!
//! Each check compares the state after the entry with the state before it. So it holds for any command and any stored
//! data, even damaged data (I10).

use borough_node_storage::fault::defect;
use borough_proto::wire;

use crate::reshard::Phase;
use crate::{Apply, Header, View};

impl Header {
    /// The fields that writes change, with their names.
    fn contents(&self) -> [(&'static str, u64); 6] {
        [
            ("time_ms", self.time_ms),
            ("lift", self.lift),
            ("documents", self.documents),
            ("document_bytes", self.document_bytes),
            ("idempotency_records", self.idempotency_records),
            ("changes_last", self.changes_last),
        ]
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Checks the entry that was just applied to a shard whose header was `before`.
    pub(crate) fn check_invariants(&self, before: &Header, command: &wire::Command) {
        let index = self.entry.index;
        let repairs = before.repairing || before.repair != self.header.repair;
        let may_fall = |name: &str| repairs && matches!(name, "time_ms" | "keys_evicted_ms");
        for ((name, before), (_, after)) in before.monotonic().into_iter().zip(self.header.monotonic()) {
            assert!(
                after >= before || may_fall(name),
                "entry {index} lowered {name} from {before} to {after}"
            );
        }
        self.check_unit_ended();
        assert!(
            self.unit.cascaded.is_empty(),
            "entry {index} cascaded outside a unit: {:?}",
            self.unit.cascaded
        );
        assert!(self.unit.transaction.is_none(), "entry {index} committed a transaction outside a unit");
        if defect::planted().is_none() {
            self.check_position(before, command);
            self.check_seal(before, command);
        }
    }

    /// A unit is kept or rolled back before its state is dropped, because a rollback needs that state.
    pub(super) fn check_unit_ended(&self) {
        let open = (self.overlay.in_unit, self.shard.sizes.in_unit, self.unit.indexes_before.is_some());
        assert_eq!(open, (false, false, false), "entry {} left a unit open", self.entry.index);
    }

    /// A cut takes the changes up to the end of an entry, so each entry's must be at its own positions (I15).
    fn check_position(&self, before: &Header, command: &wire::Command) {
        let (index, last) = (self.entry.index, self.header.changes_last);
        // A target copies its sources' records before it lifts its positions above them.
        if last != before.changes_last && command.reshard_task.is_none() {
            // A restore lifts the positions in the middle of an entry.
            let first = before.position(index, 0).min(self.header.position(index, 0));
            let own = first..=before.end_of(index).max(self.header.end_of(index));
            assert!(
                own.contains(&last),
                "entry {index} has positions {own:?}, but recorded a change at {last}"
            );
        }
    }

    /// A source is sealed outside any transaction, and no write reaches it or an unfinished target (I16).
    fn check_seal(&self, before: &Header, command: &wire::Command) {
        let (index, from, to) = (self.entry.index, before.phase(), self.header.phase());
        if to == Phase::Sealed && from != Phase::Sealed {
            assert!(from == Phase::Journaling, "entry {index} sealed a shard in phase {from:?}");
            let table = &self.shard.transactions;
            assert!(
                table.is_settled(),
                "entry {index} sealed a shard in a transaction, with {} locks",
                table.lock_count()
            );
        }
        let fills = from == Phase::Filling && command.reshard_task.is_some();
        if before.is_closed() && !fills {
            let (before, after) = (before.contents(), self.header.contents());
            assert_eq!(before, after, "entry {index} changed a shard in phase {from:?}");
        }
    }
}
