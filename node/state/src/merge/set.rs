//! Puts one value at a path, where a merge patch cannot: whole objects, nulls, and elements of arrays. Every other byte
//! of the document stays. Format 4.

use borough_proto::index::path::{Step, steps};
use borough_proto::wire::OpStatus;

use super::{Cursor, text, unescaped};

/// `document` with `value` at `path`. Missing and null parents become objects, but no element is ever added. The caller
/// validates the result.
pub(crate) fn set(document: &[u8], path: &str, value: &str) -> Result<Vec<u8>, OpStatus> {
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
