//! Estimates the [effort](borough_proto::work::effort) of an entry before it is applied, so that the node can keep a
//! costly one off its async runtime. This has no effect on the state.

use borough_proto::wire::{self, op::Action, step::Kind};
use borough_proto::work::effort::{INLINE_EFFORT_MAX, comparisons_of, effort_of};
use borough_proto::{limits, update};

use super::{Apply, View, keys};

/// The estimate for an entry whose documents are not known in advance.
const HIGH: usize = INLINE_EFFORT_MAX + 1;
/// Decoding every element of an array costs as much as reading it this often.
const ARRAY_PASSES: usize = 8;

impl<V: View + ?Sized> Apply<'_, V> {
    /// The effort of applying `command` next. It stops counting once that is too much for the runtime.
    #[doc(hidden)]
    pub fn effort(&mut self, command: &wire::Command) -> usize {
        let has_task = command.sweep.is_some() || command.index_task.is_some() || command.install.is_some();
        if has_task || !self.loaded {
            return HIGH;
        }
        self.effort_of_units(&command.units, |collection| {
            let rules = command.rules.get(&collection).into_iter().flat_map(|rules| &rules.conditions);
            rules.map(|condition| comparisons_of(condition)).sum()
        })
    }

    /// The bytes that this batch has written so far, including those that it has replaced or rolled back.
    #[doc(hidden)]
    pub fn written_bytes(&self) -> usize {
        self.overlay.changed_bytes
    }

    pub(super) fn effort_of_units(
        &mut self,
        units: &[wire::Unit],
        rule_passes: impl Fn(u32) -> usize,
    ) -> usize {
        self.overlay.forget_read_ahead();
        let mut effort = 0;
        for unit in units {
            match unit.step.as_deref().and_then(|step| step.txn.zip(step.kind.as_ref())) {
                Some((txn, Kind::Resolve(_))) if !self.indexes.is_empty() => {
                    effort +=
                        self.overlay.read_ahead(keys::transaction(keys::PREPARED, txn)) * limits::INDEXES_MAX;
                }
                Some((_, Kind::Erase(_) | Kind::RepairTime(_))) => return HIGH,
                _ => {}
            }
            for op in &unit.ops {
                if effort > INLINE_EFFORT_MAX {
                    return effort;
                }
                effort += self.effort_of_op(op, if op.stores() { rule_passes(op.collection) } else { 0 });
            }
        }
        effort
    }

    fn effort_of_op(&mut self, op: &wire::Op, rule_passes: usize) -> usize {
        let (sent, own_passes) = match &op.action {
            Some(Action::Put(put)) => (put.document.len(), 0),
            Some(Action::Merge(merge)) => (merge.patch.len(), 2),
            Some(Action::Add(add)) => (0, 2 * add.fields.len()),
            Some(Action::Update(changes)) => {
                let arrays = if changes.arrays.is_empty() { 0 } else { ARRAY_PASSES };
                (update::payload_bytes(changes), 2 + arrays + changes.add.len() + changes.set.len())
            }
            Some(Action::DeleteAll(_)) => return HIGH,
            Some(Action::Delete(_) | Action::Check(_) | Action::Reindex(_)) | None => (0, 0),
        };
        let indexes = self.indexes.of(op.collection).map(|index| {
            let fields = index.info.fields.iter().map(|field| if field.array { ARRAY_PASSES } else { 1 });
            fields.sum::<usize>() + comparisons_of(&index.info.condition)
        });
        let passes =
            own_passes + indexes.sum::<usize>() + usize::from(op.returns_document() || op.has_return());
        let condition =
            op.options.as_ref().and_then(|options| options.condition.as_deref()).unwrap_or_default();
        let is_read = passes > 0 || !condition.is_empty();
        let stored = if is_read && super::operation::is_well_formed(&op.id, op.sort.as_deref()) {
            self.overlay.read_ahead(keys::document_key(op.collection, &op.id, op.sort.as_deref()))
        } else {
            0
        };
        effort_of(condition, stored) + (stored + sent) * (passes + rule_passes)
    }
}
