//! Updates and conditions. Counters and arrays with plain paths become one merge patch, and other values are put in
//! place, so the rest of the document keeps its bytes.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use borough_proto::cluster::format::Feature;
use borough_proto::data::work::Work;
use borough_proto::wire::{self, OpStatus};
use borough_query::Expression;
use borough_query::index::row::Source;
use borough_query::language::path::{self, Found, Lookup, is_extended};

use super::add;
use super::merge::{self, Edits, Forms, MergeError, Merged, Valid};
use crate::status;

/// Whether the document of `op` matches `condition`. The error explains a path that lacks its leading dot.
pub(crate) fn holds<'a>(
    condition: &str,
    op: &'a wire::Op,
    flags: u32,
    live: &Lookup<'a, '_>,
    format: u32,
) -> Result<bool, wire::Hint> {
    let document = Source { id: &op.id, sort: op.sort.as_deref(), flags, body: live.body() };
    let parsed = live.work().parse(condition).then(|| Expression::parse(condition).ok()).flatten();
    parsed.map_or(Ok(false), |expression| expression.test_write(document, live, format))
}

/// The refusal if one of the `paths` to change would create a member such as `items[0]` beside the array `items`.
pub(crate) fn misread<'p>(
    before: &Lookup<'_, '_>,
    paths: impl Iterator<Item = &'p String>,
    format: u32,
) -> Option<wire::OpReply> {
    let mut paths = (0..).zip(paths).filter(|_| Feature::PathChecks.is_in(format));
    let (field, misread) = paths.find_map(|(field, path)| Some((field, path::misread(before, path)?)))?;
    Some(wire::OpReply { field, ..status(OpStatus::NoSuchPlace) }.with_misread(Some(misread), format))
}

/// The document after `update`, or the refusal that names the field.
#[expect(clippy::result_large_err, reason = "either way, the result becomes a reply of that size")]
pub(crate) fn document(
    before: &Lookup<'_, '_>,
    valid: Option<Valid>,
    update: &wire::Update,
    op: &wire::Op,
    format: u32,
) -> Result<Merged, wire::OpReply> {
    let read =
        update.add.iter().map(|field| &field.path).chain(update.arrays.iter().map(|change| &change.path));
    if let Some(refusal) = misread(before, read.clone().chain(update.set.iter().map(|set| &set.path)), format)
    {
        return Err(refusal);
    }
    let found = before.find_all(&read.map(String::as_str).collect::<Vec<_>>());
    let sums = update.add.iter().zip(&found);
    let sums =
        sums.map(|(field, &found)| (&field.path, add::sum(found, field).map(|sum| Some(sum.to_string()))));
    let arrays = update.arrays.iter().zip(found.iter().skip(update.add.len()));
    let arrays = arrays.map(|(change, &found)| (&change.path, array(found, change, format, before.work())));
    let sets = update.set.iter().map(|set| (&set.path, Ok(Some(set.value.clone()))));
    let (mut edits, mut plain) = (Edits::default(), Vec::<(&str, String)>::new());
    for (field, (path, value)) in (0_u32..).zip(sums.chain(arrays).chain(sets)) {
        let refuse = |why: OpStatus| wire::OpReply { field, ..status(why) };
        let Some(value) = value.map_err(refuse)? else { continue };
        if is_extended(path) || field as usize >= found.len() {
            edits.set(before, path, value).map_err(refuse)?;
        } else {
            plain.push((path.as_str(), value));
        }
    }
    plain.sort_by_key(|(path, _)| *path);
    let valid = edits.keep(valid);
    let (body, patch) =
        (edits.apply(before.body()).map_err(status)?, merge::patch_of(plain).unwrap_or_default());
    let patches = [&update.merge[..], patch.as_bytes()].into_iter().filter(|patch| !patch.is_empty());
    merge::all(&body, valid, patches, &op.id, op.sort.as_deref()).map_err(|error| status(error.into()))
}

/// The new text of an array. `None` if it is missing and stays so.
fn array(
    found: Found<'_>,
    change: &wire::ArrayChange,
    format: u32,
    work: &Work,
) -> Result<Option<String>, OpStatus> {
    let stored = match found {
        Found::Nothing if change.append.is_empty() => return Ok(None),
        Found::Nothing => "[]",
        Found::Value(text) if text.starts_with('[') => text,
        Found::Value(_) | Found::NoObject => return Err(OpStatus::NotAnArray),
    };
    let given = change.remove.iter().chain(&change.append).map(String::as_str);
    let elements = if change.remove.is_empty() && !change.distinct {
        merge::elements(stored)?.into_iter().chain(given).collect()
    } else if given.chain([stored]).all(|json| work.compare(json)) {
        changed(merge::elements(stored)?, change, format)?
    } else {
        return Err(OpStatus::TooMuchWork);
    };
    Ok(Some(format!("[{}]", elements.join(","))))
}

fn changed<'a>(
    elements: Vec<&'a str>,
    change: &'a wire::ArrayChange,
    format: u32,
) -> Result<Vec<&'a str>, MergeError> {
    let mut forms = Forms::new(format);
    let mut set =
        |values: &[String]| values.iter().map(|value| forms.of(value)).collect::<Result<BTreeSet<_>, _>>();
    let (unwanted, mut missing) = (set(&change.remove)?, set(&change.append)?);
    let mut kept = Vec::with_capacity(elements.len());
    for element in elements {
        let form = forms.of(element)?;
        if !unwanted.contains(&form) {
            missing.remove(&form);
            kept.push(element);
        }
    }
    for value in &change.append {
        if missing.remove(&forms.of(value)?) || !change.distinct {
            kept.push(value);
        }
    }
    Ok(kept)
}
