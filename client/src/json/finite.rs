//! Writes JSON, and refuses NaN and the infinities with their path.

use std::cell::RefCell;
use std::fmt::Display;

use serde::ser::{self, Serialize, Serializer};
use serde_json::value::RawValue;

pub(crate) fn to_vec<T: Serialize + ?Sized>(value: &T) -> serde_json::Result<Vec<u8>> {
    let path = Path::default();
    serde_json::to_vec(&path.wrap(value)).map_err(|error| path.explain(error))
}

pub(crate) fn to_raw_value<T: Serialize + ?Sized>(value: &T) -> serde_json::Result<Box<RawValue>> {
    let path = Path::default();
    serde_json::value::to_raw_value(&path.wrap(value)).map_err(|error| path.explain(error))
}

/// Where serializing failed. It is built from the inside out, as the error returns.
#[derive(Default)]
struct Path(RefCell<String>);

impl Path {
    fn wrap<X>(&self, inner: X) -> Finite<'_, X> {
        Finite { inner, path: self, variant: None, index: 0 }
    }

    fn in_field(&self, name: impl Display) {
        self.0.borrow_mut().insert_str(0, &format!(".{name}"));
    }

    fn in_element(&self, index: usize) {
        self.0.borrow_mut().insert_str(0, &format!("[{index}]"));
    }

    fn explain(&self, error: serde_json::Error) -> serde_json::Error {
        let path = self.0.take();
        if path.is_empty() {
            return error;
        }
        ser::Error::custom(format!("{}: {error}", path.trim_start_matches('.')))
    }
}

/// Wraps a value or a serializer, and everything nested in it.
struct Finite<'a, X> {
    inner: X,
    path: &'a Path,
    /// The enum variant whose fields are being written.
    variant: Option<&'static str>,
    /// Of the next element.
    index: usize,
}

impl<X> Finite<'_, X> {
    fn in_variant(&self) {
        if let Some(variant) = self.variant {
            self.path.in_field(variant);
        }
    }
}

impl<X: Serialize> Serialize for Finite<'_, X> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.inner.serialize(self.path.wrap(serializer))
    }
}

fn check<E: ser::Error>(value: f64) -> Result<(), E> {
    if value.is_finite() { Ok(()) } else { Err(E::custom(format!("{value} is not a JSON number"))) }
}

macro_rules! scalars {
    ($($method:ident($($argument:ident: $kind:ty),*);)*) => {$(
        fn $method(self $(, $argument: $kind)*) -> Result<X::Ok, X::Error> {
            self.inner.$method($($argument),*)
        }
    )*};
}

macro_rules! compounds {
    ($($compound:ident = $method:ident($($argument:ident: $kind:ty),*), $variant:expr;)*) => {$(
        type $compound = Finite<'a, X::$compound>;

        fn $method(self $(, $argument: $kind)*) -> Result<Self::$compound, X::Error> {
            let inner = self.inner.$method($($argument),*)?;
            Ok(Finite { inner, path: self.path, variant: $variant, index: 0 })
        }
    )*};
}

impl<'a, X: Serializer> Serializer for Finite<'a, X> {
    type Ok = X::Ok;
    type Error = X::Error;

    fn serialize_f32(self, value: f32) -> Result<X::Ok, X::Error> {
        check::<X::Error>(f64::from(value))?;
        self.inner.serialize_f32(value)
    }

    fn serialize_f64(self, value: f64) -> Result<X::Ok, X::Error> {
        check::<X::Error>(value)?;
        self.inner.serialize_f64(value)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<X::Ok, X::Error> {
        self.inner.serialize_some(&self.path.wrap(value))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<X::Ok, X::Error> {
        self.inner.serialize_newtype_struct(name, &self.path.wrap(value))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<X::Ok, X::Error> {
        let path = self.path;
        let result = self.inner.serialize_newtype_variant(name, index, variant, &path.wrap(value));
        result.inspect_err(|_| path.in_field(variant))
    }

    scalars! {
        serialize_bool(value: bool);
        serialize_i8(value: i8);
        serialize_i16(value: i16);
        serialize_i32(value: i32);
        serialize_i64(value: i64);
        serialize_i128(value: i128);
        serialize_u8(value: u8);
        serialize_u16(value: u16);
        serialize_u32(value: u32);
        serialize_u64(value: u64);
        serialize_u128(value: u128);
        serialize_char(value: char);
        serialize_str(value: &str);
        serialize_bytes(value: &[u8]);
        serialize_none();
        serialize_unit();
        serialize_unit_struct(name: &'static str);
        serialize_unit_variant(name: &'static str, index: u32, variant: &'static str);
    }

    compounds! {
        SerializeSeq = serialize_seq(len: Option<usize>), None;
        SerializeTuple = serialize_tuple(len: usize), None;
        SerializeTupleStruct = serialize_tuple_struct(name: &'static str, len: usize), None;
        SerializeTupleVariant =
            serialize_tuple_variant(name: &'static str, index: u32, variant: &'static str, len: usize), Some(variant);
        SerializeMap = serialize_map(len: Option<usize>), None;
        SerializeStruct = serialize_struct(name: &'static str, len: usize), None;
        SerializeStructVariant =
            serialize_struct_variant(name: &'static str, index: u32, variant: &'static str, len: usize), Some(variant);
    }
}

macro_rules! sequences {
    ($($compound:ident: $method:ident),*) => {$(
        impl<X: ser::$compound> ser::$compound for Finite<'_, X> {
            type Ok = X::Ok;
            type Error = X::Error;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), X::Error> {
                let result = self.inner.$method(&self.path.wrap(value));
                if result.is_err() {
                    self.path.in_element(self.index);
                    self.in_variant();
                }
                self.index += 1;
                result
            }

            fn end(self) -> Result<X::Ok, X::Error> {
                self.inner.end()
            }
        }
    )*};
}

sequences! {
    SerializeSeq: serialize_element,
    SerializeTuple: serialize_element,
    SerializeTupleStruct: serialize_field,
    SerializeTupleVariant: serialize_field
}

macro_rules! structs {
    ($($compound:ident),*) => {$(
        impl<X: ser::$compound> ser::$compound for Finite<'_, X> {
            type Ok = X::Ok;
            type Error = X::Error;

            fn serialize_field<T: Serialize + ?Sized>(&mut self, key: &'static str, value: &T) -> Result<(), X::Error> {
                let result = self.inner.serialize_field(key, &self.path.wrap(value));
                if result.is_err() {
                    self.path.in_field(key);
                    self.in_variant();
                }
                result
            }

            fn end(self) -> Result<X::Ok, X::Error> {
                self.inner.end()
            }
        }
    )*};
}

structs! { SerializeStruct, SerializeStructVariant }

impl<X: ser::SerializeMap> ser::SerializeMap for Finite<'_, X> {
    type Ok = X::Ok;
    type Error = X::Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), X::Error> {
        self.inner.serialize_key(key)
    }

    /// Maps rarely write a value apart from its key, so the key is not kept for this.
    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), X::Error> {
        let path = self.path;
        self.inner.serialize_value(&path.wrap(value)).inspect_err(|_| path.in_field("?"))
    }

    fn serialize_entry<K, V>(&mut self, key: &K, value: &V) -> Result<(), X::Error>
    where
        K: Serialize + ?Sized,
        V: Serialize + ?Sized,
    {
        let path = self.path;
        self.inner.serialize_key(key)?;
        let result = self.inner.serialize_value(&path.wrap(value));
        result
            .inspect_err(|_| path.in_field(serde_json::to_string(key).unwrap_or_default().trim_matches('"')))
    }

    fn end(self) -> Result<X::Ok, X::Error> {
        self.inner.end()
    }
}
