//! Reads the branches of an `OR` one after another, for a caller that accepts any order and repeats.
//!
//! A page then reads only its own rows, whereas one in the order of keys reads those of all matches.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Selection;

/// Every rank starts with this. So a router that reads in the order of keys accepts the token, and starts again.
const BEFORE_ALL_KEYS: [u8; 12] = [0; 12];

/// The place of a branch among the others.
#[derive(Debug, Clone)]
pub(super) struct Turn {
    /// What its ranks start with in a token.
    pub prefix: Vec<u8>,
    /// That of the next branch.
    next: Option<Vec<u8>>,
}

impl Selection {
    /// The branch whose turn it is. An `OR` that has begun in the order of keys continues in that.
    pub(super) fn in_turns(self) -> Self {
        let after = self.after.as_deref().unwrap_or(&BEFORE_ALL_KEYS);
        // A new index can change the ranks of a branch. No prefix fits then, and the query starts again.
        let fingerprints = self.branches.iter().map(|branch| branch.fingerprint.to_be_bytes());
        let plan = fingerprints.fold(0, |seed, fingerprint| xxh3_64_with_seed(&fingerprint, seed));
        let prefix = |number: usize| {
            [&BEFORE_ALL_KEYS[..], &plan.to_be_bytes(), &(number as u64).to_be_bytes()].concat()
        };
        let continued = (0..self.branches.len())
            .find_map(|number| Some((number, after.strip_prefix(prefix(number).as_slice())?)));
        let (number, rank) = continued.unwrap_or_default();
        let Some(branch) = self.branches.get(number).filter(|_| after.starts_with(&BEFORE_ALL_KEYS)) else {
            return self;
        };
        let next = (number + 1 < self.branches.len()).then(|| prefix(number + 1));
        let mut branch = Self {
            after: (!rank.is_empty()).then(|| Bytes::copy_from_slice(rank)),
            turn: Some(Turn { prefix: prefix(number), next }),
            fingerprint: self.fingerprint,
            ..branch.clone()
        };
        // It keeps the matches of earlier branches, so that a document is not lost when it gains one of those.
        branch.select.branch = None;
        branch
    }

    /// The token of the branch that follows this one.
    pub fn next_turn(&self) -> Option<String> {
        Some(self.token_of(self.turn.as_ref()?.next.as_ref()?))
    }
}
