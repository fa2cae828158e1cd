//! A view of a shard that passes over damaged records, and takes them from the next best replica.

use std::ops::Bound;
use std::sync::Arc;

use borough_node_storage::store::{KeyRange, Scan, Space, StoreError};
use borough_state::View;
use bytes::Bytes;
use parking_lot::Mutex;

/// Keys that one replica cannot read.
#[derive(Debug, Clone)]
pub(super) struct Gap {
    /// The position of that replica.
    pub rank: usize,
    pub keys: KeyRange,
    pub detail: String,
}

pub(super) struct Mended {
    /// Best first.
    spaces: Vec<Arc<dyn Space>>,
    gaps: Mutex<Vec<Gap>>,
}

impl Mended {
    pub fn new(spaces: Vec<Arc<dyn Space>>) -> Self {
        Self { spaces, gaps: Mutex::default() }
    }

    /// Those that were met so far.
    pub fn gaps(&self) -> Vec<Gap> {
        self.gaps.lock().clone()
    }

    fn add_gap(&self, rank: usize, keys: KeyRange, detail: String) {
        let mut gaps = self.gaps.lock();
        if !gaps.iter().any(|gap| gap.rank == rank && gap.keys == keys) {
            gaps.push(Gap { rank, keys, detail });
        }
    }

    fn scan_from(&self, rank: usize, mut rest: KeyRange) -> Scan<'_> {
        let Some(space) = self.spaces.get(rank) else { return nothing() };
        let (mut own, mut filler) = (Space::scan(&**space, rest.clone(), false), nothing());
        Box::new(std::iter::from_fn(move || {
            loop {
                if let Some(record) = filler.next() {
                    return Some(record);
                }
                let detail = match own.next()? {
                    Err(StoreError::Damaged { detail, .. }) => detail,
                    record => return Some(record.inspect(|(key, _)| rest.0 = Bound::Excluded(key.clone()))),
                };
                let (mut gap, next) = (rest.clone(), first_after_damage(&**space, &rest));
                own = nothing();
                if let Some((key, _)) = &next {
                    (gap.1, rest.0) = (Bound::Excluded(key.clone()), Bound::Excluded(key.clone()));
                    own = Space::scan(&**space, rest.clone(), false);
                }
                self.add_gap(rank, gap.clone(), detail);
                filler = Box::new(self.scan_from(rank + 1, gap).chain(next.map(Ok)));
            }
        }))
    }
}

impl View for Mended {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        for (rank, space) in self.spaces.iter().enumerate() {
            match Space::get(&**space, key) {
                Err(StoreError::Damaged { detail, .. }) => {
                    let only = Bound::Included(Bytes::copy_from_slice(key));
                    self.add_gap(rank, (only.clone(), only), detail);
                }
                result => return result,
            }
        }
        Ok(None)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        assert!(!reverse, "a recovery reads only forwards");
        self.scan_from(0, range)
    }
}

fn nothing<'a>() -> Scan<'a> {
    Box::new(std::iter::empty())
}

/// The first readable record of a range that begins with damage. It jumps ever further ahead until a read succeeds, and
/// then reads back to the damage.
fn first_after_damage(space: &dyn Space, (from, to): &KeyRange) -> Option<(Bytes, Bytes)> {
    let mut start = [0; 16];
    if let Bound::Included(key) | Bound::Excluded(key) = from {
        start.iter_mut().zip(key).for_each(|(place, byte)| *place = *byte);
    }
    let jumps = (0..u128::BITS).map_while(|bit| u128::from_be_bytes(start).checked_add(1 << bit));
    let mut reads = jumps.map_while(|key| {
        let key = Bytes::copy_from_slice(&key.to_be_bytes());
        Space::scan(space, (Bound::Included(key), to.clone()), false).next()
    });
    let found = reads.find_map(Result::ok);
    let end = found.as_ref().map_or_else(|| to.clone(), |(key, _)| Bound::Excluded(key.clone()));
    Space::scan(space, (from.clone(), end), true).map_while(Result::ok).last().or(found)
}
