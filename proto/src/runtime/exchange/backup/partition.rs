//! The calls that restore a partition in place.

use super::{BackupClient, BackupError};
use crate::key::hash_id;
use crate::positions::Positions;
use crate::wire::{self, backup_request::Call};

const PAGE_ITEMS: u32 = 1000;
const PAGE_BYTES: u32 = 1 << 20;

impl BackupClient {
    /// A page of the documents that `id` has in a collection now.
    #[doc(hidden)]
    pub async fn scan_partition(
        &self,
        collection: u32,
        id: &str,
        after: Option<wire::DocumentKey>,
    ) -> Result<wire::ScanReply, BackupError> {
        let (hash, partition) = (hash_id(id), Some(id.to_owned()));
        let scan = wire::Scan {
            collection,
            partition,
            after,
            limit: PAGE_ITEMS,
            limit_bytes: PAGE_BYTES,
            ..Default::default()
        };
        Ok(self.call(Some((hash, hash)), Call::Scan(scan)).await?.scanned.unwrap_or_default())
    }

    /// Like [`Self::positions`] for one hash, so that no other shard has to be available.
    #[doc(hidden)]
    pub async fn position_of(&self, hash: u64) -> Result<Positions, BackupError> {
        let probe = wire::ReadPage { probe: Some(u32::MAX), ..Default::default() };
        Ok(Positions::uniform(self.call(Some((hash, hash)), Call::Page(probe)).await?.number))
    }

    /// Writes to `id`. Each operation needs a precondition, because the call may be repeated.
    #[doc(hidden)]
    pub async fn write_partition(
        &self,
        id: &str,
        units: Vec<wire::Unit>,
    ) -> Result<Vec<wire::UnitReply>, BackupError> {
        let hash = hash_id(id);
        Ok(self.call(Some((hash, hash)), Call::Write(wire::Units { units })).await?.written)
    }
}
