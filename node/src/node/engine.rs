//! Which storage engine the node and its replicas use.

use std::sync::Arc;

use borough_node_storage::identity::DataDirError;
use borough_node_storage::store::{ConvertibleEngine, Engine as _, SpaceId};
use borough_proto::wire;

use super::Node;
use crate::base::config::EngineKind;
use crate::raft::Group;

impl Node {
    /// `None` for an engine that the node was given, as in the simulation.
    pub(crate) fn engines(&self) -> Option<Arc<ConvertibleEngine>> {
        Arc::clone(&self.disk.engine).convertible()
    }

    /// sled for as long as the node uses it at all, because its limits apply until then.
    pub(crate) fn engine_kind(&self) -> EngineKind {
        match self.engines() {
            Some(engines) if engines.uses(EngineKind::Sled) => EngineKind::Sled,
            Some(_) => EngineKind::Fjall,
            None => self.config.engine,
        }
    }

    pub(crate) fn engine_of(&self, group: &Group) -> EngineKind {
        let space = SpaceId { replica: group.replica, generation: group.state.space().number };
        self.engines().map_or(self.config.engine, |engines| engines.owner(space))
    }

    /// The engine for a node that joins through this one. A cluster from an older release records one only with its
    /// first conversion.
    pub(crate) fn engine_of_cluster(&self) -> wire::StorageEngine {
        match self.map.get().wire().engine() {
            wire::StorageEngine::Unspecified => self.engine_kind().to_wire(),
            engine => engine,
        }
    }

    /// Gives a new node the engine of its cluster, unless it has a setting. Call it before the identity is stored, so
    /// that a crash cannot skip it.
    pub(crate) fn adopt_engine(&self, engine: wire::StorageEngine) -> Result<(), DataDirError> {
        let kind = EngineKind::from_wire(engine).filter(|_| self.config.engine_setting().is_none());
        let Some((kind, engines)) = kind.zip(self.engines()) else { return Ok(()) };
        engines
            .adopt(kind, self.disk.dir.keeper())
            .map_err(|error| self.disk.dir.error(format!("engine: {error}")))
    }
}
