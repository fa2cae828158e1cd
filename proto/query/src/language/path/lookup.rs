//! Looks up any number of paths in one document, in time and memory that are linear in the document.
//!
//! Most requests name a few shallow fields, and one pass that allocates nothing finds those. Anything else builds an
//! [`Outline`] once. Both ways give the same results and count the same work.

use std::cell::{Cell, OnceCell};
use std::iter::repeat_n;

use borough_proto::data::work::{PATH_BYTE, Work};

use super::outline::Outline;
use super::{Found, PerPath, Picker, Step, array, from_each, is_extended, pick_all, steps};

/// A pass reads a value again for each name of its path, so it serves only paths of up to this many names.
pub(super) const PASS_DEPTH_MAX: usize = 3;
/// Further searches of the same document use the outline.
const PASSES_MAX: u8 = 2;

/// Whether a pass can find it.
fn is_shallow(path: &str) -> bool {
    !is_extended(path) && path.bytes().filter(|&byte| byte == b'.').count() < PASS_DEPTH_MAX
}

/// A document, and what is known of its structure so far.
pub struct Lookup<'a, 'w> {
    body: &'a [u8],
    work: &'w Work,
    is_paid: Cell<bool>,
    passes: Cell<u8>,
    outline: OnceCell<Outline<'a>>,
    picker: Option<&'w Picker>,
}

/// How far a path leads into a document.
pub struct Reached<'a> {
    /// The last value on the way, and where it starts in the document.
    pub json: &'a str,
    pub start: usize,
    /// The number of steps that lead to it.
    pub taken: usize,
}

impl<'a, 'w> Lookup<'a, 'w> {
    /// The first lookup pays for reading the document.
    pub fn new(body: &'a [u8], work: &'w Work) -> Self {
        Self {
            body,
            work,
            is_paid: Cell::new(false),
            passes: Cell::new(0),
            outline: OnceCell::new(),
            picker: None,
        }
    }

    /// For a document that is about to be rewritten, which has to read it anyway.
    pub fn paid(body: &'a [u8], work: &'w Work) -> Self {
        Self { is_paid: Cell::new(true), ..Self::new(body, work) }
    }

    /// Makes [`Self::find_all`] as fast as [`Self::pick`] if it is asked for the paths of `picker`.
    pub fn expecting(self, picker: &'w Picker) -> Self {
        Self { picker: (!self.work.has_budget()).then_some(picker), ..self }
    }

    pub fn body(&self) -> &'a [u8] {
        self.body
    }

    pub fn work(&self) -> &'w Work {
        self.work
    }

    fn pay(&self, path_bytes: usize) -> bool {
        (self.is_paid.replace(true) || self.work.read(self.body)) && self.work.charge(PATH_BYTE, path_bytes)
    }

    fn outline(&self) -> &Outline<'a> {
        self.outline.get_or_init(|| Outline::new(self.body))
    }

    /// Pays for following `path` through the outline. `None` if the work is exhausted.
    pub(crate) fn outline_for(&self, path: &str) -> Option<&Outline<'a>> {
        self.pay(path.len()).then(|| self.outline())
    }

    /// [`find`](super::find) for each path.
    pub fn find_all(&self, paths: &[&str]) -> PerPath<Found<'a>> {
        if paths.is_empty() || !self.pay(paths.iter().map(|path| path.len()).sum()) {
            return repeat_n(Found::NoObject, paths.len()).collect();
        }
        let picker = self.picker.filter(|picker| picker.paths() == paths);
        if let Some(found) = picker.and_then(|picker| picker.pick(self.body)) {
            return found;
        }
        if self.outline.get().is_none()
            && self.passes.get() < PASSES_MAX
            && paths.iter().all(|path| is_shallow(path))
        {
            self.passes.set(self.passes.get() + 1);
            return pick_all(self.body, paths, self.work);
        }
        paths.iter().map(|path| self.find(&steps(path))).collect()
    }

    /// [`Self::find_all`] for the paths of `picker`. It stops early, unless a budget needs all members counted.
    pub fn pick(&self, picker: &Picker) -> PerPath<Found<'a>> {
        if !self.work.has_budget()
            && self.pay(0)
            && let Some(found) = picker.pick(self.body)
        {
            return found;
        }
        let paths: PerPath<&str> = picker.paths().iter().map(String::as_str).collect();
        self.find_all(&paths)
    }

    fn find(&self, steps: &[Step<'_>]) -> Found<'a> {
        if steps.is_empty() || self.work.is_exhausted() {
            return Found::NoObject;
        }
        let (value, taken) = self.outline().walk(steps, self.work);
        let json = self.outline().json(value);
        match (steps.get(taken), json.as_bytes().first()) {
            (_, Some(b'n')) if taken > 0 => Found::Nothing,
            (None, _) | (Some(Step::Each), Some(b'[')) => Found::Value(json),
            (Some(Step::Member(_)), Some(b'{')) | (Some(Step::Position(_)), Some(b'[')) => Found::Nothing,
            (Some(_), _) => Found::NoObject,
        }
    }

    /// Follows the `steps` of `path`. `None` if the work is exhausted.
    pub fn reach(&self, path: &str, steps: &[Step<'_>]) -> Option<Reached<'a>> {
        let outline = self.outline_for(path)?;
        let (value, taken) = outline.walk(steps, self.work);
        Some(Reached { json: outline.json(value), start: outline.start(value), taken })
    }

    /// The names in the object that `steps` lead to.
    pub(crate) fn names(&self, steps: &[Step<'_>]) -> impl Iterator<Item = &str> {
        let outline = self.outline();
        let (value, taken) = outline.walk(steps, self.work);
        let is_reached = taken == steps.len();
        outline.members(value).take_while(move |_| is_reached).map(|(name, _)| name)
    }

    /// Visits the [`elements`](super::elements) other than null of what [`Self::find_all`] has `found` at `path`, and
    /// pays for decoding them. False if that is no array, or `visit` has returned false.
    pub(crate) fn elements(
        &self,
        path: &str,
        found: Found<'a>,
        mut visit: impl FnMut(&'a str) -> bool,
    ) -> bool {
        let Found::Value(json) = found else { return true };
        if !json.starts_with('[') || self.work.is_exhausted() {
            return false;
        }
        let mut visit = |json: &'a str| self.work.decode(json) && (json == "null" || visit(json));
        let Some(outline) = self.outline.get() else {
            // Only a picker finds a path with `[]` without the outline.
            return match from_each(path) {
                Some(rest) => Outline::new(json.as_bytes()).each(0, &rest, self.work, &mut visit),
                None => array(json.as_bytes()).is_some_and(|all| all.into_iter().all(visit)),
            };
        };
        // Finding the array has paid for these steps.
        let steps = steps(path);
        let (value, taken) = outline.walk(&steps, &Work::unlimited());
        match steps.get(taken..) {
            Some(rest @ [_, ..]) => outline.each(value, rest, self.work, &mut visit),
            _ => outline.elements(value).all(|element| visit(outline.json(element))),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::value::RawValue;

    use super::super::{elements, has_each};
    use super::*;

    /// The definition, which parses the value again at every step.
    fn descend<'a>(json: &'a str, step: &Step<'_>) -> Found<'a> {
        let value = match step {
            Step::Member(name) => serde_json::from_str::<std::collections::BTreeMap<String, &RawValue>>(json)
                .ok()
                .map(|members| members.get(&**name).copied().map(RawValue::get)),
            Step::Position(at) => array(json.as_bytes()).map(|all| all.get(*at as usize).copied()),
            Step::Each => json.starts_with('[').then_some(Some(json)),
        };
        match value {
            None => Found::NoObject,
            Some(None | Some("null")) => Found::Nothing,
            Some(Some(json)) => Found::Value(json),
        }
    }

    fn follow<'a>(json: &'a str, steps: &[Step<'_>]) -> Found<'a> {
        match (descend(json, &steps[0]), steps) {
            (Found::Value(inner), [Step::Member(_) | Step::Position(_), _, ..]) => follow(inner, &steps[1..]),
            (found, _) => found,
        }
    }

    fn spread<'a>(json: &'a str, steps: &[Step<'_>]) -> Vec<&'a str> {
        let Some((step, rest)) = steps.split_first() else { return vec![json] };
        let inner = match (step, descend(json, step)) {
            (Step::Each, Found::Value(all)) => array(all.as_bytes()).unwrap(),
            (_, Found::Value(one)) => vec![one],
            _ => Vec::new(),
        };
        inner.into_iter().filter(|json| *json != "null").flat_map(|json| spread(json, rest)).collect()
    }

    /// With spaces, escapes and repeated names.
    fn document() -> impl Strategy<Value = String> {
        fn object(inner: impl Strategy<Value = String>) -> impl Strategy<Value = String> {
            let member =
                (r#" ?"(a|a|a|b|b|c|\\u0061|\\"é)" ?: ?"#, inner).prop_map(|(name, value)| name + &value);
            prop::collection::vec(member, 0..4).prop_map(|members| format!("{{{} }}", members.join(",")))
        }
        let scalar = r#"null|true|-?1(\.5e3)?|"([a:,\[\]{}é]|x{13}|\\\\|\\"){0,3}""#;
        object(scalar.prop_recursive(4, 40, 3, |inner| {
            let list = prop::collection::vec(inner.clone(), 0..4);
            prop_oneof![object(inner), list.prop_map(|all| format!("[{}]", all.join("\n, ")))]
        }))
    }

    proptest! {
        #[test]
        fn a_pass_and_the_outline_agree_with_the_definition_and_count_the_same(
            body in document(),
            paths in prop::collection::vec(r"[ab](\.[ab]){0,3}|\.[ab](\.[ab]|\[[01]?\]|\[\]){0,4}", 8)
        ) {
            for path in &paths {
                let (steps, mut spent) = (steps(path), Vec::new());
                let expected = follow(&body, &steps);
                let last = if has_each(path) { None } else { Some(Step::Each) };
                let inside = spread(&body, &Vec::from_iter(steps.iter().cloned().chain(last)));
                for passes in [0, PASSES_MAX] {
                    let (work, mut visited) = (Work::up_to(u64::MAX), Vec::new());
                    let lookup = Lookup { passes: Cell::new(passes), ..Lookup::new(body.as_bytes(), &work) };
                    prop_assert_eq!(lookup.find_all(&[path, "b.a", path])[2], expected, "{}", path);
                    let is_array = lookup.elements(path, expected, |json| {
                        visited.push(json);
                        true
                    });
                    prop_assert_eq!(&visited, &inside, "{}", path);
                    let mut listed = elements(expected, path);
                    listed.iter_mut().for_each(|all| all.retain(|json| *json != "null"));
                    prop_assert_eq!(listed, is_array.then_some(visited));
                    spent.push(work.spent());
                }
                prop_assert_eq!(spent[0], spent[1], "{}", path);
            }
        }

        #[test]
        fn a_picker_agrees_with_the_definition(
            body in document(),
            paths in prop::collection::vec(r"[abc](\.[ab]){0,2}|(\.[ab]){1,2}\[\](\.[ab]|\[\]){0,2}", 1..4),
            has_escapes: bool,
        ) {
            // An escape keeps a picker from stopping early.
            let body = if has_escapes { body } else { body.replace(r"\\", "").replace(r#"\""#, "").replace(r"\u0061", "a") };
            let expected: Vec<_> = paths.iter().map(|path| follow(&body, &steps(path))).collect();
            let work = Work::unlimited();
            let lookup = Lookup::new(body.as_bytes(), &work);
            prop_assert_eq!(&lookup.pick(&Picker::new(paths.clone())).to_vec(), &expected);
            for (path, found) in paths.iter().zip(expected).filter(|(path, _)| has_each(path)) {
                let mut visited = Vec::new();
                lookup.elements(path, found, |json| {
                    visited.push(json);
                    true
                });
                prop_assert_eq!(visited, spread(&body, &steps(path)), "{}", path);
            }
            prop_assert!(lookup.outline.get().is_none());
        }

        #[test]
        fn malformed_text_never_panics(body in r#"[{}\[\]"\\a:,é ]{0,16}"#) {
            let work = Work::unlimited();
            let lookup = Lookup::new(body.as_bytes(), &work);
            lookup.elements(".a[].a[0]", lookup.find_all(&[".a[].a[0]"])[0], |_| true);
            let body = format!(r#"{{"a":{body}"#);
            Lookup::new(body.as_bytes(), &work).find_all(&["a.a"]);
            Lookup::new(body.as_bytes(), &work).pick(&Picker::new(vec!["a.a".to_owned()]));
        }
    }
}
