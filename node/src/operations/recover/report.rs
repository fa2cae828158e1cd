//! What a recovery found, and what may be lost. Times are RFC 3339, and hashes are hexadecimal.

use borough_proto::rest::http_api::{DoubtfulTransaction, RevivalDocument};
use borough_proto::wire;
use serde::Serialize;

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    pub shards: Vec<Shard>,
    /// Hashes that no directory has a usable replica for.
    pub missing_ranges: Vec<Range>,
    /// Transactions across shards that a coordinator's record completed.
    pub transactions_completed: u64,
    pub transactions: Vec<DoubtfulTransaction>,
    pub conflicts: Vec<Conflict>,
    pub unreadable: Vec<Unreadable>,
    /// Logs and engines that could not be read to their end.
    pub damage: Vec<Damage>,
    pub notes: Vec<String>,
    /// Set if the cluster was a standby.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby: Option<Standby>,
}

/// The cut that a standby held. Its primary's later writes are lost, however complete the shards are.
#[derive(Debug, Serialize)]
pub struct Standby {
    pub cut: u64,
    pub time: String,
    /// How the data may differ from the primary's at that cut. Empty unless the standby was installing one.
    pub caveats: Vec<String>,
}

/// Both ends are included.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Range {
    pub first: String,
    pub last: String,
}

impl Range {
    pub(super) fn new(range: &wire::HashRange) -> Self {
        Self { first: format!("{:016x}", range.first), last: format!("{:016x}", range.last) }
    }
}

/// The replica that a shard was taken from.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Shard {
    pub shard: u32,
    pub ranges: Vec<Range>,
    pub directory: String,
    pub documents: u64,
    /// The time of its last change, if it had any.
    pub last_change: Option<String>,
    /// A quorum of its replicas was read, so it has every acknowledged write. Otherwise later ones may be lost.
    pub complete: bool,
    /// The other shards' logs begin only then. If this shard lacks earlier writes, their transactions are partial
    /// without being listed.
    pub unchecked_until: Option<String>,
}

/// `None` for a claim, or a document of a deleted collection.
pub(super) fn document(definitions: &wire::ClusterMap, key: wire::DocumentKey) -> Option<RevivalDocument> {
    let info = definitions.find_collection(key.collection)?;
    Some(RevivalDocument::new(info.name.clone(), key))
}

/// Documents that keep an index from being built.
#[derive(Debug, Serialize)]
pub struct Conflict {
    pub index: String,
    /// They share a unique value. Otherwise a value has the wrong type or size.
    pub duplicate: bool,
    pub documents: Vec<RevivalDocument>,
}

/// A run of records that a replica's engine could not read.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Unreadable {
    pub shard: u32,
    pub directory: String,
    /// None for other records than documents, such as idempotency keys and queued events.
    pub collection: Option<String>,
    /// The readable neighbours, in the order of listings.
    pub after: Option<RevivalDocument>,
    pub before: Option<RevivalDocument>,
    /// The directory that they were taken from instead. Without one, they are lost.
    pub filled_from: Option<String>,
    /// That replica is older, so it may lack their last changes.
    pub outdated: bool,
    pub detail: String,
}

#[derive(Debug, Serialize)]
pub struct Damage {
    pub directory: String,
    pub detail: String,
}

impl Report {
    pub(super) fn add_damage(&mut self, directory: &std::path::Path, detail: impl ToString) {
        self.damage.push(Damage { directory: directory.display().to_string(), detail: detail.to_string() });
    }
}
