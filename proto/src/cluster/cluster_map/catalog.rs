//! Lookups in the catalog's lists, and batches of its commands.

use prost::Message as _;

use crate::limits::{DEFINITIONS_AT_ONCE_MAX, DEFINITIONS_BYTES_MAX};
use crate::wire::{self, catalog_command::Change};

/// Ids are given out in ascending order, so a binary search finds them. Nothing checks that order, so a miss is
/// confirmed by a scan.
fn position<T, K: Ord + Copy>(items: &[T], id: K, id_of: impl Fn(&T) -> K) -> Option<usize> {
    items.binary_search_by_key(&id, &id_of).ok().or_else(|| items.iter().position(|item| id_of(item) == id))
}

impl wire::ClusterMap {
    pub fn find_collection(&self, id: u32) -> Option<&wire::CollectionInfo> {
        self.collections.get(position(&self.collections, id, |info| info.id)?)
    }

    pub fn find_index(&self, id: u32) -> Option<&wire::IndexInfo> {
        self.indexes.get(position(&self.indexes, id, |info| info.id)?)
    }

    pub fn find_index_mut(&mut self, id: u32) -> Option<&mut wire::IndexInfo> {
        let found = position(&self.indexes, id, |info| info.id)?;
        self.indexes.get_mut(found)
    }
}

impl wire::Catalog {
    pub fn find_operation(&self, id: u64) -> Option<&wire::Operation> {
        self.operations.get(position(&self.operations, id, |operation| operation.id)?)
    }

    pub fn find_operation_mut(&mut self, id: u64) -> Option<&mut wire::Operation> {
        let found = position(&self.operations, id, |operation| operation.id)?;
        self.operations.get_mut(found)
    }
}

impl wire::CatalogBatch {
    /// The fewest batches that have `changes` in their order, and keep the limits.
    pub fn all_of(changes: impl IntoIterator<Item = Change>) -> Vec<Self> {
        let (mut batches, mut bytes) = (Vec::<Self>::new(), 0);
        for change in changes {
            let command = wire::CatalogCommand { change: Some(change) };
            bytes += command.encoded_len();
            match batches.last_mut() {
                Some(last)
                    if last.commands.len() < DEFINITIONS_AT_ONCE_MAX && bytes <= DEFINITIONS_BYTES_MAX =>
                {
                    last.commands.push(command);
                }
                _ => {
                    bytes = command.encoded_len();
                    batches.push(Self { commands: vec![command] });
                }
            }
        }
        batches
    }
}
