//! Times that a filter compares as text, or with a whole day, such as `at > "01/05/2024"` or `at = "2024-01-05"`.
//! Only a stored time with another spelling raises the doubt, so a right filter costs no scan.

use borough_proto::data::time::Time;
use serde_json::json;

use crate::Expression;
use crate::index::value::Value;
use crate::language::expression::Test;
use crate::language::filter::Operator;
use crate::language::path::parsable;

const TIME_BYTES_MAX: usize = 64;
/// A date and the mark before its time of day.
const DATE_BYTES: usize = 11;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TextTime {
    pub path: String,
    text: String,
    is_bound: bool,
    /// It is `=` or `IN`, so a match shows that it suits the documents.
    pub is_lookup: bool,
    /// The planner has added `TIMESTAMP`.
    pub is_timed: bool,
}

/// Those of the filter as it was `written`, which the planner has turned into `timed`.
pub(super) fn of(written: &Expression, timed: &Expression) -> Vec<TextTime> {
    let time = |(field, test, is_negated): (usize, &Test, bool)| {
        let (is_bound, value) = match test {
            Test::Compare(operator, value) => (*operator != Operator::Equal, value),
            Test::In(values) => (false, values.last()?),
            Test::Has(_) | Test::Time(_) | Test::Like(_) | Test::Is(_) => return None,
        };
        let Value::Text(text) = value else { return None };
        let is_lookup = !is_bound && !is_negated;
        if !looks_like_time(text) {
            return None;
        }
        let path = written.fields.get(field)?.path.clone();
        let is_timed = Time::parse(text).is_some() && !timed.times_as_text().contains(&path.as_str());
        Some(TextTime { path, text: text.to_string(), is_bound, is_lookup, is_timed })
    };
    written.signed_tests().into_iter().filter_map(time).collect()
}

/// Also `20240105`, and `01/05/2024`, whose order of day and month is unknown.
pub(super) fn looks_like_time(text: &str) -> bool {
    let is_date = |date: u32| {
        (1900..2100).contains(&(date / 10_000)) && matches!((date / 100 % 100, date % 100), (1..=12, 1..=31))
    };
    let is_compact = text.len() == 8 && text.parse::<u32>().is_ok_and(is_date);
    text.len() <= TIME_BYTES_MAX && (is_compact || Time::parse(text).is_some() || ends_with_year(text))
}

/// Such as `1.5.24` and `05-Jan-2024 10:00`, but not `1.2.3` or `10.1.10.1`.
fn ends_with_year(text: &str) -> bool {
    let mut parts = text.splitn(3, ['/', '.', '-']);
    let (Some(first), Some(second), Some(rest)) = (parts.next(), parts.next(), parts.next()) else {
        return false;
    };
    let is_day = |part: &str| matches!(part.trim().parse::<u8>(), Ok(1..=31));
    let year = rest.trim_start().split([' ', ',', 'T', ':']).next().unwrap_or_default();
    is_day(first)
        && (is_day(second) || second.starts_with(char::is_alphabetic))
        && matches!(year.len(), 2 | 4)
        && year.bytes().all(|digit| digit.is_ascii_digit())
}

fn starts_with_year(text: &str) -> bool {
    text.as_bytes().first_chunk::<4>().is_some_and(|year| year.iter().all(u8::is_ascii_digit))
}

impl TextTime {
    /// Whether it would be a mistake for times in RFC 3339.
    pub fn is_unusual(&self) -> bool {
        self.advice("2000-01-01T01:00:00Z").is_some()
    }

    /// A filter for the documents that spell the field as this text does, and so show that it is meant.
    pub fn written(&self) -> String {
        let is_plain = |next: char| !next.is_ascii_digit() && !matches!(next, '%' | '\\');
        let shape = self.text.chars().take(DATE_BYTES).map(|next| if is_plain(next) { next } else { '_' });
        let mut pattern: String = shape.collect();
        if self.text.len() >= DATE_BYTES || (self.is_bound && pattern.contains(|next: char| next != '_')) {
            pattern.push('%');
        }
        let (field, pattern) = (json!(self.path), json!(pattern));
        if self.is_bound && !starts_with_year(&self.text) {
            // The text of such times is not in their order.
            return format!("{field} LIKE {pattern} AND {field} IS NOT TIMESTAMP");
        }
        format!("{field} LIKE {pattern}")
    }

    /// What to write instead, if the field holds times such as `stored`. It shows nothing of that one.
    pub fn advice(&self, stored: &str) -> Option<String> {
        let Self { path, text, is_bound, is_timed, .. } = self;
        let is_alike =
            |(own, other): (u8, u8)| own == other || (own.is_ascii_digit() && other.is_ascii_digit());
        let is_spelled_alike = text.bytes().zip(stored.bytes()).take(DATE_BYTES).all(is_alike);
        let is_date = text.len() == DATE_BYTES - 1 && starts_with_year(text) && !text.contains(':');
        let has_clock = stored.contains(':') && !(*is_timed && stored.contains("00:00:00"));
        if !is_bound && is_date && has_clock {
            let field = parsable(path);
            return Some(format!(
                "{path:?} has a time of day in the documents; for the whole day in UTC, write {field} >= TIMESTAMP \
                 \"{text}\" AND {field} <= TIMESTAMP \"{text} 23:59:59.999999\""
            ));
        }
        let is_right = if starts_with_year(stored) { is_spelled_alike } else { !is_bound };
        (!is_timed && !is_right).then(|| {
            let spelling = match Time::parse(text) {
                Some(_) => format!("TIMESTAMP {text:?}"),
                None => r#"the year first, as in TIMESTAMP "2026-03-01""#.to_owned(),
            };
            format!("{path:?} is a time in the documents, but {text:?} is compared with it as text; write {spelling}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_versions_and_serial_numbers_are_no_times() {
        for text in ["20240105", "01/05/2024", "1/5/2024, 10:00", "31.1.24", "05-Jan-2024 10:00"] {
            assert!(looks_like_time(text), "{text}");
        }
        for text in ["10.0.0.1", "10.1.10.1", "1.2.3", "1.0.12", "20000002", "555-12-3456"] {
            assert!(!looks_like_time(text), "{text}");
        }
    }

    #[test]
    fn advice_depends_on_how_times_are_stored() {
        let (iso, sql, mail) =
            ("2024-01-05T10:00:00Z", "2024-01-05 10:00:00", "Fri, 05 Jan 2024 10:00:00 GMT");
        for (filter, stored, expected) in [
            (r#"at = "2024-01-05""#, iso, Some("the whole day")),
            (r#"at = "2024-01-05""#, "2024-01-06", None),
            (r#"at > "2024-01-05 10:00""#, iso, Some(r#"TIMESTAMP "2024-01-05 10:00""#)),
            (r#"at > "2024-01-05 10:00""#, sql, None),
            (r#"at > "2024-01-05T10:00""#, sql, Some("as text")),
            (r#"at > "01/05/2024""#, iso, Some("the year first")),
            (r#"at > "2024-01-05""#, mail, Some("as text")),
            (r#"at = "Sat, 06 Jan 2024 10:00:00 GMT""#, mail, None),
            (r#"at >= "2024-01-05" AND at < "2024-01-05~" AND at > "2024-01""#, iso, None),
            (r#"at = "2024-01-06T10:00:00Z" OR at = TIMESTAMP "2024-01-05""#, iso, None),
        ] {
            let parsed = Expression::parse(filter).unwrap();
            let advice = of(&parsed, &parsed).iter().find_map(|time| time.advice(stored));
            assert_eq!(advice.is_some(), expected.is_some(), "{filter} on {stored}");
            for time in of(&parsed, &parsed).iter().filter(|_| expected.is_some()) {
                let written = Expression::parse(&time.written()).unwrap();
                let is_met = |at: &str| written.matches(json!({"at": at}).to_string().as_bytes());
                assert!(!is_met(stored) && is_met(&time.text), "{}", time.written());
            }
            assert!(advice.unwrap_or_default().contains(expected.unwrap_or_default()), "{filter}");
        }
    }
}
