//! The undelivered work that deleting subscriptions would discard.
//!
//! `--prune` checks a backlog again just before the deletion, but writes do not stop for that check.
//! An event from that last moment reaches only the subscriptions that remain.

use borough_client::{Admin, Error};
use borough_proto::rest::http_api::Backlog;
use borough_transfer::import::counted;

use super::plan::{Action, Step};

pub const HINT: &str = "hint: apply the file without --prune, and prune once workers have emptied the backlog; \
    to discard it, pass --keep-backlogs=false";

/// A sentence for each subscription that `steps` delete, unless its backlog is known to be empty.
pub async fn discarded(admin: &Admin, steps: &[Step]) -> Vec<String> {
    let mut found = Vec::new();
    for step in steps {
        let Action::DeleteSubscription { name } = &step.action else { continue };
        let amount = match admin.subscription(name).await {
            Ok(status) => status.backlog.as_ref().and_then(amount),
            Err(Error::NotFound(_)) => None,
            Err(error) => Some(format!("an unknown number of events ({error})")),
        };
        found.extend(amount.map(|amount| format!("deleting subscription {name} discards {amount}")));
    }
    found
}

pub(super) fn amount(backlog: &Backlog) -> Option<String> {
    let waiting = backlog.waiting.unwrap_or_default();
    let mut amount = counted(backlog.events + waiting, "event");
    if waiting > 0 {
        amount = format!("{amount}, including {}", counted(waiting, "waiting job"));
    }
    match backlog.unavailable_shards {
        0 => (backlog.events + waiting > 0).then_some(amount),
        shards => {
            Some(format!("{amount}, and any in {} that did not respond", counted(shards.into(), "shard")))
        }
    }
}
