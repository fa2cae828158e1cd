//! A map that knows its least recently used entry.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

pub(super) struct Recent<K, V> {
    values: HashMap<K, (u64, V)>,
    /// The keys by the number of their last use.
    order: BTreeMap<u64, K>,
    uses: u64,
}

impl<K: Clone + Eq + Hash, V> Recent<K, V> {
    pub fn new() -> Self {
        Self { values: HashMap::new(), order: BTreeMap::new(), uses: 0 }
    }

    pub fn count(&self) -> usize {
        self.values.len()
    }

    /// It does not count as a use.
    pub fn get(&self, key: &K) -> Option<&V> {
        self.values.get(key).map(|(_, value)| value)
    }

    pub fn touch(&mut self, key: &K) {
        if let Some((used, _)) = self.values.get_mut(key)
            && let Some(owned) = self.order.remove(&*used)
        {
            self.uses += 1;
            *used = self.uses;
            self.order.insert(self.uses, owned);
        }
    }

    pub fn insert(&mut self, key: K, value: V) {
        self.remove(&key);
        self.uses += 1;
        self.order.insert(self.uses, key.clone());
        self.values.insert(key, (self.uses, value));
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        let (used, value) = self.values.remove(key)?;
        self.order.remove(&used);
        Some(value)
    }

    pub fn pop_oldest(&mut self) -> Option<V> {
        let (_, key) = self.order.pop_first()?;
        self.values.remove(&key).map(|(_, value)| value)
    }
}
