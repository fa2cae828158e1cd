//! More shards than a cluster that started small needs, and shards that outgrow the room for their split.

use borough_placement::operations::reshard;
use borough_placement::operations::reshard::room::Shortage;
use borough_proto::health::conditions::{Condition, Kind, text};

use super::Facts;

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
    Vec::from_iter(reshard::enough_shards(facts.catalog, facts.observed, shards, settings).map(advice))
}

pub(super) fn lacks_room(facts: &Facts<'_>) -> Vec<Condition> {
    let settings = &facts.config.placement;
    if !reshard::is_automatic(facts.map, settings.auto_split) {
        return Vec::new();
    }
    let warning = |Shortage { shard, bytes, other_bytes, bytes_max, room, wanted_bytes }: Shortage| {
        let size = text::bytes(bytes.saturating_add(other_bytes));
        let [bytes, bytes_max, free, copy, wanted] =
            [bytes, bytes_max, room.free_bytes, room.copy_bytes, wanted_bytes].map(text::bytes);
        let (node, grow) = (room.node, format!("grow the volumes until each has {wanted} free"));
        let reserve = text::bytes(room.reserve_bytes);
        let cause =
            format!("node {node} has {free} free, and the copy needs {copy} above the reserve of {reserve}");
        let (message, remedy) = if room.spare_bytes() < room.copy_bytes {
            (
                format!("shard {shard} has {size} and cannot split, not even for a new node: {cause}"),
                format!("{grow}, or replace the nodes with larger ones; a purge needs room for a copy too"),
            )
        } else {
            (
                format!("shard {shard} has {bytes} and will split before it has {bytes_max}: {cause}"),
                format!(
                    "transactions and queries cost more after a split, so {grow}; or accept that, and run \
                     `borough cluster split {shard}`"
                ),
            )
        };
        Kind::SPLIT_LACKS_ROOM.warning("cluster", message, remedy)
    };
    Vec::from_iter(reshard::room::shortage(facts.catalog, facts.observed, settings).map(warning))
}
