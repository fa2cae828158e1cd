//! Which subscriptions a restore brings back, under which names, and what the operator should know about them.

use borough_proto::ClusterMap;

use super::RestoreOptions;
use crate::format::{Cut, Subscription, sha256};

const NAME_BYTES_MAX: usize = 64;

/// Those of the restored collections.
pub fn select(cut: &Cut, options: &RestoreOptions) -> Vec<Subscription> {
    let is_wanted = |found: &&Subscription| {
        !options.skip_subscriptions
            && options.collection.as_ref().is_none_or(|name| *name == found.collection)
    };
    let mut selected: Vec<_> = cut.subscriptions.iter().flatten().filter(is_wanted).cloned().collect();
    if let (Some(old), Some(new)) = (&options.collection, &options.rename)
        && old != new
    {
        for subscription in &mut selected {
            subscription.name = name_of_copy(&subscription.name, new);
            subscription.collection.clone_from(new);
        }
    }
    selected
}

/// The original may still exist, and its workers must not get the copy's events.
fn name_of_copy(subscription: &str, collection: &str) -> String {
    let name = format!("{subscription}.{collection}");
    if name.len() <= NAME_BYTES_MAX {
        return name;
    }
    let kept = NAME_BYTES_MAX - 9;
    format!("{name:.kept$}-{:.8}", sha256(name.as_bytes()))
}

/// What became of a subscription in the cluster with `map`.
pub fn report(subscription: &Subscription, map: &ClusterMap) -> String {
    let Subscription { name, collection, dead_letters, missing, .. } = subscription;
    let mut text = format!("restored subscription {name} of collection {collection}");
    if let Some(dead_letters) = dead_letters
        && map.subscription(name).is_some_and(|info| info.dead_letters == 0)
    {
        text += &format!(
            "; it retries events for ever, because no collection {dead_letters} can take its dead letters"
        );
    }
    if *missing > 0 {
        text += &format!("; it had dropped {missing} events before the cut");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_get_distinct_names_within_the_limit() {
        assert_eq!(name_of_copy("mailer", "old-jobs"), "mailer.old-jobs");
        let [first, second] =
            ["a", "b"].map(|collection| name_of_copy(&"x".repeat(NAME_BYTES_MAX), collection));
        assert!(first != second && first.len() == NAME_BYTES_MAX, "{first} {second}");
    }
}
