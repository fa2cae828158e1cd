//! Finds the required field that a JSON text lacks. serde_json keeps its name only in a message, so the text is read
//! through wrappers that give each object an error type of our own.

use std::cell::Cell;
use std::fmt;

use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess,
    Visitor,
};

/// The field for whose lack `json` is no `T`, if that is its first mistake.
pub fn missing_field<'de, T: Deserialize<'de>>(json: &'de [u8]) -> Option<&'static str> {
    let missing = Cell::new(None);
    let mut json = serde_json::Deserializer::from_slice(json);
    T::deserialize(Watched(&mut json, &missing)).err()?;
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

/// Acts like the part of serde that it wraps, and wraps whatever that hands on. The cell receives the missing field.
struct Watched<'a, T>(T, &'a Cell<Option<&'static str>>);

macro_rules! with_watched_visitor {
    ($($method:ident($($name:ident: $kind:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($name: $kind,)* visitor: V) -> Result<V::Value, Self::Error> {
            self.0.$method($($name,)* Watched(visitor, self.1))
        }
    )*};
}

macro_rules! unchanged {
    ($($method:ident($($name:ident: $kind:ty)?))*) => {$(
        fn $method<E: Error>(self $(, $name: $kind)?) -> Result<Self::Value, E> {
            self.0.$method($($name)?)
        }
    )*};
}

impl<'de, T: Deserializer<'de>> Deserializer<'de> for Watched<'_, T> {
    type Error = T::Error;

    with_watched_visitor! {
        deserialize_any() deserialize_ignored_any() deserialize_identifier() deserialize_bool() deserialize_char()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128() deserialize_f32()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128() deserialize_f64()
        deserialize_str() deserialize_string() deserialize_bytes() deserialize_byte_buf()
        deserialize_option() deserialize_unit() deserialize_seq() deserialize_map()
        deserialize_unit_struct(name: &'static str)
        deserialize_newtype_struct(name: &'static str)
        deserialize_tuple(len: usize)
        deserialize_tuple_struct(name: &'static str, len: usize)
        deserialize_struct(name: &'static str, fields: &'static [&'static str])
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }
}

impl<'de, T: Visitor<'de>> Visitor<'de> for Watched<'_, T> {
    type Value = T::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    unchanged! {
        visit_none() visit_unit() visit_bool(value: bool) visit_f64(value: f64)
        visit_i64(value: i64) visit_i128(value: i128) visit_u64(value: u64) visit_u128(value: u128)
        visit_str(value: &str) visit_borrowed_str(value: &'de str)
        visit_bytes(value: &[u8]) visit_borrowed_bytes(value: &'de [u8])
    }

    fn visit_some<D: Deserializer<'de>>(self, inner: D) -> Result<Self::Value, D::Error> {
        self.0.visit_some(Watched(inner, self.1))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, inner: D) -> Result<Self::Value, D::Error> {
        self.0.visit_newtype_struct(Watched(inner, self.1))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<Self::Value, A::Error> {
        self.0.visit_seq(Watched(items, self.1))
    }

    fn visit_enum<A: EnumAccess<'de>>(self, choice: A) -> Result<Self::Value, A::Error> {
        self.0.visit_enum(Watched(choice, self.1))
    }

    fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<Self::Value, A::Error> {
        let Watched(visitor, missing) = self;
        visitor.visit_map(Watched(members, missing)).map_err(|mistake: Mistake| {
            missing.set(missing.get().or(mistake.0));
            A::Error::custom(mistake)
        })
    }
}

impl<'de, T: DeserializeSeed<'de>> DeserializeSeed<'de> for Watched<'_, T> {
    type Value = T::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        self.0.deserialize(Watched(deserializer, self.1))
    }
}

impl<'de, T: MapAccess<'de>> MapAccess<'de> for Watched<'_, T> {
    type Error = Mistake;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Mistake> {
        self.0.next_key_seed(seed).map_err(|_| Mistake(None))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Mistake> {
        self.0.next_value_seed(Watched(seed, self.1)).map_err(|_| Mistake(None))
    }
}

impl<'de, T: SeqAccess<'de>> SeqAccess<'de> for Watched<'_, T> {
    type Error = T::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, T::Error> {
        self.0.next_element_seed(Watched(seed, self.1))
    }
}

impl<'a, 'de, T: EnumAccess<'de>> EnumAccess<'de> for Watched<'a, T> {
    type Error = T::Error;
    type Variant = Watched<'a, T::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), T::Error> {
        let (name, variant) = self.0.variant_seed(seed)?;
        Ok((name, Watched(variant, self.1)))
    }
}

impl<'de, T: VariantAccess<'de>> VariantAccess<'de> for Watched<'_, T> {
    type Error = T::Error;

    fn unit_variant(self) -> Result<(), T::Error> {
        self.0.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, T::Error> {
        self.0.newtype_variant_seed(Watched(seed, self.1))
    }

    with_watched_visitor! { tuple_variant(len: usize) struct_variant(fields: &'static [&'static str]) }
}
