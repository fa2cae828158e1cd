//! Waits until every shard has confirmed a change of a definition. One that has not may still serve by the old one.

use std::collections::BTreeSet;
use std::time::Duration;

use borough_proto::cluster::unconfirmed;
use borough_proto::rest::error::{Outcome, ProblemType};

use crate::api::call::Call;
use crate::http::refusal::Refusal;

/// Whether this router's map lists a change of `subject`.
pub fn is_pending(call: &Call<'_>, subject: &str) -> bool {
    call.app.forwarder.watch().map().wire().unconfirmed.iter().any(|change| change.subject == subject)
}

/// Waits for the changes of `subject` in this router's map.
///
/// # Errors
/// 504 with the outcome `applied`.
pub async fn changes(call: &Call<'_>, subject: &str) -> Result<(), Refusal> {
    if wait(call, |own| own == subject).await { Ok(()) } else { Err(overdue(subject)) }
}

/// [`changes`] for many subjects.
pub(super) async fn all_changes(call: &Call<'_>, subjects: &BTreeSet<String>) -> Result<(), Refusal> {
    let is_confirmed = wait(call, |own| subjects.contains(own)).await;
    if is_confirmed { Ok(()) } else { Err(overdue("the definitions")) }
}

fn overdue(subject: &str) -> Refusal {
    let detail = format!(
        "the change to {subject} was made, but not every shard has confirmed it; it finishes by itself once all shards are available"
    );
    Refusal::new(ProblemType::DeadlineExceeded, detail).outcome(Outcome::Applied)
}

/// Waits until a collection of this name can be created. The catalog checks too, but the caller learns less from it.
///
/// # Errors
/// 503.
pub(super) async fn name_is_free(call: &Call<'_>, name: &str) -> Result<(), Refusal> {
    let subject = unconfirmed::collection(name);
    if call.app.forwarder.watch().map().collection(name).is_some() || wait(call, |own| own == subject).await {
        return Ok(());
    }
    Err(Refusal::new(ProblemType::Unavailable, unconfirmed::still_closing(&subject))
        .retry_after(Duration::from_secs(1)))
}

/// Whether the changes were confirmed by the deadline. Later ones are not waited for.
async fn wait(call: &Call<'_>, matters: impl Fn(&str) -> bool) -> bool {
    let watch = call.app.forwarder.watch();
    let since = watch.map().epoch();
    loop {
        let map = watch.map();
        if !map.wire().unconfirmed.iter().any(|change| change.epoch <= since && matters(&change.subject)) {
            return true;
        }
        if !watch.reached(map.epoch() + 1, call.deadline).await {
            return false;
        }
    }
}
