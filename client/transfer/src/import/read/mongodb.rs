//! Replaces the wrappers of MongoDB Extended JSON with plain values. Unknown wrappers stay as they are.

use anyhow::{Result, ensure};
use base64::Engine as _;
use jiff::fmt::temporal::Pieces;
use jiff::{SignedDuration, civil};
use serde_json::value::RawValue;

use super::members::{Members, is_number, quote};
use crate::cli::{Format, ImportArgs};

/// Civil, because a `Timestamp` ends before 9999-12-31, which databases use for "never".
const EPOCH: civil::DateTime = civil::date(1970, 1, 1).at(0, 0, 0, 0);

/// A bare `$date` below this is milliseconds around 1970 from some tools and seconds from others.
const AMBIGUOUS_DATES: u64 = 100_000_000_000;

/// The wrappers that can become plain values.
const CONVERTED: [&str; 8] =
    ["$oid", "$uuid", "$binary", "$date", "$numberInt", "$numberLong", "$numberDouble", "$numberDecimal"];

/// Whether the input is converted, and what the user has been told about it.
pub struct Wrappers {
    /// Set by `--format mongodb`, or by the first wrapped id: other rows of that export may have plain ids.
    pub convert: bool,
    /// Whether `--format` says what the input is.
    is_declared: bool,
    noted: Vec<&'static str>,
}

impl Wrappers {
    pub fn new(args: &ImportArgs) -> Self {
        Self {
            convert: args.format == Some(Format::Mongodb),
            is_declared: args.format.is_some(),
            noted: Vec::new(),
        }
    }

    /// Fails for a wrapper that the user may expect to be converted. Returns a note about one that cannot be.
    pub fn check(&mut self, document: &str) -> Result<Option<String>> {
        if self.is_declared && !self.convert {
            return Ok(None);
        }
        let wrapper = memchr::memchr_iter(b'$', document.as_bytes()).find_map(|start| {
            let (before, rest) = document.split_at(start);
            let first_member = before.strip_suffix('"')?.trim_ascii_end().ends_with('{');
            let name = rest.split_once('"')?.0;
            CONVERTED.into_iter().find(|&known| first_member && known == name && !self.noted.contains(&known))
        });
        let Some(wrapper) = wrapper else { return Ok(None) };
        ensure!(
            self.convert,
            "the row has MongoDB's `{wrapper}`: convert such values with --format mongodb, or keep them with --format json"
        );
        self.noted.push(wrapper);
        Ok(Some(format!("a `{wrapper}` has no certain plain form and stays wrapped, here and in later rows")))
    }
}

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
    let plain = match members.0.as_slice() {
        [(wrapper, value)] if wrapper.starts_with('$') => {
            return Ok(plain_value(wrapper, value).unwrap_or_else(|| json.to_owned()));
        }
        // Version 1 of the format.
        [_, _] => uuid(&members, "$binary", "$type"),
        _ => None,
    };
    if let Some(plain) = plain {
        return Ok(plain);
    }
    for (_, value) in &mut members.0 {
        *value = unwrap(value)?.into();
    }
    Ok(members.to_json())
}

fn plain_value(wrapper: &str, value: &str) -> Option<String> {
    match wrapper {
        "$oid" | "$uuid" if value.starts_with('"') => Some(value.to_owned()),
        "$binary" => uuid(&Members::parse(value).ok()?, "base64", "subType"),
        "$date" if value.starts_with('"') => {
            let text: String = serde_json::from_str(value).ok()?;
            millis_of(&text).and_then(date).or_else(|| Some(value.to_owned()))
        }
        "$date" => {
            let millis: i64 = unwrap(value).ok()?.parse().ok()?;
            date(millis).filter(|_| value.starts_with('{') || millis.unsigned_abs() >= AMBIGUOUS_DATES)
        }
        "$numberInt" | "$numberLong" | "$numberDouble" | "$numberDecimal" => {
            let digits: String = serde_json::from_str(value).ok()?;
            // NaN and Infinity stay strings.
            Some(if is_number(&digits) { digits } else { value.to_owned() })
        }
        _ => None,
    }
}

/// An RFC 3339 time, unless it is finer than milliseconds.
fn millis_of(text: &str) -> Option<i64> {
    let pieces = Pieces::parse(text).ok()?;
    let (time, offset) = (pieces.time()?, pieces.to_numeric_offset()?);
    let local = i64::try_from(pieces.date().to_datetime(time).duration_since(EPOCH).as_millis()).ok()?;
    (time.subsec_nanosecond() % 1_000_000 == 0).then_some(local - i64::from(offset.seconds()) * 1000)
}

/// Always in UTC and with three decimals, so that the strings sort by time.
fn date(millis: i64) -> Option<String> {
    let time = EPOCH.checked_add(SignedDuration::from_millis(millis)).ok()?;
    Some(quote(&format!("{time:.3}Z")))
}

/// Binary data of subtype 4. The older subtype 3 is not converted, because its byte order depends on the driver.
fn uuid(members: &Members<'_>, data: &str, subtype: &str) -> Option<String> {
    members.get(subtype).filter(|subtype| matches!(*subtype, r#""04""# | r#""4""#))?;
    let text: String = serde_json::from_str(members.get(data)?).ok()?;
    let bytes = base64::engine::general_purpose::STANDARD.decode(text).ok()?;
    Some(quote(&uuid::Uuid::from_slice(&bytes).ok()?.to_string()))
}
