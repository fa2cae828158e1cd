//! What a restore has brought back, and what it has not.
//!
//! It compares the backup with the cluster as the restore leaves it, so a resumed restore reports the same as one that
//! was never interrupted.

use std::collections::HashSet;

use anyhow::Result;
use borough_proto::ClusterMap;
use borough_proto::wire::{self, IndexInfo, IndexState};
use serde::Serialize;

use super::{Job, subscriptions, violations, wait_unless_blocked};
use crate::Event;
use crate::erasures::{self, Erasures};
use crate::format::Collection;

#[derive(Debug, Clone, Serialize)]
pub struct Restored {
    pub cut: u64,
    #[serde(rename = "time", serialize_with = "crate::event::rfc3339")]
    pub time_ms: u64,
    pub collections: Vec<String>,
    pub subscriptions: Vec<String>,
    /// The documents that were left out, because they have been erased since.
    pub erased: u64,
    /// Everything that was asked for is back only if this is empty.
    #[serde(rename = "notRestored", skip_serializing_if = "Vec::is_empty")]
    pub not_restored: Vec<NotRestored>,
}

/// Something that is not as it was, although the restore has ended.
#[derive(Debug, Clone, Serialize)]
pub struct NotRestored {
    /// `collection`, `index`, `reference` or `subscription`.
    pub kind: &'static str,
    /// `COLLECTION/NAME` for an index or a reference. Empty if the backups lack even the name.
    pub name: String,
    /// Names it, and says what is wrong and what to do.
    pub message: String,
}

impl Event {
    pub(crate) fn not_restored(kind: &'static str, name: &str, message: String) -> Self {
        Self::NotRestored(NotRestored { kind, name: name.to_owned(), message })
    }
}

pub(super) fn lacks(collection: &str) -> String {
    format!(
        "this backup lacks collection {collection}, which was being restored or had just been restored at that time"
    )
}

impl Job<'_> {
    /// Reports on a restore whose collections are open again. Returns how many erased documents it has left out.
    pub(super) async fn report(&self, restore: &wire::Restore, erasures: &Erasures) -> Result<u64> {
        let left_out = Box::pin(self.count_left_out(erasures)).await?;
        if left_out.documents > 0 {
            (self.observer)(Event::Notice(erasures::left_out(left_out.documents)));
        }
        let map = self.client.map().await?;
        if self.options.collection.is_none() {
            self.report_other_collections(&map);
        }
        for subscription in &self.subscriptions {
            (self.observer)(subscriptions::report(subscription, &restore.subscriptions, &map));
        }
        let is_touched = |info: &IndexInfo| {
            restore.closes(info.collection) || info.enforced().is_some_and(|to| restore.closes(to.target))
        };
        let unready = |info: &&IndexInfo| info.state() != IndexState::Ready && is_touched(info);
        let mut notice =
            Some("the collections serve again; waiting until their references are checked for orphans");
        for info in map.wire().indexes.iter().filter(unready) {
            let mut sources = self.collections.iter().zip(&restore.collections);
            let source = sources.find(|&(_, &id)| id == info.collection);
            if source.is_some_and(|(collection, _)| !was_ready(collection, info)) {
                (self.observer)(Event::Notice(unchecked(info, &map)));
                continue;
            }
            if let Some(text) = notice.take_if(|_| info.reference.is_some()) {
                (self.observer)(Event::Notice(text.to_owned()));
            }
            // The restore cannot be resumed any more, so a failure is a part of its result.
            let erased = source.map_or(0, |(collection, _)| left_out.orphans_max(collection, info));
            let problem = Box::pin(self.problem_of(info, erased, &map)).await;
            if let Some(problem) = problem.unwrap_or_else(|error| Some(format!("was not checked: {error:#}")))
            {
                let label = info.label(map.wire());
                let (kind, name) = (info.noun(), label.split_once(' ').unwrap_or_default().1);
                (self.observer)(Event::not_restored(kind, name, format!("{label} {problem}")));
            }
        }
        Ok(left_out.documents)
    }

    /// Those that the backup lacks. They can hold parts of transactions that the restore has undone.
    fn report_other_collections(&self, map: &ClusterMap) {
        let cut = &self.plan.cut;
        for name in &cut.restoring {
            let message = format!("{}; restore it from another time with --collection {name}", lacks(name));
            (self.observer)(Event::not_restored("collection", name, message));
        }
        // Otherwise the restore only adds collections to an unrelated cluster.
        if !self.options.replace && self.plan.cluster.as_deref() != Some(map.cluster_id()) {
            return;
        }
        let known: HashSet<_> = cut.collections.iter().map(|own| &own.name).chain(&cut.restoring).collect();
        for wire::CollectionInfo { name, .. } in &map.wire().collections {
            if !known.contains(name) {
                let message = format!(
                    "collection {name} is not in the backup of that time, so it stays as it is; delete it unless you need it"
                );
                (self.observer)(Event::not_restored("collection", name, message));
            }
        }
    }

    /// Waits for an index or a reference, and says which documents keep it from becoming ready. Up to `erased` orphans
    /// only give a warning, because erasures explain them.
    async fn problem_of(&self, info: &IndexInfo, erased: u64, map: &ClusterMap) -> Result<Option<String>> {
        wait_unless_blocked(self.client, info).await?;
        if self.client.map().await?.index(info.id).is_some_and(|now| now.state() == IndexState::Ready) {
            return Ok(None);
        }
        let Some((count, keys)) = violations(self.client, info.id).await? else { return Ok(None) };
        let problem = match info.reference {
            Some(_) if info.enforce_at_once => "stays enforced, but has orphans",
            Some(_) => "is not enforced, because it has orphans",
            None => "is not ready, because documents violate it",
        };
        let problem = format!("{problem} ({count}): {}; correct or delete those documents", keys.join(", "));
        if count > erased {
            return Ok(Some(problem));
        }
        (self.observer)(Event::Warning(format!(
            "{} {problem}, whose targets were erased",
            info.label(map.wire())
        )));
        Ok(None)
    }
}

fn was_ready(collection: &Collection, info: &IndexInfo) -> bool {
    match info.reference {
        Some(_) => collection.references.iter().any(|old| old.name == info.name && old.ready),
        None => collection.indexes.iter().any(|old| old.name == info.name && old.ready),
    }
}

/// For an index or a reference that was not ready in the backup either.
fn unchecked(info: &IndexInfo, map: &ClusterMap) -> String {
    let state = match info.reference {
        Some(_) if info.enforce_at_once => "stays enforced, but may have orphans until",
        Some(_) => "is enforced once",
        None => "is ready once",
    };
    format!(
        "{} {state} operation {} has checked its documents; `borough cluster status` lists any that violate it",
        info.label(map.wire()),
        info.operation
    )
}
