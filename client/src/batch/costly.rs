//! Resends the writes that a batch has refused as too costly, each in a request of its own.
//!
//! The writes of a batch share one budget of work, so a write can be refused for what the others cost. Alone, it has the
//! whole budget. Resending is safe for two reasons:
//!
//! - The cluster stores the refusal under the batch's idempotency key, so no earlier attempt can still apply the write.
//! - A write is resent only if it passes no write that it depends on.

use borough_proto::cluster::key::hash_id;
use borough_proto::rest::error::{Outcome, Problem, ProblemType};
use tokio::time::Instant;

use super::{Item, ItemAction, send};
use crate::client::Core;
use crate::error::Error;
use crate::transport::{BatchItem, Call};

/// Leaves room for a hash and a position in the 256 bytes of a key.
const KEY_PREFIX_BYTES_MAX: usize = 200;

/// Replaces the refusals among `replies`.
pub(super) async fn resend(
    core: &Core,
    call: &Call,
    collection: &str,
    items: &[Item],
    replies: &mut [BatchItem],
    until: Instant,
) {
    let deletes: Vec<_> = items.iter().map(|item| matches!(item.action, ItemAction::Delete)).collect();
    for (position, item) in items.iter().enumerate() {
        if !may_resend(replies, &deletes, position) {
            continue;
        }
        let again = Call {
            deadline: until.saturating_duration_since(Instant::now()),
            idempotency_key: call.idempotency_key.as_deref().map(|key| key_of_item(key, position)),
            ..call.clone()
        };
        let sent = Box::pin(send(core, &again, collection, std::slice::from_ref(item))).await;
        let Some(reply) = replies.get_mut(position) else { continue };
        match sent.map(|mut alone| alone.pop()) {
            Ok(Some(alone)) => *reply = alone,
            Ok(None) => {}
            // As the problem of an item, its error gets the key that repeats the whole batch.
            Err(error) => {
                let problem = problem_of(&error);
                reply.status = problem.status;
                reply.problem = Some(problem);
            }
        }
    }
}

/// Whether the write was refused for what others cost, and would keep its order with the writes of its document. A
/// deletion can cascade, so it also keeps its order with the other kinds of write to its id.
fn may_resend(replies: &[BatchItem], deletes: &[bool], position: usize) -> bool {
    let Some(own) = replies.get(position) else { return false };
    let depends = |&(at, other): &(usize, &BatchItem)| {
        other.id == own.id && (other.sort == own.sort || deletes.get(at) != deletes.get(position))
    };
    let allows =
        |(at, other): (usize, &BatchItem)| if at < position { is_final(other) } else { is_too_costly(other) };
    replies.len() > 1 && is_too_costly(own) && replies.iter().enumerate().filter(depends).all(allows)
}

fn is_too_costly(reply: &BatchItem) -> bool {
    reply.problem.as_ref().and_then(ProblemType::of) == Some(ProblemType::WriteTooCostly)
}

/// Whether the write can neither be on its way nor be applied by a repeat. Statuses from 429 up invite a repeat.
fn is_final(reply: &BatchItem) -> bool {
    reply.status < 429 && reply.problem.as_ref().is_none_or(|problem| problem.outcome == Outcome::NotApplied)
}

/// The idempotency key of a resent write. It depends on no other write's result, so a repeat of the batch uses the same
/// one. A random key keeps its prefix.
fn key_of_item(key: &str, position: usize) -> String {
    format!("{}#{:x}-{position}", key.get(..KEY_PREFIX_BYTES_MAX).unwrap_or(key), hash_id(key))
}

fn problem_of(error: &Error) -> Problem {
    let outcome = error.outcome();
    let kind =
        if outcome == Outcome::NotApplied { ProblemType::Unavailable } else { ProblemType::DeadlineExceeded };
    error.problem().cloned().unwrap_or_else(|| Problem::new(kind, error.to_string())).with_outcome(outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_is_resent_unless_it_could_pass_one_that_it_depends_on() {
        // The document and the status of each write, and the positions that are resent. `x` is deleted.
        for (writes, expected) in [
            (&[("a", 200), ("b", 400), ("c", 400)][..], &[1_usize, 2][..]),
            (&[("a", 400)][..], &[][..]),
            (&[("a", 400), ("a", 200), ("b", 400)][..], &[2][..]),
            (&[("a", 200), ("a", 400), ("a", 400)][..], &[1, 2][..]),
            (&[("a", 504), ("a", 400), ("b", 400)][..], &[2][..]),
            (&[("a", 400), ("x", 200), ("b", 400)][..], &[2][..]),
            (&[("x", 400), ("a", 200)][..], &[][..]),
            (&[("a", 400), ("x", 400)][..], &[0, 1][..]),
        ] {
            let reply = |&(sort, status): &(&str, u16)| {
                let problem = match status {
                    400 => Some(Problem::new(ProblemType::WriteTooCostly, "")),
                    504 => Some(Problem::new(ProblemType::DeadlineExceeded, "")),
                    _ => None,
                };
                BatchItem {
                    id: "acme".to_owned(),
                    sort: Some(sort.to_owned()),
                    status,
                    problem,
                    ..Default::default()
                }
            };
            let replies: Vec<_> = writes.iter().map(reply).collect();
            let deletes: Vec<_> = writes.iter().map(|&(sort, _)| sort == "x").collect();
            let resent: Vec<_> =
                (0..replies.len()).filter(|&position| may_resend(&replies, &deletes, position)).collect();
            assert_eq!(resent, expected, "{writes:?}");
        }
    }
}
