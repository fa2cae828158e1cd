//! Collections at or near their `maxBytes`. A full partition concerns only its user, so it is no condition.

use borough_proto::health::conditions::{Condition, Kind, text};
use borough_proto::wire;

use super::Facts;

const NEAR_PERCENT: u128 = 90;
/// Writes are refused before the last byte is used.
const FULL_PERCENT: u128 = 99;

pub(super) fn conditions(facts: &Facts<'_>) -> Vec<Condition> {
    crate::node::quotas::usage(facts.map, facts.observed).filter_map(of_collection).collect()
}

fn of_collection((info, max_bytes, bytes): (&wire::CollectionInfo, u64, u64)) -> Option<Condition> {
    let (name, percent) = (&info.name, u128::from(bytes) * 100 / u128::from(max_bytes.max(1)));
    let subject = format!("collection {name}");
    let uses = format!("{subject} uses {percent} % of its quota of {}", text::bytes(max_bytes));
    let remedy = format!("delete documents, or run `borough collection quota {name} --max-bytes SIZE`");
    match percent {
        FULL_PERCENT.. => {
            Some(Kind::QUOTA_FULL.error(subject, format!("{uses}, so writes that add bytes get 507"), remedy))
        }
        NEAR_PERCENT.. => {
            Some(Kind::QUOTA_NEAR.warning(subject, format!("{uses}, past which writes get 507"), remedy))
        }
        _ => None,
    }
}
