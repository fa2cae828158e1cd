//! Missing, stale and failing backups. They are only warnings, because a cluster may be backed up by other means.

use borough_proto::age::is_future;
use borough_proto::conditions::{Condition, Kind, text};

use super::Facts;

const BACK_UP: &str =
    "run `borough backup run --to LOCATION` regularly, or set backup-age-max to 0s if you need no backups";
const RETRY: &str = "remove the cause, then run `borough backup run --to LOCATION`";

pub(super) fn conditions(facts: &Facts<'_>) -> Vec<Condition> {
    let is_standby = facts.map.restores.iter().any(|restore| restore.standby.is_some());
    // A standby cannot be backed up.
    if facts.config.backup_age_max.is_zero() || is_standby {
        return Vec::new();
    }
    let last_ms = facts.catalog.last_backup.as_ref().map(|last| last.time_ms);
    let failure = facts.observed.events.backup_failure_since(last_ms.unwrap_or(0), facts.now_ms);
    let failing = failure.map(|event| Kind::BACKUP_FAILING.warning("cluster", &event.message, RETRY));
    failing.into_iter().chain(overdue(facts, last_ms)).collect()
}

fn overdue(facts: &Facts<'_>, last_ms: Option<u64>) -> Option<Condition> {
    let Some(last_ms) = last_ms else {
        let message = "the cluster has never been backed up, so deleted or lost documents cannot be restored";
        let has_documents = facts.status.shards.iter().any(|shard| shard.keys > 0);
        return has_documents.then(|| Kind::BACKUP_MISSING.warning("cluster", message, BACK_UP));
    };
    if is_future(last_ms, facts.now_ms) {
        let message = "the newest backup is dated in the future, so its age is unknown";
        return Some(Kind::BACKUP_STALE.warning("cluster", message, BACK_UP));
    }
    let age_ms = facts.now_ms.saturating_sub(last_ms);
    let age = text::duration(age_ms / 1000);
    let message = format!("the newest backup is {age} old, so later changes cannot be restored");
    (u128::from(age_ms) > facts.config.backup_age_max.as_millis())
        .then(|| Kind::BACKUP_STALE.warning("cluster", message, BACK_UP))
}
