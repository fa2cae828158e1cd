//! Cuts a document down to the `fields` that a read asks for. Values keep their exact text.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

use super::filter::within;
use super::{Invalid, path};
use crate::document::{DOCUMENT_ADD_ID, DOCUMENT_ADD_SORT};
use crate::limits::PROJECTION_FIELDS_MAX;
use crate::wire;

/// The members to keep. `None` keeps a member whole.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Projection(BTreeMap<String, Option<Projection>>);

impl Projection {
    /// # Errors
    /// When there are too many paths, or one is malformed.
    pub fn new(paths: &[String]) -> Result<Self, Invalid> {
        within("fields", paths.len(), PROJECTION_FIELDS_MAX, "fields")?;
        let mut projection = Self::default();
        for (position, path) in paths.iter().enumerate() {
            path::validate(path, &format!("fields[{position}]"))?;
            projection.add(path);
        }
        Ok(projection)
    }

    fn add(&mut self, path: &str) {
        match path.split_once('.') {
            None => _ = self.0.insert(path.to_owned(), None),
            Some((name, rest)) => {
                if let Some(inner) = self.0.entry(name.to_owned()).or_insert_with(|| Some(Self::default())) {
                    inner.add(rest);
                }
            }
        }
    }

    /// Removes all other fields, including the `id` and `sort` that a read would add.
    pub fn apply(&self, document: &mut wire::Document) {
        for (name, flag) in [("id", DOCUMENT_ADD_ID), ("sort", DOCUMENT_ADD_SORT)] {
            if self.0.get(name) != Some(&None) {
                document.flags &= !flag;
            }
        }
        document.body = self.pick(&document.body).unwrap_or_else(|| "{}".to_owned()).into();
    }

    /// `None` if `json` has none of the fields.
    fn pick(&self, json: &[u8]) -> Option<String> {
        let members: BTreeMap<String, &RawValue> = serde_json::from_slice(json).ok()?;
        let kept = self.0.iter().filter_map(|(name, inner)| {
            let (value, name) = (members.get(name)?.get(), serde_json::Value::from(name.as_str()));
            Some(match inner {
                Some(inner) => format!("{name}:{}", inner.pick(value.as_bytes())?),
                None => format!("{name}:{value}"),
            })
        });
        let kept: Vec<_> = kept.collect();
        (!kept.is_empty()).then(|| format!("{{{}}}", kept.join(",")))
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
        ] {
            let paths: Vec<_> = paths.split(' ').map(str::to_owned).collect();
            let mut document =
                wire::Document { flags: DOCUMENT_ADD_ID, body: body.into(), ..Default::default() };
            Projection::new(&paths).unwrap().apply(&mut document);
            assert_eq!(present("7", None, document.flags, &document.body), expected);
        }
    }
}
