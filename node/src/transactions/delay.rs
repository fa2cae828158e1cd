//! Lets the resolves of a busy participant share a log entry with its next prepare, or with each other.
//!
//! Safety does not depend on this: a resolve may arrive late or twice anyway, and its locks stay until it is applied (I12).

use std::time::Duration;

use borough_proto::wire::{self, Fault, step::Kind};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{Entry, Host};
use crate::state::UNITS_MAX;

/// The longest delay. Followers' reads and change feeds cannot cut it short.
const DELAY_MAX: Duration = Duration::from_millis(5);
/// Resolves that may be delayed at once (I8).
const DELAYED_MAX: usize = 64;

/// Proposes a participant's steps.
pub(super) async fn propose(
    host: &impl Host,
    units: Vec<wire::Unit>,
    deadline: Instant,
) -> Result<Entry, Fault> {
    if let [unit] = units.as_slice()
        && may_wait(host, unit)
        && let Some((reply, index)) = delay(host, unit, deadline).await
    {
        return Ok((wire::CommandReply { units: vec![reply], ..Default::default() }, index));
    }
    propose_with_delayed(host, units, deadline).await
}

/// A retry usually waits for an abort. Without other transactions here, no entry is likely to follow.
fn may_wait(host: &impl Host, unit: &wire::Unit) -> bool {
    let (locks, kind) = (&host.machine().locks, unit.step.as_ref().and_then(|step| step.kind.as_ref()));
    if !matches!(kind, Some(Kind::Resolve(wire::Resolve { commit: true, .. }))) || host.holds_writes() {
        return false;
    }
    let prepared = locks.table().prepared.len();
    prepared > 1 && locks.delayed.lock().len() < DELAYED_MAX
}

/// The reply to a resolve and its log index. `None` if the entry that it was to share has failed.
async fn delay(host: &impl Host, unit: &wire::Unit, deadline: Instant) -> Option<(wire::UnitReply, u64)> {
    let (locks, (sender, mut receiver)) = (&host.machine().locks, oneshot::channel());
    locks.delayed.lock().push((unit.clone(), sender));
    tokio::select! {
        biased;
        reply = &mut receiver => return reply.ok(),
        _ = tokio::time::timeout(DELAY_MAX, locks.awaited()) => {}
    }
    let is_left = locks.delayed.lock().iter().any(|(other, _)| other == unit);
    if is_left {
        propose_with_delayed(host, Vec::new(), deadline).await.ok()?;
    }
    receiver.await.ok()
}

/// Proposes `units` followed by the delayed resolves, and returns the replies to `units`.
async fn propose_with_delayed(
    host: &impl Host,
    mut units: Vec<wire::Unit>,
    deadline: Instant,
) -> Result<Entry, Fault> {
    let own = units.len();
    // A cut waits for resolves, so they must not join an entry that waits for the cut.
    let shares = own == 0 || (own + DELAYED_MAX <= UNITS_MAX && !host.holds_writes());
    let delayed = if shares { std::mem::take(&mut *host.machine().locks.delayed.lock()) } else { Vec::new() };
    let (resolves, senders): (Vec<_>, Vec<_>) = delayed.into_iter().unzip();
    units.extend(resolves);
    if units.is_empty() {
        return Ok(Entry::default());
    }
    let mut command = wire::Command { units, ..Default::default() };
    let (mut reply, index) = host.propose(&mut command, deadline).await?;
    debug_assert_eq!(reply.units.len(), command.units.len(), "replies to entry {index}");
    for (sender, resolved) in senders.into_iter().zip(reply.units.drain(own.min(reply.units.len())..)) {
        // Its caller may have given up.
        let _ = sender.send((resolved, index));
    }
    Ok((reply, index))
}
