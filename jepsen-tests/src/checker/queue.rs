//! Every job ends once, acknowledged or as a dead letter. The jobs of an id go to one worker at a time, in order.
//!
//! Leases are compared by the times that their shard reported, so no clock is trusted.

pub mod timers;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Findings, Report, describe};
use crate::record::{Call, Kind};

/// The length of every lease and extension.
pub const LEASE_MS: u64 = 1000;
pub const MAX_ATTEMPTS: u32 = 3;

/// One item of a pull.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Lease {
    pub ack_id: String,
    pub id: String,
    pub job: u64,
    pub sequence: u64,
    pub attempt: u32,
    pub start_ms: u64,
}

/// A lease and what its worker did with it.
#[derive(Debug)]
struct Held {
    lease: Lease,
    /// The position of the pull in the history, and of the lease in the pull.
    place: (usize, usize),
    /// It was valid at least until the first time, and at most until the second.
    end_ms: (u64, u64),
    acknowledged: bool,
    maybe_acknowledged: bool,
}

#[derive(Default)]
struct History<'a> {
    findings: Findings,
    jobs: BTreeMap<u64, &'a Call>,
    leases: BTreeMap<String, Held>,
    dead: BTreeSet<u64>,
    /// Ids whose dead letters were listed after the backlog was empty.
    drained: BTreeSet<&'a str>,
}

/// Checks `enqueue`, `pull`, `acknowledge`, `extend` and `give-back`, and the final listings `dead`.
pub fn check(calls: &[Call]) -> Report {
    let mut history = History::default();
    for (number, call) in calls.iter().enumerate().filter(|(_, call)| !call.f.starts_with("timer-")) {
        if history.add(number, call).is_none() {
            history.findings.not_understood(call);
        }
    }
    history.check_jobs();
    timers::check(calls, !history.drained.is_empty(), &mut history.findings);
    let mut by_id: BTreeMap<&str, Vec<&Held>> = BTreeMap::new();
    for held in history.leases.values() {
        by_id.entry(&held.lease.id).or_default().push(held);
    }
    for leases in by_id.values_mut() {
        leases.sort_by_key(|held| (held.lease.start_ms, held.place));
        check_id(leases, &mut history.findings);
    }
    history.findings.require(calls, &["enqueue", "pull", "acknowledge", "dead"]);
    history.findings.report("queue", calls)
}

impl<'a> History<'a> {
    fn add(&mut self, number: usize, call: &'a Call) -> Option<()> {
        match (call.f.as_str(), call.end) {
            ("enqueue", _) => self.jobs.extend([(call.input.as_u64()?, call)]),
            ("pull", Kind::Ok) => {
                for (position, lease) in Vec::<Lease>::deserialize(&call.output).ok()?.into_iter().enumerate()
                {
                    let (place, end_ms) = ((number, position), lease.start_ms + LEASE_MS);
                    let held = Held {
                        lease,
                        place,
                        end_ms: (end_ms, end_ms),
                        acknowledged: false,
                        maybe_acknowledged: false,
                    };
                    if let Some(same) = self.leases.insert(held.lease.ack_id.clone(), held) {
                        self.findings.add("overlapping leases", &same.lease.id, || describe(call));
                    }
                }
            }
            ("dead", Kind::Ok) => {
                self.drained.insert(&call.key);
                for (job, attempts) in Vec::<(u64, u32)>::deserialize(&call.output).ok()? {
                    if !self.dead.insert(job) || attempts != MAX_ATTEMPTS {
                        self.findings.add("wrong dead letter", &call.key, || describe(call));
                    }
                }
            }
            ("pull" | "dead" | "backlog", _) | (_, Kind::Fail) => {}
            ("acknowledge" | "extend" | "give-back", _) => self.update(call)?,
            _ => return None,
        }
        Some(())
    }

    fn update(&mut self, call: &Call) -> Option<()> {
        let results = if call.end == Kind::Ok {
            Vec::<(u16, Option<u64>)>::deserialize(&call.output).ok()?
        } else {
            Vec::new()
        };
        for (position, ack_id) in call.input.as_array()?.iter().enumerate() {
            let held = self.leases.get_mut(ack_id.as_str()?)?;
            match results.get(position) {
                Some(&(200, Some(end_ms))) => {
                    let applied_ms =
                        if call.f == "extend" { end_ms.saturating_sub(LEASE_MS) } else { end_ms };
                    if applied_ms >= held.end_ms.1 {
                        self.findings.add("expired lease accepted", &held.lease.id, || {
                            format!("{held:?}\n{}", describe(call))
                        });
                    }
                    // An extension with an unknown outcome may still arrive.
                    held.end_ms = (end_ms, if held.end_ms.1 == u64::MAX { u64::MAX } else { end_ms });
                    held.acknowledged = call.f == "acknowledge";
                }
                Some((410 | 503, _)) => {}
                _ if call.f == "extend" => held.end_ms.1 = u64::MAX,
                _ => {
                    (held.end_ms.0, held.maybe_acknowledged) = (held.lease.start_ms, call.f == "acknowledge")
                }
            }
        }
        Some(())
    }

    fn check_jobs(&mut self) {
        let (mut ended, mut maybe_ended) = (self.dead.clone(), BTreeSet::new());
        for held in self.leases.values() {
            let Lease { job, id, attempt, .. } = &held.lease;
            let was_added = self.jobs.get(job).is_some_and(|call| call.end != Kind::Fail && call.key == *id);
            for (name, found) in [
                ("job that was never added", !was_added),
                ("too many attempts", *attempt > MAX_ATTEMPTS),
                ("job ended twice", held.acknowledged && !ended.insert(*job)),
            ] {
                if found {
                    self.findings.add(name, id, || format!("{held:?}"));
                }
            }
            maybe_ended.extend(held.maybe_acknowledged.then_some(*job));
        }
        for (job, call) in self.jobs.iter().filter(|(_, call)| call.end == Kind::Ok) {
            if !self.drained.contains(call.key.as_str()) {
                self.findings.unknown(|| format!("no final read of {}", call.key));
            } else if !ended.contains(job) && !maybe_ended.contains(job) {
                self.findings.add("lost job", &call.key, || describe(call));
            }
        }
    }
}

/// Compares each pull of one id with all later ones. `leases` are ordered by their start.
fn check_id(mut leases: &[&Held], findings: &mut Findings) {
    for pull in leases.chunk_by(|one, next| one.place.0 == next.place.0) {
        leases = leases.get(pull.len()..).unwrap_or_default();
        let mut report =
            |name, held: &Held| findings.add(name, &held.lease.id, || format!("{pull:?}\n{held:?}"));
        let Some(last) = pull.last() else { continue };
        if !pull.is_sorted_by(|one, next| one.lease.sequence < next.lease.sequence) {
            report("out of order", last);
        }
        for later in leases {
            if pull
                .iter()
                .any(|held| later.lease.start_ms < held.end_ms.0 && held.lease.start_ms < later.end_ms.0)
            {
                report("overlapping leases", later);
            } else if later.lease.start_ms > last.lease.start_ms {
                match pull.iter().find(|held| held.lease.job == later.lease.job) {
                    Some(held) if held.acknowledged => report("delivered after its acknowledgement", later),
                    None if later.lease.sequence < last.lease.sequence => report("out of order", later),
                    Some(_) | None => {}
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::checker::fixture::{assert_invalid, assert_valid, call};

    fn ok(f: &str, input: Value, output: Value) -> Call {
        call(1, f, (0, 1), input, output).of("a")
    }

    /// The ack id is the start time.
    fn pull(job: u64, start_ms: u64) -> Call {
        let lease =
            Lease { ack_id: start_ms.to_string(), id: "a".into(), job, sequence: job, attempt: 1, start_ms };
        ok("pull", Value::Null, json!([lease]))
    }

    fn update(f: &str, start_ms: u64, end_ms: u64) -> Call {
        ok(f, json!([start_ms.to_string()]), json!([[200, end_ms]]))
    }

    /// Of jobs 1 and 2, of which the second ends as a dead letter.
    fn checked(work: &[Call]) -> Report {
        let added = [1, 2].map(|job| ok("enqueue", json!(job), Value::Null));
        check(&[&added[..], work, &[ok("dead", Value::Null, json!([[2, 3]]))]].concat())
    }

    #[test]
    fn each_broken_promise_is_found() {
        let ack = |start_ms| update("acknowledge", start_ms, start_ms + 5);
        assert_valid(&checked(&[pull(1, 0), pull(1, 1000), ack(1000), pull(2, 1005)]));
        assert_valid(&checked(&[pull(1, 0), update("give-back", 0, 0).unknown(), pull(1, 10), ack(10)]));
        for (name, work) in [
            ("lost job", vec![pull(1, 0)]),
            ("overlapping leases", vec![pull(1, 0), pull(1, 999), ack(999)]),
            ("overlapping leases", vec![pull(1, 0), update("extend", 0, 1500), pull(1, 1200), ack(1200)]),
            ("expired lease accepted", vec![pull(1, 0), update("acknowledge", 0, 1000)]),
            ("out of order", vec![pull(2, 0), pull(1, 1000), ack(1000)]),
            ("delivered after its acknowledgement", vec![pull(1, 0), ack(0), pull(1, 10)]),
            ("job ended twice", vec![pull(1, 0), ack(0), pull(2, 10), ack(10)]),
            ("job that was never added", vec![pull(1, 0), ack(0), pull(3, 10)]),
        ] {
            assert_invalid(&checked(&work), &[name]);
        }
    }
}
