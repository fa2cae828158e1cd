//! The ranges of keys that a tree lacks, because they were damaged in the shared database that it was copied from.
//!
//! Every read of a gap fails until the space is removed (I10).

use std::ops::Bound;

use bytes::Bytes;
use lsm_tree::{AbstractTree, AnyTree, SeqNo};
use serde::{Deserialize, Serialize};

use super::Fault;
use crate::store::KeyRange;
use crate::store::value::{self, WHOLE};

/// The stored key of a tree's list of gaps, above those of all records. Release 0.7 takes the list for a damaged record.
pub(super) const KEY: &[u8] = &[1];
pub(super) const LOST: &str = "a table did not match its checksum, and some of its records are lost";

/// Keys, both included, between which records are lost.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Gap {
    pub low: Vec<u8>,
    /// `None` if it has no end.
    pub high: Option<Vec<u8>>,
}

impl Gap {
    pub fn between(low: &[u8], high: &[u8]) -> Self {
        Self { low: low.to_vec(), high: Some(high.to_vec()) }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.overlaps(Bound::Included(key), Bound::Included(key))
    }

    pub fn overlaps(&self, low: Bound<&[u8]>, high: Bound<&[u8]>) -> bool {
        let ends_before = self.high.as_deref().is_some_and(|end| match low {
            Bound::Included(key) => end < key,
            Bound::Excluded(key) => end <= key,
            Bound::Unbounded => false,
        });
        let begins_after = match high {
            Bound::Included(key) => self.low.as_slice() > key,
            Bound::Excluded(key) => self.low.as_slice() >= key,
            Bound::Unbounded => false,
        };
        !ends_before && !begins_after
    }
}

pub(super) fn load(tree: &AnyTree) -> Result<Vec<Gap>, Fault> {
    let Some(stored) = tree.get(KEY, SeqNo::MAX)? else { return Ok(Vec::new()) };
    let gaps = serde_json::from_slice(value::decode_whole(KEY, &stored)?);
    gaps.map_err(|error| Fault::Damaged(error.to_string()))
}

pub(super) fn insert(tree: &AnyTree, gaps: &[Gap], seqno: SeqNo) -> Result<(), Fault> {
    let list = serde_json::to_vec(gaps).map_err(std::io::Error::from)?;
    tree.insert(KEY, value::encode(WHOLE, KEY, &list), seqno);
    Ok(())
}

/// Shortens `range` to what a scan reads before it meets a gap. Returns whether it meets one.
pub(super) fn cut(gaps: &[Gap], range: &mut KeyRange, reverse: bool) -> bool {
    let (excluded, mut is_cut) = (|key: &[u8]| Bound::Excluded(Bytes::copy_from_slice(key)), false);
    for gap in gaps {
        if gap.overlaps(range.0.as_ref().map(|key| &**key), range.1.as_ref().map(|key| &**key)) {
            is_cut = true;
            match (reverse, gap.high.as_deref()) {
                (false, _) => range.1 = excluded(&gap.low),
                (true, Some(high)) => range.0 = excluded(high),
                (true, None) => *range = (excluded(&[]), excluded(&[])),
            }
        }
    }
    is_cut
}
