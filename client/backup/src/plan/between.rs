//! Plans a restore to a moment between two cuts.
//!
//! The plan has the files of the later cut, and a [`Moment`] that filters its last increment. If the later cut begins a
//! new chain, the bridge between the chains and that cut's changes serve as the increment.
//!
//! Changes of definitions are not recorded, so the definitions come from the two cuts. Those of the earlier cut win,
//! because the mistake that is being undone may have changed them. The later cut adds the collections that had been
//! created and written to by that moment.

use std::collections::HashSet;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use borough_proto::http_api::format_time;
use borough_proto::positions::HashRange;
use borough_proto::wire::CopyRecord;

use super::{CHOOSE, Plan, refuse_damage};
use crate::by_time::last_until;
use crate::format::{Collection, Cut};
use crate::moment::{Moment, Survey};
use crate::verify::visit_files;
use crate::{Chain, Event, Observer, Storage};

/// The part of a [`Plan`] that is only needed for a moment between two cuts.
pub(crate) struct Between {
    pub moment: Moment,
    /// The names of the last increment's files, whose records `moment` filters.
    pub files: HashSet<String>,
    /// The collections whose definitions come from the later cut.
    pub new_collections: Vec<String>,
    /// The later cut's other new collections, which had no documents yet.
    pub empty_collections: Vec<String>,
    /// The collections that had changes, but are in neither cut.
    pub unknown_collections: HashSet<u32>,
    /// The earlier cut's collections whose names belong to other collections in the later cut. They may have been
    /// replaced before or after the moment.
    pub replaced_collections: Vec<String>,
}

impl Between {
    /// Warns of the collections that `is_chosen` and that may not have existed any more at the moment.
    pub fn doubt(&self, later: u64, is_chosen: impl Fn(&str) -> bool, observer: Observer<'_>) {
        for name in self.replaced_collections.iter().filter(|name| is_chosen(name)) {
            observer(Event::Warning(format!(
                "collection {name} was replaced between cuts {} and {later}; this restores the older one, even if it was \
                 gone by that time",
                later - 1
            )));
        }
    }

    /// Says where the definitions come from, and what is missing. `later` is the number of the cut after the moment.
    pub fn describe(&self, later: u64, observer: Observer<'_>) {
        let mut text = format!("the definitions and subscriptions are those of cut {}", later - 1);
        if !self.new_collections.is_empty() {
            text += &format!(", and of cut {later} for {}", self.new_collections.join(", "));
        }
        observer(Event::Notice(text));
        if self.moment.erased_writes > 0 {
            observer(Event::Warning(format!(
                "an erasure has since removed {} of the writes between cut {} and that moment; their documents are missing, \
                 also from transactions",
                self.moment.erased_writes,
                later - 1
            )));
        }
        if !self.unknown_collections.is_empty() {
            observer(Event::Warning(format!(
                "neither cut {} nor cut {later} has {} of the collections that were written to by then; those are restored \
                 copies, or were both created and deleted in between",
                later - 1,
                self.unknown_collections.len()
            )));
        }
    }
}

impl Plan {
    /// The plan for the state at `time_ms`. If a cut has exactly that time, it is the ordinary plan of that cut.
    pub(super) async fn at_moment(
        storage: &Storage,
        chains: &[Chain],
        time_ms: u64,
        now_ms: u64,
        id: Option<&str>,
    ) -> Result<Self> {
        let time = format_time(time_ms);
        let found = last_until(storage, chains, time_ms, now_ms).await.context(CHOOSE)?;
        let found = found
            .and_then(|number| Some((number, chains.iter().find(|chain| chain.cuts.contains(&number))?)));
        let Some((number, chain)) = found else {
            bail!(
                "{time} is before the first backup in {storage}; nothing was changed\nhint: see `borough backup list`"
            )
        };
        let mut earlier = storage.unseal(chain.cut(storage, number).await?.0).await?;
        let last = if earlier.time_ms == time_ms { number } else { number + 1 };
        let plan = if chain.cuts.contains(&last) {
            Some(Self::of(storage, chain, last, true).await?)
        } else {
            Box::pin(Self::across_bridge(storage, chains, chain, last)).await?
        };
        let Some(mut plan) = plan else {
            bail!(
                "no backup has the changes between cut {number} of {} and {time}; nothing was changed\nhint: restore that \
                 cut with --cut {number}, or see `borough backup list`",
                format_time(earlier.time_ms)
            );
        };
        refuse_damage(last, &plan.damage)?;
        if last == number {
            return Ok(plan);
        }
        ensure!(
            earlier.times_ahead.as_ref().is_none_or(|times| times.highest(HashRange::ALL) <= time_ms),
            "a shard's time was ahead of {time} at cut {number}; nothing was changed\nhint: restore with --cut {number} \
             or --cut {last}"
        );
        // These pages may have been read after the moment.
        let too_new = format!("{}.", plan.cut.restored_stem());
        plan.pages.retain(|file| !file.name.starts_with(&too_new));
        let first_file = plan.changes.len() - plan.last_changes;
        let increment =
            Self { changes: plan.changes.iter().skip(first_file).cloned().collect(), ..Self::default() };
        let restored_ms = plan.cut.restores.closed_ms.filter(|&closed_ms| closed_ms <= time_ms);
        // If a collection was replaced, all ids are surveyed, because the writes of others can show when that happened.
        let id = id.filter(|_| restored_ms.is_none() && replaced(&earlier, &plan.cut).is_empty());
        let mut moment = Box::pin(increment.survey(storage, last, time_ms, id)).await?.finish(&plan.cut)?;
        if let Some(restored_ms) = restored_ms.filter(|_| !earlier.is_only_history()) {
            leave_out_restored(&mut earlier, &plan.cut, restored_ms, &moment);
        }
        let mut replaced_collections = replaced(&earlier, &plan.cut);
        let mut written = std::mem::take(&mut moment.collections);
        let (new_collections, mut empty_collections) =
            merge_definitions(&mut plan.cut, earlier, &mut written);
        // Their names may have belonged to restored collections then.
        empty_collections.retain(|_| restored_ms.is_none());
        replaced_collections.retain(|name| !new_collections.contains(name));
        (plan.cut.time_ms, plan.cut.times_ahead) = (time_ms, None);
        let files = increment.changes.into_iter().map(|file| file.name).collect();
        plan.between = Some(Arc::new(Between {
            moment,
            files,
            new_collections,
            empty_collections,
            unknown_collections: written,
            replaced_collections,
        }));
        Ok(plan)
    }

    /// Surveys the increment of `cut`. For one `id`, its own changes are usually enough. All changes are read only if
    /// it has a part of a transaction after the moment, because another shard's part may be before the moment.
    async fn survey(&self, storage: &Storage, cut: u64, time_ms: u64, id: Option<&str>) -> Result<Survey> {
        if let Some(id) = id
            && let own = Self::narrowed(&self.changes, id)
            && own.changes.len() < self.changes.len()
        {
            let mut survey = Survey::new(time_ms);
            let add = |record: &CopyRecord| {
                if record.id == id {
                    survey.add(record);
                }
            };
            refuse_damage(cut, &visit_files(storage, &own, true, &drop, add).await?)?;
            if !survey.has_late_parts() {
                return Ok(survey);
            }
        }
        let mut survey = Survey::new(time_ms);
        refuse_damage(cut, &visit_files(storage, self, true, &drop, |record| survey.add(record)).await?)?;
        Ok(survey)
    }

    /// Treats the next chain's `first` cut as an increment of the `old` chain, if a bridge leads there.
    async fn across_bridge(
        storage: &Storage,
        chains: &[Chain],
        old: &Chain,
        first: u64,
    ) -> Result<Option<Self>> {
        let Some(new) = chains.iter().find(|chain| chain.cuts.contains(&first)) else { return Ok(None) };
        let Some(bridge) = new.head.clone()?.bridge.filter(|bridge| bridge.cut + 1 == first) else {
            return Ok(None);
        };
        let (mut plan, next) =
            (Self::of(storage, old, first - 1, true).await?, Self::of(storage, new, first, true).await?);
        plan.damage.extend(next.check_bridge(new).err().into_iter().chain(next.damage));
        plan.last_changes = bridge.history().count() + next.changes.len();
        plan.changes.extend(bridge.history().cloned().chain(next.changes));
        // The plan has no checksum, because no pin covers both chains. It names the older chain, because that is the
        // one that `--keep` must spare during the restore.
        (plan.cut, plan.checksum) = (Cut { chain: old.name.clone(), ..next.cut }, None);
        Ok(Some(plan))
    }
}

/// Fails for a time after a restore has closed the chain. Only the collections that it has not touched can be restored then.
pub(crate) fn refuse_closed(closed_ms: Option<u64>, time_ms: u64) -> Result<()> {
    let Some(closed_ms) = closed_ms.filter(|&closed_ms| closed_ms <= time_ms) else { return Ok(()) };
    bail!(
        "no backup covers the time between the restore of {} and the next backup for all collections; nothing was \
         changed\nhint: choose an earlier time, or one of the other collections with --collection",
        format_time(closed_ms)
    )
}

/// Removes the collections that the restore which ended at `restored_ms` may have replaced: they are gone by the `later` cut,
/// and have not changed since that restore. If one was in fact deleted later, an earlier moment has the same documents.
fn leave_out_restored(earlier: &mut Cut, later: &Cut, restored_ms: u64, moment: &Moment) {
    let is_gone = |old: &mut Collection| {
        later.collections.iter().all(|new| new.id != old.id)
            && moment.last_changes.get(&old.id).is_none_or(|&last_ms| last_ms <= restored_ms)
    };
    let gone = Vec::from_iter(earlier.collections.extract_if(.., is_gone).map(|old| old.name));
    earlier.restoring.extend(gone);
}

/// The names that belong to another collection in the `later` cut.
fn replaced(earlier: &Cut, later: &Cut) -> Vec<String> {
    let is_taken = |old: &&Collection| {
        later.restoring.contains(&old.name)
            || later.collections.iter().any(|new| new.name == old.name && new.id != old.id)
    };
    earlier.collections.iter().filter(is_taken).map(|old| old.name.clone()).collect()
}

/// Gives the later `cut` the definitions that held at the moment. Returns the names of its new collections: first those
/// that had been written to, which keep their definitions, and then those that were still empty.
///
/// `written` has the collections with changes up to the moment. Only those that neither cut knows remain in it.
fn merge_definitions(
    cut: &mut Cut,
    mut earlier: Cut,
    written: &mut HashSet<u32>,
) -> (Vec<String>, Vec<String>) {
    for collection in &earlier.collections {
        written.remove(&collection.id);
    }
    cut.collections.retain(|collection| !cut.restores.installed.contains(&collection.id));
    let unwritten = cut.collections.extract_if(.., |collection| !written.remove(&collection.id));
    let empty = unwritten
        .map(|collection| collection.name)
        .filter(|name| earlier.collections.iter().all(|old| old.name != *name))
        .collect();
    cut.restoring = earlier.restoring;
    let new: Vec<_> = cut.collections.iter().map(|collection| collection.name.clone()).collect();
    // A collection whose name had been taken again was deleted by then.
    earlier.collections.retain(|collection| !new.contains(&collection.name));
    cut.collections.splice(..0, earlier.collections);
    if let Some((own, mut older)) = cut.subscriptions.as_mut().zip(earlier.subscriptions) {
        own.retain(|subscription| new.contains(&subscription.collection));
        older.retain(|old| !new.contains(&old.collection) && own.iter().all(|new| new.name != old.name));
        own.splice(..0, older);
    }
    (new, empty)
}
