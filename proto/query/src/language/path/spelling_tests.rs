//! A path has one spelling, and a malformed one is refused.

use proptest::prelude::*;

use super::*;

#[test]
fn a_path_has_one_spelling() {
    for (path, expected) in [
        ("a[0].b", "a[0].b"),
        (".a.b", "a.b"),
        (r#".["a[0]"]["b c"]"#, "a[0].b c"),
        (r#".hits.["example\u002eorg"]"#, r#".hits["example.org"]"#),
        (r#".["a.b"]["c"]"#, r#".["a.b"].c"#),
        (r#".["items"][007].[]"#, ".items[7][]"),
        (r#".[""]["\u007F"]"#, r#".[""]["\u007f"]"#),
    ] {
        assert_eq!((validate(path, "f"), canonical(path)), (Ok(()), expected.into()), "{path}");
    }
}

#[test]
fn a_malformed_path_is_refused() {
    let malformed = r#". ..a .a. .[0] .[] .a[-1] .a[1.5] .a[b] .a['b'] .a["b" .a[0]b .a:b .a[4294967296]"#;
    for path in malformed.split(' ') {
        assert!(validate(path, "f").is_err(), "{path}");
    }
}

#[test]
fn a_path_ends_at_a_space_or_an_operator_outside_quotes() {
    for (path, rest) in [(r#".a["b = \"]"]"#, "=1"), (".a[].b", ":1"), (".a[-1]", " desc"), ("", "a.b")] {
        assert_eq!(extended_len(&format!("{path}{rest}")), path.len(), "{path}");
    }
}

proptest! {
    #[test]
    fn a_quoted_name_stays_a_name(name in "[a0.:\"\\\\\\[\\] \n\u{e9}]{0,8}") {
        let path = format!(".x[{}]", serde_json::Value::from(name.as_str()));
        let (short, expected) = (canonical(&path), [Step::Member("x".into()), Step::Member(name.into())]);
        prop_assert!(validate(&short, "f").is_ok() && short.len() <= path.len());
        prop_assert_eq!(steps(&path), expected.clone());
        prop_assert_eq!(steps(&short), expected);
    }
}
