//! Cuts a document down to the `fields` that a read asks for. Values keep their exact text.

use std::collections::BTreeMap;

use borough_proto::data::document::{DOCUMENT_ADD_ID, DOCUMENT_ADD_SORT};
use borough_proto::limits::PROJECTION_FIELDS_MAX;
use borough_proto::wire;

use crate::Invalid;
use crate::language::filter::list_within;
use crate::language::path::{self, Outline, Step};

/// The members and elements to keep. `None` keeps one whole.
// Sorted by step. Most have a single entry, for which a map would take ten times the memory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Projection(Vec<(Step<'static>, Option<Projection>)>);

/// For a path such as `items[0].qty`, the one that it looks like.
fn with_dot(path: &str) -> Option<String> {
    path::has_subscript(path).then(|| format!(".{path}")).filter(|dotted| !path::steps(dotted).is_empty())
}

impl Projection {
    /// # Errors
    /// When there are too many paths, or one is malformed.
    pub fn new(paths: &[String]) -> Result<Self, Invalid> {
        list_within("fields", paths.len(), PROJECTION_FIELDS_MAX, "fields")?;
        let mut projection = Self::default();
        for (position, path) in paths.iter().enumerate() {
            let member = format!("fields[{position}]");
            path::validate(path, &member)?;
            // A document has either the array or the member that is named like its element, so both are kept.
            let dotted = with_dot(path);
            if !dotted.iter().chain([path]).all(|path| projection.add(&path::steps(path))) {
                return Err(Invalid::new(member, "one array cannot have both [] and a position"));
            }
        }
        Ok(projection)
    }

    /// False if an array would be cut down in two ways.
    fn add(&mut self, steps: &[Step<'_>]) -> bool {
        let Some((step, rest)) = steps.split_first() else { return true };
        let position = self.position(step).unwrap_or_else(|position| {
            self.0.reserve_exact(1);
            self.0.insert(position, (step.clone().into_owned(), Some(Self::default())));
            position
        });
        let Some((_, inner)) = self.0.get_mut(position) else { unreachable!("step {position} is missing") };
        if rest.is_empty() {
            *inner = None;
        }
        inner.as_mut().is_none_or(|inner| inner.add(rest))
            && (self.last_position().is_none() || self.get(&Step::Each).is_none())
    }

    fn last_position(&self) -> Option<u32> {
        // Only `[]` sorts after positions.
        self.0.iter().rev().take(2).find_map(|(step, _)| match step {
            Step::Position(position) => Some(*position),
            Step::Member(_) | Step::Each => None,
        })
    }

    /// Removes all other fields, including the `id` and `sort` that a read would add.
    pub fn apply(&self, document: &mut wire::Document) {
        for (name, flag) in [("id", DOCUMENT_ADD_ID), ("sort", DOCUMENT_ADD_SORT)] {
            if self.get(&Step::Member(name.into())) != Some(None) {
                document.flags &= !flag;
            }
        }
        let mut kept = String::new();
        if !self.pick(&Outline::new(&document.body), 0, &mut kept) {
            kept.push_str("{}");
        }
        document.body = kept.into();
    }

    /// Where `step` is, or where it belongs.
    fn position(&self, step: &Step<'_>) -> Result<usize, usize> {
        self.0.binary_search_by(|(own, _)| Step::cmp(own, step))
    }

    fn get(&self, step: &Step<'_>) -> Option<Option<&Self>> {
        self.0.get(self.position(step).ok()?).map(|(_, inner)| inner.as_ref())
    }

    /// Appends what `projection` keeps of `value`. False, and appends nothing, if the value has none of the fields.
    fn keep(projection: Option<&Self>, outline: &Outline<'_>, value: usize, out: &mut String) -> bool {
        let Some(projection) = projection else {
            out.push_str(outline.json(value));
            return true;
        };
        projection.pick(outline, value, out)
    }

    fn pick(&self, outline: &Outline<'_>, value: usize, out: &mut String) -> bool {
        if outline.json(value).starts_with('[') {
            return self.pick_elements(outline, value, out);
        }
        let (mut named, start) = (BTreeMap::new(), out.len());
        for (name, member) in outline.members(value) {
            if let Some(inner) = self.get(&Step::Member(name.into())) {
                named.insert(name, (member, inner));
            }
        }
        for (name, (member, inner)) in named {
            let before = out.len();
            out.push(if before == start { '{' } else { ',' });
            out.push_str(&serde_json::to_string(name).unwrap_or_default());
            out.push(':');
            if !Self::keep(inner, outline, member, out) {
                out.truncate(before);
            }
        }
        let has_fields = out.len() > start;
        out.extend(has_fields.then_some('}'));
        has_fields
    }

    /// Elements keep their positions, so the same paths work on the result. An empty object or null fills each gap.
    fn pick_elements(&self, outline: &Outline<'_>, value: usize, out: &mut String) -> bool {
        let each = self.get(&Step::Each);
        let Some(last) = each.map(|_| u32::MAX).or_else(|| self.last_position()) else { return false };
        out.push('[');
        for (position, element) in (0..=last).zip(outline.elements(value)) {
            out.extend((position > 0).then_some(','));
            let wanted = each.or_else(|| self.get(&Step::Position(position)));
            if !wanted.is_some_and(|inner| Self::keep(inner, outline, element, out)) {
                out.push_str(if outline.json(element).starts_with('{') { "{}" } else { "null" });
            }
        }
        out.push(']');
        true
    }
}

#[cfg(test)]
mod tests {
    use borough_proto::data::document::present;

    use super::*;

    #[test]
    fn keeps_the_named_fields_with_their_exact_text() {
        let body = r#"{"n":1, "\u006e":1.50, "z":null, "o":{"a":[1, 2],"b":2}, "list":[{"a":1}]}"#;
        for (paths, expected) in [
            ("n z missing", r#"{"n":1.50,"z":null}"#),
            ("o.a list.a n.a", r#"{"o":{"a":[1, 2]}}"#),
            ("o.a o o.b", r#"{"o":{"a":[1, 2],"b":2}}"#),
            ("o.missing id.x", "{}"),
            ("id", r#"{"id":"7"}"#),
            (r#".["id"]"#, r#"{"id":"7"}"#),
            (".list[].a .o.a[1] .n[0]", r#"{"list":[{"a":1}],"o":{"a":[null,2]}}"#),
            ("list[].a o.a[1] n[0]", r#"{"list":[{"a":1}],"o":{"a":[null,2]}}"#),
            (".list[].b .o.a[0]", r#"{"list":[{}],"o":{"a":[1]}}"#),
        ] {
            let paths: Vec<_> = paths.split(' ').map(str::to_owned).collect();
            let mut document =
                wire::Document { flags: DOCUMENT_ADD_ID, body: body.into(), ..Default::default() };
            Projection::new(&paths).unwrap().apply(&mut document);
            assert_eq!(present("7", None, document.flags, &document.body), expected);
        }
        assert!(Projection::new(&[".a[].b".to_owned(), ".a[0].c".to_owned()]).is_err());
    }
}
