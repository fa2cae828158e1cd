use super::*;
use crate::limits::{EXPRESSION_BYTES_MAX, EXPRESSION_COMPARISONS_MAX, EXPRESSION_DEPTH_MAX, IN_VALUES_MAX};

const DOCUMENT: &[u8] =
    br#"{"a":1, "s":"Xy", "t":true, "z":null, "o":{"b":2.50}, "tags":["rust", 5, null, {}],
    "og:title":"x", "og:tags":[1], "not":"y", "in":3, "or":4, "two words":[true]}"#;

#[test]
fn conditions_mean_what_the_manual_says() {
    let holding = r#"a = 1.0; a != 2; missing != 1; a != "1"; z = null; missing = null; o != null; o.b >= 2.5; s < "x"
        a IN (3, 1); missing IN (1, null); a NOT IN (); NOT a IN (2); tags:"rust"; tags : 5; tags:5e0; "two words":true
        a = 1 OR a = 2 AND t = false; NOT a = 2 AND NOT(NOT (t = true)); (a=2 or a=1)and(t=true)
        og:title="x"; og:title IN ("x"); og:tags:1; not="y"; not IN ("y"); NOT in = 4; in in (3); or = 5 OR or = 4"#;
    let failing = r#"a = "1"; a > "0"; a < true; missing < 1; o = null; tags = "rust"; a:1; tags:"5"; a IN (); s = "xy"
        (a = 1 OR a = 2) AND t = false; NOT a = 1 AND t = true; z != null; a.b = 1"#;
    for (list, expected) in [(holding, true), (failing, false)] {
        for text in list.split([';', '\n']) {
            assert_eq!(Expression::parse(text).unwrap().matches(DOCUMENT), expected, "{text}");
        }
    }
    let folded = Expression::parse(r#"s IN ("Z", "xY") AND tags:"RUST" AND not != "Y""#).unwrap();
    assert!(folded.ignoring_case(&["s".to_owned(), "tags".to_owned()]).matches(DOCUMENT));
}

#[test]
fn stored_numbers_of_any_length_compare_exactly_from_format_4() {
    for (number, text) in [
        ("26.339999999999999857891452847979962825775146484375", "n > 20 AND n < 26.34 AND n != 26.34"),
        ("-1.00000000000000000000000000000000000000000000000001", "n < -1 AND n > -1.0000001"),
        ("1e-99999", "n > 0 AND n < 1e-32769"),
        ("-1e-99999999999999999999", "n < 0 AND n > -1e-32769"),
        ("1e99999", "n > 9e32766"),
        ("0e99999999999999999999", "n IN (0)"),
        ("[0e99999999999999999999]", "n:0"),
    ] {
        let (body, condition) = (format!(r#"{{"n":{number}}}"#), Expression::parse(text).unwrap());
        let document = Source { id: "", sort: None, flags: 0, body: body.as_bytes() };
        assert!(condition.matches_stored(document), "{number}: {text}");
        assert!(!condition.matches_in_format(document, format::V3), "{number}: {text}");
    }
}

#[test]
fn refusals_name_the_place_or_the_limit() {
    let list = |count| format!("a IN ({})", vec!["1"; count].join(","));
    assert!(Expression::parse(&list(IN_VALUES_MAX)).is_ok());
    for (text, limit) in [
        (list(IN_VALUES_MAX + 1), IN_VALUES_MAX),
        ("(".repeat(60_000), EXPRESSION_DEPTH_MAX),
        ("NOT ".repeat(10_000), EXPRESSION_DEPTH_MAX),
        ("a=1 OR ".repeat(100), EXPRESSION_COMPARISONS_MAX),
        (" ".repeat(EXPRESSION_BYTES_MAX + 1), EXPRESSION_BYTES_MAX),
    ] {
        assert_eq!(Expression::parse(&text).unwrap_err().limit, Some(limit));
    }
    for (text, cause) in [
        ("", "a field name at character 1"),
        ("(a = 1", "AND, OR or ) at character 7"),
        ("a = 1)", "the end at character 6"),
        ("a IN (1 2)", "a comma"),
        ("a IN (1,)", "double quotes"),
        ("tags:rust", "double quotes"),
        ("tags:null", "other than null"),
        ("a < null", "has an order"),
        ("a ~ 1", "one of ="),
    ] {
        let detail = Expression::parse(text).unwrap_err().detail;
        assert!(detail.contains(cause), "{text}: {detail}");
    }
}
