//! Purges that do not keep up with `purge-period`.

use borough_placement::operations::purge::erased_through_ms;
use borough_proto::health::conditions::{Condition, Kind, text};

use super::Facts;

const FINISH: &str = "remove what the purge in `borough cluster status` waits for, or run `borough cluster purge`; \
                      if purges take longer than purge-period, raise it";

pub(super) fn conditions(facts: &Facts<'_>) -> Vec<Condition> {
    let period = facts.config.purge_period;
    if period.is_zero() {
        return Vec::new();
    }
    let purges = facts.catalog.operations.iter().filter(|operation| operation.purge.is_some());
    let first_ms = purges.map(|operation| operation.started_ms).min();
    let since_ms = erased_through_ms(facts.catalog, facts.now_ms).or(first_ms).unwrap_or(facts.now_ms);
    let age_ms = facts.now_ms.saturating_sub(since_ms);
    let age = text::duration(age_ms / 1000);
    let message =
        format!("files may still hold data that was deleted {age} ago, more than twice purge-period");
    let is_overdue = u128::from(age_ms) > period.as_millis() * 2;
    Vec::from_iter(is_overdue.then(|| Kind::ERASURE_OVERDUE.warning("cluster", message, FINISH)))
}
