//! Undoes the changes of a document's JSON, field by field.
//!
//! It compares three versions: *before* the interval, *after* it, and *live*. A value that the interval has changed goes
//! back if it has not changed again. Objects are compared member by member, and an array is one value. All
//! names and values keep their text, and members keep their order.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use borough_proto::cluster::key::hash_id;
use borough_query::index::value::Value;
use borough_query::language::path::{self, Found, Step};
use serde::Deserializer as _;
use serde::de::{MapAccess, Visitor};
use serde_json::value::RawValue;

/// A value before the interval, after it, and now. `None` is a missing one.
type Versions<'j> = [Option<&'j str>; 3];

/// The changes that have to stay.
struct Kept<'k> {
    /// Whether the value at a path has changed after the interval, even if it has changed back.
    has_changed: &'k dyn Fn(&str) -> bool,
    paths: Vec<String>,
}

/// Returns `live` without the interval's changes, and the paths of the changes that have to stay. Only the `fields` are
/// undone, unless there are none.
pub fn undo<'j>(
    [before, after, live]: [&'j str; 3],
    fields: &[String],
    has_changed: &dyn Fn(&str) -> bool,
) -> (Cow<'j, str>, Vec<String>) {
    let mut paths = Vec::from_iter(fields.iter().map(|field| path::steps(field)));
    paths.resize(paths.len().max(1), Vec::new());
    let paths = Vec::from_iter(paths.iter().map(Vec::as_slice));
    let mut kept = Kept { has_changed, paths: Vec::new() };
    let undone = undo_value([before, after, live].map(|json| Some(json.trim())), &paths, "", &mut kept);
    let undone = undone.unwrap_or(Cow::Borrowed(live));
    (
        [live, before].into_iter().find(|whole| undone == whole.trim()).map_or(undone, Cow::Borrowed),
        kept.paths,
    )
}

/// Visits the paths, from `place` down, whose values the interval has changed and a `later` version has changed again.
pub fn changed_again(versions: Versions<'_>, place: &str, visit: &mut impl FnMut(&str)) {
    let [before, after, later] = versions;
    if before == after || are_equal(after, later) {
        return;
    }
    visit(place);
    let objects = versions.map(|json| json.and_then(Object::parse).unwrap_or_default());
    for name in BTreeSet::from_iter(objects.iter().take(2).flat_map(|object| object.by_name.keys())) {
        changed_again(objects.each_ref().map(|object| object.get(name)), &member(place, name), visit);
    }
    let arrays = versions.map(|json| json.and_then(array).unwrap_or_default());
    for index in 0..arrays.iter().take(2).map(Vec::len).max().unwrap_or(0) {
        let elements = arrays.each_ref().map(|array| array.get(index).copied());
        changed_again(elements, &format!("{place}[{index}]"), visit);
    }
}

fn member(place: &str, name: &str) -> String {
    if place.is_empty() { name.to_owned() } else { format!("{place}.{name}") }
}

/// The values that a document has at `field`, other than null.
pub fn values<'j>(body: &'j [u8], field: &str) -> Vec<&'j str> {
    if body.is_empty() {
        return Vec::new();
    }
    match path::find(body, field) {
        found if path::has_each(field) => path::elements(found, field).unwrap_or_default(),
        Found::Value(json) => vec![json],
        Found::Nothing | Found::NoObject => Vec::new(),
    }
}

/// Changes if one of the `fields` does.
pub fn digest(body: &[u8], fields: &[String]) -> u64 {
    fields.iter().fold(0, |sum: u64, field| sum.rotate_left(1) ^ hash_id(&values(body, field).join(",")))
}

/// Whether two texts are the same JSON value. A client that writes a document back may spell it differently.
pub fn is_equal(one: &str, other: &str) -> bool {
    if one == other {
        return true;
    }
    if let Some((one, other)) = Object::parse(one).zip(Object::parse(other)) {
        return one.by_name.len() == other.by_name.len()
            && one.by_name.iter().all(|(name, &value)| are_equal(Some(value), other.get(name)));
    }
    if let Some((one, other)) = array(one).zip(array(other)) {
        return one.len() == other.len() && one.iter().zip(&other).all(|(one, other)| is_equal(one, other));
    }
    Value::from_json(one).is_some_and(|one| Some(one) == Value::from_json(other))
}

fn are_equal(one: Option<&str>, other: Option<&str>) -> bool {
    one.zip(other).map_or(one == other, |(one, other)| is_equal(one, other))
}

/// `paths` are the chosen fields within the value at `place`. An empty one chooses all of it.
fn undo_value<'j>(
    versions: Versions<'j>,
    paths: &[&[Step<'_>]],
    place: &str,
    kept: &mut Kept<'_>,
) -> Option<Cow<'j, str>> {
    let [before, after, live] = versions;
    if paths.is_empty() || before == after || before == live {
        return live.map(Cow::Borrowed);
    }
    if paths.iter().all(|path| !path.is_empty()) {
        return undo_within(versions, paths, place, kept);
    }
    let has_changed = (kept.has_changed)(place);
    if after == live && !has_changed {
        return before.map(Cow::Borrowed);
    }
    if let [Some(before), Some(after), Some(live)] = versions.map(|json| json.and_then(Object::parse)) {
        let undone = undo_members([&before, &after, &live], paths, place, kept);
        return undone.map(Cow::Owned).or(versions[2].map(Cow::Borrowed));
    }
    if are_equal(before, after) || are_equal(before, live) {
        return live.map(Cow::Borrowed);
    }
    if are_equal(after, live) && !has_changed {
        return before.map(Cow::Borrowed);
    }
    kept.paths.push(place.to_owned());
    live.map(Cow::Borrowed)
}

/// Undoes the chosen fields inside a value. Where a version has no object or array, it lacks those fields.
fn undo_within<'j>(
    versions: Versions<'j>,
    paths: &[&[Step<'_>]],
    place: &str,
    kept: &mut Kept<'_>,
) -> Option<Cow<'j, str>> {
    let [before, after, live] = versions;
    let arrays = versions.map(|json| json.and_then(array).unwrap_or_default());
    if let Some(undone) = undo_elements(&arrays, paths, place, kept) {
        return Some(undone.into());
    }
    let objects = versions.map(|json| json.and_then(Object::parse).unwrap_or_default());
    let Some(undone) = undo_members(objects.each_ref(), paths, place, kept) else {
        return live.map(Cow::Borrowed);
    };
    let is_object = |json: Option<&str>| json.is_some_and(|json| json.starts_with('{'));
    // The fields need an object, which must replace no other value, nor undo a later removal.
    if !is_object(live) && (live.is_some_and(|json| json != "null") || !are_equal(after, live)) {
        kept.paths.push(place.to_owned());
        return live.map(Cow::Borrowed);
    }
    if undone == "{}" && before.is_none_or(|json| json == "null") {
        return before.map(Cow::Borrowed);
    }
    Some(undone.into())
}

/// The paths that continue after `step`.
fn inner<'p, 's>(paths: &[&'p [Step<'s>]], is_step: impl Fn(&Step<'s>) -> bool) -> Vec<&'p [Step<'s>]> {
    let rest = |&path: &&'p [Step<'s>]| match path.split_first() {
        Some((first, rest)) => is_step(first).then_some(rest),
        None => Some(path),
    };
    paths.iter().filter_map(rest).collect()
}

/// Returns the live object with its members undone, unless that changes none.
fn undo_members(
    objects: [&Object<'_>; 3],
    paths: &[&[Step<'_>]],
    place: &str,
    kept: &mut Kept<'_>,
) -> Option<String> {
    let [before, after, live] = objects;
    let mut changed = BTreeMap::new();
    for name in BTreeSet::from_iter(before.by_name.keys().chain(after.by_name.keys()).map(|name| &**name)) {
        let paths = inner(paths, |step| matches!(step, Step::Member(own) if own == name));
        let place = member(place, name);
        let undone = undo_value(objects.map(|object| object.get(name)), &paths, &place, kept);
        if undone.as_deref() != live.get(name) {
            changed.insert(name, undone);
        }
    }
    if changed.is_empty() {
        return None;
    }
    // A member that comes back follows the one that it used to follow.
    let (mut returning, mut previous) = (BTreeMap::<Option<&str>, Vec<String>>::new(), None);
    for Member { name, key, .. } in &before.members {
        if live.get(name).is_some() {
            previous = Some(&**name);
        } else if let Some(Some(value)) = changed.remove(&**name) {
            returning.entry(previous).or_default().push(format!("{key}:{value}"));
        }
    }
    let mut members = returning.remove(&None).unwrap_or_default();
    for Member { name, key, value } in &live.members {
        let value = changed.get(&**name).map_or(Some(*value), Option::as_deref);
        members.extend(value.map(|value| format!("{key}:{value}")));
        members.extend(returning.remove(&Some(&**name)).unwrap_or_default());
    }
    Some(format!("{{{}}}", members.join(",")))
}

/// Returns the live array with the chosen fields of its elements undone, unless that changes none.
///
/// Elements have no identity, and may have moved. So one is changed only if that makes it the element of before.
fn undo_elements(
    arrays: &[Vec<&str>; 3],
    paths: &[&[Step<'_>]],
    place: &str,
    kept: &mut Kept<'_>,
) -> Option<String> {
    let (mut elements, mut is_changed) = (Vec::new(), false);
    for index in 0..arrays.iter().map(Vec::len).max().unwrap_or(0) {
        let is_here = |step: &Step<'_>| {
            *step == Step::Each || matches!(step, Step::Position(own) if *own as usize == index)
        };
        let versions = arrays.each_ref().map(|array| array.get(index).copied());
        let ([before, _, live], place) = (versions, format!("{place}[{index}]"));
        let mut undone = undo_value(versions, &inner(paths, is_here), &place, kept);
        if undone.as_deref() != live {
            if before.is_some() && live.is_some() && are_equal(undone.as_deref(), before) {
                is_changed = true;
            } else {
                kept.paths.push(place);
                undone = live.map(Cow::Borrowed);
            }
        }
        elements.extend(undone);
    }
    is_changed.then(|| format!("[{}]", elements.join(",")))
}

fn array(json: &str) -> Option<Vec<&str>> {
    let elements: Vec<&RawValue> =
        serde_json::from_str(Some(json).filter(|json| json.starts_with('['))?).ok()?;
    Some(elements.into_iter().map(RawValue::get).collect())
}

struct Member<'j> {
    name: Cow<'j, str>,
    /// The name as it is written.
    key: &'j str,
    value: &'j str,
}

#[derive(Default)]
struct Object<'j> {
    members: Vec<Member<'j>>,
    /// Of members with the same name, the last one counts.
    by_name: BTreeMap<Cow<'j, str>, &'j str>,
}

impl<'j> Object<'j> {
    fn parse(json: &'j str) -> Option<Self> {
        let json = Some(json).filter(|json| json.trim_start().starts_with('{'))?;
        serde_json::Deserializer::from_str(json).deserialize_map(Self::default()).ok()
    }

    fn get(&self, name: &str) -> Option<&'j str> {
        self.by_name.get(name).copied()
    }
}

impl<'j> Visitor<'j> for Object<'j> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'j>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((key, value)) = map.next_entry::<&RawValue, &RawValue>()? {
            let (key, value) = (key.get(), value.get());
            let name = if let Some(Value::Text(name)) = Value::from_json(key) { name } else { key.into() };
            self.by_name.insert(name.clone(), value);
            self.members.push(Member { name, key, value });
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A case has the chosen fields, the three versions, the result and the kept paths. `'` stands for `"`.
    fn check(cases: &[&str]) {
        for case in cases {
            let text = case.replace('\'', "\"");
            let parts = Vec::from_iter(text.split('|').map(str::trim));
            let fields = Vec::from_iter(parts[0].split_whitespace().map(str::to_owned));
            // Further parts are versions between the interval and the live one.
            let mut changed = BTreeSet::new();
            for later in parts[6..].iter().chain([&parts[3]]) {
                changed_again([parts[1], parts[2], *later].map(Some), "", &mut |path| {
                    changed.insert(path.to_owned());
                });
            }
            let has_changed = |path: &str| changed.contains(path);
            let (undone, kept) = undo([parts[1], parts[2], parts[3]], &fields, &has_changed);
            assert_eq!((&*undone, &*kept.join(" ")), (parts[4], parts[5]), "{case}");
            let (again, kept) = undo([parts[1], parts[2], &undone], &fields, &has_changed);
            assert_eq!((&*again, &*kept.join(" ")), (parts[4], parts[5]), "repeating {case}");
        }
    }

    #[test]
    fn a_field_goes_back_unless_it_has_changed_again() {
        check(&[
            "| { 'a': 1 } | {'a':2} | {'a':2} | { 'a': 1 } |",
            "| {'a':1,'b':1} | {'a':2,'b':1} | {'b':3,'a':2,'c':1} | {'b':3,'a':1,'c':1} |",
            "| {'a':1,'b':1} | {'a':2,'b':2} | {'a':2,'b':3} | {'a':1,'b':3} | b",
            "| {'a':1,'b':1} | {'a':2,'b':2} | {'a':2} | {'a':1} | b",
            "| {'a':1,'b':1,'c':1} | {'b':1,'x':1} | {'b':2,'x':1,'z':1} | {'a':1,'b':2,'c':1,'z':1} |",
            "| {'a':null} | {} | {'b':1} | {'a':null,'b':1} |",
            "| {'o':{'a':1,'b':1}} | {'o':{'a':2,'b':2}} | {'o':{'a':2,'b':3}} | {'o':{'a':1,'b':3}} | o.b",
            "| {} | {'o':{'a':1}} | {'o':{'a':1,'b':1}} | {'o':{'a':1,'b':1}} | o",
            "| {'l':[1]} | {'l':[2]} | {'l':[2,3]} | {'l':[2,3]} | l",
            "| {'o':{'a':1,'b':1}} | {'o':{'a':2}} | {'o':{'a':2}} | {'o':{'a':1}} | o.b | {'o':{'a':2,'b':3}}",
            ".l[] | {'l':[1,1]} | {'l':[2,2]} | {'l':[2,2]} | {'l':[1,2]} | l[1] | {'l':[2,3]}",
        ]);
    }

    #[test]
    fn spelling_is_kept_but_is_no_change() {
        check(&[
            "| {'a':1e2} | {'a':2} | {'n':123456789012345678901234567890.10,'a':2.0} \
             | {'n':123456789012345678901234567890.10,'a':1e2} |",
            "| {'a':9007199254740992} | {'a':9007199254740993} | {'a':9007199254740994} | {'a':9007199254740994} | a",
            r"| {'é':1} | {'é':['é',{'x':1,'y':2}]} | {'\u00e9':['\u00e9', {'y':2,'x':1}]} | {'\u00e9':1} |",
            "| {'a':1} | {'a':2} | {'a':0,'a':2} | {'a':1,'a':1} |",
        ]);
    }

    #[test]
    fn only_the_chosen_fields_go_back() {
        check(&[
            "a | {'a':1,'b':1} | {'a':2,'b':2} | {'a':2,'b':3} | {'a':1,'b':3} |",
            "o.a | {'o':{'a':1,'b':1}} | {} | {} | {'o':{'a':1}} |",
            "o.a | {} | {'o':{'a':1}} | {'o':{'a':1}} | {} |",
            "o.a | {'o':{'a':1}} | {'o':5} | {'o':5} | {'o':5} | o",
            "o.a | {'o':{'a':1}} | {'o':{}} | {} | {} | o",
            ".['x.y'] | {'x.y':1,'z':1} | {'z':2} | {'z':2} | {'x.y':1,'z':2} |",
            ".l[1] | {'l':[1,1]} | {'l':[2,2]} | {'l':[2,2,3]} | {'l':[2,1,3]} |",
            ".l[].p | {'l':[{'s':1,'p':5}]} | {'l':[{'s':1,'p':0}]} | {'l':[{'s':1,'p':0},{'s':2,'p':0}]} \
             | {'l':[{'s':1,'p':5},{'s':2,'p':0}]} |",
            ".l[].p | {'l':[{'s':1,'p':5}]} | {'l':[{'s':1,'p':0}]} | {'l':[{'s':2,'p':0}]} | {'l':[{'s':2,'p':0}]} | l[0]",
        ]);
    }
}
