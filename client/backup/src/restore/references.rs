//! The references of restored collections. The catalog itself checks those of other collections again.

use anyhow::Result;
use borough_proto::ClusterMap;
use borough_proto::index::definition::check_reference;
use borough_proto::wire::{self, IndexInfo, IndexState};

use super::Job;
use crate::Event;
use crate::format::Reference;

impl Job<'_> {
    /// Creates them once the documents are installed. Returns those that can have no orphans, because they were enforced
    /// at the cut and their targets come from it too.
    pub(super) async fn create_references(&self, restore: &wire::Restore) -> Result<Vec<IndexInfo>> {
        let (map, mut whole) = (self.client.map().await?, Vec::new());
        let restored = || self.collections.iter().zip(restore.collections.iter().copied());
        for (collection, source) in restored() {
            for reference in &collection.references {
                let target = restored().find(|(old, _)| old.id == reference.target).map(|(_, id)| id);
                match place(&map, reference, source, target) {
                    Ok(info) => {
                        self.client.create_index(info.clone()).await?;
                        whole.extend((reference.ready && target.is_some()).then_some(info));
                    }
                    // The documents matter more than their reference.
                    Err(reason) => (self.observer)(Event::Warning(format!(
                        "reference {}/{} is not restored: {reason}\nhint: once its target is in place, create it again \
                         as {}",
                        collection.name,
                        reference.name,
                        serde_json::to_string(&reference.definition)?
                    ))),
                }
            }
        }
        Ok(whole)
    }
}

/// Without a `restored` target, it refers to the collection that has the target's name.
fn place(
    map: &ClusterMap,
    reference: &Reference,
    source: u32,
    restored: Option<u32>,
) -> Result<IndexInfo, String> {
    let name = reference.definition.to.as_str();
    if name.is_empty() {
        return Err("the cut lacks its target, which was being restored".to_owned());
    }
    // With `--as`, the source itself may have taken that name.
    let existing = map.collection(name).map(|info| info.id).filter(|&id| id != source);
    let target = restored.or(existing).ok_or_else(|| format!("its target {name} does not exist"))?;
    let info = reference.info(source, target);
    check_reference(map.wire(), &info).map_err(|invalid| invalid.to_string())?;
    Ok(info)
}

/// One line for each reference from or to a restored collection that is not enforced yet.
pub(super) fn unchecked(map: &ClusterMap, restore: &wire::Restore) -> Vec<String> {
    let describe = |info: &IndexInfo| {
        let is_touched = restore.closes(info.enforced()?.target) || restore.closes(info.collection);
        (is_touched && info.state() != IndexState::Ready).then(|| {
            format!(
                "{} is enforced once operation {} has checked its documents; `borough cluster status` lists any orphans",
                info.label(map.wire()),
                info.operation
            )
        })
    };
    map.wire().indexes.iter().filter_map(describe).collect()
}
