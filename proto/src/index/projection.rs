//! Cuts a document down to the `fields` that a read asks for. Values keep their exact text.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

use super::Invalid;
use super::filter::within;
use super::path::{self, Step};
use crate::document::{DOCUMENT_ADD_ID, DOCUMENT_ADD_SORT};
use crate::limits::PROJECTION_FIELDS_MAX;
use crate::wire;

/// The members and elements to keep. `None` keeps one whole.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Projection(BTreeMap<Step<'static>, Option<Projection>>);

impl Projection {
    /// # Errors
    /// When there are too many paths, or one is malformed.
    pub fn new(paths: &[String]) -> Result<Self, Invalid> {
        within("fields", paths.len(), PROJECTION_FIELDS_MAX, "fields")?;
        let mut projection = Self::default();
        for (position, path) in paths.iter().enumerate() {
            let member = format!("fields[{position}]");
            path::validate(path, &member)?;
            if !projection.add(&path::steps(path)) {
                return Err(Invalid::new(member, "one array cannot have both [] and a position"));
            }
        }
        Ok(projection)
    }

    /// False if an array would be cut down in two ways.
    fn add(&mut self, steps: &[Step<'_>]) -> bool {
        let Some((step, rest)) = steps.split_first() else { return true };
        let inner = self.0.entry(step.clone().into_owned()).or_insert_with(|| Some(Self::default()));
        if rest.is_empty() {
            *inner = None;
        }
        inner.as_mut().is_none_or(|inner| inner.add(rest))
            && (self.last_position().is_none() || !self.0.contains_key(&Step::Each))
    }

    fn last_position(&self) -> Option<u32> {
        self.0.keys().rev().find_map(|step| match step {
            Step::Position(position) => Some(*position),
            Step::Member(_) | Step::Each => None,
        })
    }

    /// Removes all other fields, including the `id` and `sort` that a read would add.
    pub fn apply(&self, document: &mut wire::Document) {
        for (name, flag) in [("id", DOCUMENT_ADD_ID), ("sort", DOCUMENT_ADD_SORT)] {
            if self.0.get(&Step::Member(name.into())) != Some(&None) {
                document.flags &= !flag;
            }
        }
        document.body = self.pick(&document.body).unwrap_or_else(|| "{}".to_owned()).into();
    }

    /// `None` if `json` has none of the fields.
    fn pick(&self, json: &[u8]) -> Option<String> {
        if json.starts_with(b"[") {
            return self.pick_elements(json);
        }
        let members: BTreeMap<String, &RawValue> = serde_json::from_slice(json).ok()?;
        let kept = self.0.iter().filter_map(|(step, inner)| {
            let Step::Member(name) = step else { return None };
            let (value, name) = (members.get(&**name)?.get(), serde_json::Value::from(&**name));
            Some(match inner {
                Some(inner) => format!("{name}:{}", inner.pick(value.as_bytes())?),
                None => format!("{name}:{value}"),
            })
        });
        let kept: Vec<_> = kept.collect();
        (!kept.is_empty()).then(|| format!("{{{}}}", kept.join(",")))
    }

    /// Elements keep their positions, so the same paths work on the result. An empty object or null fills each gap.
    fn pick_elements(&self, json: &[u8]) -> Option<String> {
        let each = self.0.get(&Step::Each);
        let last = if each.is_some() { u32::MAX } else { self.last_position()? };
        let kept = (0..=last).zip(path::array(json)?).map(|(position, element)| {
            let gap = if element.starts_with('{') { "{}" } else { "null" };
            match each.or_else(|| self.0.get(&Step::Position(position))) {
                Some(None) => element.to_owned(),
                Some(Some(inner)) => inner.pick(element.as_bytes()).unwrap_or_else(|| gap.to_owned()),
                None => gap.to_owned(),
            }
        });
        Some(format!("[{}]", kept.collect::<Vec<_>>().join(",")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::present;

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
