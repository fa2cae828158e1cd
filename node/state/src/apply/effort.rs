//! Estimates the [effort](borough_proto::data::work::effort) of an entry before it is applied, so that the node can keep a
//! costly one off its async runtime. This has no effect on the state.

use std::collections::BTreeMap;

use borough_proto::data::work::effort::{INLINE_EFFORT_MAX, comparisons_of, effort_of, passes_of};
use borough_proto::wire::op::Action;
use borough_proto::wire::step::Kind;
use borough_proto::{limits, wire};
use borough_query::writes::update;

use crate::index::Indexes;
use crate::{Apply, View, keys};

/// The estimate for an entry whose documents are not known in advance.
const HIGH: usize = INLINE_EFFORT_MAX + 1;
/// Decoding every element of an array costs as much as reading it this often.
const ARRAY_PASSES: usize = 8;
/// Splitting a text into words and writing their rows costs as much as reading it this often.
const WORD_INDEX_PASSES: usize = 32;
/// The effort of looking for one target of a reference.
const TARGET_LOOKUP: usize = 512;

impl<V: View + ?Sized> Apply<'_, V> {
    /// The effort of applying `command` next. It stops counting once that is too much for the runtime.
    pub fn effort(&mut self, command: &wire::Command) -> usize {
        let has_task = command.sweep.is_some() || command.index_task.is_some() || command.install.is_some();
        if has_task || self.shard.applied.is_none() {
            return HIGH;
        }
        self.effort_of_units(&command.units, &command.rules)
    }

    /// The bytes that this batch has written so far, including those that it has replaced or rolled back.
    pub fn written_bytes(&self) -> usize {
        self.overlay.changed_bytes
    }

    pub(crate) fn effort_of_units(
        &mut self,
        units: &[wire::Unit],
        rules: &BTreeMap<u32, wire::Rules>,
    ) -> usize {
        self.overlay.forget_read_ahead();
        if !self.shard.indexes.cascades(units.iter().flat_map(|unit| &unit.ops)).is_empty() {
            return HIGH;
        }
        let mut effort = 0;
        for unit in units {
            match unit.step.as_deref().and_then(|step| step.txn.zip(step.kind.as_ref())) {
                Some((txn, Kind::Resolve(_))) => {
                    let passes = if self.shard.indexes.is_empty() { 1 } else { limits::INDEXES_MAX };
                    effort += passes * self.prepared_bytes(txn);
                }
                Some((_, Kind::Erase(_) | Kind::RepairTime(_))) => return HIGH,
                _ => {}
            }
            let filter = unit.filter.as_ref().map_or("", |filter| filter.text.as_str());
            let filter_passes = passes_of(filter);
            effort += effort_of(filter, 0);
            for op in &unit.ops {
                if effort > INLINE_EFFORT_MAX {
                    return effort;
                }
                effort += self.effort_of_op(op, rules.get(&op.collection), filter_passes);
            }
        }
        effort
    }

    fn effort_of_op(&mut self, op: &wire::Op, rules: Option<&wire::Rules>, filter_passes: usize) -> usize {
        let OpEffort { fixed, stored_passes, .. } = OpEffort::of(op, &self.shard.indexes, rules);
        let stored_passes = stored_passes + filter_passes;
        if stored_passes == 0 || !crate::documents::operation::is_well_formed(&op.id, op.sort.as_deref()) {
            return fixed;
        }
        let key = keys::document_key(op.collection, &op.id, op.sort.as_deref());
        fixed + stored_passes * self.overlay.read_ahead(key)
    }
}

/// The effort of one operation, as far as it is known without its stored document.
#[derive(Debug, Clone, Copy, Default)]
pub struct OpEffort {
    /// The bytes of JSON that the operation brings.
    pub sent: usize,
    /// The effort if there is no document.
    pub fixed: usize,
    /// How often the operation may read the stored document.
    pub stored_passes: usize,
}

impl OpEffort {
    /// `rules` are those of the operation's collection.
    pub fn of(op: &wire::Op, indexes: &Indexes, rules: Option<&wire::Rules>) -> Self {
        let (sent, own_passes) = match &op.action {
            Some(Action::Put(put)) => (put.document.len(), 0),
            Some(Action::Merge(merge)) => (merge.patch.len(), 2),
            Some(Action::Add(add)) => (0, 2 * add.fields.len()),
            Some(Action::Update(changes)) => {
                let arrays = if changes.arrays.is_empty() { 0 } else { ARRAY_PASSES };
                (update::payload_bytes(changes), 2 + arrays + changes.add.len() + changes.set.len())
            }
            Some(Action::DeleteAll(_)) => return Self { fixed: HIGH, ..Self::default() },
            Some(Action::Delete(_)) if op.is_stepwise() => return Self { fixed: HIGH, ..Self::default() },
            Some(Action::Delete(_) | Action::Check(_) | Action::Reindex(_)) | None => (0, 0),
        };
        // A key takes a few bytes, and no field has more than so many.
        let references = indexes.of(op.collection).filter(|index| index.info.reference.is_some());
        let lookups = references.count() * (sent / 16).clamp(1, limits::ARRAY_ELEMENTS_MAX);
        let indexes = indexes.of(op.collection).map(|index| {
            let fields = index.info.fields.iter().map(|field| if field.array { ARRAY_PASSES } else { 1 });
            let words = if index.info.has_words() { WORD_INDEX_PASSES } else { 0 };
            fields.sum::<usize>() + words + comparisons_of(&index.info.condition)
        });
        let passes =
            own_passes + indexes.sum::<usize>() + usize::from(op.returns_document() || op.has_return());
        let rules = rules.filter(|_| op.stores()).into_iter().flat_map(|rules| &rules.conditions);
        let rule_passes: usize = rules.map(|condition| comparisons_of(condition)).sum();
        let condition =
            op.options.as_ref().and_then(|options| options.condition.as_deref()).unwrap_or_default();
        let read_passes = passes + passes_of(condition);
        Self {
            sent,
            fixed: effort_of(condition, 0) + lookups * TARGET_LOOKUP + sent * (passes + rule_passes),
            stored_passes: if read_passes > 0 { read_passes + rule_passes } else { 0 },
        }
    }
}
