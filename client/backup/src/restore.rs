//! Restores a cut: verifies its files, splits shards, creates closed collections, installs the records, builds the
//! indexes, checks the references, and opens the collections and their subscriptions. Every step can be repeated, and
//! the cluster keeps the progress.

pub(crate) mod choice;
mod definitions;
mod erased;
pub(crate) mod install;
mod outcome;
pub(crate) mod point;
mod references;
pub(crate) mod running;
mod shards;
mod subscriptions;
pub(crate) mod versions;

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};
use borough_net::exchange::backup::BackupClient;
use borough_proto::cluster::format;
use borough_proto::data::positions::HashRange;
use borough_proto::wire;

use self::choice::{Unfinished, choose, fingerprint, select, subscriptions_using};
pub(crate) use self::definitions::{violations, wait_for_index, wait_unless_blocked};
use self::install::{Claims, Installer};
pub use self::outcome::{NotRestored, Restored};
use self::point::Scope;
use crate::chains::plan::{Plan, Purpose, Side, refuse_damage};
use crate::erasures::Erasures;
use crate::format::{Collection, Subscription};
use crate::verify::visit_files;
use crate::{BackupOptions, Event, Observer, Phase, Point, Storage, Worker, cluster_time_ms, without_hint};

const POLL_EVERY: Duration = Duration::from_millis(100);
const KEYS_LINGER: &str = "repeat undone writes with new idempotency keys; restores forget the old ones only after \
                           `borough cluster upgrade`";

#[derive(Debug, Clone, Default)]
pub struct RestoreOptions {
    pub point: Point,
    /// The words that gave a [`Point::Moment`], such as `10m ago`. The same words resume an unfinished restore.
    pub typed_time: Option<String>,
    /// The flags besides `--from` that open the storage, for the command that finishes an unfinished restore.
    pub storage_flags: Vec<String>,
    /// Restore only this collection.
    pub collection: Option<String>,
    /// The new name of `collection`.
    pub rename: Option<String>,
    /// With `rename`, enforce the copy's references to other collections, so that it takes part in their deletions.
    pub enforce_references: bool,
    /// Give documents the time to live that they had left at the cut.
    pub remaining_expiry: bool,
    /// Delete collections of the same name even if they have documents.
    pub replace: bool,
    /// Leave out the subscriptions and their events.
    pub skip_subscriptions: bool,
    /// Also restore what was erased after that point.
    pub even_if_erased: bool,
    /// The cut whose definitions to restore, if the backups cannot tell those of a [`Point::Moment`].
    pub definitions: Option<Side>,
    /// Refuse unless the cut's file has this SHA-256, which covers every file that the restore reads.
    pub pin: Option<String>,
}

impl RestoreOptions {
    fn scope(&self) -> Scope<'static> {
        if self.collection.is_some() { Scope::Collection } else { Scope::Everything }
    }

    fn includes(&self, collection: &str) -> bool {
        self.collection.as_ref().is_none_or(|only| only == collection)
    }

    /// Whether one collection is restored under another name, which must leave the live collections unaffected.
    fn is_copy(&self) -> bool {
        self.collection.is_some() && self.rename.is_some() && self.rename != self.collection
    }
}

/// Restores a cut, or resumes the unfinished restore with the same options. Check [`Restored::not_restored`].
pub async fn restore(
    client: &BackupClient,
    storage: &Storage,
    options: &RestoreOptions,
    observer: Observer<'_>,
) -> Result<Restored> {
    let not_restored = Mutex::new(Vec::new());
    let listed = || not_restored.lock().unwrap_or_else(PoisonError::into_inner);
    let observer: Observer<'_> = &|event| match event {
        Event::NotRestored(one) => listed().push(one),
        event => observer(event),
    };
    let (mut plan, unfinished) = Box::pin(choose(client, storage, options, observer)).await?;
    plan.check_pin(options.pin.as_deref())?;
    let purpose = if options.skip_subscriptions { Purpose::RestoreUnsubscribed } else { Purpose::Restore };
    plan.settle(options.definitions, purpose, |name| options.includes(name), observer)?;
    let cut = &plan.cut;
    if let Some(between) = &plan.between {
        between.describe(cut.number, observer);
    }
    let collections = select(cut, options)?;
    let subscriptions = subscriptions::select(cut, options);
    let job = Job { client, storage, options, observer, plan: &plan, collections, subscriptions };
    match unfinished {
        Some(_) => observer(Event::Notice(format!("resuming the restore of backup {}", cut.number))),
        // Refuse now, not after the verification.
        None => drop(job.replaced().await?),
    }
    if let Some(mut warning) = cut.time_warning(cluster_time_ms(client).await?) {
        // It takes a cut that says which shards were ahead.
        if cut.times_ahead.is_some() {
            warning += "; with --expiry remaining, the documents count from the restore instead";
        }
        observer(Event::Warning(warning));
    }
    let erased = Box::pin(job.with_marks(job.run(unfinished))).await?;
    let not_restored = listed().clone();
    Ok(Restored {
        cut: cut.number,
        time_ms: cut.time_ms,
        collections: job.collections.iter().map(|collection| collection.name.clone()).collect(),
        subscriptions: job.subscriptions.iter().map(|subscription| subscription.name.clone()).collect(),
        erased,
        not_restored,
    })
}

struct Job<'a> {
    client: &'a BackupClient,
    storage: &'a Storage,
    options: &'a RestoreOptions,
    observer: Observer<'a>,
    plan: &'a Plan,
    collections: Vec<Collection>,
    subscriptions: Vec<Subscription>,
}

impl Job<'_> {
    /// Returns how many erased documents it has left out.
    async fn run(&self, unfinished: Option<Unfinished>) -> Result<u64> {
        let is_new = unfinished.is_none();
        let mut erasures;
        let (name, started_ms) = if let Some(Unfinished { name, started_ms }) = unfinished {
            running::with_lease(self.client, &name, Box::pin(self.verify())).await?;
            erasures = running::with_lease(self.client, &name, Box::pin(self.find_erasures())).await?;
            (name, started_ms)
        } else {
            let bytes = Box::pin(self.verify()).await?;
            erasures = Box::pin(self.find_erasures()).await?;
            Box::pin(shards::create(self.client, bytes, self.observer)).await?;
            let started_ms = cluster_time_ms(self.client).await?;
            (choice::name(self.storage, self.options, self.plan, started_ms), started_ms)
        };
        let begin = Box::pin(self.prepare(is_new)).await?;
        let fill = Box::pin(self.begin_and_fill(&name, begin, started_ms, &mut erasures));
        let restore = running::with_lease(self.client, &name, fill).await?;
        running::lease(self.client, &name, Duration::ZERO).await;
        Box::pin(self.report(&restore, &erasures))
            .await
            .context("the restore has finished, but its result was not checked")
    }

    /// Verifies all files first, although they are then read twice. Otherwise `--replace` could delete a collection and
    /// then meet a damaged file. Returns about how many bytes the documents take.
    async fn verify(&self) -> Result<u64> {
        let cut = &self.plan.cut;
        let indexes = self.collections.iter().map(|collection| {
            (collection.id, collection.indexes.iter().map(|index| index.info(collection.id)).collect())
        });
        let mut size =
            shards::SizeEstimate::new(indexes.collect(), cut.time_until(cluster_time_ms(self.client).await?));
        let damage =
            visit_files(self.storage, self.plan, true, self.observer, |record| size.add(record)).await?;
        refuse_damage(cut.number, &damage)?;
        Ok(size.bytes())
    }

    /// The last checks and backups before the cluster is changed.
    async fn prepare(&self, is_new: bool) -> Result<wire::BeginRestore> {
        let replaced = self.replaced().await?;
        let map = self.client.map().await?;
        // A meta leader of release 0.7 would drop the options that it does not know.
        let needed = self.collections.iter().map(Collection::data_format).max().unwrap_or(0);
        format::check_definitions(map.wire(), needed).map_err(anyhow::Error::msg)?;
        let begin = wire::BeginRestore {
            collections: self.collections.iter().map(Collection::info).collect(),
            replaces: replaced,
            subscriptions: self.subscriptions.iter().map(Subscription::restored).collect(),
        };
        if is_new && !(self.options.is_copy() && begin.replaces.is_empty()) {
            self.save_changes(&begin.replaces).await?;
        }
        Ok(begin)
    }

    async fn begin_and_fill(
        &self,
        name: &str,
        begin: wire::BeginRestore,
        started_ms: u64,
        erasures: &mut Erasures,
    ) -> Result<wire::Restore> {
        let map = self.client.map().await?;
        let affected: BTreeSet<_> =
            begin.replaces.iter().flat_map(|&id| subscriptions_using(map.wire(), id)).collect();
        let restore = self.client.begin_restore(name, begin).await?;
        for name in affected.into_iter().filter(|name| self.subscriptions.iter().all(|own| own.name != *name))
        {
            let text = format!("subscription {name} used a replaced collection; create it again afterwards");
            (self.observer)(Event::Notice(text));
        }
        if self.options.replace && !restore.undoes_keys {
            (self.observer)(Event::Warning(KEYS_LINGER.to_owned()));
        }
        let filled = Box::pin(self.fill(&restore, started_ms, erasures)).await;
        filled.context("the restore is unfinished; run the same command to resume it")?;
        Ok(restore)
    }

    fn is_subscribed(&self, collection: &Collection) -> bool {
        self.subscriptions.iter().any(|subscription| subscription.collection == collection.name)
    }

    fn installer<'e>(
        &'e self,
        restore: &wire::Restore,
        started_ms: u64,
        erasures: &'e Erasures,
    ) -> Installer<'e> {
        let Self { client, storage, observer, plan, options, .. } = *self;
        let subscription_ids = self.subscriptions.iter().map(|old| old.definition.id);
        Installer {
            client,
            storage,
            observer,
            plan,
            restore: restore.id,
            ids: self.collections.iter().map(|old| old.id).zip(restore.collections.iter().copied()).collect(),
            subscription_ids: subscription_ids.zip(restore.subscriptions.iter().copied()).collect(),
            subscribed: self.subscriptions.iter().map(|old| old.definition.collection).collect(),
            shard_times: plan.cut.shard_times(started_ms),
            remaining_from_ms: options.remaining_expiry.then_some(started_ms),
            with_keys: options.collection.is_none() || (restore.undoes_keys && !options.is_copy()),
            files_before: 0,
            claims: Claims::default(),
            erasures,
        }
    }

    async fn fill(&self, restore: &wire::Restore, started_ms: u64, erasures: &mut Erasures) -> Result<()> {
        // From here on, the nodes refuse erasures in the restored collections.
        Box::pin(erasures.catch_up(self.client, self.storage, self.observer)).await?;
        let cut = &self.plan.cut;
        for (collection, &id) in self.collections.iter().zip(&restore.collections) {
            // Documents that have expired since the cut give their events as soon as all are installed.
            if let Some(images) = collection.changes().filter(|_| self.is_subscribed(collection)) {
                self.client.set_changes(id, images).await?;
            }
        }
        (self.observer)(Event::Phase(Phase::Restore, self.plan.files().count()));
        self.installer(restore, started_ms, erasures).run().await?;
        let (highest, map) = (cut.positions.highest(HashRange::ALL), self.client.map().await?);
        // The cluster that was backed up is past all versions that it has given out.
        let is_own = self.plan.cluster.as_deref() == Some(map.cluster_id());
        let floor = if is_own { highest } else { versions::floor(highest, map.cluster_id(), self.observer) };
        self.client.raise(restore.id, floor, cut.time_until(started_ms)).await?;
        Box::pin(self.create_definitions(restore)).await?;
        if self.options.is_copy() {
            self.save_changes(&[]).await?;
        }
        Ok(self.client.finish_restore(restore.id, self.options.is_copy()).await?)
    }

    /// Backs up the changes that the cluster holds, so that the restore discards no history. It is called at the last
    /// point at which a cut has all collections: before any is replaced, or once a copy is complete.
    async fn save_changes(&self, replaced: &[u32]) -> Result<()> {
        // The cut is reported as a notice, because scripts that read a restore's output expect no cut event.
        let observer = |event| match event {
            Event::Cut(cut) => {
                (self.observer)(Event::Notice(format!("saved the latest changes as backup {}", cut.cut)))
            }
            Event::Notice(_) | Event::Warning(_) => (self.observer)(event),
            _ => {}
        };
        let worker = Worker::new(self.client, self.storage, BackupOptions::default(), &observer);
        // This location need not have a chain of this cluster, or be writable.
        if self.options.replace
            && !replaced.is_empty()
            && !Box::pin(worker.cover_restored(replaced)).await?
            && let Err(error) = Box::pin(worker.cover(replaced)).await
        {
            let error = without_hint(&error);
            let reason = error.split([';', '\n']).next().unwrap_or_default();
            (self.observer)(Event::Warning(format!("these backups cannot undo this restore: {reason}")));
        }
        Ok(())
    }
}
