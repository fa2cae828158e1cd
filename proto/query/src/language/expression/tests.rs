use borough_proto::limits::{
    EXPRESSION_BYTES_MAX, EXPRESSION_COMPARISONS_MAX, EXPRESSION_DEPTH_MAX, IN_VALUES_MAX,
};

use super::*;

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
    assert!(
        folded.ignoring_case(|path| if path == "not" { Case::Exact } else { Case::Ascii }).matches(DOCUMENT)
    );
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

#[test]
fn patterns_times_and_types_mean_what_the_manual_says() {
    let body = r#"{"s":"Émile 5%", "n":-1e99999, "t":false, "z":null, "o":{"a.b":1}, "like":"x", "is":1, "not":"y",
        "timestamp":2, "og:title":"x", "at":"2026-03-01 09:00:00.0000019 +0100 CET", "unix":1930118400,
        "days":["2026-03-01", 5, "soon"], "items":[{"sku":"a"}, {"sku":"b", "at":"2026-03-01"}]}"#;
    let holding = r#"s LIKE "_mile%"; s like "%5\\%"; s ILIKE "éMILE __"; s NOT LIKE "é%"; missing NOT ILIKE "%"; id LIKE "k_"
        at = TIMESTAMP "2026-03-01T08:00:00.000001Z"; at > timestamp "1969-12-31"; missing != TIMESTAMP "2026-03-01"
        days:TIMESTAMP "2026-03-01T01:00+01"; z IN (TIMESTAMP "2026-03-01", null); is IN (TIMESTAMP "2026-03-01", 1)
        at IN ("x", TIMESTAMP "2026-03-01T08:00:00.000001Z"); at >= TIMESTAMP "2026-03-01" AND at LIKE "% CET"
        s IS STRING; n IS NUMBER; t is boolean; days IS ARRAY; o IS OBJECT; at IS TIMESTAMP; id IS STRING; z IS NOT OBJECT
        like = "x"; like LIKE "x"; NOT like LIKE "y"; NOT is = 2; NOT is IN (2); NOT is NOT IN (1); is IS NUMBER; timestamp = 2
        not LIKE "y"; not IS STRING; og:title LIKE "x"; og:title IS STRING
        .o["a.b"]=1; .items[1].sku = "b"; .items[].sku:"b"; .items[].at:TIMESTAMP "2026-03-01"; .items[].sku IS ARRAY; .id = "k1""#;
    let failing = r#"s LIKE "mile"; s LIKE "%5\\_"; s ILIKE "e%"; n LIKE "%"; days LIKE "%"; z LIKE "%"
        at = TIMESTAMP "2026-03-01T08:00:00Z"; s < TIMESTAMP "9999-12-31"; z < TIMESTAMP "9999-12-31"
        unix < TIMESTAMP "9999-12-31"; days:TIMESTAMP "1970-01-01T00:00:00.000005Z"; s IN (TIMESTAMP "2026-03-01", null)
        s IS TIMESTAMP; unix IS TIMESTAMP; z IS TIMESTAMP; missing IS NUMBER; days IS OBJECT; s IS NOT STRING; .items[].sku:"c""#;
    let flags = borough_proto::data::document::DOCUMENT_ADD_ID;
    let document = Source { id: "k1", sort: None, flags, body: body.as_bytes() };
    for (list, expected) in [(holding, true), (failing, false)] {
        for text in list.split([';', '\n']) {
            assert_eq!(Expression::parse(text).unwrap().matches_stored(document), expected, "{text}");
        }
    }
    let folded =
        Expression::parse(r#"s LIKE "ÉMI%" AND s NOT LIKE "é%" AND s ILIKE "é%" AND at IS TIMESTAMP"#);
    assert!(folded.unwrap().ignoring_case(|_| Case::Ascii).matches_stored(document));
}

#[test]
fn the_dotted_i_and_numeric_zone_names_count_from_format_5() {
    let body = r#"{"city":"İzmir", "plain":"izmir", "at":"2026-03-01 05:00:00 -0300 -03", "utc":"2026-03-01T08:00Z"}"#;
    let document = Source { id: "", sort: None, flags: 0, body: body.as_bytes() };
    let literal = r#"utc = TIMESTAMP "2026-03-01 05:00:00 -0300 -03""#;
    for (text, in_format_4) in [
        (r#"city ILIKE "izmir""#, false),
        (r#"plain ILIKE "%İR""#, false),
        (r#"city ILIKE "İZMIR""#, true),
        ("at IS TIMESTAMP", false),
        (r#"at = TIMESTAMP "2026-03-01T08:00Z""#, false),
        (literal, false),
    ] {
        let parsed = Expression::parse(text).unwrap();
        let holds = [format::V4, format::V5].map(|format| parsed.matches_in_format(document, format));
        assert_eq!(holds, [in_format_4, true], "{text}");
        assert_eq!(parsed.format() == format::V5, text == literal, "{text}");
        assert_eq!(parsed.check_format(format::V4, "if").is_err(), text == literal, "{text}");
    }
}

#[test]
fn refusals_of_patterns_times_and_types_say_what_to_write() {
    for (text, cause) in [
        (r#"a LIKE "x\\""#, "ends with a backslash"),
        ("a LIKE 'x'", "a pattern in double quotes"),
        (r#"a > TIMESTAMP "1930118400""#, r#"09:00:00Z" at character 15"#),
        ("a = TIMESTAMP null", "a time such as"),
        ("a IS NOT NULL", "!= null"),
        (r#".a[].b = "x""#, "is an array"),
        (r#".a[].b NOT LIKE "x""#, "is an array"),
        (".a[x] = 1", "not a field path"),
    ] {
        let detail = Expression::parse(text).unwrap_err().detail;
        assert!(detail.contains(cause), "{text}: {detail}");
    }
}

#[test]
fn only_what_release_0_3_cannot_parse_needs_format_4() {
    let old = r#"like = "LIKE"; is:1 OR NOT timestamp IN (1); a[0] = ".5""#;
    let new = r#"a = 1 OR NOT a LIKE "x"; a IS NUMBER; a IN (1, TIMESTAMP "2026-03-01"); a = 1 AND .a = 1; ".a" = 1"#;
    for (list, expected) in [(old, format::V3), (new, format::V4)] {
        for text in list.split(';') {
            assert_eq!(Expression::parse(text).unwrap().format(), expected, "{text}");
        }
    }
}

#[test]
fn a_condition_implies_its_own_terms() {
    let parse = |text: &str| Expression::parse(text).unwrap();
    let filter = parse(r#"s = "x" AND (n IN (2, 1) AND .o.b != null) AND (a = 1 OR b = 2)"#);
    for (text, expected) in [
        ("o.b != null AND n IN (1.0, 2)", true),
        (r#"(a = 1 OR b = 2) AND s = "x""#, true),
        ("a = 1", false),
        ("b = 1 OR a = 2", false),
        ("o.b = null", false),
        (r#"s = "x" AND t = "x""#, false),
    ] {
        assert_eq!(filter.implies(&parse(text)), expected, "{text}");
    }
    // It now also holds for "X".
    let folded = filter.ignoring_case(|_| Case::Ascii);
    assert!(!folded.implies(&parse(r#"s = "x""#)) && folded.implies(&parse("o.b != null")));
}
