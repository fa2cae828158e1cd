//! The JSON and the list in a URL that say which references to expand.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::value::SeqAccessDeserializer;
use serde::de::{Error, SeqAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::data::field_path::extended_len;
use crate::limits::{PROJECTION_FIELDS_MAX, REFERENCES_MAX};

/// What `expand` returns of one reference's targets. In JSON it is `true`, or a list of fields.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Expand {
    /// `None` returns the whole documents.
    pub fields: Option<Vec<String>>,
}

impl Expand {
    /// The whole documents.
    pub fn all() -> Self {
        Self { fields: None }
    }

    /// Only these fields.
    pub fn only(fields: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { fields: Some(fields.into_iter().map(Into::into).collect()) }
    }

    /// Reads a list such as `ticket,author.name`. A field keeps its own leading dot, as in `author..tags[0]`.
    pub fn parse_list(list: &str) -> BTreeMap<String, Self> {
        let mut all = BTreeMap::<String, Self>::new();
        let mut rest = Some(list);
        while let Some(text) = rest {
            let (name, after) = text.split_at(text.find([',', '.']).unwrap_or(text.len()));
            let path = after.strip_prefix('.');
            let tail = path.unwrap_or(after);
            // A quoted name can have commas.
            let dotted = extended_len(tail);
            let comma = tail.get(dotted..).and_then(|later| later.find(','));
            let (field, later) = tail.split_at(comma.map_or(tail.len(), |comma| dotted + comma));
            rest = later.strip_prefix(',');
            // One element beyond a limit is enough for the refusal.
            if all.len() > REFERENCES_MAX {
                break;
            }
            let own = all.entry(name.trim().to_owned()).or_insert(Self { fields: Some(Vec::new()) });
            if path.is_none() {
                own.fields = None;
            } else if let Some(fields) =
                own.fields.as_mut().filter(|fields| fields.len() <= PROJECTION_FIELDS_MAX)
            {
                fields.push(field.trim().to_owned());
            }
        }
        all
    }
}

impl Serialize for Expand {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.fields {
            Some(fields) => fields.serialize(serializer),
            None => serializer.serialize_bool(true),
        }
    }
}

impl<'de> Deserialize<'de> for Expand {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ExpandVisitor)
    }
}

struct ExpandVisitor;

impl<'de> Visitor<'de> for ExpandVisitor {
    type Value = Expand;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("true, or a list of fields such as [\"name\"]")
    }

    fn visit_bool<E: Error>(self, all: bool) -> Result<Expand, E> {
        if all { Ok(Expand::all()) } else { Err(E::invalid_value(Unexpected::Bool(all), &self)) }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, fields: A) -> Result<Expand, A::Error> {
        Ok(Expand { fields: Some(Vec::<String>::deserialize(SeqAccessDeserializer::new(fields))?) })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_list_stops_just_beyond_its_limits() {
        let names: Vec<_> = (0..1000).map(|number| format!("r{number}")).collect();
        let parsed = Expand::parse_list(&format!("{}{}", "a.x,".repeat(1000), names.join(",")));
        assert_eq!(parsed.len(), REFERENCES_MAX + 1);
        assert_eq!(parsed["a"], Expand::only(vec!["x"; PROJECTION_FIELDS_MAX + 1]));
    }

    #[test]
    fn a_list_means_the_same_as_its_json() {
        for (list, expected) in [
            (
                "ticket,author.name, author.home.city",
                json!({"ticket": true, "author": ["name", "home.city"]}),
            ),
            ("a.x,a,a.y", json!({"a": true})),
            (r#"a..hits["x,y"],b"#, json!({"a": [r#".hits["x,y"]"#], "b": true})),
            ("a.,", json!({"a": [""], "": true})),
        ] {
            let parsed = Expand::parse_list(list);
            assert_eq!(json!(parsed), expected, "{list}");
            assert_eq!(serde_json::from_value::<BTreeMap<String, Expand>>(expected).unwrap(), parsed);
        }
        for malformed in ["false", "null", "\"name\"", "[1]", "{}"] {
            assert!(serde_json::from_str::<Expand>(malformed).is_err(), "{malformed}");
        }
    }
}
