//! What a restore has brought back, and what it has not.

use borough_proto::ClusterMap;
use serde::Serialize;

use crate::format::Cut;
use crate::{Event, Observer};

#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Restored {
    pub cut: u64,
    #[serde(rename = "time", serialize_with = "crate::event::rfc3339")]
    pub time_ms: u64,
    pub collections: Vec<String>,
    pub subscriptions: Vec<String>,
}

/// Warns of the live collections that the backup lacks. They can hold parts of transactions that the restore undoes.
pub(super) fn warn_of_newer_collections(map: &ClusterMap, cut: &Cut, observer: Observer<'_>) {
    let live = map.wire().collections.iter().map(|info| info.name.as_str());
    let newer = Vec::from_iter(live.filter(|&name| cut.collections.iter().all(|own| own.name != name)));
    if !newer.is_empty() {
        observer(Event::Warning(format!(
            "the backup has no documents of that time in {}; those collections stay as they are, with their later writes",
            newer.join(", ")
        )));
    }
}
