//! Lets code observe the deserialization of any type, at every depth, without changing that type.
//!
//! [`Hooked`] wraps a serde deserializer, visitor or seed, and calls a [`Hook`] for each list, map, string and float.
//! The router uses it to limit a body and to find a missing field, and the client to round floats correctly.

use std::fmt;

use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor,
};

/// The callbacks for one value. By default, the values inside a list or map get the same hook.
pub trait Hook: Copy {
    fn visit_seq<'de, V: Visitor<'de>, A: SeqAccess<'de>>(
        self,
        visitor: V,
        items: A,
    ) -> Result<V::Value, A::Error> {
        visitor.visit_seq(Hooked(items, self))
    }

    fn visit_map<'de, V: Visitor<'de>, A: MapAccess<'de>>(
        self,
        visitor: V,
        members: A,
    ) -> Result<V::Value, A::Error> {
        visitor.visit_map(Hooked(members, self))
    }

    /// The name of a struct's field is about to be read.
    fn expect_field(self) {}

    fn see_text(self, _: &str) {}

    /// The float to hand on.
    fn correct_float(self, value: f64) -> f64 {
        value
    }
}

/// Acts like the part of serde that it wraps, and wraps whatever that hands on.
pub struct Hooked<T, H>(pub T, pub H);

macro_rules! with_hooked_visitor {
    ($($method:ident($($name:ident: $kind:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($name: $kind,)* visitor: V) -> Result<V::Value, Self::Error> {
            self.0.$method($($name,)* Hooked(visitor, self.1))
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

impl<'de, T: Deserializer<'de>, H: Hook> Deserializer<'de> for Hooked<T, H> {
    type Error = T::Error;

    with_hooked_visitor! {
        deserialize_any() deserialize_ignored_any() deserialize_bool() deserialize_char()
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

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        self.1.expect_field();
        self.0.deserialize_identifier(Hooked(visitor, self.1))
    }
}

impl<'de, T: Visitor<'de>, H: Hook> Visitor<'de> for Hooked<T, H> {
    type Value = T::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    unchanged! {
        visit_none() visit_unit() visit_bool(value: bool)
        visit_i64(value: i64) visit_i128(value: i128) visit_u64(value: u64) visit_u128(value: u128)
        visit_bytes(value: &[u8]) visit_borrowed_bytes(value: &'de [u8]) visit_byte_buf(value: Vec<u8>)
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Self::Value, E> {
        self.0.visit_f64(self.1.correct_float(value))
    }

    fn visit_string<E: Error>(self, text: String) -> Result<Self::Value, E> {
        self.1.see_text(&text);
        self.0.visit_string(text)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
        self.1.see_text(text);
        self.0.visit_str(text)
    }

    fn visit_borrowed_str<E: Error>(self, text: &'de str) -> Result<Self::Value, E> {
        self.1.see_text(text);
        self.0.visit_borrowed_str(text)
    }

    fn visit_some<D: Deserializer<'de>>(self, inner: D) -> Result<Self::Value, D::Error> {
        self.0.visit_some(Hooked(inner, self.1))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, inner: D) -> Result<Self::Value, D::Error> {
        self.0.visit_newtype_struct(Hooked(inner, self.1))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<Self::Value, A::Error> {
        self.1.visit_seq(self.0, items)
    }

    fn visit_enum<A: EnumAccess<'de>>(self, choice: A) -> Result<Self::Value, A::Error> {
        self.0.visit_enum(Hooked(choice, self.1))
    }

    fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<Self::Value, A::Error> {
        self.1.visit_map(self.0, members)
    }
}

impl<'de, T: DeserializeSeed<'de>, H: Hook> DeserializeSeed<'de> for Hooked<T, H> {
    type Value = T::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        self.0.deserialize(Hooked(deserializer, self.1))
    }
}

impl<'de, T: SeqAccess<'de>, H: Hook> SeqAccess<'de> for Hooked<T, H> {
    type Error = T::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, T::Error> {
        self.0.next_element_seed(Hooked(seed, self.1))
    }
}

impl<'de, T: MapAccess<'de>, H: Hook> MapAccess<'de> for Hooked<T, H> {
    type Error = T::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, T::Error> {
        self.0.next_key_seed(Hooked(seed, self.1))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, T::Error> {
        self.0.next_value_seed(Hooked(seed, self.1))
    }
}

impl<'de, T: EnumAccess<'de>, H: Hook> EnumAccess<'de> for Hooked<T, H> {
    type Error = T::Error;
    type Variant = Hooked<T::Variant, H>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), T::Error> {
        let (name, variant) = self.0.variant_seed(seed)?;
        Ok((name, Hooked(variant, self.1)))
    }
}

impl<'de, T: VariantAccess<'de>, H: Hook> VariantAccess<'de> for Hooked<T, H> {
    type Error = T::Error;

    fn unit_variant(self) -> Result<(), T::Error> {
        self.0.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, T::Error> {
        self.0.newtype_variant_seed(Hooked(seed, self.1))
    }

    with_hooked_visitor! { tuple_variant(len: usize) struct_variant(fields: &'static [&'static str]) }
}
