//! Tells what a restore leaves out because it was erased, and which orphans that explains.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};

use anyhow::Result;
use borough_proto::data::work::Work;
use borough_proto::wire::{CopyRecord, IndexInfo};
use borough_query::index::reference::{Target, targets};
use borough_query::index::row::Source;
use borough_query::language::path::Lookup;

use super::Job;
use crate::chains::plan::Plan;
use crate::erasures::Erasures;
use crate::format::{Collection, DataFile};
use crate::verify::visit_files;

/// What erasures have taken from a restore.
#[derive(Default)]
pub(super) struct LeftOut {
    pub documents: u64,
    /// How many erased targets the restored documents name, by their collection's id in the backup and the reference.
    targets: HashMap<(u32, String), u64>,
}

impl LeftOut {
    /// How many orphans of a collection's reference the erasures account for.
    pub fn orphans_max(&self, collection: &Collection, info: &IndexInfo) -> u64 {
        let targets = self.targets.get(&(collection.id, info.name.clone()));
        targets.filter(|_| info.reference.is_some()).copied().unwrap_or(0)
    }
}

/// A version of a document whose id was erased, from its own collection or another.
#[derive(Default)]
struct Version<'a> {
    number: u64,
    is_left_out: bool,
    /// For each erased target that it names, its own collection and the reference.
    targets: Vec<(u32, &'a str)>,
}

impl Job<'_> {
    pub(super) async fn find_erasures(&self) -> Result<Erasures> {
        if self.options.even_if_erased {
            return Ok(Erasures::default());
        }
        Box::pin(Erasures::search(self.client, self.storage, self.plan, None, self.observer)).await
    }

    /// Reads the files that can hold erased ids once more, because a resumed restore has not installed them all itself.
    pub(super) async fn count_left_out(&self, erasures: &Erasures) -> Result<LeftOut> {
        let is_needed = |file: &&DataFile| erasures.hashes().any(|hash| file.may_hold(hash));
        let changes = self.plan.files().filter(is_needed).cloned().collect();
        let files = Plan { changes, between: self.plan.between.clone(), ..Plan::default() };
        let collections: HashMap<_, _> = self.collections.iter().map(|own| (own.id, own)).collect();
        let (hasher, mut last) = (RandomState::new(), HashMap::<u64, Version<'_>>::new());
        let visit = |record: &CopyRecord| {
            if erasures.has(&record.id)
                && let Some(collection) = collections.get(&record.collection)
            {
                let held =
                    last.entry(hasher.hash_one((record.collection, &record.id, &record.sort))).or_default();
                if held.number < record.version {
                    *held = self.version(erasures, collection, record);
                }
            }
        };
        visit_files(self.storage, &files, true, &drop, visit).await?;
        let mut left_out = LeftOut::default();
        for version in last.into_values() {
            left_out.documents += u64::from(version.is_left_out);
            for (collection, reference) in version.targets {
                *left_out.targets.entry((collection, reference.to_owned())).or_default() += 1;
            }
        }
        Ok(left_out)
    }

    fn version<'a>(
        &self,
        erasures: &Erasures,
        collection: &'a Collection,
        record: &CopyRecord,
    ) -> Version<'a> {
        let CopyRecord { id, sort, flags, body, .. } = record;
        let mut version = Version { number: record.version, ..Version::default() };
        // An erasure turns the writes that were not backed up yet into removals.
        let is_deleted = record.removed && !record.origin.as_ref().is_some_and(|origin| origin.erased);
        let has_expired = record.expires_ms.is_some_and(|at| at <= self.plan.cut.time_ms);
        if is_deleted || has_expired {
            return version;
        }
        version.is_left_out =
            erasures.covers_saved(collection.id, id) || erasures.covers(&collection.name, id);
        if version.is_left_out || record.removed {
            return version;
        }
        let (work, document) = (Work::unlimited(), Source { id, sort: sort.as_deref(), flags: *flags, body });
        // An enforced reference stays within its partition.
        for reference in collection.references.iter().filter(|own| erasures.covers(&own.definition.to, id)) {
            let named = targets(
                &reference.info(collection.id, reference.target),
                document,
                &Lookup::new(body, &work),
            );
            let keys = named.as_slice().iter().filter(|target| matches!(target, Target::Key(_)));
            version.targets.extend(keys.map(|_| (collection.id, reference.name.as_str())));
        }
        version
    }
}
