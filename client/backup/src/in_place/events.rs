//! Decides what each write of a restore does to subscriptions, and counts that for the preview.
//!
//! A write's mark keeps its event from the subscriptions that are limited by type. The shard gives the restored document to
//! a delayed job that is still there, so a job that runs after the preview is not repeated. The mark only has to name the
//! jobs that were cancelled but never ran, and those that only the undone writes have started.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use borough_net::exchange::backup::BackupClient;
use borough_proto::cluster::format::Feature;
use borough_proto::wire::{CopyRecord, Restored, SubscriptionInfo};
use serde::Serialize;

use super::changes::{Changes, read_files};
use super::jobs::Jobs;
use super::{Difference, Preview, fields, live};
use crate::chains::plan::Plan;
use crate::{Observer, Storage, cluster_time_ms};

/// What a restore does to each subscription that it affects, by the subscription's name.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Effects {
    /// How many events it gets.
    pub subscriptions: BTreeMap<String, u64>,
    /// How many events it does not get, because it is limited by type.
    pub withheld: BTreeMap<String, u64>,
    /// How many delayed jobs will run with a restored document.
    pub queued_jobs: BTreeMap<String, u64>,
    pub cancelled_jobs: BTreeMap<String, u64>,
    /// How many overdue jobs are not queued again, because the backups cannot tell whether they have run.
    pub doubtful_jobs: BTreeMap<String, u64>,
}

/// What a write does to its document's delayed job.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// The shard updates or cancels the job, if there is one, as for any write.
    Follow,
    Queue,
    Cancel,
    Doubt,
}

/// Makes the marks of a restore's writes.
#[derive(Default)]
pub struct Marks {
    /// The data format has marks.
    is_supported: bool,
    all_subscriptions: bool,
    subscriptions: Vec<SubscriptionInfo>,
    jobs: Jobs,
    /// The subscriptions for which every job since the start of the interval is known.
    complete: BTreeSet<u64>,
    now_ms: u64,
}

impl Marks {
    /// Reads the backups only if a changed document can have a delayed job.
    pub async fn read(
        client: &BackupClient,
        storage: &Storage,
        start: &Plan,
        preview: &Preview,
        all_subscriptions: bool,
        observer: Observer<'_>,
    ) -> Result<Self> {
        let (map, now_ms) = (client.map().await?, cluster_time_ms(client).await?);
        let (is_supported, subscriptions) =
            (map.has(Feature::RestoredEvents), map.wire().subscriptions.clone());
        let mut marks = Self { is_supported, all_subscriptions, subscriptions, now_ms, ..Self::default() };
        let (jobs, mut delayed) = (&mut marks.jobs, Vec::from_iter(&marks.subscriptions));
        delayed.retain(|info| is_supported && info.delays_jobs());
        let mut changed = BTreeSet::new();
        for history in preview.histories.entries().take_while(|_| !delayed.is_empty()) {
            let history = history?;
            let collection = live::locate(preview, &history)?.1.collection;
            if history.is_change() && delayed.iter().any(|info| info.collection == collection) {
                jobs.follow_document(&history.id, history.sort.as_deref());
                changed.insert(collection);
            }
        }
        delayed.retain(|info| changed.contains(&info.collection));
        if delayed.is_empty() {
            return Ok(marks);
        }
        let earlier = |info: &SubscriptionInfo| {
            let collection = map.wire().collections.iter().find(|one| one.id == info.collection)?;
            let mut listed = start.cut.subscriptions.iter().flatten();
            Some(listed.find(|one| one.name == info.name && one.collection == collection.name)?.definition.id)
        };
        delayed.iter().for_each(|info| jobs.follow_subscription(info.id, earlier(info)));
        // No file is skipped, because its name tells only which documents it has.
        let files = start.files().collect();
        Box::pin(read_files(storage, start, files, observer, |_, record| {
            jobs.add(&record);
            Ok(())
        }))
        .await?;
        jobs.start();
        let visit = |record: CopyRecord| {
            jobs.add(&record);
            Ok(())
        };
        if start.cluster.as_deref() == Some(map.cluster_id())
            && let Ok(changes) = Box::pin(Changes::new(client, storage, start, None)).await
            && Box::pin(changes.visit(None, observer, visit)).await.is_ok()
            && changes.is_complete
        {
            // A backlog that a restore has installed leaves no changes.
            delayed.retain(|info| {
                earlier(info) == Some(info.id) || !changes.restored.contains(&info.collection)
            });
            marks.complete = delayed.iter().map(|info| info.id).collect();
        }
        marks.jobs.finish();
        Ok(marks)
    }

    fn concerned<'m>(&'m self, difference: &'m Difference) -> impl Iterator<Item = &'m SubscriptionInfo> {
        self.subscriptions.iter().filter(|info| info.collection == difference.key.collection)
    }

    /// Also returns whether the document is known to have a job now.
    fn judge(&self, info: &SubscriptionInfo, difference: &Difference) -> (Verdict, bool) {
        let (id, sort) = (difference.key.id.as_str(), difference.key.sort.as_deref());
        let (fate, is_complete) = (self.jobs.fate(info.id, id, sort), self.complete.contains(&info.id));
        let live = difference.live.as_ref();
        let is_pending = fate.is_pending && is_complete && live.is_some();
        // A write after the preview may have started a job, which may have run.
        let is_outdated =
            is_complete && live.is_some_and(|live| live.version > self.jobs.last_change(id, sort));
        let verdict = match fate.owed_ms() {
            _ if !self.is_supported || !info.delays_jobs() => Verdict::Follow,
            _ if difference.wanted.is_none() || is_outdated => Verdict::Follow,
            Some(_) if is_pending => Verdict::Follow,
            Some(due_ms) if is_complete || due_ms > self.now_ms => Verdict::Queue,
            Some(_) => Verdict::Doubt,
            None if self.jobs.is_newer(info.id) => Verdict::Follow,
            None if difference.is_whole() || moves_job(info, difference) => Verdict::Cancel,
            // A write that stays may have started the job.
            None => Verdict::Follow,
        };
        (verdict, is_pending)
    }

    /// The mark of the write that restores a document, if the data format has marks.
    pub fn of(&self, difference: &Difference) -> Option<Box<Restored>> {
        let with = |wanted: Verdict| -> Vec<u64> {
            let found = self.concerned(difference).filter(|info| self.judge(info, difference).0 == wanted);
            found.map(|info| info.id).collect()
        };
        let (queue_jobs, cancel_jobs) = (with(Verdict::Queue), with(Verdict::Cancel));
        let all_subscriptions = self.all_subscriptions;
        self.is_supported.then(|| Box::new(Restored { all_subscriptions, queue_jobs, cancel_jobs }))
    }

    /// Adds what the write that restores a document does to `effects`.
    pub fn count(&self, difference: &Difference, effects: &mut Effects) {
        for info in self.concerned(difference) {
            let add = |counts: &mut BTreeMap<String, u64>| *counts.entry(info.name.clone()).or_default() += 1;
            let is_event = info.delivers(difference.kind());
            if is_event && (self.all_subscriptions || !info.is_limited_by_type()) {
                add(&mut effects.subscriptions);
                continue;
            }
            match self.judge(info, difference) {
                (Verdict::Doubt, _) => add(&mut effects.doubtful_jobs),
                (Verdict::Cancel, true) => add(&mut effects.cancelled_jobs),
                (_, true) if difference.wanted.is_none() => add(&mut effects.cancelled_jobs),
                (Verdict::Queue, _) | (_, true) => add(&mut effects.queued_jobs),
                (_, false) if is_event => add(&mut effects.withheld),
                (_, false) => {}
            }
        }
    }

    /// Fails if events would have to be withheld, but the data format cannot do that.
    pub fn check(&self, effects: &Effects) -> Result<()> {
        ensure!(
            self.is_supported || effects.withheld.is_empty(),
            "below data format {}, this restore would send events to subscriptions that are limited by type, so their jobs \
             would run again: {}; nothing was changed\nhint: run `borough cluster upgrade`, or add --all-subscriptions to \
             send the events",
            Feature::RestoredEvents.format(),
            Vec::from_iter(effects.withheld.keys().map(String::as_str)).join(", ")
        );
        Ok(())
    }
}

/// Whether the write changes the time of the document's job back.
fn moves_job(info: &SubscriptionInfo, Difference { live, wanted, .. }: &Difference) -> bool {
    let field = info.not_before.as_deref().unwrap_or_default();
    let [now, then] = [live, wanted].map(|state| state.as_ref().map(|one| fields::values(&one.body, field)));
    now != then
}
