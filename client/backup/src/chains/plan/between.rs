//! Plans a restore to a moment between two cuts.
//!
//! The plan has the files of the later cut, and a [`Moment`] that filters its last increment. If the later cut begins a
//! new chain, the bridge between the chains and that cut's changes serve as the increment.
//!
//! The definitions are those of the earlier cut, with the later cut's history up to the moment. If that cut has no
//! history, the plan has a [`Doubt`].

use std::collections::HashSet;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use borough_proto::data::positions::HashRange;
use borough_proto::rest::http_api::format_time;
use borough_proto::text::age::is_future;
use borough_proto::wire::CopyRecord;

use super::doubt::Doubt;
use super::{CHOOSE, Plan, refuse_damage};
use crate::chains::by_time::last_until;
use crate::chains::moment::{Moment, Survey};
use crate::format::{Change, Cut};
use crate::verify::visit_files;
use crate::{Chain, Event, Observer, Storage};

/// The part of a [`Plan`] that is only needed for a moment between two cuts.
pub(crate) struct Between {
    pub moment: Moment,
    /// The names of the last increment's files, whose records `moment` filters.
    pub files: HashSet<String>,
    /// The collections that had changes, but whose definitions no backup has.
    pub unknown_collections: HashSet<u32>,
    /// Set if the backups cannot tell the moment's definitions. [`Plan::settle`] deals with it.
    pub(super) doubt: Option<Doubt>,
}

impl Between {
    /// Says what is missing. `later` is the number of the cut after the moment.
    pub fn describe(&self, later: u64, observer: Observer<'_>) {
        if self.moment.erased_writes > 0 {
            observer(Event::Warning(format!(
                "an erasure has since removed {} of the writes between backup {} and that moment; their documents are missing, \
                 also from transactions",
                self.moment.erased_writes,
                later - 1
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
        let (earlier, _) = chain.cut(storage, number).await?;
        let last = if earlier.time_ms == time_ms { number } else { number + 1 };
        let plan = if chain.cuts.contains(&last) {
            Some(Self::of(storage, chain, last, true).await?)
        } else {
            Box::pin(Self::across_bridge(storage, chains, chain, last)).await?
        };
        let Some(mut plan) = plan else {
            bail!(
                "no backup has the changes between backup {number} of {} and {time}; nothing was changed\nhint: restore that \
                 backup with --cut {number}, or see `borough backup list`",
                format_time(earlier.time_ms)
            );
        };
        refuse_damage(last, &plan.damage)?;
        if last == number {
            return Ok(plan);
        }
        let mut earlier = storage.unseal(earlier).await?;
        ensure!(
            earlier.times_ahead.as_ref().is_none_or(|times| times.highest(HashRange::ALL) <= time_ms),
            "a shard's time was ahead of {time} at backup {number}; nothing was changed\nhint: restore with --cut {number} \
             or --cut {last}"
        );
        // These pages may have been read after the moment.
        let too_new = format!("{}.", plan.cut.restored_stem());
        plan.pages.retain(|file| !file.name.starts_with(&too_new));
        let first_file = plan.changes.len() - plan.last_changes;
        let increment =
            Self { changes: plan.changes.iter().skip(first_file).cloned().collect(), ..Self::default() };
        let mut doubt = (!has_history(&earlier, &plan.cut)).then(|| Doubt::new(&earlier, &plan.cut));
        // The writes of other ids can show that a collection had been replaced by then.
        let id = id.filter(|_| !doubt.as_ref().is_some_and(Doubt::has_replaced));
        let mut moment = Box::pin(increment.survey(storage, last, time_ms, id)).await?.finish(&plan.cut)?;
        let mut unknown_collections = HashSet::new();
        if let Some(doubt) = &mut doubt {
            unknown_collections = doubt.add_written(&mut earlier, moment.collections.clone());
            doubt.add_subscribed(&earlier, &moment.subscriptions);
        } else {
            let history = until(&plan.cut.history, &moment);
            moment.epoch = history.last().map_or(0, |change| change.epoch);
            earlier.replay(history);
        }
        plan.cut.set_definitions(earlier);
        (plan.cut.time_ms, plan.cut.times_ahead) = (time_ms, None);
        let files = increment.changes.into_iter().map(|file| file.name).collect();
        plan.between = Some(Arc::new(Between { moment, files, unknown_collections, doubt }));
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

/// Whether the `later` cut has all changes of definitions since the `earlier` one, with times that can be trusted.
fn has_history(earlier: &Cut, later: &Cut) -> bool {
    let since = later.lineage.as_ref().and_then(|lineage| lineage.since);
    let is_between = |change: &Change| {
        !is_future(earlier.time_ms, change.time_ms) && !is_future(change.time_ms, later.time_ms)
    };
    since.is_some() && since == earlier.epoch() && later.history.iter().all(is_between)
}

/// The changes of definitions up to the moment. The meta leader's clock may be ahead of a shard's, so they go at least
/// as far as the collections, subscriptions and seeks that the moment's other changes belong to.
fn until<'a>(history: &'a [Change], moment: &Moment) -> &'a [Change] {
    let is_needed = |change: &Change| {
        let mut defined = change.subscriptions.iter().map(|subscription| &subscription.definition);
        change.time_ms <= moment.time_ms
            || change.epoch <= moment.epoch
            || change.created.iter().any(|id| moment.collections.contains(id))
            // Only a new subscription has its id as its revision.
            || defined.any(|info| info.id == info.revision && moment.subscriptions.contains_key(&info.id))
    };
    history.iter().rposition(is_needed).and_then(|last| history.get(..=last)).unwrap_or_default()
}
