//! Reads at a moment against a copy from that moment, with writes before and during the read.

use std::cell::RefCell;

use borough_node_storage::store::Batch;
use proptest::prelude::*;

use super::*;
use crate::tests::{MemoryView, Shard, put, ttl};

/// A key, and its new value.
type Change = (u8, Option<u8>);

fn key(number: u8) -> Bytes {
    keys::scoped(keys::DOCUMENT, 1, &[number])
}

fn write(view: &MemoryView, replaced: &Replaced, (number, value): Change) {
    let key = key(number);
    if replaced.wants(&key) {
        replaced.save(key.clone(), view.get(&key).unwrap());
    }
    view.write(Batch { changes: vec![(key, value.map(|value| Bytes::from(vec![value])))] });
}

/// Seeks again for each record, so that a scan sees the writes that are made while it runs.
struct Live<'a>(&'a MemoryView);

impl View for Live<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.0.get(key)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        let (view, mut last) = (self.0, None::<Bytes>);
        Box::new(std::iter::from_fn(move || {
            let is_next =
                |key: &Bytes| last.as_ref().is_none_or(|last| if reverse { key < last } else { key > last });
            let next = view.scan(range.clone(), reverse).flatten().find(|(key, _)| is_next(key))?;
            last = Some(next.0.clone());
            Some(Ok(next))
        }))
    }
}

fn changes() -> impl Strategy<Value = Vec<Change>> {
    prop::collection::vec((0..24_u8, prop::option::of(any::<u8>())), 0..40)
}

proptest! {
    #[test]
    fn a_read_finds_what_the_moment_had(
        stored in changes(),
        before in changes(),
        during in changes(),
        (first, length) in (0..12_u8, 1..24_u8),
        (reverse, visits) in any::<(bool, bool)>(),
    ) {
        let view = MemoryView::default();
        stored.into_iter().for_each(|change| write(&view, &Replaced::default(), change));
        let range = (Bound::Included(key(first)), Bound::Excluded(key(first + length)));
        let expected: Vec<_> = view.scan(range.clone(), reverse).flatten().collect();
        let values: Vec<_> = (0..24).map(|number| view.get(&key(number)).unwrap()).collect();

        let scan = wire::IndexScan { collection: 1, ..Default::default() };
        let (replaced, live) = (Replaced::new(&scan, Arc::default(), true), Live(&view));
        before.into_iter().for_each(|change| write(&view, &replaced, change));
        let (earlier, found, mut during) = (replaced.over(&live), RefCell::new(Vec::new()), during.into_iter());
        let mut take = |key: &[u8], value: &[u8]| {
            found.borrow_mut().push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            during.by_ref().take(3).for_each(|change| write(&view, &replaced, change));
            ControlFlow::Continue(())
        };
        let flow = if visits {
            earlier.visit(range, reverse, &mut take)
        } else {
            visit_scan(earlier.scan(range, reverse), &mut take)
        };
        prop_assert!(flow.unwrap().is_continue());
        prop_assert_eq!(found.take(), expected);
        prop_assert_eq!(Vec::from_iter((0..24).map(|number| earlier.get(&key(number)).unwrap())), values);
    }
}

#[test]
fn only_the_deadlines_of_the_collection_within_the_interval_count() {
    let mut shard = Shard::default();
    shard.op(100, ttl(put("a", "{}"), 50));
    let may = |collection, after_ms, until_ms| {
        may_expire_between(&shard.view, collection, after_ms, until_ms).unwrap()
    };
    assert_eq!(
        [may(1, 149, 150), may(1, 100, 149), may(1, 150, 200), may(2, 100, 200)],
        [true, false, false, false]
    );
}
