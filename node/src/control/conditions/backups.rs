//! Missing, stale and failing backups, and their gaps. They are only warnings, because a cluster may be backed up by other means.

use borough_placement::observe::Observed;
use borough_proto::health::conditions::{Condition, Kind, text};
use borough_proto::rest::http_api::format_time;
use borough_proto::text::age::is_future;
use borough_proto::wire;

use super::Facts;

const BACK_UP: &str =
    "run `borough backup run --to LOCATION` regularly, or set backup-age-max to 0s if you need no backups";
const RETRY: &str = "remove the cause, then run `borough backup run --to LOCATION`";
const COVER: &str = "run `borough backup run --to LOCATION`";
const RECORD: &str = "run `borough backup run --to LOCATION`, without --one-off, at least every three days";
const KEEP_UP: &str = "keep `borough backup run --to LOCATION --every 1h` running, which backs up early when \
                       needed, or raise limits.changes-held-bytes-max";
const EXPLAIN: &str =
    "the output of the backup at the end of that time says why; this warning ends a day after it";
/// How long lost moments are reported.
const RECENT_MS: u64 = 24 * 3600 * 1000;

pub(super) fn conditions(facts: &Facts<'_>) -> Vec<Condition> {
    let is_standby = facts.map.restores.iter().any(|restore| restore.standby.is_some());
    // A standby cannot be backed up.
    if facts.config.backup_age_max.is_zero() || is_standby {
        return Vec::new();
    }
    let last_ms = facts.catalog.last_backup.as_ref().map(|last| last.time_ms);
    let failure = facts.observed.events.backup_failure_since(last_ms.unwrap_or(0), facts.now_ms);
    let failing = failure.map(|event| Kind::BACKUP_FAILING.warning("cluster", &event.message, RETRY));
    let gap = last_ms.and_then(|_| gap(facts.map, &facts.catalog.lost_moments, facts.observed, facts.now_ms));
    failing.into_iter().chain(overdue(facts, last_ms)).chain(gap).collect()
}

/// What cannot be restored, although the cluster has been backed up.
fn gap(
    map: &wire::ClusterMap,
    lost: &[wire::LostMoments],
    observed: &Observed,
    now_ms: u64,
) -> Option<Condition> {
    let warning = |message: &str, remedy: &str| Some(Kind::BACKUP_GAP.warning("cluster", message, remedy));
    if map.backup_chains.is_empty() {
        return warning(
            "changes are not being recorded, so no moment since the last backup can be restored",
            RECORD,
        );
    }
    let has_overflowed =
        |epoch: &u64| observed.chain_holds(map).any(|holds| holds.overflowed.contains(epoch));
    let intact = Vec::from_iter(map.backup_chains.iter().filter(|(_, epoch)| !has_overflowed(epoch)));
    if intact.is_empty() {
        let message = "the changes held for backups have overflowed, so no moment since the last backup can be restored";
        return warning(message, KEEP_UP);
    }
    let lacks = |chain: &str, id| map.chain_gaps.get(chain).is_some_and(|gap| gap.collections.contains(&id));
    let mut lacking =
        map.collections.iter().filter(|info| intact.iter().all(|(chain, _)| lacks(chain, info.id)));
    if let Some(first) = lacking.next() {
        let others = match lacking.count() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let chains = Vec::from_iter(intact.iter().map(|(chain, _)| chain.as_str())).join(", ");
        let message = format!(
            "no backup chain that is still recorded ({chains}) has the restored collection {}{others} yet",
            first.name
        );
        return warning(&message, COVER);
    }
    let is_recent = |time_ms: u64| !is_future(time_ms, now_ms) && now_ms.saturating_sub(time_ms) < RECENT_MS;
    let span = |lost: &wire::LostMoments| {
        format!("from {} to {}", format_time(lost.since_ms), format_time(lost.until_ms))
    };
    let spans = Vec::from_iter(lost.iter().filter(|lost| is_recent(lost.until_ms)).map(span));
    if !spans.is_empty() {
        return warning(
            &format!("a backup location cannot restore the moments {}", spans.join(" and ")),
            EXPLAIN,
        );
    }
    let past = observed.events.last_lost_definitions(now_ms)?;
    warning(&past.message, KEEP_UP).filter(|_| is_recent(past.time_ms))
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_gap_is_what_no_chain_can_restore() {
        let mut observed = Observed::new(Duration::from_secs(60), Duration::from_secs(600));
        let copy = wire::CollectionInfo { id: 1, name: "copy".to_owned(), ..Default::default() };
        let mut map = wire::ClusterMap { collections: vec![copy], ..Default::default() };
        let said = |map: &wire::ClusterMap| gap(map, &[], &observed, 0).map(|found| found.message);
        assert!(said(&map).unwrap().contains("not being recorded"));
        map.backup_chains = [("near".to_owned(), 1), ("far".to_owned(), 2)].into();
        for chain in ["near", "far"] {
            assert_eq!(said(&map), None);
            map.chain_gaps.insert(chain.to_owned(), wire::ChainGap { collections: vec![1], closed_ms: None });
        }
        assert_eq!(
            said(&map).unwrap(),
            "no backup chain that is still recorded (far, near) has the restored collection copy yet"
        );

        map.chain_gaps.clear();
        let lost = [wire::LostMoments { since_ms: 1, until_ms: 1000 }];
        assert!(gap(&map, &lost, &observed, RECENT_MS).unwrap().message.contains("the moments from"));
        observed.events.record_lost_definitions(0, 1000);
        assert!(gap(&map, &[], &observed, RECENT_MS).unwrap().message.contains("overflowed"));
        assert_eq!(gap(&map, &lost, &observed, RECENT_MS + 1000), None);
    }
}
