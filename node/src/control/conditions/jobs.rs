//! Subscriptions whose jobs were due at once, because their `notBefore` field held something other than a time, those
//! whose oldest jobs hold back all others, those that are filling up, and those that can drop jobs.

use std::collections::BTreeMap;

use borough_proto::health::conditions::{Condition, Kind};
use borough_proto::rest::http_api::format_time;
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
        worst.full_percent = worst.full_percent.max(risk.full_percent);
    }
    let conditions = facts.map.subscriptions.iter().flat_map(|info| {
        let risk = risks.get(&info.id).copied().unwrap_or_default();
        [filling(info, risk.full_percent), dropping(facts.map, info, risk.idle_since_ms)]
    });
    conditions.flatten().collect()
}

fn filling(info: &wire::SubscriptionInfo, percent: u64) -> Option<Condition> {
    let name = &info.name;
    let state = match (percent, info.refuse_when_full) {
        (0, _) => return None,
        (100.., true) => "full in a shard, which refuses writes".to_owned(),
        (_, true) => format!("{percent}% full in a shard, which refuses writes once it is full"),
        (_, false) => format!("{percent}% full in a shard, which drops the oldest jobs once it is full"),
    };
    let message = format!("the backlog of subscription {name} is {state}");
    let remedy = format!(
        "start or add workers, or raise limits.changes-held-bytes-max; if nobody needs its events, run \
         `borough subscription delete {name}`"
    );
    Some(Kind::BACKLOG_FILLING.warning(format!("subscription {name}"), message, remedy))
}

fn dropping(
    map: &wire::ClusterMap,
    info: &wire::SubscriptionInfo,
    idle_since_ms: Option<u64>,
) -> Option<Condition> {
    if info.refuse_when_full {
        return None;
    }
    // The catalog deletes a subscription together with its collection.
    let (name, collection) = (&info.name, &map.find_collection(info.collection)?.name);
    let idle = if info.drops_when_idle() { ", and after 24 hours without workers" } else { "" };
    let waited = idle_since_ms.map(|since_ms| format!("; some have waited since {}", format_time(since_ms)));
    let message = format!(
        "subscription {name} drops its oldest jobs when it is full{idle}{}",
        waited.unwrap_or_default()
    );
    let remedy = format!(
        "unless its jobs are disposable, set its whenFull to \"refuse\", as with \
         `borough subscription create {name} --collection {collection} --when-full refuse`"
    );
    Some(Kind::JOBS_AT_RISK.warning(format!("subscription {name}"), message, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map() -> wire::ClusterMap {
        let collection = |(id, name): (u32, &str)| wire::CollectionInfo {
            id,
            name: name.to_owned(),
            ..Default::default()
        };
        wire::ClusterMap {
            collections: [(1, "users"), (2, "orders")].map(collection).into(),
            ..Default::default()
        }
    }

    fn mail() -> wire::SubscriptionInfo {
        wire::SubscriptionInfo { name: "mail".to_owned(), collection: 2, ..Default::default() }
    }

    #[test]
    fn the_command_that_stops_the_dropping_names_the_collection() {
        let remedy = dropping(&map(), &mail(), None).unwrap().remedy;
        assert!(
            remedy.ends_with("`borough subscription create mail --collection orders --when-full refuse`"),
            "{remedy}"
        );
    }

    #[test]
    fn a_subscription_that_drops_is_always_named_and_one_that_refuses_only_as_it_fills() {
        let (map, drops) = (map(), mail());
        let refuses = wire::SubscriptionInfo { refuse_when_full: true, ..drops.clone() };
        assert_eq!([dropping(&map, &refuses, None), filling(&refuses, 0)], [None, None]);
        for (condition, text) in [
            (dropping(&map, &drops, None), "mail drops its oldest jobs when it is full, and after 24 hours"),
            (dropping(&map, &drops, Some(0)), "since 1970-"),
            (filling(&drops, 50), "50% full in a shard, which drops"),
            (filling(&refuses, 50), "50% full in a shard, which refuses"),
            (filling(&refuses, 120), "mail is full"),
        ] {
            assert!(condition.as_ref().unwrap().message.contains(text), "{condition:?}");
        }
    }
}
