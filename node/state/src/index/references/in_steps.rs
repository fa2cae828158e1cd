//! One step of deleting a single document, the **root**, with a cascade of any size. Format 7.
//!
//! A step walks depth first from the root to its referrers, as in [`super::partition`], and deletes referrers before
//! their targets, so that no reference dangles. Nothing is stored between steps: each starts again at the root, which
//! is deleted last.
//!
//! A long chain or a large cycle may have to be **cut**, by unsetting one of its links. Since the next step starts at
//! the root, a link may be cut only if the cascades still reach its document without it. A plain chain of cascades
//! therefore cannot be cut. Each step has to descend all of it, which limits its length.

use std::collections::BTreeMap;
use std::sync::Arc;

use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::limits::{CASCADE_BYTES_MAX, CASCADE_DEPTH_MAX};
use borough_proto::wire;
use borough_proto::wire::op_reply::ReferenceRefusal;
use borough_proto::wire::reference::OnDelete;
use bytes::Bytes;

use super::cascade::{OnConflict, without_target};
use super::lookup::stored_targets;
use super::partition::{CYCLIC_LINKS_MAX, Walk};
use super::reach::{Fate, Reach, weight};
use crate::apply::refusal::{Refusal, Stop, blocked_if};
use crate::documents::delete_all::STEP_BYTES_MAX;
use crate::documents::record::Record;
use crate::index::Index;
use crate::{Apply, View, keys};

/// The weight of the cycles that cannot be cut, and so must go in one step.
const CYCLE_BYTES_MAX: usize = STEP_BYTES_MAX + CASCADE_BYTES_MAX;

/// What a walk from one root knows besides its path.
struct Descent {
    reach: Reach,
    /// The documents that the walk has entered through cascades alone, with their places. None is shared.
    anchored: BTreeMap<Bytes, usize>,
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Applies one step. The reply counts its changes, and says whether another step is needed.
    pub(crate) fn delete_in_steps(
        &mut self,
        root: Bytes,
        steps: &wire::InSteps,
    ) -> Result<wire::OpReply, Stop> {
        self.confirm_obstacles(&root, &steps.obstacles)?;
        let reach = Reach::new(&self.shard.indexes, &root, self.header.has(Feature::SharedReferrers));
        let mut descent = Descent { reach, anchored: [(root.clone(), 0)].into() };
        let mut walk = Walk::default();
        walk.enter(root, 0);
        let reply = self.walk_step(walk, Vec::new(), &mut |apply, walk, reference, target, key| {
            apply.descend(&mut descent, walk, reference, target, key)
        })?;
        let count = |kind| self.unit.cascaded.iter().map(|change| u32::from(change.kind == kind)).sum();
        Ok(wire::OpReply {
            deleted: count(wire::ChangeKind::Deleted),
            unset: count(wire::ChangeKind::Merged),
            ..reply
        })
    }

    /// Refuses the step for the first of the leader's findings that still holds.
    fn confirm_obstacles(&self, root: &Bytes, obstacles: &[wire::Obstacle]) -> Result<(), Stop> {
        let indexes = Arc::clone(&self.shard.indexes);
        let mut reach = Reach::new(&indexes, root, self.header.has(Feature::SharedReferrers));
        for obstacle in obstacles {
            let Some(referrer) = &obstacle.referrer else { continue };
            let Some(reference) = indexes.reference(referrer.collection, obstacle.reference) else {
                continue;
            };
            let key = keys::stored_key(referrer);
            blocked_if(self.is_held(&key, false))?;
            let record = reach.read(&self.overlay, &key)?.filter(|one| one.is_visible(self.header.time_ms));
            let Some(record) = record else { continue };
            let may_refuse = reference.on_delete() == OnDelete::Restrict
                || (reference.on_delete() == OnDelete::Cascade && reach.may_spare(reference));
            let why = if obstacle.too_deep {
                ReferenceRefusal::CascadeTooDeep
            } else if may_refuse && self.fate(&mut reach, &key)? != Fate::Deleted {
                ReferenceRefusal::StillReferenced
            } else {
                continue;
            };
            for target in stored_targets(&reference.info, &key, &record).unwrap_or_default() {
                if self.fate(&mut reach, &target)? != Fate::Stays {
                    return Err(reference.refuse(why).blaming(&key).into());
                }
            }
        }
        Ok(())
    }

    /// What the deletion does to the document under `key`. Blocks the unit if that depends on a locked document.
    pub(super) fn fate(&self, reach: &mut Reach, key: &Bytes) -> Result<Fate, Stop> {
        match reach.fate(&self.overlay, key, |key| self.is_held(key, false))? {
            Fate::Locked => Err(Refusal::Blocked.into()),
            fate => Ok(fate),
        }
    }

    /// Follows the link from `target` to its referrer `key`.
    fn descend(
        &mut self,
        descent: &mut Descent,
        walk: &mut Walk,
        reference: &Index,
        target: &Bytes,
        key: Bytes,
    ) -> Result<(), Stop> {
        if key == *target {
            return Ok(());
        }
        if descent.reach.is_exhausted() {
            return self.end_step(walk, reference, &key);
        }
        if let Some(place) = walk.place_of(&key) {
            descent.reach.count_link(&key);
            let is_large = !self.cycle_fits(descent, walk, place, STEP_BYTES_MAX)?
                || walk.cyclic_links >= CYCLIC_LINKS_MAX;
            if is_large && self.can_cut(descent, reference, target, &key, place)? {
                return self.unset(reference, key, target, OnConflict::Empty);
            }
            if !self.cycle_fits(descent, walk, place, CYCLE_BYTES_MAX)? {
                return self.end_step(walk, reference, &key);
            }
            walk.close_cycle(place);
            return Ok(());
        }
        let action = reference.on_delete();
        let cascades = action == OnDelete::Cascade;
        let mut bytes = 0;
        if !cascades || descent.reach.may_spare(reference) {
            match self.fate(&mut descent.reach, &key)? {
                Fate::Deleted if cascades => {}
                Fate::Deleted => bytes = weight(descent.reach.read(&self.overlay, &key)?.as_ref()),
                Fate::Unknown if action != OnDelete::Unset || !self.unit.cascaded.is_empty() => {
                    return self.end_step(walk, reference, &key);
                }
                _ if action == OnDelete::Unset => {
                    return self.unset(reference, key, target, OnConflict::Refuse);
                }
                _ => return Err(reference.refuse(ReferenceRefusal::StillReferenced).blaming(&key).into()),
            }
        }
        let (place, is_too_deep) = (walk.open.len(), walk.depth() > CASCADE_DEPTH_MAX);
        let is_long = is_too_deep || (!cascades && walk.open_bytes >= STEP_BYTES_MAX);
        if is_long && self.can_cut(descent, reference, target, &key, place)? {
            return self.unset(reference, key, target, OnConflict::Empty);
        }
        if is_too_deep {
            return self.end_step(walk, reference, &key);
        }
        if cascades && descent.anchored.contains_key(target) && !descent.reach.shared.contains(&key) {
            descent.anchored.insert(key.clone(), place);
        }
        descent.reach.add(key.clone());
        walk.enter(key, bytes);
        Ok(())
    }

    /// Ends a step that cannot go on at `key`. If it has changed nothing, the next one would get no further.
    pub(super) fn end_step(&self, walk: &mut Walk, reference: &Index, key: &[u8]) -> Result<(), Stop> {
        if self.unit.cascaded.is_empty() {
            return Err(reference.refuse(ReferenceRefusal::CascadeTooDeep).blaming(key).into());
        }
        walk.is_unfinished = true;
        Ok(())
    }

    /// Weighs the open documents from `place` on, and returns whether all weighed ones stay below `bytes_max`.
    fn cycle_fits(
        &self,
        descent: &mut Descent,
        walk: &mut Walk,
        place: usize,
        bytes_max: usize,
    ) -> Result<bool, StoreError> {
        for open in walk.open.iter_mut().skip(place).rev() {
            if walk.open_bytes >= bytes_max {
                break;
            }
            if open.bytes == 0 {
                open.bytes = weight(descent.reach.read(&self.overlay, &open.key)?.as_ref());
                walk.open_bytes += open.bytes;
            }
        }
        Ok(walk.open_bytes < bytes_max)
    }

    /// Whether the document at `place` can lose its link to `target` without escaping the deletion or being emptied.
    fn can_cut(
        &self,
        descent: &mut Descent,
        reference: &Index,
        target: &[u8],
        key: &[u8],
        place: usize,
    ) -> Result<bool, StoreError> {
        if reference.refers_by_key() {
            return Ok(false);
        }
        let Some(old) = descent.reach.read(&self.overlay, key)? else { return Ok(false) };
        let wire::DocumentKey { collection, id, sort } = keys::parse_key(key).unwrap_or_default();
        let op = wire::Op { collection, id, sort, ..Default::default() };
        let Ok(edited) = without_target(&reference.info, &op, &old.body, target) else { return Ok(false) };
        let new = Record { flags: edited.flags, body: edited.body, ..old };
        let parents = descent.reach.parents(key, &new);
        // A parent at a later place may itself be reached only through this document.
        let holds = |parent: &Bytes| descent.anchored.get(parent).is_some_and(|&at| at < place);
        let is_reached =
            place == 0 || parents.iter().any(holds) || parents == descent.reach.parents(key, &old);
        Ok(is_reached && self.is_harmless(key, &old, &new)?)
    }
}
