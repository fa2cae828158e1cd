//! An ordered map by two ids whose copies share most of their memory.
//!
//! Readers hold a shard's indexes while apply changes them, so every change copies them. With a plain map, building all
//! indexes of a large catalog would take quadratic time.

use std::collections::BTreeMap;
use std::sync::Arc;

/// How many consecutive first ids share a page. A change copies one page and the list of pages.
const PAGE_IDS: u32 = 128;

type Page<V> = BTreeMap<(u32, u32), V>;

/// No page is empty.
#[derive(Debug, Clone)]
pub(super) struct Table<V>(BTreeMap<u32, Arc<Page<V>>>);

impl<V> Default for Table<V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<V: Clone> Table<V> {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.0.values().flat_map(|page| page.values())
    }

    pub fn get(&self, first: u32, second: u32) -> Option<&V> {
        self.0.get(&(first / PAGE_IDS))?.get(&(first, second))
    }

    /// The values with this first id, each after its second.
    pub fn of(&self, first: u32) -> impl Iterator<Item = (u32, &V)> {
        let range = self.0.get(&(first / PAGE_IDS)).map(|page| page.range((first, 0)..=(first, u32::MAX)));
        range.unwrap_or_default().map(|(&(_, second), value)| (second, value))
    }

    pub fn insert(&mut self, first: u32, second: u32, value: V) {
        Arc::make_mut(self.0.entry(first / PAGE_IDS).or_default()).insert((first, second), value);
    }

    pub fn remove(&mut self, first: u32, second: u32) {
        let Some(page) = self.0.get_mut(&(first / PAGE_IDS)) else { return };
        Arc::make_mut(page).remove(&(first, second));
        if page.is_empty() {
            self.0.remove(&(first / PAGE_IDS));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_copies_one_page_and_leaves_earlier_copies_alone() {
        let mut table = Table::default();
        for first in (0..10_000).rev() {
            table.insert(first, 1, first);
        }
        let before = table.clone();
        table.insert(500, 2, 7);
        table.remove(501, 1);
        let copied = before.0.values().zip(table.0.values()).filter(|(old, new)| !Arc::ptr_eq(old, new));
        assert_eq!(copied.count(), 1);
        assert!(before.values().copied().eq(0..10_000));
        assert_eq!((Vec::from_iter(table.of(500)), table.get(501, 1)), (vec![(1, &500), (2, &7)], None));
        table.remove(500, 2);
        (0..10_000).for_each(|first| table.remove(first, 1));
        assert!(table.is_empty() && table.of(500).next().is_none());
    }
}
