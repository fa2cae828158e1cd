//! Edits and adds give the bytes and the refusals of release 0.4, which changed one field after another (I5).

use borough_proto::cluster::format::CURRENT;
use borough_proto::data::document::{flags, inspect};
use borough_proto::data::work::Work;
use borough_proto::limits::{DOCUMENT_BYTES_MAX, DOCUMENT_DEPTH_MAX};
use borough_proto::wire;
use borough_query::language::path::{find, is_extended};
use proptest::prelude::*;

use super::*;
use crate::documents::merge::{self, Cursor, text, unescaped};
use crate::documents::{add, update};
use crate::tests;

/// `document` with `value` at `path`. Missing and null parents become objects, but no element is ever added. The caller
/// validates the result.
fn set(document: &[u8], path: &str, value: &str) -> Result<Vec<u8>, OpStatus> {
    let (steps, mut cursor) = (steps(path), Cursor::new(text(document)?));
    let splice = |start: usize, end: usize, new: &str| -> Result<Vec<u8>, OpStatus> {
        let (before, after) = document.get(..start).zip(document.get(end..)).ok_or(OpStatus::InvalidMerge)?;
        Ok([before, new.as_bytes(), after].concat())
    };
    let mut rest = steps.as_slice();
    while let Some((step, later)) = rest.split_first() {
        let (mut found, mut count) = (None, 0_u32);
        match (step, cursor.token()) {
            (Step::Member(wanted), Some(b'{')) => {
                // Of members with the same name, the last one counts.
                cursor.object(1, |cursor, name| {
                    if unescaped(name).as_deref() == Some(&**wanted) {
                        found = Some(cursor.at);
                    }
                    count += 1;
                    cursor.value().map(drop)
                })?;
                if found.is_none() {
                    let (comma, brace) = (if count > 0 { "," } else { "" }, cursor.at - 1);
                    return splice(
                        brace,
                        brace,
                        &format!("{comma}{}", member(wanted, &nested(later, value)?)),
                    );
                }
            }
            (Step::Member(_), Some(b'n')) => break,
            (Step::Position(wanted), Some(b'[')) => cursor.array(1, |cursor| {
                if count == *wanted {
                    found = Some(cursor.at);
                }
                count += 1;
                cursor.value().map(drop)
            })?,
            (Step::Member(_) | Step::Position(_) | Step::Each, _) => {}
        }
        cursor.at = found.ok_or(OpStatus::NoSuchPlace)?;
        rest = later;
    }
    let old = cursor.value()?;
    splice(cursor.at - old.len(), cursor.at, &nested(rest, value)?)
}

/// New objects that have `value` at the end of `steps`.
fn nested(steps: &[Step<'_>], value: &str) -> Result<String, OpStatus> {
    steps.iter().try_rfold(value.to_owned(), |inner, step| match step {
        Step::Member(name) => Ok(format!("{{{}}}", member(name, &inner))),
        Step::Position(_) | Step::Each => Err(OpStatus::NoSuchPlace),
    })
}

fn member(name: &str, value: &str) -> String {
    format!("{}:{value}", serde_json::Value::from(name))
}

/// The document after adding to one field.
fn add_one(document: &[u8], field: &wire::AddField) -> Result<Vec<u8>, OpStatus> {
    let sum = add::sum(find(document, &field.path), field)?.to_string();
    let merged = if is_extended(&field.path) {
        merge::all(&set(document, &field.path, &sum)?, None, None, "1", None)
    } else {
        merge::all(document, None, [nested(&steps(&field.path), &sum)?.as_bytes()], "1", None)
    };
    Ok(merged?.body.to_vec())
}

fn assert_adds_agree(body: &str, paths: &[String]) {
    let field =
        |path: &String| wire::AddField { path: path.clone(), amount: "1".into(), ..Default::default() };
    let add = wire::Add { fields: paths.iter().map(field).collect() };
    let expected =
        (0..).zip(&add.fields).try_fold(body.as_bytes().to_vec(), |document, (position, field)| {
            add_one(&document, field).map_err(|why| (position, why))
        });
    let result =
        add::document(&Lookup::new(body.as_bytes(), &Work::unlimited()), None, &add, &tests::check("1"));
    let result = result.map(|merged| merged.body.to_vec()).map_err(|reply| (reply.field, reply.status()));
    assert!(result == expected, "{paths:?}");
}

/// With spaces, escapes and repeated names.
fn document() -> impl Strategy<Value = String> {
    fn object(inner: impl Strategy<Value = String>) -> impl Strategy<Value = String> {
        let member = (r#" ?"(a|b|c|\\u0061)" ?: ?"#, inner).prop_map(|(name, value)| name + &value);
        prop::collection::vec(member, 0..4).prop_map(|members| format!("{{{} }}", members.join(",")))
    }
    object(r#"null|null|1|2\.50|"\{""#.prop_recursive(3, 30, 3, |inner| {
        let list =
            prop::collection::vec(inner.clone(), 0..3).prop_map(|all| format!("[{}]", all.join(" , ")));
        prop_oneof![3 => object(inner), 1 => list]
    }))
}

fn paths() -> impl Strategy<Value = Vec<String>> {
    let path = r#"([a-e]|[a-e"]|id)(\.[a-d]){0,3}|\.[a-e](\.[a-d]|\.[a-d]|\[[01]\]){0,3}"#;
    prop::collection::vec(path, 1..6)
}

proptest! {
    #[test]
    fn edits_are_one_set_after_another(body in document(), paths in paths()) {
        let work = Work::unlimited();
        let (lookup, mut edits) = (Lookup::new(body.as_bytes(), &work), Edits::default());
        let (mut expected, mut earlier) = (body.as_bytes().to_vec(), Vec::<Vec<Step<'_>>>::new());
        for (number, path) in paths.iter().enumerate() {
            let (own, value) = (steps(path), ["null", "{ }", "[1]"][number % 3]);
            if earlier.iter().any(|other| own.starts_with(other) || other.starts_with(&own)) {
                continue;
            }
            earlier.push(own);
            let one = set(&expected, path, value).map(|next| expected = next);
            prop_assert_eq!(edits.set(&lookup, path, value.to_owned()), one, "{}", path);
        }
        let edited = edits.apply(body.as_bytes()).unwrap();
        prop_assert_eq!(text(&edited), text(&expected));
    }

    #[test]
    fn an_edit_of_a_valid_document_needs_no_full_validation(
        body in document(),
        paths in paths(),
        value in r#"1|"1"|null|\{"id":1\}|1e999|1\],\[2|"\\ud800""#,
        depth in prop_oneof![Just(0), DOCUMENT_DEPTH_MAX - 5..=DOCUMENT_DEPTH_MAX],
        patch in prop_oneof![document(), r#"\{"(id|sort)":(1|2|null)\}"#.prop_map(String::from)],
        sort in prop::option::of(Just("s")),
    ) {
        let value = format!("{}{value}{}", "[".repeat(depth), "]".repeat(depth));
        let set = vec![wire::SetField { path: paths[0].clone(), value }];
        let changes = wire::Update { set, merge: patch.into(), ..Default::default() };
        let op = wire::Op { sort: sort.map(str::to_owned), ..tests::check("1") };
        let flags = flags(&inspect(body.as_bytes()).unwrap(), "1", sort).unwrap();
        let [trusted, validated] = [Some(Valid { flags }), None].map(|valid| {
            let work = Work::unlimited();
            update::document(&Lookup::new(body.as_bytes(), &work), valid, &changes, &op, CURRENT).map_err(Box::new)
        });
        prop_assert_eq!(trusted, validated);
    }

    #[test]
    fn an_add_is_one_field_after_another(body in document(), paths in paths()) {
        assert_adds_agree(&body, &paths);
    }
}

#[test]
fn an_add_is_refused_at_the_field_that_passes_the_size_limit() {
    let body = format!(r#"{{"n":1.000000000000,"s":"{}"}}"#, "x".repeat(DOCUMENT_BYTES_MAX - 35));
    assert_adds_agree(&body, &["a", "b", "n"].map(str::to_owned));
}
