//! Which subscriptions a restore brings back, under which names, and what the operator should know about them.

use borough_proto::ClusterMap;

use super::RestoreOptions;
use crate::Event;
use crate::format::{Cut, Subscription, sha256};

const NAME_BYTES_MAX: usize = 64;

/// Those of the restored collections.
pub fn select(cut: &Cut, options: &RestoreOptions) -> Vec<Subscription> {
    let is_wanted =
        |found: &&Subscription| !options.skip_subscriptions && options.includes(&found.collection);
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

/// What became of a subscription in the cluster with `map`. The restore has created those with the `ids`.
pub fn report(subscription: &Subscription, ids: &[u64], map: &ClusterMap) -> Event {
    let Subscription { name, collection, dead_letters, missing, .. } = subscription;
    let Some(info) = map.subscription(name).filter(|info| ids.contains(&info.id)) else {
        let message =
            format!("subscription {name} was deleted during the restore, so its events were not restored");
        return Event::not_restored("subscription", name, message);
    };
    if let Some(dead_letters) = dead_letters
        && info.dead_letters == 0
    {
        let message = format!(
            "subscription {name} has its events, but retries them for ever, because no collection {dead_letters} can take \
             its dead letters; create that collection, and set the option again"
        );
        return Event::not_restored("subscription", name, message);
    }
    let mut text = format!("restored subscription {name} of collection {collection}");
    if *missing > 0 {
        text += &format!("; it had dropped {missing} events before the backup");
    }
    Event::Notice(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subscription_that_was_recreated_or_lacks_its_dead_letters_is_not_restored() {
        let info =
            borough_proto::wire::SubscriptionInfo { id: 7, name: "s".to_owned(), ..Default::default() };
        let map = borough_proto::wire::ClusterMap { subscriptions: vec![info], ..Default::default() };
        let map = ClusterMap::try_from(map).unwrap();
        let mut subscription = Subscription::default();
        subscription.name.push('s');
        assert!(matches!(report(&subscription, &[7], &map), Event::Notice(_)));
        assert!(matches!(report(&subscription, &[6], &map), Event::NotRestored(_)));
        subscription.dead_letters = Some("dead".to_owned());
        assert!(matches!(report(&subscription, &[7], &map), Event::NotRestored(_)));
    }

    #[test]
    fn copies_get_distinct_names_within_the_limit() {
        assert_eq!(name_of_copy("mailer", "old-jobs"), "mailer.old-jobs");
        let [first, second] =
            ["a", "b"].map(|collection| name_of_copy(&"x".repeat(NAME_BYTES_MAX), collection));
        assert!(first != second && first.len() == NAME_BYTES_MAX, "{first} {second}");
    }
}
