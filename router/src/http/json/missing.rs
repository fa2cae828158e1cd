//! Finds the required field that a JSON text lacks. serde_json keeps its name only in a message, so the text is read
//! through wrappers that give each object an error type of our own.

use std::cell::Cell;
use std::fmt;

use borough_proto::rest::hook::{Hook, Hooked};
use serde::de::{DeserializeSeed, Error, MapAccess, Visitor};

/// The field for whose lack `seed` cannot read `json`, if that is its first mistake.
pub fn missing_field<'de>(seed: impl DeserializeSeed<'de>, json: &'de [u8]) -> Option<&'static str> {
    let missing = Cell::new(None);
    let mut json = serde_json::Deserializer::from_slice(json);
    seed.deserialize(Hooked(&mut json, Watch(&missing))).err()?;
    missing.get()
}

/// A mistake in an object: the field that it lacks, or `None` for any other.
#[derive(Debug, thiserror::Error)]
#[error("invalid object")]
struct Mistake(Option<&'static str>);

impl Error for Mistake {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self(None)
    }

    fn missing_field(field: &'static str) -> Self {
        Self(Some(field))
    }
}

/// The cell receives the missing field.
#[derive(Clone, Copy)]
struct Watch<'a>(&'a Cell<Option<&'static str>>);

impl Hook for Watch<'_> {
    fn visit_map<'de, V: Visitor<'de>, A: MapAccess<'de>>(
        self,
        visitor: V,
        members: A,
    ) -> Result<V::Value, A::Error> {
        visitor.visit_map(Watched(members, self)).map_err(|mistake: Mistake| {
            self.0.set(self.0.get().or(mistake.0));
            A::Error::custom(mistake)
        })
    }
}

/// The members of an object.
struct Watched<'a, T>(T, Watch<'a>);

impl<'de, T: MapAccess<'de>> MapAccess<'de> for Watched<'_, T> {
    type Error = Mistake;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Mistake> {
        self.0.next_key_seed(seed).map_err(|_| Mistake(None))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Mistake> {
        self.0.next_value_seed(Hooked(seed, self.1)).map_err(|_| Mistake(None))
    }
}
