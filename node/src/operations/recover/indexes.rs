//! Finds the documents that would keep a restore from building an index. Shards that end at different moments can give
//! one unique value to two documents. References are left to the check that follows their restore.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use anyhow::Result;
use borough_node_storage::store::{Batch, Space};
use borough_proto::cluster::format::Feature;
use borough_proto::wire;
use borough_query::index::row::{Source, claim_key, rows};
use borough_state::Visibility;
use bytes::Bytes;
use prost::Message as _;

use super::report::{self, Conflict, Report};

pub(super) struct IndexCheck {
    ready: Vec<wire::IndexInfo>,
    /// Sorts on disk. A key is a claim, then its owner. A bad value counts as a claim without an id.
    claims: Arc<dyn Space>,
}

impl IndexCheck {
    /// `claims` is an empty space.
    pub fn new(definitions: &wire::ClusterMap, claims: Arc<dyn Space>) -> Self {
        let ready = definitions.indexes.iter().filter(|index| index.state() == wire::IndexState::Ready);
        Self { ready: ready.filter(|index| index.reference.is_none()).cloned().collect(), claims }
    }

    /// Documents that have expired by `time_ms` are not restored.
    pub fn add(&self, records: &[wire::CopyRecord], time_ms: u64) -> Result<()> {
        let mut changes = Vec::new();
        for record in records.iter().filter(|record| record.idempotency.is_none()) {
            if borough_state::visibility(record.expires_ms, time_ms) == Visibility::Expired {
                continue;
            }
            let (id, sort) = (record.id.as_str(), record.sort.as_deref());
            for index in self.ready.iter().filter(|index| index.collection == record.collection) {
                let claims = match rows(index, Source { id, sort, flags: record.flags, body: &record.body }) {
                    Ok(rows) => (rows.iter().filter(|placed| index.unique && placed.row.complete))
                        .map(|placed| claim_key(index, id, &placed.row.values))
                        .collect(),
                    Err(_) => vec![wire::DocumentKey { collection: index.id, ..Default::default() }],
                };
                for claim in claims {
                    let mut key = claim.encode_length_delimited_to_vec();
                    key.extend_from_slice(&borough_state::document_key(record.collection, id, sort));
                    changes.push((key.into(), Some(Bytes::new())));
                }
            }
        }
        if !changes.is_empty() {
            self.claims.apply(Batch { changes })?;
        }
        Ok(())
    }

    /// Marks the indexes with conflicts and the enforced references as unfinished, so that a restore does not wait for them.
    pub fn finish(self, definitions: &mut wire::ClusterMap, report: &mut Report) -> Result<()> {
        let (mut blocked, mut owners) = (BTreeSet::new(), Vec::new());
        let mut close = |claim: &wire::DocumentKey, owners: Vec<Bytes>| {
            let duplicate = !claim.id.is_empty();
            if owners.len() > usize::from(duplicate)
                && let Some(index) = self.ready.iter().find(|index| index.id == claim.collection)
            {
                let owners = owners.iter().filter_map(|owner| borough_state::parse_key(owner));
                let documents = owners.filter_map(|key| report::document(definitions, key)).collect();
                report.conflicts.push(Conflict { index: index.name.clone(), duplicate, documents });
                blocked.insert(index.id);
            }
        };
        let mut current = wire::DocumentKey::default();
        for entry in self.claims.scan((Bound::Unbounded, Bound::Unbounded), false) {
            let (mut key, _) = entry?;
            let claim = wire::DocumentKey::decode_length_delimited(&mut key)?;
            if claim != current {
                close(&std::mem::replace(&mut current, claim), std::mem::take(&mut owners));
            }
            owners.push(key);
        }
        close(&current, owners);
        // Damage and unfinished rounds of a standby can take a target from its documents.
        for info in definitions.indexes.iter().filter(|info| info.enforced().is_some()) {
            report
                .notes
                .push(format!("{} may have orphans, so a restore checks it again", info.label(definitions)));
            blocked.insert(info.id);
        }
        let lasts = definitions.has(Feature::LastingReferences);
        for index in definitions.indexes.iter_mut().filter(|index| blocked.contains(&index.id)) {
            index.enforce_at_once |=
                lasts && index.enforced().is_some() && index.state() == wire::IndexState::Ready;
            index.set_state(wire::IndexState::Building);
        }
        Ok(())
    }
}
