//! Parses durations and points in time as people write them.

pub use borough_proto::text::units::duration;
use jiff::Timestamp;
use jiff::fmt::temporal::Pieces;
use jiff::tz::TimeZone;

const EXPECTED: &str = "expected a time such as '2026-03-01 14:30' (UTC), '2026-03-01 14:30 Europe/Paris', \
                        2026-03-01T14:30:00+01:00, 1772375400 or '10m ago'";

/// Milliseconds since the Unix epoch. A time without an offset or a zone is in UTC.
pub fn instant(text: &str) -> Result<u64, &'static str> {
    let time = timestamp(text.trim(), Timestamp::now())?;
    u64::try_from(time.as_millisecond()).map_err(|_| EXPECTED)
}

fn timestamp(text: &str, now: Timestamp) -> Result<Timestamp, &'static str> {
    let time = match (text.strip_suffix("ago"), text.parse(), text.len()) {
        _ if text == "now" => Ok(now),
        (Some(age), ..) => now.checked_sub(duration(age)?),
        (_, Ok(seconds), 10) => Timestamp::from_second(seconds),
        (_, Ok(millis), 13) => Timestamp::from_millisecond(millis),
        _ => return date_and_time(text),
    };
    time.map_err(|_| EXPECTED)
}

/// ISO 8601, with an offset, a zone's name or neither. Abbreviations are refused, because `CET` may be meant without
/// its summer time, and `IST` has several meanings.
fn date_and_time(text: &str) -> Result<Timestamp, &'static str> {
    let named =
        text.rsplit_once(' ').filter(|(_, name)| *name == "UTC" || name.contains('/') && !name.contains('['));
    let pieces = Pieces::parse(named.map_or(text, |(time, _)| time.trim_end())).map_err(|_| EXPECTED)?;
    let zone = match (named, pieces.to_numeric_offset(), pieces.time_zone_annotation()) {
        (Some((_, name)), None, None) => {
            TimeZone::get(name).map_err(|_| "unknown time zone; expected a name such as Europe/Paris")?
        }
        (None, Some(offset), _) => TimeZone::fixed(offset),
        (None, None, None) => TimeZone::UTC,
        _ => return Err(EXPECTED),
    };
    let local = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    zone.to_ambiguous_timestamp(local).unambiguous().map_err(|_| {
        "that zone's clocks changed then, so the time occurred twice or not at all; give its offset instead of the zone, \
         as in '2026-10-25 02:30+02:00'"
    })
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
            "2026-03-01 14:30:00 UTC",
            "2026-03-01 15:30:00+0100",
            "2026-03-01 09:30:00-05",
            "20260301T143000Z",
            "1772375400",
            "1772375400000",
            "1.5h ago",
            "90 Minutes ago",
        ] {
            assert_eq!(timestamp(text, now).map(Timestamp::as_second), Ok(1_772_375_400), "{text}");
        }
        assert_eq!(instant(" 2026-03-01\r\n"), Ok(1_772_323_200_000));
        for text in [
            "",
            "42",
            "03/01/2026",
            "2026-02-30",
            "2026-03-01 14:30 CET",
            "2026-03-01 14:30[Europe/Paris]",
            "Sun, 01 Mar 2026 14:30:00 GMT",
        ] {
            assert_eq!(instant(text), Err(EXPECTED), "{text}");
        }
    }

    #[test]
    fn a_zone_names_a_time_unless_its_clocks_changed_then() {
        assert_eq!(instant("2026-03-01 15:30 Europe/Paris"), Ok(1_772_375_400_000));
        assert_eq!(instant("2026-07-01 08:00:00  america/new_york"), instant("2026-07-01 12:00"));
        assert_eq!(instant("2026-10-25 02:30+02:00"), instant("2026-10-25 00:30"));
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
