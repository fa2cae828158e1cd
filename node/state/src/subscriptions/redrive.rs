//! Queues dead letters again. Deleting a letter and queuing its event are one step, so a repeat does neither. Format 3.
//!
//! A redriven event is not its document's delayed job. A later write, deletion or expiry of the document
//! therefore does not replace or cancel the event.

use borough_node_storage::store::StoreError;
use borough_proto::wire::{self, LeaseOutcome};

use super::{Queue, WINDOW};
use crate::{Apply, View};

impl<V: View + ?Sized> Apply<'_, V> {
    pub(super) fn redrive(
        &mut self,
        mut queue: Queue,
        letters: &wire::Redrive,
    ) -> Result<LeaseOutcome, StoreError> {
        let mut outcome = LeaseOutcome::default();
        if queue.removed || letters.collection == queue.info.collection {
            return Ok(outcome);
        }
        for item in letters.items.iter().take(WINDOW) {
            let record = self.without_unknown_mark(item.record.clone().unwrap_or_default());
            let op = wire::Op {
                collection: letters.collection,
                id: record.id.clone(),
                sort: Some(item.sort.clone()),
                action: Some(wire::op::Action::Delete(wire::Delete::default())),
                precondition: Some(wire::Precondition { if_match: vec![item.version], ..Default::default() }),
                ..Default::default()
            };
            let deleted = self.apply_op(op)?;
            if deleted {
                self.append(&mut queue, record, item.kind());
            }
            outcome.accepted.push(deleted);
        }
        self.store_queue(queue);
        Ok(outcome)
    }
}
