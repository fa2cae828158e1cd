//! Installs copied records, with the copy's progress in the same batch (I4), and raises positions above their versions.

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::StoreError;
use borough_proto::text::age::is_future;
use borough_proto::{limits, wire};
use borough_query::index::row::claim_owner;
use bytes::Bytes;
use prost::Message;

use super::operation;
use super::record::{CLAIM, Record};
use crate::{Apply, View, damaged, dedup, keys, subscriptions};

/// The highest version that a restore may bring. It leaves the upper half of all positions to later writes (I10).
pub const FLOOR_MAX: u64 = u64::MAX / 2;

/// Whether a write could have produced the record.
pub fn is_installable(record: &wire::CopyRecord) -> bool {
    if let Some(idempotency) = &record.idempotency {
        return dedup::is_well_formed(idempotency);
    }
    if let Some(change) = &record.backlog {
        return subscriptions::backup::is_well_formed(change);
    }
    if record.claim {
        return operation::is_well_formed(&record.id, record.sort.as_deref())
            && claim_owner(&record.body).is_some();
    }
    (1..=limits::ID_BYTES_MAX).contains(&record.id.len())
        && record.sort.as_ref().is_none_or(|sort| (1..=limits::SORT_BYTES_MAX).contains(&sort.len()))
        && record.body.len() <= limits::DOCUMENT_BYTES_MAX
        && (record.removed || record.body.trim_ascii().starts_with(b"{"))
        && record.flags < CLAIM
        && record.version <= FLOOR_MAX
}

/// The proposer calls this, because a record or an event from the future would neither age nor make room for others.
pub fn replace_future_stamps(record: &mut wire::CopyRecord, now_ms: u64) {
    if let Some(copy) = &mut record.idempotency {
        dedup::replace_future_stamp(copy, now_ms);
    }
    if let Some(event) = record.backlog.as_mut().and_then(|change| change.record.as_mut()) {
        for stamp_ms in [&mut event.stamp_ms, &mut event.queued_ms] {
            if is_future(*stamp_ms, now_ms) {
                *stamp_ms = now_ms;
            }
        }
    }
}

/// The key of a slice's progress. Without a slice, it marks a fill that has ended, and is the prefix of its slices.
fn progress_key(fill: u64, slice: Option<u64>) -> Bytes {
    let numbers = [fill].into_iter().chain(slice).flat_map(u64::to_be_bytes);
    [keys::FILL].into_iter().chain(numbers).collect()
}

/// The last step of the slice that `install` names, or `u64::MAX` once its fill has ended.
///
/// # Errors
/// Those of `get`, or `Damaged`.
pub fn progress(
    install: &wire::Install,
    get: impl Fn(&[u8]) -> Result<Option<Bytes>, StoreError>,
) -> Result<u64, StoreError> {
    let step = get(&progress_key(install.fill, Some(install.slice)))?;
    if get(&progress_key(install.fill, None))?.is_some() {
        return Ok(u64::MAX);
    }
    u64::decode(step.unwrap_or_default()).map_err(|error| damaged("restore progress", &error))
}

impl<V: View + ?Sized> Apply<'_, V> {
    pub(crate) fn install(&mut self, install: &wire::Install) -> Result<(), StoreError> {
        if install.step <= progress(install, |key| self.overlay.get(key))?
            && !defect::has(Defect::InstallOldPage)
        {
            return Ok(());
        }
        self.overlay
            .put(progress_key(install.fill, Some(install.slice)), install.step.encode_to_vec().into());
        for (number, record) in (0..).zip(&install.records).filter(|(_, record)| is_installable(record)) {
            match &record.idempotency {
                // A copy of the key, so that the engine's buffer does not keep the whole entry in memory.
                Some(wire::IdempotencyRecord { key, value, .. }) => {
                    self.install_key(number, Bytes::copy_from_slice(key), value.clone(), Some(install))?
                }
                None => match &record.backlog {
                    Some(change) => self.install_backlog(change)?,
                    None if record.claim => self.install_claim(record)?,
                    None => self.install_document(record)?,
                },
            }
        }
        self.list_orphans()
    }

    fn install_document(&mut self, copy: &wire::CopyRecord) -> Result<(), StoreError> {
        let key = keys::document_key(copy.collection, &copy.id, copy.sort.as_deref());
        let old = self.stored(&key)?;
        if old.as_ref().is_none_or(|old| old.version < copy.version) {
            let &wire::CopyRecord { flags, version, expires_ms, .. } = copy;
            let new = (!copy.removed).then(|| Record { flags, version, expires_ms, body: copy.body.clone() });
            self.replace(key, old.as_ref(), new.as_ref())?;
        }
        Ok(())
    }

    /// Installs a claim. Its new version stops a cleanup that has seen the value released.
    fn install_claim(&mut self, copy: &wire::CopyRecord) -> Result<(), StoreError> {
        let key = keys::document_key(copy.collection, &copy.id, copy.sort.as_deref());
        let (old, version) = (self.stored(&key)?, self.header.position(self.entry.index, 0));
        let new = Record { flags: CLAIM, version, expires_ms: None, body: copy.body.clone() };
        self.replace(key, old.as_ref(), Some(&new))
    }

    /// From this entry on, positions are above `floor`.
    pub(crate) fn lift_above(&mut self, floor: u64) {
        let first_free = (floor >> crate::SLOT_MAX.count_ones()) + 1;
        self.header.lift = self.header.lift.max(first_free.saturating_sub(self.entry.index));
    }

    pub(crate) fn raise(&mut self, raise: &wire::Raise) -> Result<(), StoreError> {
        if !defect::has(Defect::ReuseVersions) {
            self.lift_above(raise.floor.min(FLOOR_MAX));
        }
        self.header.time_ms = self.header.time_ms.max(raise.time_ms);
        if raise.undoes_keys {
            self.note_restore(raise.fill, self.header.time_ms);
        }
        let ended = progress_key(raise.fill, None);
        for slice in self.overlay.first(keys::prefixed(&ended), usize::MAX, |key, _| Ok(key))? {
            self.overlay.remove(slice);
        }
        self.overlay.put(ended, Bytes::new());
        Ok(())
    }
}
