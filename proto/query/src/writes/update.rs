//! Validation of updates and conditions, shared by routers, direct clients and nodes.

use std::collections::BTreeMap;

use borough_proto::data::document::{flags, inspect};
use borough_proto::data::work::Work;
use borough_proto::limits::{UPDATE_ARRAYS_MAX, UPDATE_SET_MAX, UPDATE_VALUES_MAX};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::{AddRequest, UpdateRequest};
use borough_proto::{ClusterMap, wire};
use serde_json::value::RawValue;

use crate::language::path::{self, Lookup, Reached, Step};
use crate::planner::arrays;
use crate::writes::add;
use crate::writes::write::{raw_bytes, ttl};
use crate::{Expression, Invalid};

/// Parses the `if` of a write.
///
/// # Errors
/// 400 naming `if`.
pub fn condition(text: &str) -> Result<Expression, Problem> {
    Expression::parse(text).map_err(|invalid| Invalid { field: "if".to_owned(), ..invalid }.into())
}

/// Parses an `if` on a document of `collection`, and refuses one that compares an indexed array with a single value.
pub(crate) fn condition_in(map: &ClusterMap, collection: u32, text: &str) -> Result<Expression, Problem> {
    let parsed = condition(text)?;
    arrays::misuse(map, collection, &parsed)
        .map_or(Ok(parsed), |detail| Err(Invalid::new("if", detail).into()))
}

/// Checks each operation's `if` against its collection's indexes.
///
/// # Errors
/// 400 naming `if`.
pub fn check_conditions(map: &ClusterMap, ops: &[wire::Op]) -> Result<(), Problem> {
    ops.iter().try_for_each(|op| {
        let text = op.options.as_ref().and_then(|options| options.condition.as_deref());
        text.map_or(Ok(()), |text| condition_in(map, op.collection, text).map(drop))
    })
}

/// The validated changes that a request describes, without its condition.
pub(crate) fn from_request(
    request: UpdateRequest,
    id: &str,
    sort: Option<&str>,
) -> Result<wire::Update, Problem> {
    let mut arrays = BTreeMap::<String, wire::ArrayChange>::new();
    let texts = |values: Vec<Box<RawValue>>| -> Vec<String> {
        values.into_iter().map(|value| String::from(Box::<str>::from(value))).collect()
    };
    for (path, values) in request.append {
        if request.add_to_set.contains_key(&path) || request.remove.contains_key(&path) {
            return Err(overlap("append", &path));
        }
        arrays.entry(path).or_default().append = texts(values);
    }
    for (path, values) in request.add_to_set {
        let array = arrays.entry(path).or_default();
        (array.append, array.distinct) = (texts(values), true);
    }
    for (path, values) in request.remove {
        arrays.entry(path).or_default().remove = texts(values);
    }
    let set =
        request.set.into_iter().map(|(path, value)| wire::SetField { path, value: value.get().to_owned() });
    let mut update = wire::Update {
        set: set.collect(),
        merge: request.merge.map(raw_bytes).unwrap_or_default(),
        add: add::with_bounds(&AddRequest::new(request.add, request.at_least, request.at_most))?,
        arrays: arrays.into_iter().map(|(path, array)| wire::ArrayChange { path, ..array }).collect(),
        ..Default::default()
    };
    if let Some(create) = request.or_create {
        let document = create.document.map_or_else(|| "{}".into(), raw_bytes);
        let flags = inspect(&document).and_then(|inspected| flags(&inspected, id, sort));
        let flags = flags.map_err(|error| Problem::from(error).within("orCreate.document"))?;
        update.create = Some(wire::Put { document, flags });
        update.create_ttl_ms = ttl(create.ttl.as_deref()).map_err(|problem| problem.within("orCreate"))?;
    }
    validate(&update).map(|()| update)
}

/// Checks the changes. The starting document is checked like that of a put.
///
/// # Errors
/// 400 or 413, naming the first member of the request that is wrong.
pub fn validate(update: &wire::Update) -> Result<(), Problem> {
    if !update.merge.is_empty() {
        inspect(&update.merge).map_err(|error| Problem::from(error).within("merge"))?;
    }
    if !update.add.is_empty() {
        add::validate_fields(&update.add)?;
    }
    if let Some(extra) = update.arrays.get(UPDATE_ARRAYS_MAX) {
        let detail = format!("an update can change at most {UPDATE_ARRAYS_MAX} arrays");
        return Err(Invalid::new(member_of(extra), detail).limit(UPDATE_ARRAYS_MAX).into());
    }
    for array in &update.arrays {
        path::validate_single(&array.path, member_of(array))?;
        validate_values(member_of(array), &array.path, &array.append)?;
        validate_values("remove", &array.path, &array.remove)?;
    }
    validate_set(&update.set)?;
    let added = update.add.iter().map(|field| ("add", field.path.as_str()));
    let paths = added.chain(update.arrays.iter().map(|array| (member_of(array), array.path.as_str())));
    let (mut earlier, work) = (Vec::<Vec<Step<'_>>>::new(), Work::unlimited());
    let patch = Lookup::new(&update.merge, &work);
    for (member, path) in paths.chain(update.set.iter().map(|field| ("set", field.path.as_str()))) {
        let steps = path::steps(path);
        if earlier.iter().any(|other| steps.starts_with(other) || other.starts_with(&steps))
            || (!update.merge.is_empty() && touches(&patch, path, &steps))
        {
            return Err(overlap(member, path));
        }
        earlier.push(steps);
    }
    Ok(())
}

/// The bytes of JSON that an update carries, without its counters.
pub fn payload_bytes(update: &wire::Update) -> usize {
    let values = update.arrays.iter().flat_map(|array| array.append.iter().chain(&array.remove));
    let values = values.chain(update.set.iter().map(|field| &field.value));
    let created = update.create.as_ref().map_or(0, |put| put.document.len());
    update.merge.len() + created + values.map(|value| value.len() + 1).sum::<usize>()
}

fn member_of(array: &wire::ArrayChange) -> &'static str {
    match (array.distinct, array.remove.is_empty()) {
        (true, _) => "addToSet",
        (false, true) => "append",
        (false, false) => "remove",
    }
}

fn validate_set(fields: &[wire::SetField]) -> Result<(), Problem> {
    if fields.len() > UPDATE_SET_MAX {
        let detail = format!("has too many fields; the limit is {UPDATE_SET_MAX}");
        return Err(Invalid::new("set", detail).limit(UPDATE_SET_MAX).into());
    }
    for wire::SetField { path, value } in fields {
        path::validate_single(path, "set")?;
        let field = format!("set.{path}");
        if serde_json::from_str::<&RawValue>(value).is_err() {
            return Err(Invalid::new(field, "is not one JSON value").into());
        }
        validate_at(&field, path, value)?;
    }
    Ok(())
}

fn validate_values(member: &str, path: &str, values: &[String]) -> Result<(), Problem> {
    if values.is_empty() {
        return Ok(());
    }
    let field = format!("{member}.{path}");
    if values.len() > UPDATE_VALUES_MAX {
        let detail = format!("has too many values; the limit is {UPDATE_VALUES_MAX}");
        return Err(Invalid::new(field, detail).limit(UPDATE_VALUES_MAX).into());
    }
    validate_at(&field, path, &format!("[{}]", values.join(",")))
}

/// The value must be valid at the depth of `path` in a document.
fn validate_at(field: &str, path: &str, value: &str) -> Result<(), Problem> {
    let depth = path::steps(path).len();
    let document = format!("{}{value}{}", "{\"a\":".repeat(depth), "}".repeat(depth));
    inspect(document.as_bytes()).map(drop).map_err(|error| Problem::from(error).at(field))
}

/// Whether a merge patch names the path of `steps`, or replaces or removes one of its parents.
pub(crate) fn touches(patch: &Lookup<'_, '_>, path: &str, steps: &[Step<'_>]) -> bool {
    let Some(Reached { json, taken, .. }) = patch.reach(path, steps) else { return true };
    // A patch replaces an array whole.
    let only_members = steps.iter().take(taken + 1).all(|step| matches!(step, Step::Member(_)));
    !(taken < steps.len() && only_members && json.starts_with('{'))
}

fn overlap(member: &str, path: &str) -> Problem {
    let detail = format!("{path:?} is changed twice; only addToSet and remove can share a field");
    Problem::new(ProblemType::BadRequest, detail).at(&format!("{member}.{path}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused_field(json: &str) -> Option<String> {
        let problem = from_request(serde_json::from_str(json).unwrap(), "1", None).err()?;
        assert_eq!(problem.status, 400, "{problem:?}");
        problem.field.clone()
    }

    #[test]
    fn a_field_has_one_change() {
        for (json, field) in [
            (r#"{"merge":{"a":1},"add":{"a":1}}"#, Some("add.a")),
            (r#"{"merge":{"a":null},"add":{"a":1}}"#, Some("add.a")),
            (r#"{"merge":{"a":null},"add":{"a.b":1}}"#, Some("add.a.b")),
            (r#"{"merge":{"a":{"b":1}},"append":{"a":[1]}}"#, Some("append.a")),
            (r#"{"add":{"a":1,"a.b":1}}"#, Some("add.a.b")),
            (r#"{"add":{"a.b":1},"remove":{"a":[1]}}"#, Some("remove.a")),
            (r#"{"append":{"a":[1]},"addToSet":{"a":[2]}}"#, Some("append.a")),
            (r#"{"append":{"a":[1]},"remove":{"a":[2]}}"#, Some("append.a")),
            (r#"{"addToSet":{"a":[1]},"remove":{"a":[2]}}"#, None),
            (r#"{"merge":{"a":{"b":1}},"add":{"a.c":1,"a.cd":1},"append":{"ab":[]}}"#, None),
            (r#"{"add":{"a.b":1},"set":{"a":{}}}"#, Some("set.a")),
            (r#"{"add":{"a.b":1},"set":{".a.b":1}}"#, Some("set..a.b")),
            (r#"{"merge":{"a":{"b":1}},"set":{".a[0]":1}}"#, Some("set..a[0]")),
            (r#"{"add":{".a[0].n":1},"remove":{"a":[1]}}"#, Some("remove.a")),
            (r#"{"add":{".a[0]":1,"b.c":1},"set":{".a[1]":1,".[\"b.c\"]":1}}"#, None),
            (r#"{"merge":{"a":[{}]},"set":{".a[0].b":1}}"#, Some("set..a[0].b")),
            (r#"{"merge":{"a":{}},"set":{".a.b[0]":1}}"#, None),
            ("{}", None),
        ] {
            assert_eq!(refused_field(json).as_deref(), field, "{json}");
        }
    }

    #[test]
    fn a_mistake_names_its_member() {
        let deep = format!(r#"{{"append":{{"a.b":[{}{}]}}}}"#, "[".repeat(99), "]".repeat(99));
        let many = format!(r#"{{"remove":{{"a":[{}1]}}}}"#, "1,".repeat(UPDATE_VALUES_MAX));
        for (json, field) in [
            (r#"{"merge":[]}"#, "merge"),
            (r#"{"atMost":{"a":1}}"#, "atMost.a"),
            (r#"{"add":{"a":"1"}}"#, "add.a"),
            (r#"{"addToSet":{"a":[1e999]}}"#, "addToSet.a"),
            (r#"{"append":{"a..b":[1]}}"#, "append"),
            (r#"{"orCreate":{"document":{"id":"2"}}}"#, "orCreate.document.id"),
            (r#"{"orCreate":{"ttl":"soon"}}"#, "orCreate.ttl"),
            (r#"{"set":{"a":1e999}}"#, "set.a"),
            (r#"{"set":{".a[].b":1}}"#, "set"),
            (r#"{"add":{".a[].b":1}}"#, "add"),
            (r#"{"append":{".a[]":[1]}}"#, "append"),
            (&deep, "append.a.b"),
            (&many, "remove.a"),
        ] {
            assert_eq!(refused_field(json).as_deref(), Some(field), "{json}");
        }
    }
}
