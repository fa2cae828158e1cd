//! Which uses of an `Idempotency-Key` are the same use.
//!
//! A key's record lies in the shard of what it was used for, under a position. Where the path names the target, the
//! position stands for the target: the same key on another one is another use, in whatever shard that lies. Where the body
//! does, the key is first *claimed* for the whole request in the shard of the key itself; the records of what
//! is then written lie with the documents, under their places in the request.
//!
//! A claim detects reuse, and keeps a generated id for retries. A random key is never reused, so it is claimed only for
//! such an id, and then in the entry that creates the document.
//!
//! The id could be computed from the key without any claim, but an older router would then give a retry
//! another id. A random key is marked by a prefix and not by a header, so that the mark stays with a key that
//! an application saves for later.
//!
//! Any other key is claimed before its write is sent. If both ran in parallel, the write could be applied
//! although the key had been reused.

use xxhash_rust::xxh3::Xxh3;

use crate::cluster::key::hash_id;
use crate::limits::BATCH_ITEMS_MAX;
use crate::wire;

/// The position of a claim.
pub const CLAIM: u32 = u32::MAX;

/// Starts a key whose sender promises that it is random, and belongs to one request only.
/// Such a key saves the Raft round of the claim. A `POST` whose id comes from the caller's token still takes
/// that round.
pub const RANDOM_PREFIX: &str = "borough-random-";

/// A caller's key, as it is stored.
#[derive(Debug, Clone)]
pub struct Key {
    text: String,
    caller: u64,
    random: bool,
}

impl Key {
    /// `caller` identifies the token for fair shares of the room for keys, and is 0 without one.
    pub fn new(text: String, caller: u64) -> Self {
        Self { random: text.starts_with(RANDOM_PREFIX), text, caller }
    }

    /// The same key, stored under another text than the one that was sent.
    #[must_use]
    pub fn stored_as(self, text: String) -> Self {
        Self { text, ..self }
    }

    pub fn is_random(&self) -> bool {
        self.random
    }

    /// One use of the key. Shards hold fingerprints for a day and backups for longer, so the bytes that are hashed
    /// must never change.
    pub fn used(&self, position: u32, method: &str, parts: &[&[u8]]) -> wire::Idempotency {
        let mut hash = Xxh3::new();
        for part in std::iter::once(&method.as_bytes()).chain(parts) {
            hash.update(&(part.len() as u64).to_le_bytes());
            hash.update(part);
        }
        let (key, caller) = (self.text.clone(), self.caller);
        wire::Idempotency { key, position, fingerprint: hash.digest(), caller, ..Default::default() }
    }
}

/// Whether `ops` delete, and write nothing.
pub fn only_delete<'a>(mut ops: impl Iterator<Item = &'a wire::Op> + Clone) -> bool {
    let deletes = |op: &wire::Op| matches!(op.action, Some(wire::op::Action::Delete(_))) || op.deletes_all();
    ops.clone().any(deletes)
        && ops.all(|op| deletes(op) || matches!(op.action, Some(wire::op::Action::Check(_))))
}

/// The collections that `ops` write to, in the order of their first use. For a claim or other mere checks, those that they
/// read.
pub fn written_collections(ops: &[wire::Op]) -> Vec<u32> {
    let writes = |op: &wire::Op| !matches!(op.action, Some(wire::op::Action::Check(_)));
    let (only_checks, mut found) = (!ops.iter().any(writes), Vec::new());
    for id in ops.iter().filter(|op| only_checks || writes(op)).flat_map(wire::Op::collections) {
        if id != 0 && !found.contains(&id) {
            found.push(id);
        }
    }
    found
}

/// The position of what a path names by `parts`. Two targets share one once in four thousand million, and then the second
/// use is refused as another request: nothing is applied that should not be.
pub fn position_of(parts: &[&str]) -> u32 {
    // Each part with its length before it, so that none runs into the next.
    let name: String = parts.iter().map(|part| format!("{}:{part}", part.len())).collect();
    let first = u32::try_from(BATCH_ITEMS_MAX).unwrap_or(CLAIM - 1);
    let places = u64::from(CLAIM - first);
    first + u32::try_from(hash_id(&name) % places).unwrap_or(0)
}

/// What claims a key: it looks at a document whose id is the key, so that it lies in the key's shard, and changes nothing.
pub fn claim(collection: u32, key: wire::Idempotency) -> wire::Unit {
    let op = wire::Op {
        collection,
        id: key.key.clone(),
        action: Some(wire::op::Action::Check(wire::Check::default())),
        ..Default::default()
    };
    wire::Unit {
        ops: vec![op],
        idempotency: Some(wire::Idempotency { position: CLAIM, ..key }),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::{ID_BYTES_MAX, IDEMPOTENCY_KEY_BYTES_MAX};

    #[test]
    fn targets_have_positions_of_their_own() {
        let mut seen = std::collections::HashSet::new();
        for number in 0..1000 {
            let position = position_of(&["users", &number.to_string()]);
            assert!((100..CLAIM).contains(&position), "{position}");
            assert!(seen.insert(position), "{number}");
        }
        assert_ne!(position_of(&["users", "a", "b"]), position_of(&["users", "ab", ""]));
        assert_ne!(position_of(&["users", "a"]), position_of(&["users", "a", ""]));
        // In the log for a day: changing it would apply retries again.
        assert_eq!(position_of(&["users", "a"]), position_of(&["users", "a"]));
    }

    #[test]
    fn any_key_can_be_the_id_of_what_its_claim_looks_at() {
        const { assert!(IDEMPOTENCY_KEY_BYTES_MAX <= ID_BYTES_MAX) };
        let key = wire::Idempotency { key: "k".to_owned(), fingerprint: 7, ..Default::default() };
        let unit = claim(3, key);
        assert_eq!((unit.ops[0].collection, unit.ops[0].id.as_str()), (3, "k"));
        assert_eq!(unit.idempotency.map(|key| (key.position, key.fingerprint)), Some((CLAIM, 7)));
    }
}
