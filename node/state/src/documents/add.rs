//! Atomic counters: exact sums with bounds, written as merge patches so that the rest of the document keeps its bytes.
//!
//! The result is that of adding to one field after another. Fields that cannot affect each other share one rewrite.

use borough_proto::data::decimal::Decimal;
use borough_proto::limits::DOCUMENT_BYTES_MAX;
use borough_proto::wire::{self, OpStatus};
use borough_query::language::path::{Found, Lookup, Step, is_extended, steps};

use super::merge::{self, Edits, Merged, Valid};
use crate::status;

/// The document after `add`, or the refusal that names the field.
#[expect(clippy::result_large_err, reason = "either way, the result becomes a reply of that size")]
pub(crate) fn document(
    live: &Lookup<'_, '_>,
    valid: Option<Valid>,
    add: &wire::Add,
    op: &wire::Op,
) -> Result<Merged, wire::OpReply> {
    let (mut document, mut done) = rewrite(live, valid, &add.fields, 0, op)?;
    while let Some(rest @ [_, ..]) = add.fields.get(done..) {
        let (body, work) = (document.body, live.work());
        let valid = valid.and(Some(Valid { flags: document.flags }));
        // Merging and validating read it too.
        work.read(&body);
        work.read(&body);
        (document, done) = rewrite(&Lookup::new(&body, work), valid, rest, done, op)?;
    }
    Ok(document)
}

/// Adds to as many of `fields` as one rewrite can. `done` counts the fields before them, and the result those after.
#[expect(clippy::result_large_err, reason = "as above")]
fn rewrite(
    before: &Lookup<'_, '_>,
    valid: Option<Valid>,
    fields: &[wire::AddField],
    done: usize,
    op: &wire::Op,
) -> Result<(Merged, usize), wire::OpReply> {
    let refuse = |position: usize, why| wire::OpReply { field: position as u32, ..status(why) };
    let paths = independent(fields, before.body().len());
    let (mut edits, mut plain) = (Edits::default(), Vec::new());
    for (position, (field, found)) in (done..).zip(fields.iter().zip(before.find_all(&paths))) {
        let sum = sum(found, field).map_err(|why| refuse(position, why))?.to_string();
        if is_extended(&field.path) {
            edits.set(before, &field.path, sum).map_err(|why| refuse(position, why))?;
        } else {
            plain.push((field.path.as_str(), sum));
        }
    }
    let valid = edits.keep(valid);
    let (body, patch) =
        (edits.apply(before.body()).map_err(|why| refuse(done, why))?, merge::patch_of(plain));
    let merged = merge::all(&body, valid, patch.as_deref().map(str::as_bytes), &op.id, op.sort.as_deref());
    Ok((merged.map_err(|error| refuse(done, error.into()))?, done + paths.len()))
}

/// The first path, and those after it for which no document in between could be refused or give another sum.
fn independent(fields: &[wire::AddField], document_bytes: usize) -> Vec<&str> {
    let mut paths: Vec<_> = fields.iter().map(|field| field.path.as_str()).collect();
    let [first, _, ..] = paths[..] else { return paths };
    let all: Vec<_> = paths.iter().map(|path| steps(path)).collect();
    let (mut bytes, id) = (document_bytes, Step::Member("id".into()));
    let joining = paths.iter().zip(&all).enumerate().take_while(|&(position, (path, own))| {
        // At most the quoted names, their braces and a number.
        bytes += 4 * path.len() + 64;
        bytes <= DOCUMENT_BYTES_MAX
            && is_extended(path) == is_extended(first)
            && own.first() != Some(&id)
            && all.iter().take(position).all(|earlier| lead_to_siblings(earlier, own))
    });
    let count = joining.count();
    paths.truncate(count.max(1));
    paths
}

/// Whether two paths part at two members of one object, or at two elements of one array.
fn lead_to_siblings<'a>(one: &[Step<'a>], other: &[Step<'a>]) -> bool {
    matches!(
        one.iter().zip(other).find(|(one, other)| one != other),
        Some((Step::Member(_), Step::Member(_)) | (Step::Position(_), Step::Position(_)))
    )
}

/// The new value of a field, where the document has `found`.
pub(crate) fn sum(found: Found<'_>, field: &wire::AddField) -> Result<Decimal, OpStatus> {
    let number = |text: &str| Decimal::parse(text).ok_or(OpStatus::NotANumber);
    let current = match found {
        Found::Nothing => Decimal::default(),
        Found::NoObject => return Err(OpStatus::NotANumber),
        Found::Value(text) => number(text)?,
    };
    let sum = current.checked_add(&number(&field.amount)?).ok_or(OpStatus::NotANumber)?;
    let below = field.at_least.as_deref().map(number).transpose()?.is_some_and(|bound| sum < bound);
    let above = field.at_most.as_deref().map(number).transpose()?.is_some_and(|bound| sum > bound);
    if below || above { Err(OpStatus::OutOfBounds) } else { Ok(sum) }
}
