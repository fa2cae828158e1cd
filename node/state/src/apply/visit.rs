//! Visits stored values in bounded steps, for work that spans several log entries (I8).

use std::ops::Bound;

use borough_node_storage::store::{KeyRange, StoreError};
use bytes::Bytes;

use crate::documents::read;
use crate::{Apply, View};

// All replicas must agree on these limits.
/// A step reads this much, and each stored value counts as at least `VALUE_BYTES_MIN`.
pub(crate) const STEP_BYTES: usize = 2 << 20;
const VALUE_BYTES_MIN: usize = 512;
/// A step also ends once it has written this many change records for backups.
const STEP_RECORDS: usize = 16_384;

impl<V: View + ?Sized> Apply<'_, V> {
    /// Continues after `cursor`, and returns whether it has reached the end. `visit` returns the bytes that it has read
    /// besides the value.
    pub(crate) fn visit_range(
        &mut self,
        range: KeyRange,
        cursor: &mut Bytes,
        budget: &mut usize,
        visit: &dyn Fn(&mut Self, Bytes, Bytes) -> Result<usize, StoreError>,
    ) -> Result<bool, StoreError> {
        let range = match range {
            (Bound::Included(first), to) if first <= *cursor => (Bound::Excluded(cursor.clone()), to),
            range => range,
        };
        if read::is_empty(&range) {
            return Ok(true);
        }
        let (mut found, mut bytes, mut is_all) = (Vec::new(), 0, true);
        for stored in self.overlay.scan(range) {
            let (key, value) = stored?;
            if bytes >= *budget {
                is_all = false;
                break;
            }
            bytes += value.len().max(VALUE_BYTES_MIN);
            found.push((key, value));
        }
        for (key, value) in found {
            if *budget == 0 || self.entry.slot >= STEP_RECORDS {
                return Ok(false);
            }
            *cursor = Bytes::copy_from_slice(&key);
            let read_bytes = value.len().max(VALUE_BYTES_MIN) + visit(self, key, value)?;
            *budget = budget.saturating_sub(read_bytes);
        }
        Ok(is_all)
    }
}
