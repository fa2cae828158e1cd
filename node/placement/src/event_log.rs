//! The recent events of the cluster: a bounded set, so that the copies on several nodes merge in any order.

use std::collections::{BTreeMap, BTreeSet};

use borough_proto::health::conditions::{Condition, Kind, Severity, without_ids};
use borough_proto::rest::http_api::{ClusterEvent, EVENTS_MAX, format_time};
use borough_proto::text::age::is_future;
use borough_proto::wire;
use xxhash_rust::xxh3::Xxh3;

const RAISED: &str = "condition_raised";
const CLEARED: &str = "condition_cleared";
const BACKUP_FAILED: &str = "backup_failed";
const BACKUP_OVERFLOWED: &str = "backup_overflowed";
const MESSAGE_CHARS_MAX: usize = 600;

#[derive(Debug, Clone, Default)]
pub struct EventLog(BTreeSet<ClusterEvent>);

/// A message may quote a caller's text, and ends up on terminals.
pub fn event(time_ms: u64, kind: &str, subject: &str, message: &str) -> ClusterEvent {
    let mut event = ClusterEvent::default();
    (event.time_ms, event.kind, event.subject) = (time_ms, kind.to_owned(), subject.to_owned());
    event.message =
        message.chars().map(|c| if c.is_control() { ' ' } else { c }).take(MESSAGE_CHARS_MAX).collect();
    remove_ids(event)
}

/// No event may name the documents that block an index build, as stored ones from before release 0.4 do.
fn remove_ids(mut event: ClusterEvent) -> ClusterEvent {
    let kept = without_ids(&event.message).len();
    event.message.truncate(kept);
    event
}

impl EventLog {
    /// Drops the oldest events beyond the limit, except those that describe the present state.
    pub fn extend(&mut self, events: impl IntoIterator<Item = ClusterEvent>) {
        self.0.extend(events);
        let excess = self.0.len().saturating_sub(EVENTS_MAX);
        if excess == 0 {
            return;
        }
        let current: BTreeSet<&ClusterEvent> = self.raised().chain(self.last_backup_failure()).collect();
        let past = self.0.iter().filter(|event| !current.contains(event));
        let dropped: Vec<_> = past.chain(current.iter().copied()).take(excess).cloned().collect();
        for event in &dropped {
            self.0.remove(event);
        }
    }

    /// The newest event of each condition, by its kind and subject.
    fn latest(&self) -> BTreeMap<(&str, &str), &ClusterEvent> {
        self.0
            .iter()
            .filter_map(|event| Some(((event.condition.as_deref()?, &*event.subject), event)))
            .collect()
    }

    fn raised(&self) -> impl Iterator<Item = &ClusterEvent> {
        self.latest().into_values().filter(|event| event.kind == RAISED)
    }

    /// Records each of `conditions` that is not raised yet.
    pub fn raise(&mut self, conditions: &[Condition], now_ms: u64) {
        let latest = self.latest();
        let raise = |found: &Condition| {
            let last = latest.get(&(&*found.kind, &*found.subject));
            if last.is_some_and(|last| last.kind == RAISED && last.severity >= Some(found.severity)) {
                return None;
            }
            // The previous event may come from a node whose clock is ahead.
            let time_ms = last.map_or(now_ms, |last| now_ms.max(last.time_ms.saturating_add(1)));
            // Each failure is an event of its own, with the reason.
            let message = if found.is(Kind::BACKUP_FAILING) { "backups are failing" } else { &found.message };
            let mut raised = event(time_ms, RAISED, &found.subject, message);
            (raised.condition, raised.severity) = (Some(found.kind.clone()), Some(found.severity));
            Some(raised)
        };
        let events: Vec<_> = conditions.iter().filter_map(raise).collect();
        self.extend(events);
    }

    /// Records the end of each raised condition that is not among `conditions`.
    pub fn clear_others(&mut self, conditions: &[Condition], nodes: &[wire::NodeInfo], now_ms: u64) {
        let holds = |raised: &ClusterEvent| {
            conditions.iter().any(|found| {
                Some(&found.kind) == raised.condition.as_ref() && found.subject == raised.subject
            })
        };
        let clear = |raised: &ClusterEvent| {
            let is_member = |info: &wire::NodeInfo| {
                info.state() != wire::NodeState::Removed && raised.subject == format!("node {}", info.id)
            };
            let absences = [Kind::NODE_DOWN.name, Kind::NODE_STARTING.name];
            let was_absent = raised.condition.as_deref().is_some_and(|kind| absences.contains(&kind));
            let is_absent = |found: &Condition| {
                found.subject == raised.subject && absences.contains(&found.kind.as_str())
            };
            let message = match conditions.iter().find(|found| is_absent(found)) {
                Some(now) if was_absent && now.is(Kind::NODE_STARTING) => {
                    format!("{} is starting", raised.subject)
                }
                Some(_) if was_absent => format!("{} has not finished starting", raised.subject),
                None if was_absent && nodes.iter().any(is_member) => {
                    format!("{} is up again", raised.subject)
                }
                Some(_) | None => format!("resolved: {}", raised.message),
            };
            let mut cleared =
                event(now_ms.max(raised.time_ms.saturating_add(1)), CLEARED, &raised.subject, &message);
            cleared.condition.clone_from(&raised.condition);
            cleared
        };
        let events: Vec<_> = self.raised().filter(|raised| !holds(raised)).map(clear).collect();
        self.extend(events);
    }

    /// A job that keeps failing for one reason leaves one event, until a backup is stored.
    pub fn record_backup_failure(&mut self, reason: &str, stored_ms: u64, now_ms: u64) {
        let message = format!("the last backup failed: {reason}");
        let time_ms =
            if is_future(stored_ms, now_ms) { now_ms } else { now_ms.max(stored_ms.saturating_add(1)) };
        let mut failed = event(time_ms, BACKUP_FAILED, "cluster", &message);
        failed.severity = Some(Severity::Warning);
        if self.backup_failure_since(stored_ms, now_ms).is_none_or(|last| last.message != failed.message) {
            self.extend([failed]);
        }
    }

    /// Records once that the meta group has dropped changes of definitions since the backup of `since_ms`.
    pub fn record_lost_definitions(&mut self, since_ms: u64, now_ms: u64) {
        let message = format!(
            "the changes of definitions held for backups overflowed, so restoring a moment between {} and the next \
             backup may need --definitions",
            format_time(since_ms)
        );
        let mut overflowed = event(now_ms, BACKUP_OVERFLOWED, "cluster", &message);
        overflowed.severity = Some(Severity::Warning);
        if self.0.iter().all(|earlier| earlier.message != overflowed.message) {
            self.extend([overflowed]);
        }
    }

    /// The last event of [`Self::record_lost_definitions`] whose time is not in the future.
    pub fn last_lost_definitions(&self, now_ms: u64) -> Option<&ClusterEvent> {
        self.0.iter().rfind(|event| event.kind == BACKUP_OVERFLOWED && !is_future(event.time_ms, now_ms))
    }

    fn last_backup_failure(&self) -> Option<&ClusterEvent> {
        self.0.iter().rfind(|event| event.kind == BACKUP_FAILED)
    }

    /// The last failure after the backup of `stored_ms`. Times in the future say nothing about their order.
    pub fn backup_failure_since(&self, stored_ms: u64, now_ms: u64) -> Option<&ClusterEvent> {
        let last =
            self.0.iter().rfind(|event| event.kind == BACKUP_FAILED && !is_future(event.time_ms, now_ms));
        last.filter(|last| last.time_ms > stored_ms || is_future(stored_ms, now_ms))
    }

    /// Equal for equal logs, also between versions whose events have different fields.
    pub fn digest(&self) -> u64 {
        let mut hasher = Xxh3::new();
        for event in &self.0 {
            hasher.update(&event.time_ms.to_le_bytes());
            hasher.update(event.message.as_bytes());
        }
        hasher.digest()
    }

    /// The digest, and the events unless the receiver is known to have the same.
    pub fn to_wire(&self, their_digest: Option<u64>) -> wire::EventLog {
        let digest = self.digest();
        let json = (their_digest != Some(digest)).then(|| serde_json::to_string(&self.0).ok());
        wire::EventLog { digest, json: json.flatten().unwrap_or_default() }
    }

    pub fn merge(&mut self, other: &wire::EventLog) {
        let events = serde_json::from_str::<Vec<ClusterEvent>>(&other.json).unwrap_or_default();
        self.extend(events.into_iter().map(remove_ids));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kinds(log: &EventLog) -> Vec<&str> {
        log.0.iter().map(|event| &*event.kind).collect()
    }

    #[test]
    fn a_new_leader_with_a_slow_clock_continues_where_the_old_one_stopped() {
        let down = [Kind::NODE_DOWN.error("node 3", "down", "")];
        let (mut old, mut new) = (EventLog::default(), EventLog::default());
        old.raise(&down, 1000);
        new.merge(&old.to_wire(Some(new.digest())));
        assert_eq!(old.to_wire(Some(new.digest())).json, "");
        new.raise(&down, 10);
        new.clear_others(&down, &[], 10);
        assert_eq!(kinds(&new), [RAISED]);
        for _ in 0..2 {
            new.clear_others(&[], &[wire::NodeInfo { id: 3, ..Default::default() }], 20);
        }
        assert_eq!(new.0.last().unwrap().message, "node 3 is up again");
        new.raise(&down, 30);
        assert_eq!(kinds(&new), [RAISED, CLEARED, RAISED]);
    }

    #[test]
    fn the_events_of_an_older_node_lose_their_ids() {
        let mut stuck = event(1, RAISED, "operation 7", "index 7 has not finished: 1 document needs repair");
        let expected = BTreeSet::from([stuck.clone()]);
        stuck.message += "; duplicate email: users/ada";
        let (old, mut new) = (EventLog(BTreeSet::from([stuck])), EventLog::default());
        new.merge(&old.to_wire(None));
        assert_eq!(new.0, expected);
    }

    #[test]
    fn a_future_time_neither_hides_a_backup_failure_nor_makes_it_last() {
        let (mut log, future_ms) = (EventLog::default(), 1_000_000);
        log.record_backup_failure("under the wrong clock", 0, future_ms);
        log.record_backup_failure("now", future_ms, 10);
        assert_eq!(log.backup_failure_since(future_ms, 20).map(|event| event.time_ms), Some(10));
        assert_eq!(log.backup_failure_since(30, 40), None);
    }

    #[test]
    fn a_full_log_drops_the_oldest_events_but_keeps_the_present_state() {
        let mut log = EventLog::default();
        log.raise(&[Kind::DISK_FULL.error("node 1", "full", "")], 1);
        for now_ms in [2, 3] {
            log.record_backup_failure("no\x1b[2J space", 0, now_ms);
        }
        assert_eq!(kinds(&log), [RAISED, BACKUP_FAILED]);
        log.extend((10..1010).map(|time_ms| event(time_ms, "node_joined", "", "")));
        let times: Vec<u64> = log.0.iter().map(|event| event.time_ms).collect();
        assert_eq!((times.len(), &times[..3]), (EVENTS_MAX, &[1, 2, 512][..]));
        assert_eq!(log.last_backup_failure().unwrap().message, "the last backup failed: no [2J space");
    }
}
