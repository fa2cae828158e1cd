//! The catalog as a Raft state machine: one small record in the meta group's space.

use std::sync::Arc;

use borough_node_storage::store::snapshot::VersionedSpace;
use borough_node_storage::store::{Batch, Space, StoreError};
use borough_placement::catalog;
use borough_proto::{ClusterMap, wire};
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;

use super::history::{Held, History};
use crate::cluster::map::MapCell;
use crate::raft::{Machine, Reply};

const CATALOG_KEY: &[u8] = b"catalog";

/// Applies catalog commands and publishes each new cluster map to the node.
pub struct CatalogMachine {
    catalog: Mutex<Arc<wire::Catalog>>,
    /// An equal catalog that commands are applied to. It is copied only if they have changed it.
    draft: Mutex<Option<wire::Catalog>>,
    history: Mutex<History>,
    map: MapCell,
}

impl CatalogMachine {
    pub fn new(map: MapCell) -> Arc<Self> {
        Arc::new(Self { catalog: Mutex::default(), draft: Mutex::default(), history: Mutex::default(), map })
    }

    /// The map as applied here; empty before the cluster is initialised.
    pub fn map(&self) -> wire::ClusterMap {
        self.catalog.lock().map.clone().unwrap_or_default()
    }

    /// All of the catalog as applied here.
    pub fn catalog(&self) -> wire::Catalog {
        Arc::unwrap_or_clone(self.shared())
    }

    /// [`Self::catalog`] without a copy. It is the same allocation until the catalog changes.
    pub(crate) fn shared(&self) -> Arc<wire::Catalog> {
        Arc::clone(&self.catalog.lock())
    }

    pub fn operation_state(&self, id: u64) -> Option<wire::OperationState> {
        self.catalog.lock().find_operation(id).map(wire::Operation::state)
    }

    /// The changes of definitions after the epoch `after` and up to `through`, unless some of them are gone.
    pub(crate) fn definition_changes(&self, after: u64, through: u64) -> Option<Vec<wire::DefinitionChange>> {
        self.history.lock().between(after, through)
    }

    /// The changes of definitions that a backup chain has yet to store.
    pub(crate) fn held_definitions(&self, chain: &str) -> Option<Held> {
        self.history.lock().held(chain)
    }

    fn publish(&self) {
        let (catalog, published) = (self.shared(), self.map.get().epoch());
        let Some(map) = catalog.map.as_ref().filter(|map| map.epoch != 0 && map.epoch != published) else {
            return;
        };
        match ClusterMap::try_from(map.clone()) {
            Ok(map) => {
                self.map.offer(Arc::new(map));
            }
            Err(error) => tracing::error!(%error, "the catalog contains an invalid cluster map"),
        }
    }
}

impl Machine for CatalogMachine {
    fn load(&self, space: &VersionedSpace) -> Result<(), StoreError> {
        let catalog = match space.get(CATALOG_KEY)? {
            Some(bytes) => wire::Catalog::decode(bytes).map_err(|error| StoreError::Damaged {
                space: "meta".to_owned(),
                detail: error.to_string(),
            })?,
            None => wire::Catalog::default(),
        };
        *self.history.lock() = History::load(space, &catalog)?;
        *self.catalog.lock() = Arc::new(catalog);
        *self.draft.lock() = None;
        self.publish();
        Ok(())
    }

    fn apply(
        &self,
        space: &VersionedSpace,
        commands: &[(u64, Bytes)],
        position: (Bytes, Bytes),
    ) -> Result<Vec<Reply>, StoreError> {
        let mut next = self.draft.lock().take().unwrap_or_else(|| self.catalog());
        let replies = commands
            .iter()
            .map(|(index, bytes)| match wire::CatalogCommand::decode(bytes.clone()) {
                Ok(command) => {
                    let reply = catalog::apply(&mut next, command);
                    self.history.lock().follow(&next, bytes);
                    Reply::Catalog(reply)
                }
                Err(error) => {
                    tracing::error!(index, %error, "failed to decode a meta log entry");
                    Reply::Undecodable
                }
            })
            .collect();
        let mut changes = vec![(position.0, Some(position.1))];
        let is_changed = !commands.is_empty() && next != *self.shared();
        if is_changed {
            changes.push((Bytes::from_static(CATALOG_KEY), Some(next.encode_to_vec().into())));
        }
        changes.extend(self.history.lock().take_unsaved());
        space.apply(Batch { changes })?;
        if is_changed {
            let copy = Arc::new(next.clone());
            *self.catalog.lock() = copy;
            self.publish();
        }
        *self.draft.lock() = Some(next);
        Ok(replies)
    }
}

#[cfg(test)]
mod tests {
    use borough_node_storage::store::{Engine as _, MemoryEngine, SpaceId};
    use borough_proto::ReplicaId;
    use wire::catalog_command::Change;

    use super::*;

    #[test]
    fn an_unchanged_catalog_is_not_copied_stored_or_published() {
        let (engine, cell) = (MemoryEngine::new(), MapCell::default());
        let space = engine.open_space(SpaceId { replica: ReplicaId(1), generation: 0 }).unwrap();
        let (space, machine) = (VersionedSpace::new(space), CatalogMachine::new(cell.clone()));
        // Returns whether the catalog was copied, stored and published.
        let record = |change: Change| {
            let (catalog, map) = (machine.shared(), cell.get());
            space.apply(Batch { changes: vec![(Bytes::from_static(CATALOG_KEY), None)] }).unwrap();
            let command = Bytes::from(wire::CatalogCommand { change: Some(change) }.encode_to_vec());
            let position = (Bytes::from_static(b"applied"), Bytes::from_static(b"1"));
            machine.apply(&space, &[(1, command)], position).unwrap();
            let is_stored = space.get(CATALOG_KEY).unwrap().is_some();
            [!Arc::ptr_eq(&catalog, &machine.shared()), is_stored, !Arc::ptr_eq(&map, &cell.get())]
        };
        let put = |name: &str| {
            let collection = Some(wire::CollectionInfo { name: name.to_owned(), ..Default::default() });
            Change::PutCollection(wire::PutCollectionRequest { collection, kept: None })
        };
        assert_eq!(record(Change::Init(wire::InitCatalog::default())), [true; 3]);
        assert_eq!(record(put("posts")), [true; 3]);
        assert_eq!(record(put("posts")), [false; 3]);
        assert_eq!(record(put("Refused")), [false; 3]);
        assert_eq!(record(put("tags")), [true; 3]);
        assert_eq!(cell.get().wire().collections.len(), 3);
    }
}
