//! Finds the erasures after a restored point, so that no restore brings erased data back.
//!
//! No list of erased ids is kept. The search reads the change records of the later backups, and then those that the cluster
//! holds. It warns of each span of time for which it has none.
//!
//! Erasures go by the names of collections, because every restore changes their ids. Before data format 8 their records
//! name none, so the scope of such an erasure is inferred from the deletions that precede it.

mod records;
mod search;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};

use anyhow::Result;
use borough_net::exchange::backup::{BackupClient, ERASED_EVERYWHERE};
use borough_proto::cluster::key::hash_id;
use borough_proto::wire::CopyRecord;

use self::search::Search;
use crate::chains::plan::Plan;
use crate::{Event, Observer, Storage};

/// The erasures after one point. The default has none and finds none, which is what `--even-if-erased` needs.
#[derive(Debug, Clone, Default)]
pub(crate) struct Erasures {
    /// By the hash of their ids.
    found: HashMap<u64, Vec<Erasure>>,
    /// The names of the point's collections, by their ids in the backup.
    names: HashMap<u32, String>,
    /// The search at its start, and where it continues.
    search: Option<(Search, Search)>,
    warned: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq)]
struct Erasure {
    id: String,
    scope: Scope,
}

#[derive(Debug, Clone, PartialEq)]
enum Scope {
    Everywhere,
    Collection(String),
    /// The record names none. It covers the collections that the id was `deleted` from by then, or all if none is known.
    Inferred {
        time_ms: u64,
        deleted: BTreeSet<Option<String>>,
    },
}

impl Erasure {
    /// `None` stands for a collection whose name is unknown.
    fn covers(&self, collection: Option<&str>) -> bool {
        match (&self.scope, collection) {
            (Scope::Everywhere, _) | (_, None) => true,
            (Scope::Collection(name), Some(wanted)) => name == wanted,
            (Scope::Inferred { deleted, .. }, Some(wanted)) => {
                deleted.is_empty()
                    || deleted.iter().any(|name| name.as_ref().is_none_or(|name| name == wanted))
            }
        }
    }
}

/// What a restore says of the erased `documents` that it has not brought back.
pub(crate) fn left_out(documents: u64) -> String {
    let what = if documents == 1 { "document that was" } else { "documents that were" };
    format!("left out {documents} {what} erased after that time; --even-if-erased would restore erased data")
}

impl Erasures {
    /// Searches from the plan's point to the present, for all ids or `only` one.
    pub async fn search(
        client: &BackupClient,
        storage: &Storage,
        plan: &Plan,
        only: Option<&str>,
        observer: Observer<'_>,
    ) -> Result<Self> {
        let names = plan.cut.collections.iter().map(|own| (own.id, own.name.clone())).collect();
        let search = Search::after(plan, only);
        let mut erasures = Self { names, search: Some((search.clone(), search)), ..Self::default() };
        erasures.catch_up(client, storage, observer).await?;
        Ok(erasures)
    }

    /// Adds the erasures since the last search.
    pub async fn catch_up(
        &mut self,
        client: &BackupClient,
        storage: &Storage,
        observer: Observer<'_>,
    ) -> Result<()> {
        let Some((start, mut rest)) = self.search.clone() else { return Ok(()) };
        let mut needs_deletions = false;
        let mut warnings =
            Box::pin(rest.run(client, storage, &mut |record| needs_deletions |= self.add(record))).await?;
        if needs_deletions {
            let (map, mut names) = (client.map().await?, self.names.clone());
            if start.is_of(&map) {
                names.extend(map.wire().collections.iter().map(|info| (info.id, info.name.clone())));
            }
            Box::pin(start.clone().run(client, storage, &mut |record| self.infer(record, &names))).await?;
            warnings.push(
                "an erasure from before data format 8 names no collection, so it counts for those that its id was \
                 deleted from, or for all if that is unknown"
                    .to_owned(),
            );
        }
        for warning in warnings.into_iter().filter(|text| self.warned.insert(text.clone())) {
            observer(Event::Warning(warning));
        }
        self.search = Some((start, rest));
        Ok(())
    }

    /// Notes an erasure. Returns whether its scope has to be inferred.
    fn add(&mut self, record: &CopyRecord) -> bool {
        let Some(origin) = record.origin.as_ref().filter(|origin| origin.is_erasure) else { return false };
        let known = self.found.entry(hash_id(&record.id)).or_default();
        let scope = match &*String::from_utf8_lossy(&record.body) {
            "" => Scope::Inferred { time_ms: origin.stamp_ms, deleted: BTreeSet::new() },
            ERASED_EVERYWHERE => Scope::Everywhere,
            name => Scope::Collection(name.to_owned()),
        };
        let is_inferred = matches!(scope, Scope::Inferred { .. });
        let erasure = Erasure { id: record.id.clone(), scope };
        if !known.contains(&erasure) {
            known.push(erasure);
        }
        is_inferred
    }

    /// Adds the collection of a deletion to the inferred scopes of the id's later erasures.
    fn infer(&mut self, record: &CopyRecord, names: &HashMap<u32, String>) {
        let Some(origin) = record.origin.as_ref().filter(|origin| record.removed && !origin.is_erasure)
        else {
            return;
        };
        for erasure in self.found.get_mut(&hash_id(&record.id)).into_iter().flatten() {
            if let Scope::Inferred { time_ms, deleted } = &mut erasure.scope
                && erasure.id == record.id
                && origin.stamp_ms <= *time_ms
            {
                deleted.insert(names.get(&record.collection).cloned());
            }
        }
    }

    fn of<'a>(&'a self, id: &'a str) -> impl Iterator<Item = &'a Erasure> {
        self.found.get(&hash_id(id)).into_iter().flatten().filter(move |erasure| erasure.id == id)
    }

    pub fn is_empty(&self) -> bool {
        self.found.is_empty()
    }

    /// The hashes of the erased ids.
    pub fn hashes(&self) -> impl Iterator<Item = u64> {
        self.found.keys().copied()
    }

    /// Whether `id` was erased from any collection.
    pub fn has(&self, id: &str) -> bool {
        self.of(id).next().is_some()
    }

    /// Whether `id` was erased from the collection with this name.
    pub fn covers(&self, collection: &str, id: &str) -> bool {
        self.of(id).any(|erasure| erasure.covers(Some(collection)))
    }

    /// Like [`Self::covers`], for a collection's id in the backup.
    pub fn covers_saved(&self, collection: u32, id: &str) -> bool {
        self.of(id).any(|erasure| erasure.covers(self.names.get(&collection).map(String::as_str)))
    }
}
