//! At no moment is a balance negative, and no two live documents share an email. Neither constraint refuses too much.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::checker::{Findings, Report, describe};
use crate::record::{Call, Kind};

/// The errors of refused writes.
pub const RULE_VIOLATION: &str = "rule-violation";
pub const UNIQUE_VIOLATION: &str = "unique-violation";

/// Checks `audit` calls, which return all documents, and `write` calls. The input of a write has `balance` if it
/// sets that, and `live` if it may put a document into the index.
pub fn check(calls: &[Call]) -> Report {
    let mut findings = Findings::default();
    for call in calls {
        let violation = match call.f.as_str() {
            "audit" if call.end == Kind::Ok => {
                of_audit(call.output.as_array().map_or(&[][..], Vec::as_slice))
            }
            "write" => of_write(call),
            _ => None,
        };
        if let Some(name) = violation {
            findings.add(name, &call.key, || describe(call));
        }
    }
    findings.require(calls, &["write", "audit"]);
    if !calls.iter().any(|call| matches!(call.error.as_deref(), Some(RULE_VIOLATION | UNIQUE_VIOLATION))) {
        findings.unknown(|| "no write was refused".to_owned());
    }
    findings.report("rules", calls)
}

fn is_solvent(document: &Value) -> Option<bool> {
    Some(document.get("balance")?.as_i64()? >= 0)
}

fn of_audit(documents: &[Value]) -> Option<&'static str> {
    if documents.iter().any(|document| is_solvent(document) != Some(true)) {
        return Some("rule broken");
    }
    let live = documents.iter().filter(|document| document.get("deletedAt").is_none_or(Value::is_null));
    let mut seen = BTreeSet::new();
    let is_unique =
        live.filter_map(|document| document.get("email")?.as_str()).all(|email| seen.insert(email));
    (!is_unique).then_some("duplicate value")
}

fn of_write(call: &Call) -> Option<&'static str> {
    let is_live = call.input.get("live") == Some(&Value::Bool(true));
    match (call.error.as_deref(), is_solvent(&call.input)) {
        (_, Some(false)) if call.end == Kind::Ok => Some("rule broken"),
        (Some(RULE_VIOLATION), Some(true)) => Some("valid document refused"),
        (Some(UNIQUE_VIOLATION), _) if !is_live => Some("refused outside the index"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::checker::fixture::{assert_invalid, assert_unknown, assert_valid, call, wrote};

    #[test]
    fn broken_constraints_and_needless_refusals_are_found() {
        let write =
            |balance: i64, live: bool| wrote(0, "write", (1, 2), json!({"balance": balance, "live": live}));
        let refused = |call: Call, why: &str| Call { error: Some(why.to_owned()), ..call.failed() };
        let audit = |second: Value| {
            call(1, "audit", (3, 4), Value::Null, json!([{"balance": 0, "email": "a"}, second]))
        };
        let deleted = audit(json!({"balance": 1, "email": "a", "deletedAt": 1}));
        let valid = [write(0, true), deleted, refused(write(-1, true), RULE_VIOLATION)];
        assert_valid(&check(&valid));
        assert_unknown(&check(&valid[..2]));
        for (wrong, name) in [
            (write(-1, false), "rule broken"),
            (audit(json!({"balance": -1})), "rule broken"),
            (audit(json!({"balance": 1, "email": "a", "deletedAt": null})), "duplicate value"),
            (refused(write(0, true), RULE_VIOLATION), "valid document refused"),
            (refused(write(0, false), UNIQUE_VIOLATION), "refused outside the index"),
        ] {
            assert_invalid(&check(&[wrong]), &[name]);
        }
    }
}
