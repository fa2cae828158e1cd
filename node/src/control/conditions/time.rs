//! Stored times that a wrong clock has put in the future.

use borough_placement::operations::time_repair;
use borough_proto::health::conditions::{Condition, Kind, text};

use super::Facts;

const REPAIR: &str = "make sure that all clocks are right, then run `borough cluster repair-time --wait`";

pub(super) fn conditions(facts: &Facts<'_>) -> Vec<Condition> {
    let plan = time_repair::plan(facts.catalog, facts.map, facts.observed, facts.now_ms);
    let ahead = text::duration(plan.ahead_ms / 1000);
    let message = match plan.shards.len() {
        0 if time_repair::newest_token_ms(facts.map) == facts.now_ms.saturating_add(plan.ahead_ms) => {
            format!("a token is dated {ahead} in the future, so it will expire that much too late")
        }
        0 => {
            format!("a backup's lease ends {ahead} in the future, so no other job can write to its location")
        }
        count => format!(
            "the time of {count} of {} shards is up to {ahead} ahead of the clocks, so documents do not expire and jobs run early",
            facts.map.shards.len()
        ),
    };
    Vec::from_iter((plan.ahead_ms > 0).then(|| Kind::TIME_AHEAD.error("cluster", message, REPAIR)))
}
