//! The key type of layers, which stores a key's first bytes inline next to the pointer to the whole key.
//!
//! A lookup compares about a dozen keys. Their first bytes nearly always differ, because a document's key
//! includes the hash of its id, so comparisons rarely follow the pointer. Matching a short key does not
//! follow it either.

use std::borrow::Borrow;
use std::cmp::Ordering;

use bytes::Bytes;

/// The length of the inline prefix, in 8-byte words. The keys that every batch writes (header, position,
/// session and session page) fit in it.
const WORDS: usize = 3;
const HEAD: usize = WORDS * 8;

/// A key's first bytes as big-endian words, which sort like the bytes.
type Head = [u64; WORDS];

/// A key, ordered by its bytes.
#[derive(Debug, Clone)]
pub(super) struct Key {
    head: Head,
    bytes: Bytes,
}

/// A borrowed key for looking up a [`Key`].
pub(super) struct KeyRef<'a> {
    head: Head,
    bytes: &'a [u8],
}

/// The common view of owned and borrowed keys, by which they are compared.
pub(super) trait Comparable {
    /// The inline prefix and the whole key.
    fn sort_key(&self) -> (Head, &[u8]);
}

/// Pads a short key with zeros. If two heads differ, the keys sort in the same order as the heads.
fn head(bytes: &[u8]) -> Head {
    let mut rest = bytes;
    std::array::from_fn(|_| {
        let (word, tail) = rest.split_at(rest.len().min(8));
        rest = tail;
        match word.first_chunk::<8>() {
            Some(word) => u64::from_be_bytes(*word),
            None => word
                .iter()
                .zip(0..)
                .fold(0, |head, (byte, place)| head | u64::from(*byte) << (56 - 8 * place)),
        }
    })
}

fn order((head, bytes): (Head, &[u8]), (other_head, other): (Head, &[u8])) -> Ordering {
    head.cmp(&other_head).then_with(|| {
        if bytes.len().max(other.len()) <= HEAD {
            // The longer key is the shorter one followed by zeros.
            bytes.len().cmp(&other.len())
        } else {
            bytes.cmp(other)
        }
    })
}

impl Key {
    pub(super) fn bytes(&self) -> &Bytes {
        &self.bytes
    }
}

impl From<Bytes> for Key {
    fn from(bytes: Bytes) -> Self {
        Self { head: head(&bytes), bytes }
    }
}

impl<'a> KeyRef<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { head: head(bytes), bytes }
    }
}

impl Comparable for Key {
    fn sort_key(&self) -> (Head, &[u8]) {
        (self.head, &self.bytes)
    }
}

impl Comparable for KeyRef<'_> {
    fn sort_key(&self) -> (Head, &[u8]) {
        (self.head, self.bytes)
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> Ordering {
        order(self.sort_key(), other.sort_key())
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Key {}

impl<'a> Borrow<dyn Comparable + 'a> for Key {
    fn borrow(&self) -> &(dyn Comparable + 'a) {
        self
    }
}

impl Ord for dyn Comparable + '_ {
    fn cmp(&self, other: &Self) -> Ordering {
        order(self.sort_key(), other.sort_key())
    }
}

impl PartialOrd for dyn Comparable + '_ {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for dyn Comparable + '_ {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for dyn Comparable + '_ {}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Keys about as long as a head, made of zeros and a few other bytes, so that many have the same head.
    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        (0..=HEAD + 2, prop::collection::vec(prop_oneof![9 => Just(0), 1 => 0..=2_u8], HEAD + 2)).prop_map(
            |(length, mut bytes)| {
                bytes.truncate(length);
                bytes
            },
        )
    }

    proptest! {
        #[test]
        fn keys_are_ordered_and_found_by_their_bytes(left in bytes(), right in bytes()) {
            let (key, other) = (Key::from(Bytes::from(left.clone())), Key::from(Bytes::from(right.clone())));
            prop_assert_eq!(key.cmp(&other), left.cmp(&right));
            prop_assert_eq!(key == other, left == right);
            let (found, borrowed): (&dyn Comparable, &dyn Comparable) = (key.borrow(), &KeyRef::new(&right));
            prop_assert_eq!(found.cmp(borrowed), left.cmp(&right));
        }
    }
}
