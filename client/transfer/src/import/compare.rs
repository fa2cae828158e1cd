//! Compares a row with the stored document.

use std::collections::BTreeMap;

use borough_proto::rest::http_api::Record;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::rows::{Body, Item, Status};

type Members<'a> = BTreeMap<String, &'a RawValue>;

/// Compares bytes if `exact`, otherwise JSON values.
pub fn compare(item: &Item, stored: Option<Record>, exact: bool) -> Status {
    let Some(stored) = stored else { return Status::Missing(format!("{} is missing", item.key())) };
    if item.text() != stored.text && (exact || !same_content(item, &stored.text)) {
        return Status::Different(format!("{} has different content", item.key()));
    }
    if matches!(item.body, Body::Timed { expires_ms, .. } if expires_ms != stored.expires_ms) {
        return Status::Different(format!("{} has a different expiry time", item.key()));
    }
    Status::Valid
}

/// Ignores `id` and `sort` where they repeat the key, because a writer may leave them out.
fn same_content(item: &Item, stored: &str) -> bool {
    let Some((mut left, mut right)) = both::<Members<'_>>(item.text(), stored) else { return false };
    let text =
        |value: &RawValue| serde_json::from_str(value.get()).unwrap_or_else(|_| value.get().to_owned());
    for members in [&mut left, &mut right] {
        members.retain(|name, value| match name.as_str() {
            "id" => text(value) != item.id,
            "sort" => Some(text(value)) != item.sort,
            _ => true,
        });
    }
    same_members(&left, &right)
}

fn same_members(left: &Members<'_>, right: &Members<'_>) -> bool {
    left.keys().eq(right.keys()) && left.values().zip(right.values()).all(|(a, b)| same(a.get(), b.get()))
}

/// Numbers are compared by their digits, because floating point would hide differences in long ones.
fn same(left: &str, right: &str) -> bool {
    left == right
        || match left.as_bytes().first() {
            Some(b'{') => both(left, right).is_some_and(|(a, b)| same_members(&a, &b)),
            Some(b'[') => both::<Vec<&RawValue>>(left, right).is_some_and(|(a, b)| {
                a.len() == b.len() && a.iter().zip(b).all(|(a, b)| same(a.get(), b.get()))
            }),
            Some(b'"') => both::<String>(left, right).is_some_and(|(a, b)| a == b),
            _ => without_trailing_zeros(left) == without_trailing_zeros(right),
        }
}

fn without_trailing_zeros(number: &str) -> &str {
    let decimal = number.contains('.') && !number.contains(['e', 'E']);
    if decimal { number.trim_end_matches('0').trim_end_matches('.') } else { number }
}

fn both<'a, T: Deserialize<'a>>(left: &'a str, right: &'a str) -> Option<(T, T)> {
    serde_json::from_str(left).ok().zip(serde_json::from_str(right).ok())
}
