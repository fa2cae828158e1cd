//! How far an order of calls has come.

use crate::checker::keys::linearizable::model::Id;

/// Which operations took effect, and the value then.
#[derive(Debug, Clone, Default)]
pub struct Configuration {
    pub state: Id,
    /// How many of those that must see `state` have.
    pub seen: u32,
    /// All of `must` before this times 64 took effect.
    pub word: usize,
    /// Bits from there on.
    done: Vec<u64>,
    pub done_count: usize,
}

impl Configuration {
    /// The same calls with another value, which nobody has seen yet.
    pub fn with(&self, state: Id) -> Self {
        Self { state, seen: 0, ..self.clone() }
    }

    pub fn is_done(&self, at: usize) -> bool {
        let word = at / 64;
        word < self.word || self.done.get(word - self.word).is_some_and(|bits| bits & (1 << (at % 64)) != 0)
    }

    pub fn set_done(&mut self, at: usize) {
        let word = (at / 64).saturating_sub(self.word);
        if self.done.len() <= word {
            self.done.resize(word + 1, 0);
        }
        if let Some(bits) = self.done.get_mut(word) {
            *bits |= 1 << (at % 64);
        }
        let full = self.done.iter().take_while(|&&bits| bits == u64::MAX).count();
        self.done.drain(..full);
        self.word += full;
        self.done_count += 1;
    }

    /// What tells it from others: `seen` and `done_count` follow from the rest.
    pub fn fingerprint(&self) -> Box<[u64]> {
        let mut key = Vec::with_capacity(2 + self.done.len());
        key.extend([u64::from(self.state), self.word as u64]);
        key.extend(&self.done);
        key.into()
    }

    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.done.len() * 8
    }
}
