//! Finds and unsets a reference's keys inside arrays of objects, as in `.lines[].product`.
//!
//! Apply uses this, so it is part of data format 7.

use std::collections::BTreeSet;

use borough_proto::data::work::{STEP, Work};
use borough_proto::wire;

use super::{Target, Targets, target_in};
use crate::language::path::{self, Found, Lookup, Outline, Step};

/// The steps of `path` without a final `[]`. That adds nothing, because a reference's field can always be an array of
/// keys.
fn steps_of(path: &str) -> Vec<Step<'_>> {
    let mut steps = path::steps(path);
    steps.pop_if(|step| *step == Step::Each);
    steps
}

/// A value at the end of a path, and the object or array that has it.
#[derive(Clone, Copy, Default)]
struct Place {
    parent: usize,
    value: usize,
}

/// Adds the places that `steps` lead to, in order, and `None` for each innermost element that lacks the field.
fn find(outline: &Outline<'_>, from: Place, steps: &[Step<'_>], work: &Work, found: &mut Vec<Option<Place>>) {
    let Some((step, rest)) = steps.split_first() else { return found.push(Some(from)) };
    let parent = from.value;
    if *step == Step::Each {
        for value in outline.elements(parent).take_while(|_| work.charge(STEP, 1)) {
            find(outline, Place { parent, value }, rest, work, found);
        }
    } else if let Some(value) = outline.step(parent, step, work) {
        find(outline, Place { parent, value }, rest, work, found);
    } else if !rest.contains(&Step::Each) {
        found.push(None);
    }
}

/// The targets of a `path` with `[]`. An element without the field has one too, so that positions agree.
pub(super) fn targets<'a>(reference: &wire::Reference, path: &str, lookup: &Lookup<'a, '_>) -> Targets<'a> {
    let is_missing = lookup.find_all(&[path]).first() == Some(&Found::Nothing);
    let Some(outline) = lookup.outline_for(path).filter(|_| !is_missing) else {
        return Targets::One(Target::Nothing);
    };
    let (mut places, mut all) = (Vec::new(), Vec::new());
    find(outline, Place::default(), &steps_of(path), lookup.work(), &mut places);
    let target = |value| target_in(reference, outline.json(value));
    for place in places {
        match place {
            Some(Place { value, .. }) if outline.json(value).starts_with('[') => {
                all.extend(outline.elements(value).map(target));
            }
            Some(Place { value, .. }) => all.push(target(value)),
            None => all.push(Target::Nothing),
        }
    }
    Targets::Many(all)
}

/// The document without the fields and array elements that name `key`. `None` unless the path has `[]`.
pub fn document_without(info: &wire::IndexInfo, body: &[u8], key: &str) -> Option<Vec<u8>> {
    let reference = info.reference.as_ref().filter(|_| info.refers_through_array())?;
    let (outline, steps) = (Outline::new(body), steps_of(info.reference_path()));
    let names_key = |value| target_in(reference, outline.json(value)) == Target::Key(key.into());
    let mut places = Vec::new();
    find(&outline, Place::default(), &steps, &Work::unlimited(), &mut places);
    let (mut out, mut copied) = (Vec::with_capacity(body.len()), 0);
    for Place { parent, value } in places.into_iter().flatten() {
        let (replaced, json) = if outline.elements(value).any(names_key) {
            let kept = outline.elements(value).filter(|&element| !names_key(element));
            (value, format!("[{}]", Vec::from_iter(kept.map(|element| outline.json(element))).join(",")))
        } else if !names_key(value) {
            continue;
        } else if let Some(Step::Member(field)) = steps.last() {
            // An earlier member of the same name would take its place, so all of them go.
            let kept = outline.members(parent).filter(|(name, _)| *name != &**field);
            let text =
                |(_, member): (&str, usize)| [outline.json(member - 1), outline.json(member)].join(":");
            (parent, format!("{{{}}}", Vec::from_iter(kept.map(text)).join(",")))
        } else {
            (value, "null".to_owned())
        };
        out.extend_from_slice(body.get(copied..outline.start(replaced))?);
        out.extend_from_slice(json.as_bytes());
        copied = outline.start(replaced) + outline.json(replaced).len();
    }
    out.extend_from_slice(body.get(copied..)?);
    Some(out)
}

/// The JSON of the **hidden keys**: the values that the reference's path misses only because the document has an array
/// where the path has no `[]`, or the reverse.
pub fn hidden_keys<'a>(info: &wire::IndexInfo, lookup: &Lookup<'a, '_>) -> BTreeSet<&'a str> {
    let (path, work, mut hidden) = (info.reference_path(), lookup.work(), BTreeSet::new());
    let may_hide = info.has_nested_reference()
        && (info.refers_through_array() || lookup.find_all(&[path]).first() == Some(&Found::NoObject));
    let Some(outline) = may_hide.then(|| lookup.outline_for(path)).flatten() else { return hidden };
    let steps = steps_of(path);
    // Each entry has a value, the number of steps taken to it, and whether the way there has left the path.
    let mut open = vec![(0, 0, false)];
    while let Some((value, taken, has_left)) = open.pop().filter(|_| work.charge(STEP, 1)) {
        let json = outline.json(value);
        match steps.get(taken) {
            None => hidden.extend((has_left && json != "null").then_some(json)),
            Some(step) if json.starts_with('[') => {
                let is_each = *step == Step::Each;
                // As in `lines.0.product`.
                let is_position = matches!(step, Step::Member(name) if name.parse::<u32>().is_ok());
                let taken = taken + usize::from(is_each || is_position);
                open.extend(outline.elements(value).map(|element| (element, taken, has_left || !is_each)));
            }
            Some(Step::Each) => open.push((value, taken + 1, true)),
            Some(step) => {
                open.extend(outline.step(value, step, work).map(|inner| (inner, taken + 1, has_left)))
            }
        }
    }
    hidden
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(path: &str) -> wire::IndexInfo {
        let fields = vec![wire::IndexField { path: path.to_owned(), ..Default::default() }];
        wire::IndexInfo { fields, reference: Some(wire::Reference::default()), ..Default::default() }
    }

    #[test]
    fn keys_are_found_in_order_and_unset_in_place() {
        for (path, body, keys, unset) in [
            (
                ".a[].b",
                r#"{"a":[{"b":7,"n":1.50}, {},3,{"b":"y"}]}"#,
                "7--y",
                r#"{"a":[{"n":1.50}, {},3,{"b":"y"}]}"#,
            ),
            (".a[].b", r#"{"a":[{"b":"y","\u0062":"7"},{"b":[7,"y"]}]}"#, "77y", r#"{"a":[{},{"b":["y"]}]}"#),
            (
                ".a[].b[].c.d",
                r#"{"a":[{},{"b":[{"c":{"d":7}},{}]}]}"#,
                "7-",
                r#"{"a":[{},{"b":[{"c":{}},{}]}]}"#,
            ),
            (".a[]", r#"{"a":[7,{},7]}"#, "7!7", r#"{"a":[{}]}"#),
            (".a[]", r#"{"a":7}"#, "7", "{}"),
            (".a[][]", r#"{"a":[[7],7]}"#, "77", r#"{"a":[[],null]}"#),
            (".a[].b", "{}", "-", "{}"),
        ] {
            let work = Work::unlimited();
            let found = targets(&wire::Reference::default(), path, &Lookup::new(body.as_bytes(), &work));
            let shown = found.as_slice().iter().map(|target| match target {
                Target::Key(key) => &**key,
                Target::Nothing => "-",
                Target::Impossible => "!",
            });
            assert_eq!(shown.collect::<String>(), keys, "{body}");
            assert_eq!(
                document_without(&info(path), body.as_bytes(), "7").unwrap(),
                unset.as_bytes(),
                "{body}"
            );
        }
    }

    #[test]
    fn a_key_is_hidden_where_arrays_and_brackets_disagree() {
        for (path, body, is_hidden) in [
            ("a.b", r#"{"a":[{},{"b":7}]}"#, true),
            ("a.b.c", r#"{"a":[{"b":{}},[{"b":[{"c":7}]}]]}"#, true),
            ("a.0.b", r#"{"a":[{"b":7}]}"#, true),
            (".a[].b", r#"{"a":{"b":7}}"#, true),
            (".a[].b.c", r#"{"a":[{"b":[{"c":7}]}]}"#, true),
            ("a.b", r#"{"a":[7,{"b":null,"c":7}]}"#, false),
            ("a.b", r#"{"a":{"b":[7]}}"#, false),
            (".a[].b", r#"{"a":[{"b":[7]}]}"#, false),
        ] {
            let work = Work::unlimited();
            let hidden = hidden_keys(&info(path), &Lookup::new(body.as_bytes(), &work));
            assert_eq!(!hidden.is_empty(), is_hidden, "{path} in {body}");
        }
    }
}
