//! The document versions whose `?refreshAhead` this router has already asked a leader about.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const SLOTS: usize = 4096;

/// Their fingerprints. A collision only repeats the question.
pub struct Refreshes(Vec<AtomicU64>);

impl Default for Refreshes {
    fn default() -> Self {
        Self((0..SLOTS).map(|_| AtomicU64::new(0)).collect())
    }
}

impl Refreshes {
    /// Returns whether `fingerprint` is new.
    pub fn insert(&self, fingerprint: u64) -> bool {
        let slot = self.0.get(fingerprint as usize % SLOTS);
        slot.is_some_and(|slot| slot.swap(fingerprint, Relaxed) != fingerprint)
    }
}
