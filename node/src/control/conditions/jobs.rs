//! Subscriptions whose jobs were due at once, because their `notBefore` field held something other than a time, those
//! whose oldest jobs hold back all others, and those that are about to drop jobs.

use std::collections::BTreeMap;

use borough_proto::conditions::{Condition, Kind};
use borough_proto::http_api::format_time;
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

fn leaders<'a>(facts: &Facts<'a>) -> Vec<&'a wire::ReplicaReport> {
    let observed = facts.observed;
    let leaders = facts.map.shards.iter().filter_map(|shard| {
        let replicas = observed.replicas(ShardId(shard.id)).map(|(_, replica)| replica);
        replicas.filter(|replica| replica.leader).max_by_key(|replica| replica.term)
    });
    leaders.collect()
}

pub(super) fn held_back(facts: &Facts<'_>) -> Vec<Condition> {
    let mut counts = BTreeMap::<u64, u64>::new();
    for (&id, &count) in leaders(facts).into_iter().flat_map(|replica| &replica.held_back_jobs) {
        let total = counts.entry(id).or_default();
        *total = total.saturating_add(count);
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

pub(super) fn at_risk(facts: &Facts<'_>) -> Vec<Condition> {
    let mut risks = BTreeMap::<u64, wire::BacklogRisk>::new();
    for (&id, risk) in leaders(facts).into_iter().flat_map(|replica| &replica.backlog_risks) {
        let worst = risks.entry(id).or_default();
        worst.idle_since_ms = worst.idle_since_ms.into_iter().chain(risk.idle_since_ms).min();
        worst.nearly_full |= risk.nearly_full;
    }
    facts
        .map
        .subscriptions
        .iter()
        .filter_map(|info| about_to_drop(&info.name, *risks.get(&info.id)?))
        .collect()
}

fn about_to_drop(name: &str, risk: wire::BacklogRisk) -> Option<Condition> {
    let idle = risk.idle_since_ms.map(|since_ms| {
        format!(
            "drops jobs after 24 hours without workers, and some have waited since {}",
            format_time(since_ms)
        )
    });
    let full =
        risk.nearly_full.then(|| "drops its oldest jobs when it is full, which it nearly is".to_owned());
    let causes: Vec<String> = idle.into_iter().chain(full).collect();
    let message = format!("subscription {name} {}", causes.join("; it also "));
    let option = if risk.nearly_full {
        "whenFull to \"refuse\" (--when-full refuse), which refuses writes instead"
    } else {
        "whenIdle to \"keep\" (--when-idle keep)"
    };
    let remedy = format!("start or add workers, or set the subscription's {option}");
    (!causes.is_empty()).then(|| Kind::JOBS_AT_RISK.warning(format!("subscription {name}"), message, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remedy_for_jobs_at_risk_covers_every_cause() {
        let raised = |idle_since_ms, nearly_full| {
            about_to_drop("mail", wire::BacklogRisk { idle_since_ms, nearly_full })
        };
        assert_eq!(raised(None, false), None);
        let idle = raised(Some(0), false).unwrap();
        assert!(idle.message.contains("since 1970-") && idle.remedy.contains("--when-idle keep"), "{idle:?}");
        let both = raised(Some(0), true).unwrap();
        assert!(both.message.contains("it also") && both.remedy.contains("--when-full refuse"), "{both:?}");
    }
}
