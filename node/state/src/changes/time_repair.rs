//! The part of a time repair that concerns change records and holds. Format 5.

use borough_node_storage::store::StoreError;
use borough_proto::wire::{ChangeRecord, Hold};
use bytes::Bytes;
use prost::Message;

use super::decode;
use super::retention::holds_in;
use crate::maintenance::time_repair::Repair;
use crate::{Apply, View, keys};

impl<V: View + ?Sized> Apply<'_, V> {
    /// Corrects a record in the log or a reserve. Trimming by age would stop at one from the future.
    pub(crate) fn repair_change(
        &mut self,
        repair: &Repair,
        key: Bytes,
        value: Bytes,
    ) -> Result<(), StoreError> {
        let (old_bytes, mut record) = (value.len(), decode::<ChangeRecord>(value)?);
        if record.stamp_ms <= repair.to_ms {
            return Ok(());
        }
        record.stamp_ms = repair.to_ms;
        if key.first() == Some(&keys::CHANGE) {
            return self.install_change(key, Some(&Bytes::from(record.encode_to_vec())));
        }
        self.replace_reserved(key, old_bytes, &record);
        Ok(())
    }

    pub(crate) fn repair_holds(&mut self, repair: &Repair) -> Result<(), StoreError> {
        for (name, hold) in holds_in(&self.overlay)? {
            self.put_hold(&name, Hold { until_ms: repair.shift(hold.until_ms), ..hold });
        }
        Ok(())
    }

    /// The records from before a merge are trimmed by the time of the merge.
    pub(crate) fn repair_history(&mut self, repair: &Repair) {
        if let Some(mut history) = self.shard.rules.history.clone() {
            history.time_ms = repair.past(history.time_ms, self.header.time_ms);
            self.edit_rules(|rules| rules.history = Some(history));
        }
    }
}
