//! Restores a cut: verifies its files, splits shards, creates closed collections, installs the records, builds the
//! indexes, checks the references, and opens the collections and their subscriptions. Every step can be repeated, and
//! the cluster keeps the progress.

pub(crate) mod install;
pub(crate) mod point;
mod references;
mod shards;
mod subscriptions;
pub(crate) mod versions;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_proto::exchange::backup::BackupClient;
use borough_proto::format::{self, Feature};
use borough_proto::positions::HashRange;
use borough_proto::{ClusterMap, wire};
use serde::Serialize;
use tokio::time::sleep;

use self::install::{Claims, Installer};
use self::point::Scope;
use crate::format::{Collection, Cut, Subscription, sha256};
use crate::plan::{Plan, refuse_damage};
use crate::retention::{self, MARK_LIFETIME};
use crate::verify::visit_files;
use crate::{BackupOptions, Event, Observer, Phase, Point, Storage, Worker, cluster_time_ms};

const POLL_EVERY: Duration = Duration::from_millis(100);
/// The documents that are named for one index.
const NAMED_MAX: usize = 20;

#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    pub point: Point,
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
    /// Refuse unless the cut's file has this SHA-256, which covers every file that the restore reads.
    pub pin: Option<String>,
}

impl RestoreOptions {
    fn scope(&self) -> Scope<'static> {
        if self.collection.is_some() { Scope::Collection } else { Scope::Everything }
    }

    /// Whether one collection is restored under another name, which must leave the live collections unaffected.
    fn is_copy(&self) -> bool {
        self.collection.is_some() && self.rename.is_some() && self.rename != self.collection
    }
}

#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Restored {
    pub cut: u64,
    #[serde(rename = "time", serialize_with = "crate::event::rfc3339")]
    pub time_ms: u64,
    pub collections: Vec<String>,
    pub subscriptions: Vec<String>,
}

/// Restores a cut, or resumes the unfinished restore with the same options.
pub async fn restore(
    client: &BackupClient,
    storage: &Storage,
    options: &RestoreOptions,
    observer: Observer<'_>,
) -> Result<Restored> {
    let plan = Box::pin(point::plan(client, storage, options.point, options.scope(), observer)).await?;
    let now_ms = cluster_time_ms(client).await?;
    let (plan, unfinished) = Box::pin(choose(client, storage, options, plan)).await?;
    let cut = &plan.cut;
    plan.check_pin(options.pin.as_deref())?;
    let is_chosen = |name: &str| options.collection.as_ref().is_none_or(|only| only == name);
    if let Some(between) = &plan.between {
        between.describe(cut.number, observer);
        between.doubt(cut.number, is_chosen, observer);
        if options.collection.is_none() {
            warn_of_newer_collections(&*client.map().await?, cut, observer);
        }
    }
    for name in cut.restoring.iter().filter(|name| is_chosen(name)) {
        observer(Event::Warning(format!(
            "this backup lacks collection {name}, which was restored after its chain began, or deleted after a restore"
        )));
    }
    let collections = select(cut, options)?;
    let subscriptions = subscriptions::select(cut, options);
    let restored = Restored {
        cut: cut.number,
        time_ms: cut.time_ms,
        collections: collections.iter().map(|collection| collection.name.clone()).collect(),
        subscriptions: subscriptions.iter().map(|subscription| subscription.name.clone()).collect(),
    };
    if collections.is_empty() {
        return Ok(restored);
    }
    let job = Job { client, storage, options, observer, plan: &plan, collections, subscriptions };
    match unfinished {
        Some(_) => observer(Event::Notice(format!("resuming the restore of cut {}", cut.number))),
        // Refuse now, not after the verification.
        None => drop(job.replaced().await?),
    }
    if let Some(mut warning) = cut.time_warning(now_ms) {
        // It takes a cut that says which shards were ahead.
        if cut.times_ahead.is_some() {
            warning += "; with --expiry remaining, the documents count from the restore instead";
        }
        observer(Event::Warning(warning));
    }
    let target = format!("{} {}", client.map().await?.cluster_id(), fingerprint(cut, options));
    let mark = format!("{}/restores/{:.16}", cut.chain, sha256(target.as_bytes()));
    // Errors are ignored because the backup may be read-only.
    drop(storage.write(&mark, Vec::new()).await);
    let mut work = Box::pin(job.run(unfinished));
    let result = loop {
        match tokio::time::timeout(MARK_LIFETIME / 4, &mut work).await {
            Ok(result) => break result,
            Err(_) => drop(storage.write(&mark, Vec::new()).await),
        }
    };
    // The mark stays if there may be something to resume.
    if result.is_ok() || client.map().await?.wire().restores.is_empty() {
        drop(retention::release(storage, &cut.chain, &mark).await);
    }
    result.map(|()| restored)
}

/// Warns of the live collections that the backup lacks. They can hold parts of transactions that the restore undoes.
fn warn_of_newer_collections(map: &ClusterMap, cut: &Cut, observer: Observer<'_>) {
    let live = map.wire().collections.iter().map(|info| info.name.as_str());
    let newer = Vec::from_iter(live.filter(|&name| cut.collections.iter().all(|own| own.name != name)));
    if !newer.is_empty() {
        observer(Event::Warning(format!(
            "the backup has no documents of that time in {}; those collections stay as they are, with their later writes",
            newer.join(", ")
        )));
    }
}

/// Identifies what a restore installs. Its name in the catalog is `CUT-START-FINGERPRINT`.
fn fingerprint(cut: &Cut, options: &RestoreOptions) -> String {
    let RestoreOptions { collection, rename, remaining_expiry, .. } = options;
    let inputs =
        serde_json::json!([install::LAYOUT, cut.chain, cut.number, collection, rename, remaining_expiry]);
    let skipped = if options.skip_subscriptions { " without subscriptions" } else { "" };
    let enforced = if options.enforce_references { " with enforced references" } else { "" };
    let moment =
        if let Point::Moment(time_ms) = options.point { format!(" at {time_ms}") } else { String::new() };
    format!("{:.16}", sha256(format!("{inputs}{skipped}{enforced}{moment}").as_bytes()))
}

fn parse_name(name: &str) -> Option<(u64, u64, &str)> {
    let mut parts = name.split('-');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?, parts.next()?))
}

/// The cut to restore, and the start time of the restore to resume. `Latest` resumes even if newer cuts exist by now.
async fn choose(
    client: &BackupClient,
    storage: &Storage,
    options: &RestoreOptions,
    plan: Plan,
) -> Result<(Plan, Option<u64>)> {
    let map = client.map().await?;
    for restore in &map.wire().restores {
        let Some((number, started_ms, expected)) = parse_name(&restore.name) else { continue };
        if fingerprint(&plan.cut, options) == expected {
            return Ok((plan, Some(started_ms)));
        }
        // A cut that was already outdated when that restore began was chosen on purpose.
        if options.point == Point::Latest
            && let Ok(then) =
                point::plan(client, storage, Point::Time(started_ms), options.scope(), &drop).await
            && then.cut.number == number
            && fingerprint(&then.cut, options) == expected
        {
            return Ok((then, Some(started_ms)));
        }
    }
    Ok((plan, None))
}

/// The collections to restore, under their new names.
fn select(cut: &Cut, options: &RestoreOptions) -> Result<Vec<Collection>> {
    let Some(name) = &options.collection else { return Ok(cut.collections.clone()) };
    let mut found = cut.collections.iter().find(|found| found.name == *name).cloned().with_context(|| {
        let names: Vec<_> = cut.collections.iter().map(|collection| &collection.name).collect();
        format!(
            "cut {} has no collection {name:?}, only {names:?}\nhint: if it was deleted, choose an earlier cut \
             with --cut or --at; one that was both created and deleted between two cuts cannot be restored",
            cut.number
        )
    })?;
    // A copy that requires preconditions would refuse the application's deletions of whole partitions.
    found.require_preconditions &= !options.is_copy() || options.enforce_references;
    found.name = options.rename.clone().unwrap_or(found.name);
    Ok(vec![found])
}

/// The subscriptions that read the collection or keep their dead letters in it.
fn subscriptions_using(map: &wire::ClusterMap, id: u32) -> impl Iterator<Item = &str> {
    let users = map.subscriptions.iter().filter(move |info| info.collection == id || info.dead_letters == id);
    users.map(|info| info.name.as_str())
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
    async fn run(&self, unfinished: Option<u64>) -> Result<()> {
        let cut = &self.plan.cut;
        // All files are verified first, although they are then read twice. Otherwise `--replace` could delete
        // a collection and then meet a damaged file.
        let indexes = self.collections.iter().map(|collection| {
            (collection.id, collection.indexes.iter().map(|index| index.info(collection.id)).collect())
        });
        let mut size =
            shards::SizeEstimate::new(indexes.collect(), cut.time_until(cluster_time_ms(self.client).await?));
        let damage =
            visit_files(self.storage, self.plan, true, self.observer, |record| size.add(record)).await?;
        refuse_damage(cut.number, &damage)?;
        if unfinished.is_none() {
            Box::pin(shards::create(self.client, size.bytes(), self.observer)).await?;
        }
        let replaced = self.replaced().await?;
        let started_ms = match unfinished {
            Some(started_ms) => started_ms,
            None => cluster_time_ms(self.client).await?,
        };
        let name = format!("{}-{started_ms}-{}", cut.number, fingerprint(cut, self.options));
        let map = self.client.map().await?;
        // An older meta leader would drop the options that it does not know.
        let formats = self.collections.iter().map(Collection::data_format);
        let needed =
            formats.chain(self.subscriptions.iter().map(Subscription::data_format)).max().unwrap_or(0);
        if needed > Feature::Backups.format() {
            format::check_definitions(map.wire(), needed).map_err(anyhow::Error::msg)?;
        }
        let affected: BTreeSet<_> =
            replaced.iter().flat_map(|&id| subscriptions_using(map.wire(), id)).collect();
        let begin = wire::BeginRestore {
            collections: self.collections.iter().map(Collection::info).collect(),
            replaces: replaced,
            subscriptions: self.subscriptions.iter().map(Subscription::restored).collect(),
        };
        if unfinished.is_none() && !(self.options.is_copy() && begin.replaces.is_empty()) {
            self.save_changes(&begin.replaces).await?;
        }
        let restore = self.client.begin_restore_of(&name, begin).await?;
        for name in affected.into_iter().filter(|name| self.subscriptions.iter().all(|own| own.name != *name))
        {
            let text = format!("subscription {name} used a replaced collection; create it again afterwards");
            (self.observer)(Event::Notice(text));
        }
        self.fill(&restore, started_ms).await.with_context(|| {
            format!("the restore of cut {} is unfinished; run the same command to resume it", cut.number)
        })?;
        let map = self.client.map().await?;
        for subscription in &self.subscriptions {
            (self.observer)(Event::Notice(subscriptions::report(subscription, &restore.subscriptions, &map)));
        }
        for text in references::unchecked(&map, &restore) {
            (self.observer)(Event::Notice(text));
        }
        Ok(())
    }

    fn is_subscribed(&self, collection: &Collection) -> bool {
        self.subscriptions.iter().any(|subscription| subscription.collection == collection.name)
    }

    /// The existing collections that must make way.
    async fn replaced(&self) -> Result<Vec<u32>> {
        let map = self.client.map().await?;
        ensure!(map.standby().is_none(), "this cluster is a standby; run `borough standby promote` first");
        let (mut ids, mut occupied) = (Vec::new(), Vec::new());
        for Collection { name, .. } in &self.collections {
            let Some(existing) = map.collection(name) else { continue };
            let restore = map.restore_of(existing.id);
            if restore
                .is_some_and(|restore| restore.name.ends_with(&fingerprint(&self.plan.cut, self.options)))
            {
                continue;
            }
            ids.push(existing.id);
            if self.options.replace {
                continue;
            }
            if let Some(other) = restore {
                let (cut, ..) = parse_name(&other.name).unwrap_or_default();
                occupied.push(format!("collection {name} belongs to an unfinished restore of cut {cut} (to resume it, repeat its flags)"));
            } else if self.client.has_documents(existing.id).await? {
                occupied.push(format!("collection {name} is not empty"));
            } else if let Some(user) = subscriptions_using(map.wire(), existing.id).next() {
                occupied.push(format!("collection {name} is used by subscription {user}"));
            }
        }
        ensure!(
            occupied.is_empty(),
            "{}; nothing was changed\nhint: overwrite with --replace, or restore a copy with --collection NAME --as NEW",
            occupied.join(", ")
        );
        Ok(ids)
    }

    fn installer(&self, restore: &wire::Restore, started_ms: u64) -> Installer<'_> {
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
            with_keys: options.collection.is_none(),
            files_before: 0,
            claims: Claims::default(),
        }
    }

    async fn fill(&self, restore: &wire::Restore, started_ms: u64) -> Result<()> {
        let cut = &self.plan.cut;
        for (collection, &id) in self.collections.iter().zip(&restore.collections) {
            // Documents that have expired since the cut give their events as soon as all are installed.
            if let Some(images) = collection.changes().filter(|_| self.is_subscribed(collection)) {
                self.client.set_changes(id, images).await?;
            }
        }
        (self.observer)(Event::Phase(Phase::Restore, self.plan.files().count()));
        self.installer(restore, started_ms).run().await?;
        let (highest, map) = (cut.positions.highest(HashRange::ALL), self.client.map().await?);
        // The cluster that was backed up is past all versions that it has given out.
        let is_own = self.plan.cluster.as_deref() == Some(map.cluster_id());
        let floor = if is_own { highest } else { versions::floor(highest, map.cluster_id(), self.observer) };
        self.client.raise(restore.id, floor, cut.time_until(started_ms)).await?;
        let mut required = Vec::new();
        for (collection, &id) in self.collections.iter().zip(&restore.collections) {
            if let Some(images) = collection.changes() {
                self.client.set_changes(id, images).await?;
            }
            for index in &collection.indexes {
                self.client.create_index(index.info(id)).await?;
                required.extend(index.ready.then(|| index.info(id)));
            }
        }
        required.extend(Box::pin(self.create_references(restore)).await?);
        (self.observer)(Event::Phase(Phase::Indexes, required.len()));
        for info in required {
            match info.reference {
                Some(_) => wait_unless_blocked(self.client, &info).await?,
                None if self.plan.between.is_some() => self.check_again(&info).await?,
                None => wait_for_index(self.client, &info).await?,
            }
            (self.observer)(Event::Step);
        }
        if self.options.is_copy() {
            self.save_changes(&[]).await?;
        }
        Ok(self.client.finish_restore_as(restore.id, self.options.is_copy()).await?)
    }

    /// Backs up the changes that the cluster holds, so that the restore discards no history. It is called at the last
    /// point at which a cut has all collections: before any is replaced, or once a copy is complete.
    async fn save_changes(&self, replaced: &[u32]) -> Result<()> {
        // The cut is reported as a notice, because scripts that read a restore's output expect no cut event.
        let observer = |event| match event {
            Event::Cut(cut) => {
                (self.observer)(Event::Notice(format!("saved the latest changes as cut {}", cut.cut)))
            }
            Event::Notice(_) | Event::Warning(_) => (self.observer)(event),
            _ => {}
        };
        let worker = Worker::new(self.client, self.storage, BackupOptions::default(), &observer);
        if !self.client.map().await?.has(Feature::ChainGaps) {
            return Box::pin(worker.save_changes()).await;
        }
        if self.options.replace && !replaced.is_empty() {
            // A failure is ignored, because this location need not have a chain of this cluster, or be writable.
            drop(Box::pin(worker.cover(replaced)).await);
        }
        Ok(())
    }

    /// Waits for an index, but only warns if documents violate it. At a moment between two cuts, the index may have
    /// been deleted or not yet built, so such documents do not mean that the backup is damaged.
    async fn check_again(&self, index: &wire::IndexInfo) -> Result<()> {
        wait_unless_blocked(self.client, index).await?;
        let map = self.client.map().await?;
        let index = find(&map, index)?;
        if index.state() != wire::IndexState::Ready {
            (self.observer)(Event::Warning(format!(
                "{} is not ready, because documents of that moment violate it; `borough cluster status` lists them",
                index.label(map.wire())
            )));
        }
        Ok(())
    }
}

/// The index or reference with the name of `wanted`.
fn find<'m>(map: &'m ClusterMap, wanted: &wire::IndexInfo) -> Result<&'m wire::IndexInfo> {
    let found = map.wire().indexes.iter().find(|index| index.is_named_like(wanted));
    found.with_context(|| format!("{} {} was deleted", wanted.noun(), wanted.name))
}

pub(crate) async fn wait_for_index(client: &BackupClient, wanted: &wire::IndexInfo) -> Result<()> {
    loop {
        let map = client.map().await?;
        let index = find(&map, wanted)?;
        match index.state() {
            wire::IndexState::Ready => return Ok(()),
            wire::IndexState::Building => sleep(POLL_EVERY).await,
            wire::IndexState::Paused => {
                let (noun, name) = (index.noun(), &index.name);
                anyhow::bail!("{noun} {name} is paused; run `borough cluster resume {}`", index.operation)
            }
        }
    }
}

/// Also returns once documents block the build. Nobody can repair them until their collection is open.
pub(crate) async fn wait_unless_blocked(client: &BackupClient, wanted: &wire::IndexInfo) -> Result<()> {
    let id = find(&*client.map().await?, wanted)?.id;
    let blocked = async {
        loop {
            sleep(POLL_EVERY * 5).await;
            if violations(client, id).await?.is_some() {
                return anyhow::Ok(());
            }
        }
    };
    tokio::select! {
        result = Box::pin(wait_for_index(client, wanted)) => result,
        result = Box::pin(blocked) => result,
    }
}

/// How many documents block an index, and the keys of some. `None` until all are read, or if none does.
pub(crate) async fn violations(client: &BackupClient, index: u32) -> Result<Option<(u64, Vec<String>)>> {
    let shards = client.index_progress(index).await?;
    let count: u64 = shards.iter().map(|shard| shard.violations).sum();
    let is_blocked = count > 0 && shards.iter().all(|shard| shard.built);
    let keys = shards.into_iter().flat_map(|shard| [shard.duplicates, shard.bad_values].concat());
    Ok(is_blocked.then(|| (count, keys.take(NAMED_MAX).collect())))
}
