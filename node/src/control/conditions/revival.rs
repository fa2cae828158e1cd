//! Points to the running revival while its shards are unavailable.

use borough_proto::health::conditions::{Condition, Kind};

use super::Facts;

pub(super) fn name_in(facts: &Facts<'_>, mut found: Vec<Condition>) -> Vec<Condition> {
    let Some(reviving) = facts.map.reviving().filter(|_| facts.map.lost_shards().next().is_some()) else {
        return found;
    };
    let nodes: Vec<_> = reviving.nodes.iter().map(u64::to_string).collect();
    for condition in found.iter_mut().filter(|condition| condition.is(Kind::SHARDS_UNAVAILABLE)) {
        condition.remedy = format!(
            "a revival is running; `borough cluster revive {}` shows what it waits for. If another node is lost, name it too",
            nodes.join(" ")
        );
    }
    found
}
