//! When a document's delayed job is due, and which document a job belongs to.
//!
//! Apply uses both, so their results may never change (I5). That is why no library decides what counts as a time.

use jiff::civil::{Date, date};
use sha2::{Digest as _, Sha256};

use crate::document::{DOCUMENT_ADD_ID, DOCUMENT_ADD_SORT};
use crate::index::path::{Found, find};
use crate::index::row::Source;
use crate::wire::ChangeRecord;

/// The time in the field at `path`, in Unix milliseconds. `None` if it is missing or no RFC 3339 time.
pub fn due_ms(document: Source<'_>, path: &str) -> Option<u64> {
    match (path, document.sort) {
        ("id", _) if document.flags & DOCUMENT_ADD_ID != 0 => parse(document.id),
        ("sort", Some(sort)) if document.flags & DOCUMENT_ADD_SORT != 0 => parse(sort),
        _ => match find(document.body, path) {
            Found::Value(json) => parse(&serde_json::from_str::<String>(json).ok()?),
            Found::Nothing | Found::NoObject => None,
        },
    }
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

/// Reads `date-time` of RFC 3339, section 5.6. It rounds up, so that no job is early.
fn parse(text: &str) -> Option<u64> {
    let (start, rest) = text.as_bytes().split_first_chunk::<19>()?;
    let [_, _, _, _, b'-', _, _, b'-', _, _, b'T' | b't' | b' ', _, _, b':', _, _, b':', _, _] = start else {
        return None;
    };
    let pair = |at: usize, max: i64| number(start.get(at..at + 2)?, max);
    let year = number(start.get(..4)?, 9999)?.try_into().ok()?;
    let day = Date::new(year, pair(5, 12)?.try_into().ok()?, pair(8, 31)?.try_into().ok()?).ok()?;
    let (fraction, zone) = match rest.strip_prefix(b".") {
        Some(rest) => {
            rest.split_at(rest.iter().position(|byte| !byte.is_ascii_digit()).filter(|&end| end > 0)?)
        }
        None => rest.split_at(0),
    };
    let offset_minutes = match *zone {
        [b'Z' | b'z'] => 0,
        [sign @ (b'+' | b'-'), h, hh, b':', m, mm] => {
            (number(&[h, hh], 23)? * 60 + number(&[m, mm], 59)?) * if sign == b'-' { -1 } else { 1 }
        }
        _ => return None,
    };
    let minutes = pair(11, 23)? * 60 + pair(14, 59)? - offset_minutes;
    // 60 is a leap second.
    let seconds = day.duration_since(date(1970, 1, 1)).as_secs() + minutes * 60 + pair(17, 60)?;
    let millis = number(&[0_usize, 1, 2].map(|at| fraction.get(at).copied().unwrap_or(b'0')), 999)?;
    let has_more = fraction.iter().skip(3).any(|&digit| digit != b'0');
    Some(u64::try_from(seconds * 1000 + millis + i64::from(has_more)).unwrap_or(0))
}

fn number(digits: &[u8], max: i64) -> Option<i64> {
    let push =
        |number: i64, digit: &u8| digit.is_ascii_digit().then(|| number * 10 + i64::from(digit - b'0'));
    digits.iter().try_fold(0, push).filter(|&number| number <= max)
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
    fn nothing_else_is() {
        for text in [
            "",
            "2026-12-24",
            "2026-12-24T18:00:00",
            "2026-12-24T18:00Z",
            "2026-12-24T18:00:00.Z",
            "2026-12-24T18:00:00+0100",
            "2026-12-24T18:00:00Z ",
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
