//! Transfers keep the total, never overdraw an account, and apply exactly once.
//!
//! Each account counts its transfers, which the counter checker verifies. Transfers with an idempotency key have
//! their own count: their outcomes are known, so its bounds stay tight.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::checker::{Findings, Report, counter, derived, describe};
use crate::record::{Call, Kind};

pub const OPENING_BALANCE: i64 = 100;

/// An account's document.
#[derive(Debug, Serialize, Deserialize)]
pub struct Account {
    pub balance: i64,
    /// The number of its transfers with an idempotency key.
    pub keyed: u64,
    /// The number of those without.
    pub plain: u64,
}

/// The input of a `transfer` call, which moves `amount` from the second account to the first.
#[derive(Debug, Serialize, Deserialize)]
pub struct Transfer {
    pub accounts: [String; 2],
    pub amount: i64,
    pub keyed: bool,
}

/// Checks `transfer`, `read` (some accounts by id), `audit` (all of them), `resend` (first result, new result) and
/// `session-read` (version written, version read).
pub fn check(calls: &[Call]) -> Report {
    let (mut findings, mut counters) = (Findings::default(), Vec::new());
    for call in calls {
        if check_call(call, &mut counters, &mut findings).is_none() {
            findings.not_understood(call);
        }
    }
    findings.require(calls, &["transfer", "audit"]);
    findings.merge(counter::check(&counters));
    findings.report("transfer", calls)
}

/// Returns `None` if the call is malformed.
fn check_call(call: &Call, counters: &mut Vec<Call>, findings: &mut Findings) -> Option<()> {
    let counter = |id: &str, keyed: bool| format!("{id}.{}", if keyed { "keyed" } else { "plain" });
    let mut ensure = |holds: bool, violation| {
        if !holds {
            findings.add(violation, &call.key, || describe(call));
        }
    };
    match call.f.as_str() {
        "transfer" => {
            let Transfer { accounts, keyed, .. } = Transfer::deserialize(&call.input).ok()?;
            counters.extend(accounts.map(|id| derived(call, "add", &counter(&id, keyed), json!(1))));
        }
        _ if call.end != Kind::Ok => {}
        "resend" => ensure(call.input == call.output, "retry with a different result"),
        "session-read" => ensure(call.output.as_u64()? >= call.input.as_u64()?, "own transfer not read"),
        "read" | "audit" => {
            let accounts = BTreeMap::<String, Account>::deserialize(&call.output).ok()?;
            let gain: i64 = accounts.values().map(|account| account.balance - OPENING_BALANCE).sum();
            ensure(call.f == "read" || gain == 0, "wrong total");
            ensure(accounts.values().all(|account| account.balance >= 0), "overdraft");
            for (id, account) in accounts {
                for (keyed, count) in [(true, account.keyed), (false, account.plain)] {
                    let read = derived(call, "read", &counter(&id, keyed), Value::Null);
                    counters.push(Call { output: json!(count), ..read });
                }
            }
        }
        _ => return None,
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::fixture::{assert_invalid, assert_unknown, assert_valid, call, read, wrote};

    fn transfer() -> Call {
        wrote(0, "transfer", (10, 20), json!({"accounts": ["a", "b"], "amount": 5, "keyed": true}))
    }

    fn account(balance: i64, keyed: u64) -> Account {
        Account { balance, keyed, plain: 0 }
    }

    fn audit(start: u64, a: Account, b: Account) -> Call {
        call(1, "audit", (start, start + 1), Value::Null, json!({"a": a, "b": b}))
    }

    #[test]
    fn a_concurrent_audit_sees_all_or_none_of_a_transfer() {
        assert_valid(&check(&[transfer(), audit(15, account(100, 0), account(100, 0))]));
        assert_valid(&check(&[transfer(), audit(15, account(105, 1), account(95, 1))]));
        assert_invalid(&check(&[transfer(), audit(15, account(105, 1), account(100, 0))]), &["wrong total"]);
        assert_invalid(&check(&[transfer(), audit(15, account(201, 1), account(-1, 1))]), &["overdraft"]);
    }

    #[test]
    fn a_transfer_applies_as_its_caller_was_told() {
        let twice = audit(30, account(110, 2), account(90, 2));
        assert_valid(&check(&[transfer(), transfer().unknown(), twice.clone()]));
        assert_invalid(&check(&[transfer(), transfer().refused(), twice]), &["increment counted twice"; 2]);
        let stale = read(1, (30, 31), json!({"b": account(100, 0)}));
        assert_invalid(&check(&[transfer(), stale]), &["lost increment"]);
    }

    #[test]
    fn retries_and_sessions_agree_with_the_first_response() {
        let resend = call(0, "resend", (1, 2), json!("409"), json!("200"));
        let session = |version: u64| call(0, "session-read", (3, 4), json!(7), json!(version));
        let report = check(&[resend, session(6), session(7), session(8)]);
        assert_invalid(&report, &["retry with a different result", "own transfer not read"]);
    }

    #[test]
    fn a_history_needs_a_transfer_and_an_audit() {
        assert_unknown(&check(&[transfer()]));
        assert_unknown(&check(&[transfer().failed(), audit(30, account(100, 0), account(100, 0))]));
    }
}
