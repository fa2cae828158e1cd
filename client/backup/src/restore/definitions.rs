//! Creates the definitions of restored collections once their documents are installed, and waits for their indexes.

use anyhow::{Context as _, Result};
use borough_net::exchange::backup::BackupClient;
use borough_proto::{ClusterMap, wire};
use tokio::time::sleep;

use super::{Job, POLL_EVERY};
use crate::{Event, Phase};

/// The documents that are named for one index.
const NAMED_MAX: usize = 20;

impl Job<'_> {
    pub(super) async fn create_definitions(&self, restore: &wire::Restore) -> Result<()> {
        let (mut feeds, mut indexes, mut required) = (Vec::new(), Vec::new(), Vec::new());
        for (collection, &id) in self.collections.iter().zip(&restore.collections) {
            feeds.extend(collection.changes().map(|images| (id, images)));
            for index in &collection.indexes {
                indexes.push(index.info(id));
                required.extend(index.ready.then(|| index.info(id)));
            }
        }
        Box::pin(self.client.define(&feeds, &indexes)).await?;
        required.extend(Box::pin(self.create_references(restore)).await?);
        (self.observer)(Event::Phase(Phase::Indexes, required.len()));
        for info in required {
            wait_unless_blocked(self.client, &info).await?;
            (self.observer)(Event::Step);
        }
        Ok(())
    }
}

/// The index or reference with the name of `wanted`.
fn find<'m>(map: &'m ClusterMap, wanted: &wire::IndexInfo) -> Result<&'m wire::IndexInfo> {
    let found = map.definitions_of(wanted.collection).find(|index| index.is_named_like(wanted));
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
