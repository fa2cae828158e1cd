//! Unfinished restores. While its command runs, a restore holds a lease of its own name.

use borough_proto::health::conditions::{Condition, Kind};
use borough_proto::wire;
use borough_proto::wire::in_place_restore::State;

use super::Facts;

const WAIT: &str = "wait for `borough restore` to end; if it has stopped, run it again";

pub(super) fn conditions(facts: &Facts<'_>) -> Vec<Condition> {
    let restores = facts.map.restores.iter().filter(|restore| restore.standby.is_none());
    let in_place = facts.catalog.in_place_restores.iter();
    let stopped =
        in_place.filter(|restore| restore.state() == State::Begun && !is_running(facts, &restore.name));
    restores.map(|restore| condition(facts, restore)).chain(stopped.map(stopped_in_place)).collect()
}

fn is_running(facts: &Facts<'_>, name: &str) -> bool {
    facts.catalog.backup_leases.get(name).is_some_and(|lease| lease.expires_ms > facts.now_ms)
}

fn stopped_in_place(restore: &wire::InPlaceRestore) -> Condition {
    let message = "a restore in place has stopped before it finished, so only some of its documents are back";
    let remedy = format!(
        "finish it with `{}`, or abandon it with `borough restore --from LOCATION --abandon`",
        restore.command
    );
    Kind::RESTORE_UNFINISHED.error(format!("restore {}", restore.name), message.to_owned(), remedy)
}

fn condition(facts: &Facts<'_>, restore: &wire::Restore) -> Condition {
    let (subject, names) = (format!("restore {}", restore.id), restore.collection_names(facts.map));
    if is_running(facts, &restore.name) {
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
