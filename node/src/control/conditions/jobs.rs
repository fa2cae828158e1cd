//! Subscriptions whose jobs were due at once, because their `notBefore` field held something other than a time, and
//! those whose oldest jobs hold back all others.

use std::collections::BTreeMap;

use borough_proto::conditions::{Condition, Kind};
use borough_proto::{ShardId, wire};

use super::Facts;

pub(super) fn conditions(facts: &Facts<'_>) -> Vec<Condition> {
    let mut counts = BTreeMap::<u64, u64>::new();
    for shard in &facts.map.shards {
        let replicas = facts.observed.replicas(ShardId(shard.id)).map(|(_, replica)| replica);
        let newest = replicas.max_by_key(|replica| replica.applied_index);
        for (&id, &count) in newest.into_iter().flat_map(|replica| &replica.unreadable_times) {
            let total = counts.entry(id).or_default();
            *total = total.saturating_add(count);
        }
    }
    facts.map.subscriptions.iter().filter_map(|info| unreadable(info, *counts.get(&info.id)?)).collect()
}

fn unreadable(info: &wire::SubscriptionInfo, count: u64) -> Option<Condition> {
    let (name, field) = (&info.name, info.not_before.as_ref()?);
    let (jobs, were) = if count == 1 { ("job", "was") } else { ("jobs", "were") };
    let message = format!(
        "{count} {jobs} of subscription {name} {were} due at once, because the value of {field} is not a time"
    );
    let remedy = format!(
        "write {field} as 2031-03-01T09:00:00Z or as Unix time, or leave it out of jobs that need not wait; \
         the warning ends a day after the last such job, or with `borough subscription seek {name}`, which keeps the backlog"
    );
    Some(Kind::JOB_TIMES_UNREADABLE.warning(format!("subscription {name}"), message, remedy))
}

pub(super) fn held_back(facts: &Facts<'_>) -> Vec<Condition> {
    let mut counts = BTreeMap::<u64, u64>::new();
    for shard in &facts.map.shards {
        let replicas = facts.observed.replicas(ShardId(shard.id)).map(|(_, replica)| replica);
        let leader = replicas.filter(|replica| replica.leader).max_by_key(|replica| replica.term);
        for (&id, &count) in leader.into_iter().flat_map(|replica| &replica.held_back_jobs) {
            let total = counts.entry(id).or_default();
            *total = total.saturating_add(count);
        }
    }
    facts
        .map
        .subscriptions
        .iter()
        .filter_map(|info| Some(stalled(&info.name, *counts.get(&info.id)?)))
        .collect()
}

fn stalled(name: &str, count: u64) -> Condition {
    let (jobs, are) = if count == 1 { ("job", "is") } else { ("jobs", "are") };
    let message = format!(
        "{count} {jobs} of subscription {name} {are} not delivered, because the oldest jobs of a shard are all leased \
         or wait for a retry, and none of them finishes"
    );
    let remedy = "find out why the workers do not acknowledge the oldest jobs; to take jobs that keep failing out of the \
                  queue, give the subscription dead letters";
    Kind::JOBS_HELD_BACK.warning(format!("subscription {name}"), message, remedy)
}
