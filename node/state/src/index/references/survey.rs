//! The leader's read-only pass before a deletion in steps, which looks for what would stop it halfway.
//!
//! It first lists the documents that the cascades reach, nearest first, noting those that stay for another target.
//! Then it reads their `restrict` referrers.
//! Writes go on between its pages, so apply confirms each finding before it refuses the deletion.

use std::collections::BTreeSet;
use std::sync::Arc;

use borough_node_storage::store::StoreError;
use borough_proto::limits::CASCADE_DEPTH_MAX;
use borough_proto::wire;
use borough_proto::wire::reference::OnDelete;
use bytes::Bytes;

use super::lookup::{Referrer, collection_of, referrers};
use super::reach::{Fate, Reach};
use crate::apply::overlay::Overlay;
use crate::index::{Index, Indexes};
use crate::{View, keys};

/// The most documents whose referrers a pass checks, and the most bytes of their keys.
const DOCUMENTS_MAX: usize = 50_000;
const KEY_BYTES_MAX: usize = 4 << 20;
/// What a pass may read of documents. It is enough for the most documents, if they are small.
const PASS_BYTES_MAX: usize = 320 << 20;
/// The rows and lookups of one page.
const PAGE_ROWS: usize = 1000;
/// A pass reports several obstacles, because a finding can be out of date by the time it is applied.
const OBSTACLES_MAX: usize = 16;

/// The state of one pass, between its pages.
#[derive(Debug)]
pub struct Survey {
    indexes: Arc<Indexes>,
    reach: Reach,
    now_ms: u64,
    /// The documents that the cascades reach, each with its distance from the first.
    found: Vec<(Bytes, usize)>,
    seen: BTreeSet<Bytes>,
    key_bytes: usize,
    /// The kind of references being read: first cascades, then restricts.
    phase: OnDelete,
    cursor: Cursor,
    pub obstacles: Vec<wire::Obstacle>,
}

/// Where the next page starts: a document in `found`, one of the references to it, and the last referrer read.
#[derive(Debug, Default)]
struct Cursor {
    document: usize,
    reference: usize,
    after: Option<Bytes>,
}

impl Survey {
    pub fn new(indexes: Arc<Indexes>, op: &wire::Op, now_ms: u64, spares_shared: bool) -> Self {
        let root = keys::document_key(op.collection, &op.id, op.sort.as_deref());
        let mut reach = Reach::new(&indexes, &root, spares_shared);
        reach.bytes_max = PASS_BYTES_MAX;
        Self {
            reach,
            seen: [root.clone()].into(),
            indexes,
            now_ms,
            found: vec![(root, 0)],
            key_bytes: 0,
            phase: OnDelete::Cascade,
            cursor: Cursor::default(),
            obstacles: Vec::new(),
        }
    }

    /// Whether a reference that is already enforced still lacks rows, so that the pass could miss an obstacle.
    pub fn must_wait(&self) -> bool {
        self.reach.collections.iter().flat_map(|&id| self.indexes.guarding(id)).any(|one| one.awaits_rows())
    }

    /// Reads one page, and returns whether there are more.
    ///
    /// # Errors
    /// [`StoreError`] of the engine.
    pub fn next_page(&mut self, view: &dyn View) -> Result<bool, StoreError> {
        let (overlay, indexes, mut read) = (Overlay::new(view), Arc::clone(&self.indexes), 0);
        while read < PAGE_ROWS {
            if self.phase == OnDelete::Cascade && (self.is_full() || self.cursor.document == self.found.len())
            {
                (self.phase, self.cursor) = (OnDelete::Restrict, Cursor::default());
            }
            let next = self.found.get(self.cursor.document).filter(|_| self.obstacles.len() < OBSTACLES_MAX);
            let Some((target, depth)) = next.cloned() else { return Ok(false) };
            let phase = self.phase;
            let mut references =
                indexes.guarding(collection_of(&target)).filter(|one| one.on_delete() == phase);
            let Some(reference) = references.nth(self.cursor.reference) else {
                self.cursor = Cursor { document: self.cursor.document + 1, ..Cursor::default() };
                continue;
            };
            let after = self.cursor.after.take();
            // Skip these referrers, because `reach` may read no more and so cannot tell whether they stay.
            if phase == OnDelete::Restrict
                && self.reach.is_exhausted()
                && self.reach.collections.contains(&reference.info.collection)
            {
                self.cursor.reference += 1;
                continue;
            }
            let page: Vec<Referrer> = referrers(&overlay, &reference.info, &target, after.as_deref())
                .take(PAGE_ROWS)
                .collect::<Result<_, _>>()?;
            read += 1 + page.len();
            match page.get(PAGE_ROWS - 1) {
                Some(last) => self.cursor.after = Some(last.key.clone()),
                None => self.cursor.reference += 1,
            }
            for referrer in page {
                if !referrer.is_visible(self.now_ms) {
                    continue;
                }
                let may_stay = phase == OnDelete::Restrict || self.reach.may_spare(reference);
                if may_stay && self.reach.fate(&overlay, &referrer.key, |_| false)? == Fate::Stays {
                    self.report(reference, &referrer.key, false);
                } else if phase == OnDelete::Cascade {
                    self.add(reference, referrer.key, depth + 1);
                }
            }
        }
        Ok(true)
    }

    fn is_full(&self) -> bool {
        self.found.len() >= DOCUMENTS_MAX || self.key_bytes >= KEY_BYTES_MAX
    }

    fn add(&mut self, reference: &Index, key: Bytes, depth: usize) {
        if self.is_full() || !self.seen.insert(key.clone()) {
            return;
        }
        self.reach.add(key.clone());
        if depth > CASCADE_DEPTH_MAX {
            return self.report(reference, &key, true);
        }
        self.key_bytes += key.len();
        self.found.push((key, depth));
    }

    fn report(&mut self, reference: &Index, key: &[u8], too_deep: bool) {
        if self.obstacles.len() < OBSTACLES_MAX {
            self.obstacles.push(wire::Obstacle {
                reference: reference.info.id,
                referrer: keys::parse_key(key),
                too_deep,
            });
        }
    }
}
