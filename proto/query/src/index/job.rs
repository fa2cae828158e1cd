//! When a document's delayed job is due, and which document a job belongs to.
//!
//! Apply uses both, so their results may never change (I5).

use std::borrow::Cow;

use borough_proto::data::document::{DOCUMENT_ADD_ID, DOCUMENT_ADD_SORT};
use borough_proto::data::time::Time;
use borough_proto::wire::ChangeRecord;
use sha2::{Digest as _, Sha256};

use crate::index::row::Source;
use crate::language::path::{Found, find};

/// The string at `path`, or the JSON of another value. `None` if it is missing or null.
pub fn field_text<'a>(document: Source<'a>, path: &str) -> Option<Cow<'a, str>> {
    match (path, document.sort) {
        ("id", _) if document.flags & DOCUMENT_ADD_ID != 0 => Some(document.id.into()),
        ("sort", Some(sort)) if document.flags & DOCUMENT_ADD_SORT != 0 => Some(sort.into()),
        _ => match find(document.body, path) {
            Found::Value(json) => Some(serde_json::from_str::<String>(json).map_or(json.into(), Cow::Owned)),
            Found::Nothing | Found::NoObject => None,
        },
    }
}

/// Whether `path` holds something other than a time or null, or leads through a value of the wrong type.
pub fn is_unreadable(document: Source<'_>, path: &str, format: u32) -> bool {
    match field_text(document, path) {
        Some(text) => {
            Time::parse_or_unix_in_format(&text, format).is_none() || is_date_in_digits(&text, format)
        }
        None => matches!(find(document.body, path), Found::NoObject),
    }
}

/// Whether `text` is `YYYYMMDDhhmm`, perhaps with seconds and milliseconds. As Unix time, it would be before 2002 or
/// centuries away.
fn is_date_in_digits(text: &str, format: u32) -> bool {
    let text = text.trim_ascii();
    if !matches!(text.len(), 12 | 14 | 17) || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return false;
    }
    let [century, year, month, day, hour, minute] =
        [0_usize, 2, 4, 6, 8, 10].map(|at| text.get(at..at + 2).unwrap_or_default());
    Time::parse_in_format(&format!("{century}{year}-{month}-{day}T{hour}:{minute}:00Z"), format).is_some()
}

/// The time in the field at `path` as data format 3 reads it, in Unix milliseconds. `None` if it is missing or no
/// RFC 3339 time.
pub fn due_ms(document: Source<'_>, path: &str) -> Option<u64> {
    let text = field_text(document, path).filter(|text| has_rfc_3339_shape(text))?;
    Time::parse(&text).map(Time::unix_ms_ceil)
}

/// With the hash of its id, this identifies the record's document. A writer cannot choose a key to match another's.
pub fn digest(record: &ChangeRecord) -> u64 {
    let digest = Sha256::new()
        .chain_update((record.id.len() as u64).to_be_bytes())
        .chain_update(&record.id)
        .chain_update(record.sort.as_deref().unwrap_or_default())
        .finalize();
    digest.iter().take(8).fold(0, |number, &byte| (number << 8) | u64::from(byte))
}

/// Whether `text` has the parts of `date-time` in RFC 3339, section 5.6, and no others.
fn has_rfc_3339_shape(text: &str) -> bool {
    let Some((start, rest)) = text.as_bytes().split_first_chunk::<19>() else { return false };
    let is_fraction = |fraction: &[u8]| match fraction {
        [b'.', digits @ ..] => digits.iter().all(u8::is_ascii_digit),
        other => other.is_empty(),
    };
    matches!(start, [b'0'..=b'9', _, _, _, b'-', _, _, b'-', _, _, _, _, _, b':', _, _, b':', _, _])
        && match *rest {
            [ref fraction @ .., b'Z' | b'z'] => is_fraction(fraction),
            [ref fraction @ .., b'+' | b'-', h, hh, b':', _, b'0'..=b'9'] => {
                is_fraction(fraction) && [h, hh] <= *b"23"
            }
            _ => false,
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn due(json: &str) -> Option<u64> {
        let body = format!(r#"{{"job":{{"runAt":{json}}}}}"#);
        due_ms(Source { id: "a", sort: None, flags: 0, body: body.as_bytes() }, "job.runAt")
    }

    #[test]
    fn every_spelling_of_rfc_3339_is_a_time() {
        const EVENING: u64 = 1_798_135_200_000;
        for (text, expected) in [
            ("2026-12-24T18:00:00Z", EVENING),
            ("2026-12-24t18:00:00z", EVENING),
            ("2026-12-24 18:00:00-00:00", EVENING),
            ("2026-12-25T03:30:00+09:30", EVENING),
            ("2026-12-24T19:00:00\\u002B01:00", EVENING),
            ("2026-12-24T10:00:00-08:00", EVENING),
            ("2026-12-24T17:59:60Z", EVENING),
            ("2026-12-24T18:00:00.5Z", EVENING + 500),
            ("2026-12-24T18:00:00.123000Z", EVENING + 123),
            ("2026-12-24T18:00:00.000000000001Z", EVENING + 1),
            ("0001-01-01T00:00:00Z", 0),
            ("9999-12-31T23:59:59Z", 253_402_300_799_000),
        ] {
            assert_eq!(due(&format!("\"{text}\"")), Some(expected), "{text}");
        }
    }

    #[test]
    fn nothing_else_is_at_format_3() {
        for text in [
            "",
            "2026-12-24",
            "2026-12-24T18:00:00",
            "2026-12-24T18:00Z",
            "2026-12-24T18:00:00.Z",
            "2026-12-24T18:00:00+0100",
            "2026-12-24T18:00:00Z ",
            "2026-12-24T18:00:00 Z",
            "2026-12-24T18:00:00,5Z",
            "2026-12-24T18:00:00+24:00",
            "2026-12-24T18:00:00+01:60",
            "2026-12-24T18:00:61Z",
            "2026/12/24T18:00:00Z",
            "2026-02-29T18:00:00Z",
            "2026-12-24T24:00:00Z",
            "2026-12-24T18:00:é0Z",
        ] {
            assert_eq!(due(&format!("\"{text}\"")), None, "{text}");
        }
        assert_eq!(["null", "1798135200", "{}", "[]"].map(due), [None; 4]);
    }

    #[test]
    fn a_sort_key_can_be_the_time() {
        let sort = Some("1970-01-01T00:00:02Z");
        assert_eq!(
            due_ms(Source { id: "a", sort, flags: DOCUMENT_ADD_SORT, body: b"{}" }, "sort"),
            Some(2000)
        );
    }
}
