//! Replaces DynamoDB's typed values, such as `{"S":"text"}`, with plain ones.

use anyhow::{Result, bail};
use serde_json::value::RawValue;

use super::members::Members;
use super::{numbers, wrapped};
use crate::import::rows::excerpt;

/// How deep a row is searched for typed values. A request for a batch of writes has them at the fifth level.
const DEPTH_MAX: usize = 5;

/// Fails for a row with typed values. It could also be an ordinary document, so it is never converted on a guess.
pub fn refuse(json: &str) -> Result<()> {
    if !has_typed_values(json, DEPTH_MAX) {
        return Ok(());
    }
    let extract = if is_item(json) { None } else { wrapped::advice(json) };
    bail!(
        "the row has DynamoDB's typed values: convert them with --format dynamodb, or keep them with --format json{}",
        extract.map(|advice| format!("; {advice}")).unwrap_or_default()
    )
}

pub fn is_item(json: &str) -> bool {
    has_typed_values(json, DEPTH_MAX)
        && borough_proto::data::document::inspect(json.as_bytes()).is_ok()
        && unwrap(json).is_ok()
}

/// Whether it contains an object of which at least half the members are typed.
fn has_typed_values(json: &str, depth: usize) -> bool {
    let inside = |json: &str| depth > 0 && has_typed_values(json, depth - 1);
    if let Some(elements) = elements(json) {
        return elements.first().is_some_and(|first| inside(first));
    }
    let Ok(Members(members)) = Members::parse(json) else { return false };
    let typed = members.iter().filter(|(_, value)| plain(value, false).is_some()).count();
    (typed > 0 && 2 * typed >= members.len()) || members.iter().any(|(_, value)| inside(value))
}

/// The item of a row, which an export wraps in `Item`, and a batch of writes also in `PutRequest`.
/// `json` must be validated, which bounds the recursion.
pub fn unwrap(json: &str) -> Result<String, String> {
    let mut members = Members::parse(json)?;
    if let [(name, inner)] = members.0.as_slice()
        && matches!(name.as_ref(), "Item" | "PutRequest")
        && plain(inner, false).is_none()
    {
        return unwrap(inner);
    }
    for (name, value) in members.0.iter_mut().filter(|(_, value)| value.starts_with(['{', '['])) {
        let unknown = || format!("field `{}` is not one of DynamoDB's typed values", excerpt(name));
        *value = plain(value, true).ok_or_else(unknown)?.into();
    }
    Ok(members.to_json())
}

/// The plain form of a typed value. Binary data stays Base64 text. Lists and maps are converted only if `deep`.
fn plain(json: &str, deep: bool) -> Option<String> {
    let Members(members) = Members::parse(json).ok()?;
    let [(kind, value)] = members.as_slice() else { return None };
    let value: &str = value;
    let text = |json: &str| json.starts_with('"').then(|| json.to_owned());
    let number = |json: &str| numbers::plain(&serde_json::from_str::<String>(json).ok()?);
    match kind.as_ref() {
        "S" | "B" => text(value),
        "N" => number(value),
        "BOOL" => matches!(value, "true" | "false").then(|| value.to_owned()),
        "NULL" => (value == "true").then(|| "null".to_owned()),
        "SS" | "BS" => list(value, &text),
        "NS" => list(value, &number),
        "L" if deep => list(value, &|element| plain(element, true)),
        "M" if deep => {
            let mut members = Members::parse(value).ok()?;
            for (_, value) in &mut members.0 {
                *value = plain(value, true)?.into();
            }
            Some(members.to_json())
        }
        "L" => value.starts_with('[').then(|| value.to_owned()),
        "M" => value.starts_with('{').then(|| value.to_owned()),
        _ => None,
    }
}

fn list(json: &str, convert: &dyn Fn(&str) -> Option<String>) -> Option<String> {
    let elements: Vec<_> = elements(json)?.into_iter().map(convert).collect::<Option<_>>()?;
    Some(format!("[{}]", elements.join(",")))
}

fn elements(json: &str) -> Option<Vec<&str>> {
    Some(serde_json::from_str::<Vec<&RawValue>>(json).ok()?.into_iter().map(RawValue::get).collect())
}
