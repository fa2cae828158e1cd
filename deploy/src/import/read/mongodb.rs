//! Replaces the wrappers of MongoDB Extended JSON with plain values. Unknown wrappers stay as they are.

use serde_json::value::RawValue;

use super::members::{Members, is_number, quote};

/// A bare `$date` below this is milliseconds around 1970 from some tools and seconds from others.
const AMBIGUOUS_DATES: u64 = 100_000_000_000;

/// `json` must be validated, which bounds the recursion.
pub fn unwrap(json: &str) -> Result<String, String> {
    if json.starts_with('[') {
        let items: Vec<&RawValue> = serde_json::from_str(json).map_err(|error| error.to_string())?;
        let items = items.iter().map(|item| unwrap(item.get())).collect::<Result<Vec<_>, _>>()?;
        return Ok(format!("[{}]", items.join(",")));
    }
    if !json.starts_with('{') {
        return Ok(json.to_owned());
    }
    let mut members = Members::parse(json)?;
    if let [(wrapper, value)] = members.0.as_slice()
        && wrapper.starts_with('$')
    {
        return Ok(plain_value(wrapper, value).unwrap_or_else(|| json.to_owned()));
    }
    for (_, value) in &mut members.0 {
        *value = unwrap(value)?.into();
    }
    Ok(members.to_json())
}

fn plain_value(wrapper: &str, value: &str) -> Option<String> {
    match wrapper {
        "$oid" | "$uuid" | "$date" if value.starts_with('"') => Some(value.to_owned()),
        "$date" => {
            let millis: i64 = unwrap(value).ok()?.parse().ok()?;
            let certain = value.starts_with('{') || millis.unsigned_abs() >= AMBIGUOUS_DATES;
            let time = jiff::Timestamp::from_millisecond(millis).ok().filter(|_| certain)?;
            Some(quote(&time.to_string()))
        }
        "$numberInt" | "$numberLong" | "$numberDouble" | "$numberDecimal" => {
            let digits: String = serde_json::from_str(value).ok()?;
            // NaN and Infinity stay strings.
            Some(if is_number(&digits) { digits } else { value.to_owned() })
        }
        _ => None,
    }
}
