//! How the targets of a split or merge get the indexes that were built after their start. Data format 7.
//!
//! A target gets the rows of every index before its sources are sealed, whether or not the build has ended. Its copies
//! of the documents may be outdated until then, so it lists no misfits itself, and relies on what the sources report
//! when they are sealed. A sealed source confirms no round, so an index that becomes ready before the commit was
//! complete in that source (I13).

use borough_node_storage::store::StoreError;
use borough_proto::wire::{self, IndexState};

use super::{Index, Indexes};
use crate::{Apply, View};

impl Indexes {
    /// The indexes that all of the shard's documents fit.
    pub(crate) fn inheritable(&self) -> Vec<wire::IndexInfo> {
        let fits =
            |index: &Index| index.is_complete() || (index.built && !index.dropped && index.violations == 0);
        self.all()
            .filter(|index| !index.is_counter() && fits(index))
            .map(|index| index.info.clone())
            .collect()
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Defines the indexes that this target lacks, and applies one step of their backfill.
    pub(crate) fn index_target(&mut self, task: &wire::IndexTarget) -> Result<(), StoreError> {
        for info in &task.indexes {
            if self.shard.indexes.get(info.collection, info.id).is_none() {
                // Round 0 lists no misfits.
                let info = wire::IndexInfo { round: 0, ..info.clone() };
                self.store_index(Index { info, defined_at: self.entry.index, ..Index::default() });
            }
        }
        task.step
            .clone()
            .map_or(Ok(()), |step| self.index_task(&wire::index_task::Task::Backfill(step), &mut Vec::new()))
    }

    /// Continues each open build where the sources were, or starts it again unless all of them had completed it.
    pub(crate) fn inherit_builds(&mut self, sources: &[wire::SealedSource]) {
        let open = self.shard.indexes.all().filter(|index| index.info.state() != IndexState::Ready);
        for own in open.map(|index| Index::clone(index)).collect::<Vec<_>>() {
            let infos =
                sources.iter().map(|source| source.indexes.iter().find(|info| info.id == own.info.id));
            let infos = infos.collect::<Option<Vec<_>>>().filter(|_| own.built).unwrap_or_default();
            // Rounds only rise, so the leader takes it from the earliest one to that of the map.
            let index =
                match infos.into_iter().min_by_key(|info| (info.state() == IndexState::Ready, info.round)) {
                    Some(info) => {
                        Index { info: wire::IndexInfo { awaits_prepares: false, ..info.clone() }, ..own }
                    }
                    None => Index { info: wire::IndexInfo { round: 1, ..own.info }, ..Index::default() },
                };
            self.store_index(Index { defined_at: self.entry.index, ..index });
        }
    }
}
