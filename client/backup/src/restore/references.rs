//! Creates the references of restored collections, once their documents are installed.
//!
//! A reference holds the ids of its source and its target, and restored collections get new ids. So its target is the
//! restored copy if there is one, and otherwise the collection that now has the target's name. The catalog itself
//! checks again the references that other collections have to the restored ones.
//!
//! A copy under another name is for looking at. Enforced references would let it refuse the application's deletions, and
//! let those change it, so its references to live collections only serve `expand`.

use std::collections::BTreeMap;

use anyhow::Result;
use borough_proto::ClusterMap;
use borough_proto::wire::{self, IndexInfo};
use borough_query::index::definition::check_reference;

use super::Job;
use crate::Event;
use crate::format::Reference;

impl Job<'_> {
    /// Returns the references whose checks the restore waits for, unless they find orphans: those that were enforced at
    /// the cut, and whose targets come from it too.
    pub(super) async fn create_references(&self, restore: &wire::Restore) -> Result<Vec<IndexInfo>> {
        let map = self.client.map().await?;
        // The new ids of the restored collections, by their ids in the backup.
        let ids: BTreeMap<u32, u32> =
            self.collections.iter().map(|old| old.id).zip(restore.collections.iter().copied()).collect();
        let (mut all, mut without_orphans) = (Vec::new(), Vec::new());
        for (collection, source) in self.collections.iter().zip(restore.collections.iter().copied()) {
            for reference in &collection.references {
                let restored_target = ids.get(&reference.target).copied();
                let reference = &self.as_restored(reference, &collection.name, restored_target.is_none());
                match resolve(&map, reference, source, restored_target) {
                    Ok(mut info) => {
                        info.enforce_at_once =
                            (reference.ready || reference.enforce_at_once) && info.enforced().is_some();
                        all.push(info.clone());
                        if reference.ready && restored_target.is_some() {
                            without_orphans.push(info);
                        }
                    }
                    // The documents matter more than their reference.
                    Err(reason) => {
                        let name = format!("{}/{}", collection.name, reference.name);
                        let message = format!(
                            "reference {name} is not restored: {reason}; once its target is in place, create it again as {}",
                            serde_json::to_string(&reference.definition)?
                        );
                        (self.observer)(Event::not_restored("reference", &name, message));
                    }
                }
            }
        }
        self.client.define(&[], &all).await?;
        Ok(without_orphans)
    }

    /// The reference to create. That of a copy loses its enforcement if its target is a live collection.
    fn as_restored(&self, reference: &Reference, collection: &str, is_target_live: bool) -> Reference {
        let mut reference = reference.clone();
        if self.options.is_copy()
            && is_target_live
            && !self.options.enforce_references
            && reference.definition.on_delete.take().is_some()
        {
            (self.observer)(Event::Notice(format!(
                "reference {collection}/{} only serves `expand`, so that deletions in {} ignore the copy; to enforce \
                 it, restore with --enforce-references",
                reference.name, reference.definition.to
            )));
        }
        reference
    }
}

/// The reference with this cluster's collection ids, or the reason why it cannot be restored.
fn resolve(
    map: &ClusterMap,
    reference: &Reference,
    source: u32,
    restored_target: Option<u32>,
) -> Result<IndexInfo, String> {
    let name = reference.definition.to.as_str();
    if name.is_empty() {
        return Err("the backup lacks its target, which was being restored".to_owned());
    }
    // With `--as`, the source itself may have taken that name.
    let existing = map.collection(name).map(|info| info.id).filter(|&id| id != source);
    let target = restored_target.or(existing).ok_or_else(|| format!("its target {name} does not exist"))?;
    let info = reference.info(source, target);
    check_reference(&map.around(&info), &info).map_err(|invalid| invalid.to_string())?;
    Ok(info)
}
