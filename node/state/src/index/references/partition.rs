//! Orders one step of a `:deleteAll` so that it leaves no orphan, wherever it ends.
//!
//! It walks from each document to its referrers, and deletes a document once those are gone. The documents of a cycle
//! form a **group**, and go together; this is the path-based algorithm for strongly connected components. A chain or a
//! cycle that is longer than a step is **cut**: a document that a later step deletes loses its field first, whatever
//! its rules say, or all fields if an index could refuse that. `id` and `sort` cannot be cut, but the number of
//! collections bounds the chains of those.
//!
//! Referrers in collections that the request does not name follow their `onDelete`, so only those can refuse it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::limits::{CASCADE_BYTES_MAX, CASCADE_DOCUMENTS_MAX};
use borough_proto::wire::op_reply::ReferenceRefusal;
use borough_proto::wire::reference::OnDelete;
use borough_proto::wire::{self, OpStatus};
use bytes::Bytes;

use super::cascade::{OldBody, OnConflict};
use super::lookup::{collection_of, first_referrer, referrers, stored_targets};
use super::reach::{Fate, Reach};
use crate::apply::refusal::{Stop, blocked_if};
use crate::documents::delete_all::{STEP_BYTES_MAX, STEP_DOCUMENTS_MAX};
use crate::index::Index;
use crate::index::misfits::Rule;
use crate::{Apply, View, status};

/// The links within cycles that a step follows before it cuts them.
pub(super) const CYCLIC_LINKS_MAX: usize = 10_000;
/// The documents that are read to learn whether a cascade reaches a referrer.
const ANCESTORS_MAX: usize = 32;

/// Handles the link of a reference from a target to a live referrer.
type Follow<'f, A> = dyn FnMut(&mut A, &mut Walk, &Index, &Bytes, Bytes) -> Result<(), Stop> + 'f;

#[derive(Default)]
pub(super) struct Walk {
    /// The collections that the request names.
    scope: BTreeSet<u32>,
    erases: bool,
    /// The documents that wait for their referrers, in the order in which they were reached.
    pub open: Vec<Open>,
    pub open_bytes: usize,
    /// The place of each document in `open`.
    places: BTreeMap<Bytes, usize>,
    /// The places at which groups begin, ascending.
    groups: Vec<usize>,
    /// Each document on the path refers to the one before it.
    path: Vec<Visit>,
    pub cyclic_links: usize,
    /// How many visible documents in `scope` were deleted.
    deleted: u32,
    /// The step has ended before the walk.
    pub is_unfinished: bool,
}

pub(super) struct Open {
    pub key: Bytes,
    /// Its part of [`Walk::open_bytes`], or 0 if it has not been read.
    pub bytes: usize,
}

/// How far the walk has come through a document's referrers.
struct Visit {
    key: Bytes,
    place: usize,
    /// The number of references that are done.
    references: usize,
    after: Option<Bytes>,
}

impl Walk {
    pub fn depth(&self) -> usize {
        self.path.len()
    }

    pub fn place_of(&self, key: &[u8]) -> Option<usize> {
        self.places.get(key).copied()
    }

    pub fn enter(&mut self, key: Bytes, bytes: usize) {
        let place = self.open.len();
        debug_assert!(
            self.groups.last() < Some(&place),
            "groups begin at {:?}, not before {place}",
            self.groups
        );
        self.open.push(Open { key: key.clone(), bytes });
        self.open_bytes += bytes;
        self.places.insert(key.clone(), place);
        self.groups.push(place);
        self.path.push(Visit { key, place, references: 0, after: None });
        debug_assert_eq!(self.places.len(), self.open.len(), "a document is open twice");
    }

    /// Joins the documents from `place` on into one group.
    pub fn close_cycle(&mut self, place: usize) {
        self.cyclic_links += 1;
        self.groups.truncate(self.groups.partition_point(|&start| start <= place));
    }

    /// Whether the open documents exceed a step by this much.
    fn exceeds_step(&self, documents: usize, bytes: usize) -> bool {
        self.open.len() >= STEP_DOCUMENTS_MAX + documents || self.open_bytes >= STEP_BYTES_MAX + bytes
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Deletes as many of the `first` documents in the collections `scope` as one step may, each after its referrers.
    pub(crate) fn delete_referrers_first(
        &mut self,
        id: &str,
        first: Vec<Bytes>,
        scope: &[u32],
        erases: bool,
    ) -> Result<wire::OpReply, Stop> {
        let walk = Walk { scope: scope.iter().copied().collect(), erases, ..Walk::default() };
        self.refuse_early(&walk.scope, id)?;
        let spares_shared = self.header.has(Feature::SharedReferrers);
        let mut reach = Reach::of_emptied(&self.shard.indexes, walk.scope.clone(), spares_shared);
        self.walk_step(walk, first, &mut |apply, walk, reference, target, key| {
            apply.follow(&mut reach, walk, reference, target, key)
        })
    }

    /// Continues `walk`, and then walks from each of the `first` documents, until the step is full.
    pub(super) fn walk_step(
        &mut self,
        mut walk: Walk,
        first: Vec<Bytes>,
        follow: &mut Follow<'_, Self>,
    ) -> Result<wire::OpReply, Stop> {
        // The size of a step bounds the work.
        let budget = std::mem::take(&mut self.entry.budget);
        let result = self.walk(&mut walk, first, follow);
        self.entry.budget = budget;
        result?;
        let notes = std::mem::take(&mut self.unit.notes);
        self.list(&notes, &[Rule::Accept])?;
        Ok(wire::OpReply { deleted: walk.deleted, more: walk.is_unfinished, ..status(OpStatus::Deleted) })
    }

    /// Looks at one referrer for each `restrict`, so that its refusal usually comes before any step has deleted anything.
    fn refuse_early(&mut self, scope: &BTreeSet<u32>, id: &str) -> Result<(), Stop> {
        let indexes = Arc::clone(&self.shard.indexes);
        for reference in scope.iter().flat_map(|&collection| indexes.guarding(collection)) {
            if reference.on_delete() != OnDelete::Restrict || scope.contains(&reference.info.collection) {
                continue;
            }
            let Some(referrer) = first_referrer(&self.overlay, &reference.info, id)? else { continue };
            let stays = referrer.is_visible(self.header.time_ms)
                && !self.is_held(&referrer.key, true)
                && !self.is_doomed(scope, &referrer.key)?;
            if stays {
                return Err(reference
                    .refuse(ReferenceRefusal::StillReferenced)
                    .blaming(&referrer.key)
                    .into());
            }
        }
        // Every step repeats these reads, so they must not shorten it.
        self.unit.cascaded_bytes = 0;
        Ok(())
    }

    fn walk(
        &mut self,
        walk: &mut Walk,
        first: Vec<Bytes>,
        follow: &mut Follow<'_, Self>,
    ) -> Result<(), Stop> {
        let (indexes, mut first) = (Arc::clone(&self.shard.indexes), first.into_iter());
        while !(walk.is_unfinished || (walk.path.is_empty() && first.as_slice().is_empty())) {
            let changes = self.unit.cascaded.len();
            if changes >= STEP_DOCUMENTS_MAX || (changes > 0 && self.unit.cascaded_bytes >= STEP_BYTES_MAX) {
                walk.is_unfinished = true;
                break;
            }
            let Some(visit) = walk.path.last_mut() else {
                self.enter(walk, first.next().unwrap_or_default())?;
                continue;
            };
            let (target, done) = (visit.key.clone(), visit.references);
            let Some(reference) = indexes.guarding(collection_of(&target)).nth(done) else {
                self.leave(walk)?;
                continue;
            };
            blocked_if(reference.awaits_rows())?;
            let after = visit.after.take();
            let next =
                referrers(&self.overlay, &reference.info, &target, after.as_deref()).next().transpose()?;
            match next {
                Some(referrer) => {
                    visit.after = Some(referrer.key.clone());
                    blocked_if(self.is_held(&referrer.key, true))?;
                    if referrer.is_visible(self.header.time_ms) {
                        follow(self, walk, reference, &target, referrer.key)?;
                    } else {
                        // Skipping expired referrers would make a step unbounded. They have a TTL, and so no referrers.
                        self.delete_walked(walk, referrer.key)?;
                    }
                }
                None => visit.references += 1,
            }
        }
        Ok(())
    }

    fn enter(&self, walk: &mut Walk, key: Bytes) -> Result<(), StoreError> {
        let Some(record) = self.overlay.get(&key)? else { return Ok(()) };
        walk.enter(key, record.len());
        Ok(())
    }

    /// Ends the visit of a document. If that is the first of its group, nothing outside the group refers to it any more.
    fn leave(&mut self, walk: &mut Walk) -> Result<(), Stop> {
        let Some(Visit { place, .. }) = walk.path.pop() else { return Ok(()) };
        if walk.groups.pop_if(|start| *start == place).is_some() {
            for Open { key, bytes } in walk.open.split_off(place).into_iter().rev() {
                walk.places.remove(&key);
                walk.open_bytes -= bytes;
                self.delete_walked(walk, key)?;
            }
        }
        Ok(())
    }

    fn delete_walked(&mut self, walk: &mut Walk, key: Bytes) -> Result<(), Stop> {
        let is_named = walk.scope.contains(&collection_of(&key));
        let old_body = if is_named && walk.erases { OldBody::Erased } else { OldBody::Recorded };
        let was_visible = self.delete_cascaded(key, old_body)?;
        walk.deleted += u32::from(is_named && was_visible);
        Ok(())
    }

    fn follow(
        &mut self,
        reach: &mut Reach,
        walk: &mut Walk,
        reference: &Index,
        target: &Bytes,
        key: Bytes,
    ) -> Result<(), Stop> {
        let place = walk.place_of(&key);
        let is_named = walk.scope.contains(&reference.info.collection);
        if is_named {
            let can_cut = !reference.refers_by_key() && key != *target;
            if can_cut && (walk.exceeds_step(0, 0) || walk.cyclic_links >= CYCLIC_LINKS_MAX) {
                return self.unset(reference, key, target, OnConflict::Empty);
            }
        } else if place.is_none() {
            let action = reference.on_delete();
            let mut goes = action == OnDelete::Cascade || self.is_doomed(&walk.scope, &key)?;
            let loses_all_targets = action == OnDelete::Cascade
                && (reference.refers_by_key() || walk.scope.contains(&collection_of(target)));
            if goes && reach.spares_shared && !loses_all_targets {
                match self.fate(reach, &key)? {
                    Fate::Unknown => return self.end_step(walk, reference, &key),
                    fate => goes = fate == Fate::Deleted,
                }
            }
            if !goes {
                if action == OnDelete::Unset {
                    return self.unset(reference, key, target, OnConflict::Refuse);
                }
                return Err(reference.refuse(ReferenceRefusal::StillReferenced).blaming(&key).into());
            }
            // A cut would save the document from the cascade.
            if walk.exceeds_step(CASCADE_DOCUMENTS_MAX, CASCADE_BYTES_MAX) {
                return Err(reference.refuse(ReferenceRefusal::CascadeTooLarge).blaming(&key).into());
            }
            reach.add(key.clone());
        }
        let Some(place) = place else { return Ok(self.enter(walk, key)?) };
        walk.close_cycle(place);
        Ok(())
    }

    /// Whether a cascade from `scope` reaches the document under `key`, as far as its nearest targets show.
    fn is_doomed(&mut self, scope: &BTreeSet<u32>, key: &Bytes) -> Result<bool, StoreError> {
        let indexes = Arc::clone(&self.shard.indexes);
        let mut found = vec![key.clone()];
        let mut next: usize = 0;
        while let Some(key) = found.get(next).cloned() {
            next += 1;
            let collection = collection_of(&key);
            let references =
                indexes.of(collection).filter_map(|index| indexes.reference(collection, index.info.id));
            for reference in references.filter(|reference| reference.on_delete() == OnDelete::Cascade) {
                let Some(record) = self.stored(&key)? else { continue };
                self.unit.cascaded_bytes += record.body.len();
                for target in stored_targets(&reference.info, &key, &record).unwrap_or_default() {
                    // No cascade reaches an old orphan through its missing target.
                    if reference.info.enforce_at_once && self.overlay.get(&target)?.is_none() {
                        continue;
                    }
                    if scope.contains(&collection_of(&target)) {
                        return Ok(true);
                    }
                    if found.len() < ANCESTORS_MAX && !found.contains(&target) {
                        found.push(target);
                    }
                }
            }
        }
        Ok(false)
    }
}
