//! Makes absolute expiry times exact.
//!
//! The leader converts such a time to a TTL, which counts from the shard's clock when the entry is applied. A
//! concurrent entry can advance that clock in between. The reply shows it, and the document is then written again, on
//! condition that nobody has changed it.

use borough_net::exchange::{Answer, ForwardError};
use borough_proto::limits::BATCH_ITEMS_MAX;
use borough_proto::rest::error::Outcome;
use borough_proto::wire::{self, OpStatus};

type Sent = Result<Answer<wire::CommandReply>, ForwardError>;

/// Writes single-operation units to one shard through `send`, whose deadline also bounds the corrections.
pub async fn write<F: Future<Output = Sent>>(
    units: Vec<wire::Unit>,
    send: impl Fn(Vec<wire::Unit>) -> F,
) -> Sent {
    let timed =
        units.iter().enumerate().filter(|(_, unit)| unit.ops.iter().any(|op| op.expires_ms.is_some()));
    let mut timed: Vec<_> = timed.map(|(position, unit)| (position, unit.clone())).collect();
    let mut answer = send(units).await?;
    loop {
        timed.retain_mut(|(position, unit)| {
            reply_at(&mut answer, *position).is_some_and(|reply| prepare_correction(unit, reply))
        });
        if timed.is_empty() {
            return Ok(answer);
        }
        let corrected = send(timed.iter().map(|(_, unit)| unit.clone()).collect()).await;
        // The first write was applied, so a failure must not say "not applied".
        let corrected = corrected.map_err(|error| ForwardError { outcome: Outcome::Unknown, ..error })?;
        answer.index = corrected.index;
        let mut replies = corrected.body.units.into_iter().flat_map(|unit| unit.ops);
        timed.retain(|(position, _)| match (replies.next(), reply_at(&mut answer, *position)) {
            (Some(new), Some(reply)) if new.status() == OpStatus::Replaced => {
                (reply.version, reply.expires_ms) = (new.version, new.expires_ms);
                true
            }
            // The document has expired or was overwritten.
            _ => false,
        });
    }
}

fn reply_at(answer: &mut Answer<wire::CommandReply>, position: usize) -> Option<&mut wire::OpReply> {
    answer.body.units.get_mut(position)?.ops.first_mut()
}

/// Turns `unit` into the write that corrects `reply`. Returns whether one is needed.
fn prepare_correction(unit: &mut wire::Unit, reply: &wire::OpReply) -> bool {
    let Some(op) = unit.ops.first_mut() else { return false };
    if !matches!(reply.status(), OpStatus::Created | OpStatus::Replaced) || reply.expires_ms == op.expires_ms
    {
        return false;
    }
    op.precondition = Some(wire::Precondition { if_match: vec![reply.version], ..Default::default() });
    if let Some(idempotency) = &mut unit.idempotency {
        // A position past the batch, so that a retried request replays its corrections and reports the same ETag.
        idempotency.position += BATCH_ITEMS_MAX as u32;
    }
    true
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use borough_proto::{NodeId, ShardId};

    use super::*;

    /// Writes a document that expires at 5000. The shard gives `replies` in turn, with versions 1, 2 and so on.
    async fn run(replies: &[(OpStatus, u64)]) -> (wire::OpReply, Vec<Vec<u64>>) {
        let conditions = RefCell::new(Vec::new());
        let send = |units: Vec<wire::Unit>| {
            let mut seen = conditions.borrow_mut();
            let (status, time) = replies[seen.len()];
            seen.push(units[0].ops[0].precondition.clone().unwrap_or_default().if_match);
            let (status, version, expires_ms) = (status.into(), seen.len() as u64, Some(time));
            let ops = vec![wire::OpReply { status, version, expires_ms, ..Default::default() }];
            let units = vec![wire::UnitReply { ops, ..Default::default() }];
            let body = wire::CommandReply { units, ..Default::default() };
            std::future::ready(Ok(Answer {
                body,
                shard: ShardId(0),
                node: NodeId(1),
                epoch: 1,
                index: version,
                attempts: 1,
                successors: Vec::new(),
            }))
        };
        let ops = vec![wire::Op { expires_ms: Some(5000), ..Default::default() }];
        let answer =
            write(vec![wire::Unit { ops, idempotency: None, ..Default::default() }], send).await.unwrap();
        (answer.body.units[0].ops[0].clone(), conditions.into_inner())
    }

    #[tokio::test]
    async fn a_late_expiry_is_corrected_unless_the_document_changed() {
        use OpStatus::{Created, PreconditionFailed, Replaced};
        assert_eq!(run(&[(Created, 5000)]).await.1.len(), 1);
        let (reply, conditions) = run(&[(Created, 5002), (Replaced, 5001), (Replaced, 5000)]).await;
        assert_eq!((reply.status(), reply.version, reply.expires_ms), (Created, 3, Some(5000)));
        assert_eq!(conditions, [vec![], vec![1], vec![2]]);
        let (reply, _) = run(&[(Created, 5002), (PreconditionFailed, 0)]).await;
        assert_eq!((reply.status(), reply.version), (Created, 1));
    }
}
