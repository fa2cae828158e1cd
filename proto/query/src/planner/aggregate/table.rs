//! A hash table of groups. It keeps them in a few arrays, so that a group takes little memory and no allocation.

use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;

use borough_proto::wire::MeasureKind;
use hashbrown::HashTable;

use super::partial::Partial;

/// Follows the JSON of each of a group's fields. No JSON contains it.
pub(super) const FIELD_END: char = '\0';

/// Groups are numbered in the order in which they were added, so no result depends on the hashes.
#[derive(Debug, Clone, Default)]
pub(super) struct Table {
    hasher: RandomState,
    slots: HashTable<Slot>,
    groups: Vec<Group>,
    keys: Vec<u8>,
    fields: String,
    /// Those of the first group, then those of the second, and so on.
    values: Vec<Partial>,
    /// What the values have allocated.
    value_bytes: usize,
    /// The kind of each of a group's values.
    kinds: Vec<MeasureKind>,
}

/// It has the hash, so that the table grows without reading the keys.
#[derive(Debug, Clone, Copy)]
struct Slot {
    hash: u32,
    group: u32,
}

#[derive(Debug, Clone)]
struct Group {
    key: Range<u32>,
    fields: Range<u32>,
    count: u64,
}

/// The limits of an aggregate keep every array far below 4 GiB.
fn narrow(range: Range<usize>) -> Range<u32> {
    range.start as u32..range.end as u32
}

fn widen(range: &Range<u32>) -> Range<usize> {
    range.start as usize..range.end as usize
}

/// The table uses the highest and the lowest bits.
fn spread(hash: u32) -> u64 {
    (u64::from(hash) << 32) | u64::from(hash)
}

impl Table {
    pub fn new(kinds: Vec<MeasureKind>) -> Self {
        Self { kinds, ..Self::default() }
    }

    pub fn count(&self) -> usize {
        self.groups.len()
    }

    /// The memory that its groups fill.
    pub fn bytes(&self) -> usize {
        let fixed = self.count() * (size_of::<Group>() + size_of::<Slot>()) + size_of_val(&*self.values);
        fixed + self.keys.len() + self.fields.len() + self.value_bytes
    }

    /// The same with the room for further groups.
    pub fn allocated_bytes(&self) -> usize {
        self.slots.allocation_size()
            + self.groups.capacity() * size_of::<Group>()
            + self.values.capacity() * size_of::<Partial>()
            + self.keys.capacity()
            + self.fields.capacity()
            + self.value_bytes
    }

    /// Adds `count` documents to the group with this key, which may be new, and returns its number.
    ///
    /// Values with equal keys can differ in spelling. The least is kept, so that the result does not depend on the shards.
    pub fn add(&mut self, key: &[u8], fields: &str, count: u64) -> usize {
        let hash = self.hasher.hash_one(key) as u32;
        let is_own = |slot: &Slot| slot.hash == hash && self.key(slot.group as usize) == key;
        let Some(number) = self.slots.find(spread(hash), is_own).map(|slot| slot.group as usize) else {
            let slot = Slot { hash, group: self.count() as u32 };
            self.slots.insert_unique(spread(hash), slot, |slot| spread(slot.hash));
            let (start, fields) = (self.keys.len(), self.store_fields(fields));
            self.keys.extend_from_slice(key);
            self.groups.push(Group { key: narrow(start..self.keys.len()), fields, count });
            self.values.extend(self.kinds.iter().copied().map(Partial::new));
            return slot.group as usize;
        };
        let respelled = self.least_spelling(number, fields).map(|least| self.store_fields(&least));
        if let Some(group) = self.groups.get_mut(number) {
            group.count = group.count.saturating_add(count);
            if let Some(fields) = respelled {
                group.fields = fields;
            }
        }
        number
    }

    /// `None` if the group has it already.
    fn least_spelling(&self, number: usize, fields: &str) -> Option<String> {
        let kept = self.spelling(number);
        if kept == fields {
            return None;
        }
        let pairs = || kept.split_inclusive(FIELD_END).zip(fields.split_inclusive(FIELD_END));
        let is_less = pairs().any(|(kept, other)| other < kept);
        is_less.then(|| pairs().map(|(kept, other)| kept.min(other)).collect())
    }

    fn store_fields(&mut self, fields: &str) -> Range<u32> {
        let start = self.fields.len();
        self.fields.push_str(fields);
        narrow(start..self.fields.len())
    }

    /// Changes the value at this position of a group.
    pub fn update<T>(
        &mut self,
        number: usize,
        position: usize,
        change: impl FnOnce(&mut Partial) -> T,
    ) -> Option<T> {
        let value = self.values.get_mut(number * self.kinds.len() + position)?;
        let before = value.allocated_bytes();
        let result = change(value);
        self.value_bytes = self.value_bytes - before + value.allocated_bytes();
        Some(result)
    }

    /// Sorts like the group's fields.
    pub fn key(&self, number: usize) -> &[u8] {
        self.groups.get(number).and_then(|group| self.keys.get(widen(&group.key))).unwrap_or_default()
    }

    fn spelling(&self, number: usize) -> &str {
        self.groups.get(number).and_then(|group| self.fields.get(widen(&group.fields))).unwrap_or_default()
    }

    /// The JSON of each.
    pub fn fields(&self, number: usize) -> impl Iterator<Item = &str> {
        self.spelling(number).split_terminator(FIELD_END)
    }

    pub fn documents(&self, number: usize) -> u64 {
        self.groups.get(number).map_or(0, |group| group.count)
    }

    pub fn values(&self, number: usize) -> &[Partial] {
        let width = self.kinds.len();
        self.values.get(number * width..(number + 1) * width).unwrap_or_default()
    }
}
