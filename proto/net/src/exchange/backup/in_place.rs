//! The calls that restore documents in place.

use std::time::Duration;

use borough_proto::cluster::key::hash_id;
use borough_proto::data::positions::Positions;
use borough_proto::wire;
use borough_proto::wire::backup_change::Action;
use borough_proto::wire::backup_request::Call;

use super::{BackupClient, BackupError};

const PAGE_ITEMS: u32 = 1000;
const PAGE_BYTES: u32 = 1 << 20;

impl BackupClient {
    /// A page of the documents that `id` has in a collection now.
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
    pub async fn position_of(&self, hash: u64) -> Result<Positions, BackupError> {
        let probe = wire::ReadPage { probe: Some(u32::MAX), ..Default::default() };
        Ok(Positions::uniform(self.call(Some((hash, hash)), Call::Page(probe)).await?.number))
    }

    /// Reads up to 100 documents of one shard. If they are large it returns only the first ones, but at least one.
    pub async fn read_documents(
        &self,
        keys: &[wire::DocumentKey],
    ) -> Result<Vec<Option<wire::Document>>, BackupError> {
        let read = Call::Read(wire::Read { keys: keys.to_vec(), ..Default::default() });
        match self.call(span(keys.iter().map(|key| key.id.as_str())), read).await.map(|reply| reply.found) {
            Ok(Some(found)) if found.items.len() == keys.len() => {
                return Ok(found.items.into_iter().map(|item| item.document).collect());
            }
            Ok(_) | Err(BackupError::Split) => {}
            Err(error) => return Err(error),
        }
        // A scan for each also works with a node of release 0.7.
        let (mut documents, mut bytes) = (Vec::new(), 0);
        for key in keys {
            let (collection, partition, start) = (key.collection, Some(key.id.clone()), key.sort.clone());
            let scan = wire::Scan {
                collection,
                partition,
                start,
                limit: 1,
                limit_bytes: PAGE_BYTES,
                ..Default::default()
            };
            let page = self
                .call(span([key.id.as_str()].into_iter()), Call::Scan(scan))
                .await?
                .scanned
                .unwrap_or_default();
            let found = page.items.into_iter().find(|document| document.sort == key.sort);
            bytes += found.as_ref().map_or(0, |document| document.body.len());
            documents.push(found);
            if bytes > PAGE_BYTES as usize {
                break;
            }
        }
        Ok(documents)
    }

    /// Writes units whose first operations are in one shard. Each operation needs a precondition, because the call may
    /// be repeated.
    pub async fn write_documents(&self, units: Vec<wire::Unit>) -> Result<Vec<wire::UnitReply>, BackupError> {
        let hashes = span(units.iter().filter_map(|unit| unit.ops.first()).map(|op| op.id.as_str()));
        Ok(self.call(hashes, Call::Write(wire::Units { units })).await?.written)
    }

    /// The restores in place that have not brought everything back, oldest first.
    pub async fn in_place_restores(&self) -> Result<Vec<wire::InPlaceRestore>, BackupError> {
        Ok(self.call(None, Call::InPlaceRestores(true)).await?.in_place_restores)
    }

    /// Needs data format 8.
    pub async fn record_in_place(&self, restore: wire::InPlaceRestore) -> Result<(), BackupError> {
        self.change("", Duration::ZERO, Action::RecordInPlace(restore)).await.map(drop)
    }
}

/// The lowest and the highest hash of these ids.
fn span<'a>(ids: impl Iterator<Item = &'a str>) -> Option<(u64, u64)> {
    ids.map(hash_id).map(|hash| (hash, hash)).reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)))
}
