use proptest::prelude::*;

use super::*;

/// 2031-03-01T08:00:00Z.
const MORNING: i64 = 1_930_118_400 * SECOND;

fn read(text: &str) -> Option<(i64, bool)> {
    Time::parse_or_unix(text).map(|time| (time.unix_micros(), time.has_offset()))
}

#[test]
fn common_spellings_agree() {
    for text in [
        "2031-03-01T08:00:00Z",
        " 2031-03-01t08:00z\n",
        "2031-03-01T09:00+01:00",
        "2031-03-01 08:00:00+00",
        "2031-03-01 08:00:00.000000 UTC",
        "2031-03-01T10:00:00,0+0200",
        "2031-03-01 02:30:00 -0530",
        "2031-03-01 09:00:00 +0100 CET",
        "2031-03-01T09:00+01:00[Europe/Paris]",
        "2031/03/01 08:00:00 GMT",
        "20310301T080000Z",
        "+002031-03-01T08Z",
        "Sat, 01 Mar 2031 08:00:00 GMT",
        "1 Mar 2031 09:00 +0100",
        "Sat Mar 01 2031 09:00:00 GMT+0100 (Central European Standard Time)",
        "Sat, 01 Mar 2031 03:00:00 EST",
        "Sat Mar 01 08:00:00 GMT 2031",
        "Sat Mar  1 12:00:00 AM PST 2031",
        "Saturday, March 1, 2031, 1:30 PM +0530",
        "2031-03-01 08:00:00 +0000 UTC m=+3600.001",
        "2031-3-1 8:00:00Z",
    ] {
        assert_eq!(read(text), Some((MORNING, true)), "{text}");
    }
    for number in ["1930118400", "1930118400.0", "1.9301184e9", "1930118400000", "1930118400000000000"] {
        assert_eq!(read(number), Some((MORNING, true)), "{number}");
        assert!(Time::parse(number).is_none(), "{number}");
    }
    assert_eq!(read("2031-03-01T08:00:00.0000019"), Some((MORNING + 1, false)));
    for date in ["2031-03-01", "2031/3/1", "March 1, 2031"] {
        assert_eq!(read(date), Some((MORNING - 8 * HOUR, false)), "{date}");
    }
    assert_eq!(read("1969-12-31T23:59:59.5Z"), Some((-SECOND / 2, true)));
}

#[test]
fn every_zone_name_of_go_is_read_from_format_5() {
    for text in [
        "2031-03-01 05:00:00 -0300 -03",
        "2031-03-01 13:45:00 +0545 +0545 m=+0.01",
        "2031-03-01 08:00:00 +0000 +00",
        "2031-03-01 18:00:00 +1000 ChST",
    ] {
        assert_eq!(read(text), Some((MORNING, true)), "{text}");
        assert!(Time::parse_or_unix_in_format(text, format::V4).is_none(), "{text}");
    }
    assert_eq!(read("2031-03-01 05:00:00 -0300 +03"), None);
}

#[test]
fn doubtful_text_is_no_time() {
    for text in [
        "",
        "soon",
        "true",
        "3600",
        "20310301",
        "-1930118400",
        "999999999999999",
        "1e300",
        "NaN",
        "-infinity",
        "03/01/2031",
        "2031-03",
        "2031-03/01",
        "2031-02-29",
        "2031-03-01T",
        "2031-03-01T24:00:00Z",
        "2031-03-01T08:60Z",
        "2031-03-01T08:00:00.Z",
        "2031-03-01T08:00:é0Z",
        "2031-03-01 13:00 PM",
        "2031-13-01",
        "2031-03-32",
        "Sat Mar 01 08:00:00 GMT",
        "2031-03-01 09:00 CET",
        "2031-03-01T09:00[Europe/Paris]",
        "2031-03-01T09:00+1",
        "2031-03-01 08:00:00+00 BC",
    ] {
        assert_eq!(read(text), None, "{text}");
    }
}

#[test]
fn the_last_day_is_never_in_every_unit() {
    let is_never = |text| Time::parse_or_unix(text).unwrap().is_never();
    for text in [
        "infinity",
        "Infinity",
        "9999-12-31",
        "9999-12-31T00:00:00+14:00",
        "+275760-09-13T00:00:00.000Z",
        "253402214400",
        "253402300799",
        "253402329599",
        "253402300799999",
    ] {
        assert!(is_never(text), "{text}");
    }
    assert!(!is_never("9999-12-30") && !is_never("253500000000"));
    assert_eq!(read("253370764800"), read("9999-01-01T00:00Z"));
}

proptest! {
    /// Files that were imported with this parser must stay readable.
    #[test]
    fn it_reads_whatever_jiff_reads(
        text in "([0-9]{4}|[+-]00[0-9]{4})(-[01][0-9]-[0-3][0-9]|[01][0-9][0-3][0-9])[Tt ][0-2][0-9]\
            (:[0-5][0-9](:[0-5][0-9]([.,][0-9]{1,9})?)?|[0-5][0-9]([0-5][0-9]([.,][0-9]{1,9})?)?)?\
            ([Zz]|[+-][0-2][0-9]((:[0-5][0-9]){0,2}|([0-5][0-9]){0,2}))(\\[!?Asia/Tokyo\\](\\[u-ca=iso8601\\])?)?",
    ) {
        if let Ok(time) = text.parse::<jiff::Timestamp>() {
            prop_assert_eq!(read(&text), Some((time.as_nanosecond().div_euclid(1000) as i64, true)));
        }
    }
}
