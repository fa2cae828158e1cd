//! Tests the promise of `doctor` that any node may fail: kills one at that moment, and times the outage of each shard.
//!
//! The schedule's other faults stay as they are meanwhile, because the promise covers only one more failure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use borough_client::Client;
use borough_proto::rest::http_api::ClusterDetails;
use borough_proto::{ClusterMap, NodeId};
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::Cluster;
use crate::engine::SlowReads;
use crate::load::{self, BULK, PAUSE};
use crate::network::{self, HostId};
use crate::schedule::{Fault, Takeover};
use crate::{system, trace};

/// Every shard must serve again within this.
const OUTAGE_MAX: Duration = Duration::from_secs(10);
/// No promise can allow for a fault that is younger than this: nodes need two seconds to be suspected, or a little more to
/// count as behind, and their reports take one more.
const NOTICE_NS: u64 = 4_000_000_000;
/// Each fsync of a slow disk takes up to this many milliseconds.
const SLOW_FSYNC_MS: u64 = 3000;
/// A disk counts as slow only after several fsyncs.
const SLOW_NOTICE_NS: u64 = 12_000_000_000;
/// Every shard must serve again within this, although its quorum needs a slow disk.
const SLOW_OUTAGE_MAX: Duration = Duration::from_secs(60);

/// Asks the hosts in turn until `doctor` would say that any node may fail.
async fn promise(hosts: usize) -> (Arc<ClusterMap>, ClusterDetails) {
    let mut host = 0;
    loop {
        host = host % hosts + 1;
        if let Ok(map) = load::map_from(host).await
            && let Some(status) = load::details_from(host).await
            && status.spare_nodes > Some(0)
        {
            return (map, status);
        }
        sleep(PAUSE).await;
    }
}

/// Returns the shards in which no write and read have succeeded in time.
async fn unserved(client: Client, map: Arc<ClusterMap>, limit: Duration) -> Vec<u32> {
    let mut ids = BTreeMap::new();
    for id in (0..u16::MAX).map(|number| format!("probe-{number}")) {
        if ids.len() == map.shards().len() {
            break;
        }
        ids.extend(map.shard_of_id(&id).map(|shard| (shard.id, id)));
    }
    let documents = client.collection::<Value>(BULK);
    let probes = ids.into_iter().map(|(shard, id)| {
        let documents = documents.clone();
        let served = async move {
            while documents.put(&id, &json!({})).await.is_err() || documents.get(&id).await.is_err() {
                sleep(PAUSE).await;
            }
        };
        async move { timeout(limit, Box::pin(served)).await.err().map(|_| shard) }
    });
    join_all(probes).await.into_iter().flatten().collect()
}

/// The host that leads the first shard.
fn leader(map: &ClusterMap, status: &ClusterDetails) -> Option<HostId> {
    network::host_at(&map.node(NodeId(status.base.shards.first()?.leader?))?.addr)
}

impl Cluster {
    pub(super) fn slow_down_followers(&mut self, slow: SlowReads) -> anyhow::Result<()> {
        let (map, status) = self.wait(promise(self.schedule.load.hosts))?;
        let leader = leader(&map, &status);
        self.hosts
            .values()
            .filter(|host| Some(host.id) != leader)
            .for_each(|host| host.set_reads(Some(slow)));
        self.last_fault_ns = system::now_ns();
        Ok(())
    }

    /// Tries the promise, if `doctor` makes one. Then the host fails in any case, and the shards must still serve.
    pub(super) fn fail_beside_slow_disk(&mut self, slow: usize, failing: usize) -> anyhow::Result<()> {
        let (map, status) = self.wait(promise(self.schedule.load.hosts))?;
        let replicas = map.shards().first().into_iter().flat_map(|shard| &shard.replicas);
        let mut hosts: Vec<HostId> =
            replicas.filter_map(|replica| network::host_at(&map.node(NodeId(replica.node))?.addr)).collect();
        hosts.sort_by_key(|&host| Some(host) != leader(&map, &status));
        let at =
            |position| hosts.iter().copied().cycle().nth(position).context("the first shard has no replica");
        let (slow, failing) = (at(slow)?, at(failing)?);
        self.suffer(Fault::Disk(slow, SLOW_FSYNC_MS))?;
        self.tick_until(SLOW_NOTICE_NS, |_| false)?;
        let (delay, patience) = (Duration::ZERO, Duration::from_secs(1));
        self.try_takeover(Takeover { host: Some(failing), is_silent: false, order: None, delay, patience })?;
        self.suffer(Fault::Kill(failing, 0))?;
        let client = self.shared.client.get().context("no client")?.clone();
        let shards = self.wait(unserved(client, map, SLOW_OUTAGE_MAX))?;
        if !shards.is_empty() {
            self.violations
                .push(format!("shards {shards:?} stopped without h{failing}, as h{slow} has a slow disk"));
        }
        self.suffer(Fault::Disk(slow, 1))?;
        self.suffer(Fault::Start(failing))
    }

    /// Does nothing if `doctor` makes no promise in time.
    pub(super) fn try_takeover(&mut self, takeover: Takeover) -> anyhow::Result<()> {
        let Takeover { host, is_silent, order, delay, patience } = takeover;
        let has_noticed = |cluster: &Self| system::now_ns() >= cluster.last_fault_ns + NOTICE_NS;
        self.tick_until(2 * NOTICE_NS, has_noticed)?;
        self.shared.orders.lock().extend(order);
        let hosts = self.schedule.load.hosts;
        let promised = self.wait(async move {
            sleep(delay).await;
            timeout(patience, Box::pin(promise(hosts))).await.ok()
        })?;
        let Some((map, status)) = promised.filter(|_| has_noticed(self)) else { return Ok(()) };
        let Some(host) = host.or_else(|| leader(&map, &status)).filter(|&host| self.is_running(host)) else {
            return Ok(());
        };
        let running = status.base.operations.iter().filter(|operation| operation.ended_ms.is_none());
        let during: Vec<_> = running.map(|operation| operation.kind.clone()).collect();
        self.suffer(if is_silent { Fault::CutPower(host, 0) } else { Fault::Kill(host, 0) })?;
        let killed_ns = system::now_ns();
        let client = self.shared.client.get().context("no client")?.clone();
        let shards = self.wait(unserved(client, map, OUTAGE_MAX))?;
        let outage_ms = (system::now_ns() - killed_ns) / 1_000_000;
        trace::event(format_args!("without h{host}, during {during:?}, the outage lasted {outage_ms} ms"));
        if !shards.is_empty() {
            let promise = status.survives.unwrap_or_default();
            self.violations
                .push(format!("no takeover of shards {shards:?} from h{host}, although {promise}"));
        }
        self.takeovers.push(TakeoverOutcome { outage_ms, during });
        self.suffer(Fault::Start(host))
    }

    pub(super) fn is_running(&self, host: HostId) -> bool {
        self.hosts.get(&host).is_some_and(|host| host.is_running())
    }
}

/// A kill at a moment at which `doctor` has allowed it.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub struct TakeoverOutcome {
    /// Until all shards had served again.
    pub outage_ms: u64,
    /// The kinds of the operations that were running.
    pub during: Vec<String>,
}
