//! Unfinished restores. While its command runs, a restore holds a lease of its own name.

use borough_proto::conditions::{Condition, Kind};
use borough_proto::wire;

use super::Facts;

const WAIT: &str = "wait for `borough restore` to end; if it has stopped, run it again";

pub(super) fn conditions(facts: &Facts<'_>) -> Vec<Condition> {
    let restores = facts.map.restores.iter().filter(|restore| restore.standby.is_none());
    restores.map(|restore| condition(facts, restore)).collect()
}

fn condition(facts: &Facts<'_>, restore: &wire::Restore) -> Condition {
    let (subject, names) = (format!("restore {}", restore.id), restore.collection_names(facts.map));
    if facts.catalog.backup_leases.get(&restore.name).is_some_and(|lease| lease.expires_ms > facts.now_ms) {
        let message = format!("a restore is running, so requests to {names} get 503");
        return Kind::RESTORE_RUNNING.warning(subject, message, WAIT);
    }
    let message = format!("a restore has stopped before it finished, so requests to {names} get 503");
    let remedy = format!(
        "finish it with {}, or abandon it with `borough collection delete NAME` for each of its collections",
        restore.command()
    );
    Kind::RESTORE_UNFINISHED.error(subject, message, remedy)
}
