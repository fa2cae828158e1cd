//! Parses durations and points in time as people write them.

pub use borough_proto::units::duration;
use jiff::fmt::rfc2822::DateTimeParser;
use jiff::tz::{Offset, TimeZone};
use jiff::{Timestamp, civil};

const EXPECTED: &str = "expected a time such as '2026-03-01 14:30' (UTC), '2026-03-01 14:30 Europe/Paris', \
                        2026-03-01T14:30:00+01:00, 1772375400 or '10m ago'";

/// Milliseconds since the Unix epoch. A time without an offset or a zone is in UTC.
pub fn instant(text: &str) -> Result<u64, &'static str> {
    let text = text.trim();
    let time = timestamp(text, Timestamp::now()).map_or_else(|| in_named_zone(text), Ok)?;
    u64::try_from(time.as_millisecond()).map_err(|_| EXPECTED)
}

/// A local time and a zone such as `Europe/Paris`. Abbreviations are refused, because `CET` may be meant without its
/// summer time, and `IST` has several meanings.
fn in_named_zone(text: &str) -> Result<Timestamp, &'static str> {
    let is_zone = |name: &str| name.contains('/') && name.starts_with(char::is_alphabetic);
    let (local, name) = text.rsplit_once(' ').filter(|(_, name)| is_zone(name)).ok_or(EXPECTED)?;
    let local = local.trim_end().replace('/', "-");
    // A civil time would silently drop an offset or a second zone.
    if local.parse::<Timestamp>().is_ok() || local.contains('[') {
        return Err(EXPECTED);
    }
    let local: civil::DateTime = local.parse().map_err(|_| EXPECTED)?;
    let zone = TimeZone::get(name).map_err(|_| "unknown time zone; expected a name such as Europe/Paris")?;
    zone.to_ambiguous_timestamp(local).unambiguous().map_err(|_| {
        "that zone's clocks changed then, so the time occurred twice or not at all; give its offset instead of the zone, \
         as in '2026-10-25 02:30 +02:00'"
    })
}

fn timestamp(text: &str, now: Timestamp) -> Option<Timestamp> {
    let lower = text.to_ascii_lowercase();
    if lower == "now" {
        return Some(now);
    }
    if lower.ends_with("ago") {
        return now.checked_sub(duration(text.get(..text.len() - 3)?).ok()?).ok();
    }
    let digits = text.trim_start_matches('@');
    match (digits.parse(), digits.len()) {
        (Ok(seconds), 10) => return Timestamp::from_second(seconds).ok(),
        (Ok(millis), 13) => return Timestamp::from_millisecond(millis).ok(),
        _ => {}
    }
    let in_utc = |time| Offset::UTC.to_timestamp(time).ok();
    let bare = lower.trim_end_matches("utc").trim_end_matches("gmt").trim_end();
    let iso = bare.replace('/', "-").replace(" +", "+").replace(" -", "-").replace(" z", "z");
    // A civil time would silently drop a [zone].
    let without_offset = || in_utc(iso.parse().ok().filter(|_| !iso.contains('['))?);
    // RFC 2822 reads unknown names such as CET as UTC.
    let known_zone = bare.ends_with(|last: char| last.is_ascii_digit());
    (iso.parse().ok())
        .or_else(without_offset)
        .or_else(|| DateTimeParser::new().parse_timestamp(text).ok().filter(|_| known_zone))
        .or_else(|| in_utc(civil::DateTime::strptime("%a %b %e %T UTC %Y", text).ok()?))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn usual_spellings_of_a_time_agree() {
        let now = "2026-03-01T16:00:00Z".parse().unwrap();
        for text in [
            "2026-03-01T14:30:00.000Z",
            "2026-03-01t14:30z",
            "2026-03-01 14:30",
            "2026/03/01 14:30:00 UTC",
            "2026-03-01 15:30:00 +0100",
            "2026-03-01 09:30:00-05",
            "20260301T143000Z",
            "Sun, 01 Mar 2026 14:30:00 GMT",
            "Sun Mar  1 14:30:00 UTC 2026",
            "@1772375400",
            "1772375400000",
            "1.5h ago",
            "90 Minutes Ago",
        ] {
            assert_eq!(timestamp(text, now).map(Timestamp::as_second), Some(1_772_375_400), "{text}");
        }
        assert_eq!(instant(" 2026-03-01\r\n"), Ok(1_772_323_200_000));
        for text in ["", "42", "03/01/2026", "2026-02-30", "2026-03-01 14:30 CET", "1 Mar 2026 14:30 CET"] {
            assert!(instant(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_zone_names_a_time_unless_its_clocks_changed_then() {
        assert_eq!(instant("2026-03-01 15:30 Europe/Paris"), Ok(1_772_375_400_000));
        assert_eq!(instant("2026/07/01 08:00:00  america/new_york"), instant("2026-07-01 12:00"));
        assert_eq!(instant("2026-10-25 02:30 +02:00"), instant("2026-10-25 00:30"));
        for (text, reason) in [
            ("2026-03-29 02:30 Europe/Paris", "clocks changed"),
            ("2026-10-25 02:30 Europe/Paris", "clocks changed"),
            ("2026-03-01 15:30 Europe/Lyon", "unknown time zone"),
            ("2026-03-01 15:30+05:00 Europe/Paris", "expected a time"),
        ] {
            assert!(instant(text).unwrap_err().contains(reason), "{text}");
        }
    }

    #[test]
    fn a_duration_needs_an_unambiguous_unit() {
        for text in ["7d", "7D", "1w", "168h", "7 days", "6d 24h"] {
            assert_eq!(duration(text), Ok(Duration::from_secs(7 * 86_400)), "{text}");
        }
        for text in ["30", "6M", "0s", "-1h", "999999d"] {
            assert!(duration(text).is_err(), "{text}");
        }
        for text in ["6M", "6mo", "6 months", "1y"] {
            assert!(duration(text).unwrap_err().contains("180d"), "{text}");
        }
    }
}
