//! Reads JSON with every float correctly rounded.
//!
//! The `float_roundtrip` feature of `serde_json` would do the same, but Cargo would turn it on for the whole program,
//! including the servers in the `borough` binary.

use std::cell::Cell;
use std::{fmt, io};

use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess,
    Visitor,
};

/// Reads `json` a second time if `serde_json` has misread a float in it.
pub(crate) fn from_slice<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    let source = Source { json, position: Cell::new(0), has_floats: Cell::new(false) };
    let mut first = serde_json::Deserializer::from_slice(json);
    let value = T::deserialize(source.wrap(&mut first))?;
    first.end()?;
    if !source.has_floats.get() || !json.split(is_separator).any(is_misread) {
        return Ok(value);
    }
    // Only a reader shows the position. It fails for a hand-written `Deserialize` that borrows.
    let mut second = serde_json::Deserializer::from_reader(&source);
    Ok(T::deserialize(source.wrap(&mut second)).unwrap_or(value))
}

fn is_separator(byte: &u8) -> bool {
    !matches!(*byte, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e' | b'E')
}

fn parse(number: &[u8]) -> Option<f64> {
    std::str::from_utf8(number).ok()?.parse().ok()
}

fn is_misread(number: &[u8]) -> bool {
    parse(number).is_some_and(|exact| serde_json::from_slice::<f64>(number).is_ok_and(|fast| fast != exact))
}

struct Source<'a> {
    json: &'a [u8],
    /// How much has been read through [`io::Read`].
    position: Cell<usize>,
    has_floats: Cell<bool>,
}

impl Source<'_> {
    fn wrap<X>(&self, inner: X) -> Exact<'_, X> {
        Exact { inner, source: self }
    }

    /// `serde_json` buffers nothing, so it has read at most one byte past the number that it reports.
    fn last_number(&self) -> Option<f64> {
        let read = self.json.get(..self.position.get())?;
        parse(read.rsplit(is_separator).find(|number| !number.is_empty())?)
    }
}

impl io::Read for &Source<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut rest: &[u8] = self.json.get(self.position.get()..).unwrap_or_default();
        let count = io::Read::read(&mut rest, buffer)?;
        self.position.set(self.position.get() + count);
        Ok(count)
    }
}

/// Wraps a deserializer or a visitor, and everything nested in it.
struct Exact<'a, X> {
    inner: X,
    source: &'a Source<'a>,
}

macro_rules! with_visitor {
    ($($method:ident($($argument:ident: $kind:ty),*);)*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $kind,)* visitor: V) -> Result<V::Value, X::Error> {
            self.inner.$method($($argument,)* self.source.wrap(visitor))
        }
    )*};
}

impl<'de, X: Deserializer<'de>> Deserializer<'de> for Exact<'_, X> {
    type Error = X::Error;

    with_visitor! {
        deserialize_any();
        deserialize_bool();
        deserialize_i8();
        deserialize_i16();
        deserialize_i32();
        deserialize_i64();
        deserialize_i128();
        deserialize_u8();
        deserialize_u16();
        deserialize_u32();
        deserialize_u64();
        deserialize_u128();
        deserialize_f32();
        deserialize_f64();
        deserialize_char();
        deserialize_str();
        deserialize_string();
        deserialize_bytes();
        deserialize_byte_buf();
        deserialize_option();
        deserialize_unit();
        deserialize_unit_struct(name: &'static str);
        deserialize_newtype_struct(name: &'static str);
        deserialize_seq();
        deserialize_tuple(len: usize);
        deserialize_tuple_struct(name: &'static str, len: usize);
        deserialize_map();
        deserialize_struct(name: &'static str, fields: &'static [&'static str]);
        deserialize_enum(name: &'static str, variants: &'static [&'static str]);
        deserialize_identifier();
        deserialize_ignored_any();
    }
}

macro_rules! scalars {
    ($($method:ident($($argument:ident: $kind:ty),*);)*) => {$(
        fn $method<E: Error>(self $(, $argument: $kind)*) -> Result<X::Value, E> {
            self.inner.$method($($argument),*)
        }
    )*};
}

macro_rules! nested {
    ($($method:ident($access:ident);)*) => {$(
        fn $method<A: $access<'de>>(self, access: A) -> Result<X::Value, A::Error> {
            self.inner.$method(self.source.wrap(access))
        }
    )*};
}

impl<'de, X: Visitor<'de>> Visitor<'de> for Exact<'_, X> {
    type Value = X::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<X::Value, E> {
        self.source.has_floats.set(true);
        self.inner.visit_f64(self.source.last_number().unwrap_or(value))
    }

    scalars! {
        visit_bool(value: bool);
        visit_i64(value: i64);
        visit_i128(value: i128);
        visit_u64(value: u64);
        visit_u128(value: u128);
        visit_str(value: &str);
        visit_borrowed_str(value: &'de str);
        visit_string(value: String);
        visit_bytes(value: &[u8]);
        visit_borrowed_bytes(value: &'de [u8]);
        visit_byte_buf(value: Vec<u8>);
        visit_none();
        visit_unit();
    }

    nested! {
        visit_some(Deserializer);
        visit_newtype_struct(Deserializer);
        visit_seq(SeqAccess);
        visit_map(MapAccess);
        visit_enum(EnumAccess);
    }
}

impl<'de, X: DeserializeSeed<'de>> DeserializeSeed<'de> for Exact<'_, X> {
    type Value = X::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<X::Value, D::Error> {
        self.inner.deserialize(self.source.wrap(deserializer))
    }
}

impl<'de, X: SeqAccess<'de>> SeqAccess<'de> for Exact<'_, X> {
    type Error = X::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, X::Error> {
        self.inner.next_element_seed(self.source.wrap(seed))
    }
}

impl<'de, X: MapAccess<'de>> MapAccess<'de> for Exact<'_, X> {
    type Error = X::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, X::Error> {
        self.inner.next_key_seed(self.source.wrap(seed))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, X::Error> {
        self.inner.next_value_seed(self.source.wrap(seed))
    }
}

impl<'a, 'de, X: EnumAccess<'de>> EnumAccess<'de> for Exact<'a, X> {
    type Error = X::Error;
    type Variant = Exact<'a, X::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), X::Error> {
        let (name, inner) = self.inner.variant_seed(seed)?;
        Ok((name, Exact { inner, source: self.source }))
    }
}

impl<'de, X: VariantAccess<'de>> VariantAccess<'de> for Exact<'_, X> {
    type Error = X::Error;

    fn unit_variant(self) -> Result<(), X::Error> {
        self.inner.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, X::Error> {
        self.inner.newtype_variant_seed(self.source.wrap(seed))
    }

    with_visitor! {
        tuple_variant(len: usize);
        struct_variant(fields: &'static [&'static str]);
    }
}
