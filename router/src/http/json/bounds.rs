//! Stops every list and map of a body at its limit, and reserves the memory of their elements (I8).
//!
//! The limit on a body's bytes is not enough, because an element of two bytes can take hundreds in memory. A [`Meter`]
//! therefore counts the elements while serde reads them. Most bodies are small, and never need a reservation. The name
//! of a field decides the limit of its value, so a new list in the API needs a line in [`Shape::of_field`].

use std::cell::Cell;
use std::marker::PhantomData;

use borough_net::load::memory::{Limit, SMALL_BYTES_MAX};
use borough_proto::cluster::token::ALL_RIGHTS;
use borough_proto::limits;
use borough_proto::rest::hook::{Hook, Hooked};
use serde::de::{Deserialize, DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use xxhash_rust::xxh3::xxh3_64;

/// The most elements of a list or map that [`Shape::of_field`] does not know.
const UNKNOWN_ELEMENTS_MAX: usize = 1000;
/// The memory that an element takes besides its own size: its allocation, and the copies on the way to every replica.
const ELEMENT_BYTES: usize = 80;
/// The memory that each step of a path in `fields` takes, once the paths are a tree.
const PATH_STEP_BYTES: usize = 128;

/// The memory that each value of an `IN` takes, once the filter is parsed and planned.
const FILTER_VALUE_BYTES: usize = 96;

/// Estimates the memory of a parsed filter from its commas. The text past the length limit is ignored, because such a
/// filter is refused before it is parsed.
pub fn filter_bytes(filter: &str) -> usize {
    FILTER_VALUE_BYTES
        * filter.bytes().take(limits::EXPRESSION_BYTES_MAX).filter(|&byte| byte == b',').count()
}

/// The kind of a value, which decides its limit and its cost.
#[derive(Clone, Copy)]
enum Shape {
    Unknown,
    /// A list or map with this limit.
    Elements(usize),
    /// An update's lists of values, by field.
    Arrays,
    /// Lists of paths, by reference.
    Expand,
    Paths,
    Path,
    Filter,
}

impl Shape {
    /// The shape of the field with this name.
    ///
    /// A list or map that is named here is truncated after the first element beyond its limit, and its handler must
    /// refuse it. The handler can then name the place, or fail only one write of a batch. Any other list or map fails
    /// the whole body if it is too long.
    fn of_field(name: &str) -> Self {
        match name {
            "ops" => Self::Elements(limits::TRANSACTION_OPS_MAX),
            "ids" | "keys" | "writes" => Self::Elements(limits::BATCH_ITEMS_MAX),
            "add" | "atLeast" | "atMost" => Self::Elements(limits::ADD_FIELDS_MAX),
            "set" => Self::Elements(limits::UPDATE_SET_MAX),
            "append" | "addToSet" | "remove" => Self::Arrays,
            "expand" => Self::Expand,
            "fields" => Self::Paths,
            "filter" => Self::Filter,
            "groupBy" => Self::Elements(limits::GROUP_FIELDS_MAX),
            "select" => Self::Elements(limits::AGGREGATE_SELECT_MAX),
            "ackIds" => Self::Elements(limits::PULL_EVENTS_MAX),
            "consumers" => Self::Elements(limits::CONSUMERS_MAX),
            "definitions" => Self::Elements(limits::DEFINITIONS_AT_ONCE_MAX),
            "nodes" => Self::Elements(limits::LOST_NODES_MAX),
            "rules" => Self::Elements(limits::RULES_MAX),
            "ruleChanges" => Self::Elements(limits::RULE_CHANGES_MAX),
            "rights" => Self::Elements(ALL_RIGHTS.len()),
            "collections" => Self::Elements(limits::TOKEN_COLLECTIONS_MAX),
            // A subscription may repeat a type as often as its small body has room.
            "types" => Self::Elements(usize::MAX),
            _ => Self::Unknown,
        }
    }

    fn limit(self) -> Option<usize> {
        match self {
            Self::Unknown | Self::Path | Self::Filter => None,
            Self::Elements(limit) => Some(limit),
            Self::Arrays => Some(limits::UPDATE_ARRAYS_MAX),
            Self::Expand => Some(limits::REFERENCES_MAX),
            Self::Paths => Some(limits::PROJECTION_FIELDS_MAX),
        }
    }

    fn of_elements(self) -> Self {
        match self {
            Self::Unknown | Self::Elements(_) | Self::Path | Self::Filter => Self::Unknown,
            Self::Arrays => Self::Elements(limits::UPDATE_VALUES_MAX),
            Self::Expand => Self::Paths,
            Self::Paths => Self::Path,
        }
    }
}

/// There is no room for this much of a parsed body.
#[derive(Debug, Clone, Copy)]
pub struct Shortage {
    pub bytes: usize,
}

/// Counts the memory of one parsed body.
pub(super) struct Meter<'a> {
    reserve: &'a dyn Fn(usize) -> Result<(), Limit>,
    bytes: Cell<usize>,
    /// The count up to which `reserve` need not be called.
    covered: Cell<usize>,
    shortage: Cell<Option<Shortage>>,
}

impl<'a> Meter<'a> {
    /// `reserve` is told the total whenever that has grown by more than a small request takes.
    pub fn new(body_bytes: usize, reserve: &'a dyn Fn(usize) -> Result<(), Limit>) -> Self {
        // The reservation for a body's bytes has room for a few elements, such as the documents of a batch.
        let covered = SMALL_BYTES_MAX.max(body_bytes / 4).into();
        Self { reserve, bytes: 0.into(), covered, shortage: None.into() }
    }

    /// Reads a `T` within the limits.
    pub fn seed<'de, T: Deserialize<'de>>(&self) -> impl DeserializeSeed<'de, Value = T> {
        Hooked(PhantomData::<T>, Place { meter: self, shape: Shape::Unknown })
    }

    pub fn shortage(&self) -> Option<Shortage> {
        self.shortage.get()
    }

    fn count(&self, bytes: usize) {
        self.bytes.set(self.bytes.get() + bytes);
    }

    fn count_element<T, E: Error>(&self) -> Result<(), E> {
        self.count(ELEMENT_BYTES + size_of::<T>());
        self.cover().map_err(E::custom)
    }

    /// Reserves the memory that has been counted, unless an earlier reservation covers it.
    pub fn cover(&self) -> Result<(), Limit> {
        if self.bytes.get() <= self.covered.get() { Ok(()) } else { self.reserve_more() }
    }

    fn reserve_more(&self) -> Result<(), Limit> {
        let bytes = self.bytes.get() + SMALL_BYTES_MAX;
        self.covered.set(bytes);
        (self.reserve)(bytes).inspect_err(|_| self.shortage.set(Some(Shortage { bytes })))
    }
}

/// The hook for one value of the body.
#[derive(Clone, Copy)]
struct Place<'a> {
    meter: &'a Meter<'a>,
    shape: Shape,
}

impl Place<'_> {
    /// Whether a list or map is truncated after the `count` elements that were read. Fails if it has no known limit and
    /// is too long.
    fn is_truncated<E: Error>(self, count: usize) -> Result<bool, E> {
        match self.shape.limit() {
            None if count > UNKNOWN_ELEMENTS_MAX => {
                Err(E::custom(format_args!("has too many elements; the limit is {UNKNOWN_ELEMENTS_MAX}")))
            }
            limit => Ok(limit.is_some_and(|limit| count > limit)),
        }
    }
}

impl Hook for Place<'_> {
    fn visit_seq<'de, V: Visitor<'de>, A: SeqAccess<'de>>(
        self,
        visitor: V,
        items: A,
    ) -> Result<V::Value, A::Error> {
        visitor.visit_seq(Items { items, place: self, count: 0 })
    }

    fn visit_map<'de, V: Visitor<'de>, A: MapAccess<'de>>(
        self,
        visitor: V,
        members: A,
    ) -> Result<V::Value, A::Error> {
        visitor.visit_map(Members {
            members,
            place: self,
            key: Key::Unread.into(),
            count: 0,
            hashes: Vec::new(),
        })
    }

    fn see_text(self, text: &str) {
        match self.shape {
            Shape::Path => {
                let path = text.bytes().take(limits::FIELD_PATH_BYTES_MAX);
                self.meter.count(PATH_STEP_BYTES * (1 + path.filter(|byte| b".[".contains(byte)).count()));
            }
            Shape::Filter => self.meter.count(filter_bytes(text)),
            _ => {}
        }
    }
}

struct Items<'a, A> {
    items: A,
    place: Place<'a>,
    count: usize,
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Items<'_, A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        if self.place.is_truncated::<A::Error>(self.count)? {
            while self.items.next_element::<IgnoredAny>()?.is_some() {}
            return Ok(None);
        }
        let place = Place { shape: self.place.shape.of_elements(), ..self.place };
        let item = self.items.next_element_seed(Hooked(seed, place))?;
        if item.is_some() {
            self.count += 1;
            place.meter.count_element::<S::Value, A::Error>()?;
        }
        Ok(item)
    }
}

/// The name of an object's member.
#[derive(Clone, Copy)]
enum Key {
    Unread,
    /// The name of a struct's field, which gives the shape of its value.
    Field(Shape),
    /// The key of a map's entry. The sender chooses it, so it says nothing about the value.
    Entry {
        hash: u64,
    },
}

/// The hook for a member's name.
#[derive(Clone, Copy)]
struct Name<'a>(&'a Cell<Key>);

impl Hook for Name<'_> {
    fn expect_field(self) {
        self.0.set(Key::Field(Shape::Unknown));
    }

    fn see_text(self, name: &str) {
        self.0.set(match self.0.get() {
            Key::Field(_) => Key::Field(Shape::of_field(name)),
            Key::Unread | Key::Entry { .. } => Key::Entry { hash: xxh3_64(name.as_bytes()) },
        });
    }
}

struct Members<'a, A> {
    members: A,
    place: Place<'a>,
    key: Cell<Key>,
    /// The number of a map's entries. A struct has a fixed size, so its fields do not count.
    count: usize,
    /// The hashes of the distinct keys. A repeated key replaces its value, so it must count once. Otherwise a truncated
    /// map could be within its limit, and pass its handler's check.
    hashes: Vec<u64>,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Members<'_, A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        if self.place.is_truncated::<A::Error>(self.count)? {
            while self.members.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
            return Ok(None);
        }
        self.key.set(Key::Unread);
        let key = self.members.next_key_seed(Hooked(seed, Name(&self.key)))?;
        match self.key.get() {
            Key::Field(_) => return Ok(key),
            Key::Unread if key.is_none() => return Ok(key),
            Key::Entry { hash } if self.place.shape.limit().is_some() => {
                if !self.hashes.contains(&hash) {
                    self.hashes.push(hash);
                }
                self.count = self.hashes.len();
            }
            Key::Entry { .. } | Key::Unread => self.count += 1,
        }
        self.place.meter.count_element::<S::Value, A::Error>()?;
        Ok(key)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        let shape = match self.key.get() {
            Key::Field(shape) => shape,
            Key::Entry { .. } | Key::Unread => {
                self.place.meter.count_element::<S::Value, A::Error>()?;
                self.place.shape.of_elements()
            }
        };
        self.members.next_value_seed(Hooked(seed, Place { shape, ..self.place }))
    }
}
