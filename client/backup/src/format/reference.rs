//! References as a cut file defines them. Backup format 4.

use borough_proto::rest::http_api::ReferenceDefinition;
use borough_proto::wire;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Reference {
    pub name: String,
    /// Its `to` is empty if the cut lacks the target, which was being restored.
    pub definition: ReferenceDefinition,
    /// The target's id in the chain's records.
    pub target: u32,
    is_target_sorted: bool,
    /// The cut has no orphans, or it is not enforced.
    pub ready: bool,
    /// Whether it is enforced while its check runs. This is kept outside `definition`, where older readers would refuse
    /// it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub enforce_at_once: bool,
}

impl Reference {
    /// `None` for an index.
    pub fn new(info: &wire::IndexInfo, map: &wire::ClusterMap) -> Option<Self> {
        let wire::Reference { target, is_target_sorted, .. } = info.reference?;
        let mut definition = info.shown_reference(map).definition();
        definition.enforce_at_once = None;
        Some(Self {
            name: info.name.clone(),
            definition,
            enforce_at_once: info.enforce_at_once,
            target,
            is_target_sorted,
            ready: info.state() == wire::IndexState::Ready,
        })
    }

    /// Its definition between the collections with these ids.
    pub fn info(&self, source: u32, target: u32) -> wire::IndexInfo {
        let source = wire::CollectionInfo { id: source, ..Default::default() };
        let target =
            wire::CollectionInfo { id: target, sort_key: self.is_target_sorted, ..Default::default() };
        let state = if self.ready { wire::IndexState::Ready } else { wire::IndexState::Building }.into();
        wire::IndexInfo {
            state,
            enforce_at_once: self.enforce_at_once && self.definition.on_delete.is_some(),
            ..wire::IndexInfo::of_reference(&self.name, &self.definition, &source, &target)
        }
    }
}
