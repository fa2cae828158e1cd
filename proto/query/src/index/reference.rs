//! The targets that a document names in the field of a reference. Apply uses this, so it is part of data format 6.

mod nested;

use std::borrow::Cow;
use std::collections::BTreeSet;

pub use self::nested::{document_without, hidden_keys};
use borough_proto::data::work::STEP;
use borough_proto::limits::{ARRAY_ELEMENTS_MAX, ID_BYTES_MAX, SORT_BYTES_MAX};
use borough_proto::wire;

use crate::index::row::{BadValue, Source};
use crate::index::value::Value;
use crate::language::path::{self, Found, Lookup};

/// What one value refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target<'a> {
    /// Null, or a missing field.
    Nothing,
    /// The target's id, or its sort key if its collection is sorted.
    Key(Cow<'a, str>),
    /// No document can have this key, such as an object or an empty string.
    Impossible,
}

/// What a document's field refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Targets<'a> {
    One(Target<'a>),
    /// One for each element of an array.
    Many(Vec<Target<'a>>),
}

impl<'a> Targets<'a> {
    pub fn as_slice(&self) -> &[Target<'a>] {
        match self {
            Self::One(target) => std::slice::from_ref(target),
            Self::Many(targets) => targets,
        }
    }
}

fn target_in<'a>(reference: &wire::Reference, json: &'a str) -> Target<'a> {
    let key = match Value::from_json(json) {
        Some(Value::Null) => return Target::Nothing,
        Some(Value::Text(text)) => text,
        // As in a filter on `id`.
        Some(Value::Number(number)) if number.fits_counter() => number.to_string().into(),
        _ => return Target::Impossible,
    };
    let bytes_max = if reference.is_target_sorted { SORT_BYTES_MAX } else { ID_BYTES_MAX };
    if (1..=bytes_max).contains(&key.len()) { Target::Key(key) } else { Target::Impossible }
}

/// What `document`, whose body `lookup` has, names for the reference `info`.
///
/// The fields `id` and `sort` stand for the document's key, whatever it stores under those names. So an item cannot
/// name an owner in another partition.
pub fn targets<'a>(info: &wire::IndexInfo, document: Source<'a>, lookup: &Lookup<'a, '_>) -> Targets<'a> {
    let Some(reference) = &info.reference else { return Targets::One(Target::Nothing) };
    let json = match (info.reference_path(), document.sort) {
        ("id", _) => return Targets::One(Target::Key(document.id.into())),
        ("sort", Some(sort)) => return Targets::One(Target::Key(sort.into())),
        (path, _) if path::has_each(path) => return nested::targets(reference, path, lookup),
        (path, _) => match lookup.find_all(&[path]).first() {
            Some(&Found::Value(json)) => json,
            _ => return Targets::One(Target::Nothing),
        },
    };
    match json.starts_with('[').then(|| path::array(json.as_bytes())).flatten() {
        Some(elements) => {
            Targets::Many(elements.into_iter().map(|json| target_in(reference, json)).collect())
        }
        None => Targets::One(target_in(reference, json)),
    }
}

/// Why a document cannot satisfy an enforced reference, whatever targets exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unfit {
    /// See [`Target::Impossible`].
    Impossible,
    TooManyKeys,
}

/// The distinct keys among the [`targets`].
///
/// # Errors
/// [`Unfit`].
pub fn distinct_keys<'a>(
    info: &wire::IndexInfo,
    document: Source<'a>,
    lookup: &Lookup<'a, '_>,
) -> Result<BTreeSet<Cow<'a, str>>, Unfit> {
    let all = targets(info, document, lookup);
    let mut keys = BTreeSet::new();
    lookup.work().charge(STEP, all.as_slice().len());
    for target in all.as_slice() {
        match target {
            Target::Nothing => {}
            Target::Key(key) => {
                keys.insert(key.clone());
            }
            Target::Impossible => return Err(Unfit::Impossible),
        }
        if keys.len() > ARRAY_ELEMENTS_MAX {
            return Err(Unfit::TooManyKeys);
        }
    }
    Ok(keys)
}

/// The value of the rows whose documents name `key`.
pub fn row_value(key: &str) -> Vec<u8> {
    let mut value = Vec::with_capacity(key.len() + 2);
    Value::Text(key.into()).encode(crate::Case::Exact, &mut value);
    value
}

/// An enforced reference has one row for each distinct key. These are their values, in order.
pub(crate) fn row_values<'a>(
    info: &wire::IndexInfo,
    document: Source<'a>,
    lookup: &Lookup<'a, '_>,
) -> Result<Vec<Vec<u8>>, BadValue> {
    if info.enforced().is_none() {
        return Ok(Vec::new());
    }
    let keys = distinct_keys(info, document, lookup).map_err(|_| BadValue(0))?;
    Ok(keys.iter().map(|key| row_value(key)).collect())
}

/// The JSON of the reference's array without the elements that name `key`. `None` if the field is not an array.
pub fn array_without(info: &wire::IndexInfo, lookup: &Lookup<'_, '_>, key: &str) -> Option<String> {
    let reference = info.reference.as_ref()?;
    let unwanted = Target::Key(key.into());
    let Found::Value(json) = *lookup.find_all(&[info.reference_path()]).first()? else { return None };
    let mut elements = path::array(json.as_bytes())?;
    elements.retain(|&json| target_in(reference, json) != unwanted);
    Some(format!("[{}]", elements.join(",")))
}
