//! More shards than a cluster that started small needs.

use borough_proto::conditions::{Condition, Kind};

use super::Facts;
use crate::placement::reshard;

pub(super) fn conditions(facts: &Facts<'_>) -> Vec<Condition> {
    let (settings, shards) = (&facts.config.placement, &facts.status.shards);
    // Without automatic splits, the operator has chosen the number.
    if !reshard::is_automatic(facts.map, settings.auto_split) {
        return Vec::new();
    }
    let advice = |enough: usize| {
        let message = format!(
            "the cluster has {} shards, but its nodes, data and current load need only {enough}; \
             transactions and queries cost less with fewer",
            shards.len()
        );
        let remedy =
            format!("unless it is much busier at other times, run `borough cluster merge --to {enough}`");
        Kind::SHARDS_EXCESS.warning("cluster", message, remedy)
    };
    Vec::from_iter(
        reshard::enough_shards(facts.catalog, facts.observed, shards, settings.split_bytes).map(advice),
    )
}
