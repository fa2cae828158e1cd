//! Each value of a unique index is a linearizable register that holds its owner.
//!
//! Taking, passing on and releasing a value are compare-and-set operations, and so is expiry. A second owner, a
//! rejection without an owner and a stale lookup all leave the history without a valid order.

use std::collections::BTreeMap;

use serde::Deserialize as _;
use serde_json::json;

use super::linearizable::{self, Bounds};
use crate::checker::listings::indexed::Update;
use crate::checker::{Findings, Report, derived, describe};
use crate::record::{Call, Kind};

/// Checks `update` calls, which take at most one value that they did not hold, and `read` of a value's owner.
/// Without a clock tolerance, a document with a TTL may expire at any time.
pub fn check(calls: &[Call], tolerance_ns: Option<u64>) -> Report {
    let (mut findings, mut registers) = (Findings::default(), Vec::new());
    for call in calls {
        let Ok(update) = Update::deserialize(&call.input) else {
            registers.push(call.clone());
            continue;
        };
        let mut owners = owners(&update);
        if call.end == Kind::Fail {
            owners.retain(|_, (before, _)| before.is_none());
            if owners.is_empty() && call.error.as_deref() == Some("precondition") {
                findings.add("own value rejected", &call.key, || describe(call));
            }
        }
        for (key, (before, after)) in owners {
            registers.push(derived(call, "cas", key, json!([before, after])));
            if let Some(ttl) = update.ttl_seconds.filter(|_| after.is_some() && call.end != Kind::Fail) {
                let release = derived(call, "cas", key, json!([after, null]));
                registers.push(delayed(release, ttl * 1_000_000_000, tolerance_ns));
            }
        }
    }
    registers.sort_by_key(|call| call.start_ns);
    findings.require(calls, &["update", "read"]);
    findings.merge(linearizable::check(&registers, Bounds::default()));
    findings.report("claims", calls)
}

/// The owner of each value before and after the update.
fn owners(update: &Update) -> BTreeMap<&str, (Option<u64>, Option<u64>)> {
    let mut owners: BTreeMap<&str, (Option<u64>, Option<u64>)> = BTreeMap::new();
    for change in &update.changes {
        if let Some(entry) = &change.before {
            owners.entry(&entry.key).or_default().0 = Some(entry.value);
        }
        if let Some(entry) = &change.after {
            owners.entry(&entry.key).or_default().1 = Some(entry.value);
        }
    }
    owners
}

fn delayed(call: Call, delay_ns: u64, tolerance_ns: Option<u64>) -> Call {
    let Some(tolerance_ns) = tolerance_ns else { return Call { end: Kind::Info, ..call } };
    Call {
        start_ns: call.start_ns + delay_ns.saturating_sub(tolerance_ns),
        end_ns: call.end_ns.map(|end| end + delay_ns + tolerance_ns),
        ..call
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::Verdict;
    use crate::checker::fixture::{assert_invalid, assert_valid, read, update};

    fn take(time: u64, owner: u64) -> Call {
        update(time, &[(None, Some(("a", owner)))])
    }

    fn owner(time: u64, key: &str, owner: Option<u64>) -> Call {
        read(1, (time, time + 1), owner).of(key)
    }

    fn is_invalid(calls: &[Call]) -> bool {
        matches!(check(calls, Some(0)).verdict, Verdict::Invalid(_))
    }

    #[test]
    fn a_value_is_rejected_exactly_while_it_has_an_owner() {
        let delete = || update(30, &[(Some(("a", 1)), None)]);
        let calls = [take(10, 1), take(20, 2).refused(), delete(), take(40, 3), owner(50, "a", Some(3))];
        assert_valid(&check(&calls, Some(0)));
        assert!(is_invalid(&[take(10, 1), take(20, 2)]));
        assert!(is_invalid(&[take(10, 1), delete(), take(40, 2).refused()]));
        assert!(is_invalid(&[take(10, 1), delete(), owner(40, "a", Some(1))]));
        assert!(is_invalid(&[take(10, 1).failed(), take(20, 2).refused()]));
        assert!(!is_invalid(&[take(10, 1).unknown(), take(20, 2).refused()]));
    }

    #[test]
    fn a_swap_never_frees_a_value_and_is_never_rejected() {
        let take_b = || update(20, &[(None, Some(("b", 2)))]);
        let swap = || update(30, &[(Some(("a", 1)), Some(("b", 3))), (Some(("b", 2)), Some(("a", 4)))]);
        assert_valid(&check(&[take(10, 1), take_b(), swap(), owner(40, "b", Some(3))], Some(0)));
        assert!(is_invalid(&[take(10, 1), take_b(), swap(), owner(30, "b", None)]));
        assert_invalid(&check(&[take(10, 1), take_b(), swap().refused()], Some(0)), &["own value rejected"]);
    }

    #[test]
    fn expiry_frees_a_value_on_time_unless_clocks_are_wrong() {
        let mut expiring = take(10, 1);
        expiring.input["ttl_seconds"] = json!(1);
        let then = |next: Call| [expiring.clone(), owner(20, "a", Some(1)), next];
        assert_valid(&check(&then(take(2_000_000_000, 2)), Some(0)));
        for calls in [then(take(30, 2)), then(take(2_000_000_000, 2).refused())] {
            assert!(is_invalid(&calls));
            assert_valid(&check(&calls, None));
        }
    }
}
