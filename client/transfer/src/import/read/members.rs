//! JSON objects and numbers as text, so that editing one field changes no digit of another.

use std::borrow::Cow;
use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

/// The names and JSON texts of an object's members, in order.
#[derive(Default)]
pub struct Members<'a>(pub Vec<(Cow<'a, str>, Cow<'a, str>)>);

impl<'a> Members<'a> {
    pub fn parse(json: &'a str) -> Result<Self, String> {
        let members = serde_json::Deserializer::from_str(json).deserialize_map(Self::default());
        members.map_err(|error| format!("malformed JSON: {error}"))
    }

    pub fn get(&self, field: &str) -> Option<&str> {
        self.0.iter().rfind(|(name, _)| name == field).map(|(_, value)| &**value)
    }

    /// Like [`Self::get`], but also accepts a single member that differs only in letter case.
    pub fn find(&self, field: &str) -> Option<&str> {
        self.get(field).or_else(|| {
            let mut similar = self.0.iter().filter(|(name, _)| name.eq_ignore_ascii_case(field));
            similar.next().filter(|_| similar.next().is_none()).map(|(_, value)| &**value)
        })
    }

    pub fn to_json(&self) -> String {
        let members: Vec<_> = self.0.iter().map(|(name, value)| format!("{}:{value}", quote(name))).collect();
        format!("{{{}}}", members.join(","))
    }
}

impl<'a> Visitor<'a> for Members<'a> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> Result<Self, A::Error> {
        #[derive(Deserialize)]
        struct Name<'a>(#[serde(borrow)] Cow<'a, str>);
        while let Some((Name(name), value)) = map.next_entry::<Name<'a>, &RawValue>()? {
            self.0.push((name, value.get().into()));
        }
        Ok(self)
    }
}

/// `text` as a JSON string.
pub fn quote(text: &str) -> String {
    Value::from(text).to_string()
}

pub fn is_number(text: &str) -> bool {
    text.parse::<serde_json::Number>().is_ok()
}

/// The digits of a 64-bit integer written as `7` or `7.0`. The second form has been through floating point, so it is
/// trusted only below 2^53.
pub fn whole_number(text: &str) -> Option<&str> {
    let (digits, fraction) = text.split_once('.').unwrap_or((text, ""));
    let value: i128 = digits.parse().ok().filter(|_| is_number(text))?;
    let exact = match fraction {
        "" => i64::try_from(value).is_ok() || u64::try_from(value).is_ok(),
        _ => fraction.bytes().all(|digit| digit == b'0') && value.unsigned_abs() < 1 << 53,
    };
    exact.then_some(if value == 0 { "0" } else { digits })
}
