//! Takes a cut on the meta leader. Each phase begins when all shards have answered the one before, and none is resent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use borough_node_storage::fault::defect::{self, Defect};
use borough_proto::NodeId;
use borough_proto::cluster::format::Feature;
use borough_proto::data::positions::{HashRange, Positions};
use borough_proto::text::age::is_future;
use borough_proto::wire::barrier_request::Phase;
use borough_proto::wire::{self, Fault, FaultCode};
use futures::StreamExt as _;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;

use super::{chain_lost, phases, refuse_standby};
use crate::base::clock::now_ms;
use crate::node::{Control, Node};
use crate::raft::Group;

/// How long a node may take for a phase, beyond `limits.cut-hold-max`.
const PHASE_MARGIN: Duration = Duration::from_secs(2);

/// Numbers the attempts, and runs one at a time.
#[derive(Default)]
pub struct Cuts(tokio::sync::Mutex<u64>);

impl Cuts {
    /// Makes one attempt.
    ///
    /// # Errors
    /// Why it failed. The caller retries.
    pub async fn take(&self, node: &Arc<Node>, chain: &str) -> Result<wire::BackupReply, Fault> {
        let meta = node.meta().ok_or_else(|| Fault::not_leader(None))?;
        let mut counter = self.0.lock().await;
        // A leader can restart within its term.
        *counter = now_ms().max(*counter + 1);
        let before = current_map(&node.control, &meta).await?;
        refuse_standby(&before)?;
        if !before.backup_chains.contains_key(chain) {
            return Ok(chain_lost());
        }
        let mut attempt = Attempt {
            node: Arc::clone(node),
            term: meta.view().term,
            number: *counter,
            leaders: BTreeMap::new(),
        };
        attempt.locate(&before).await.map_err(failed)?;
        let reports = attempt.run().await.map_err(|reason| {
            node.tasks.spawn(node.stop.clone().run_until_cancelled_owned(attempt.cancel()));
            failed(reason)
        })?;
        let after = current_map(&node.control, &meta).await?;
        refuse_standby(&after)?;
        if !after.backup_chains.contains_key(chain) {
            return Ok(chain_lost());
        }
        if let Some(name) = seeking(&after, &reports) {
            return Err(failed(format!("subscription {name} is being moved to another time")));
        }
        assemble(chain, before, after, &reports)
            .map(|cut| wire::BackupReply { cut: Some(cut), ..Default::default() })
            .ok_or_else(|| {
                failed("collections, indexes, subscriptions or shards changed meanwhile".to_owned())
            })
    }
}

/// The changes of definitions between two cuts.
///
/// # Errors
/// `NotLeader`.
pub async fn history(node: &Node, read: wire::ReadHistory) -> Result<wire::BackupReply, Fault> {
    let meta = node.meta().ok_or_else(|| Fault::not_leader(None))?;
    meta.read_index().await.map_err(|_| Fault::not_leader(meta.leader_node()))?;
    let changes = node.control.catalog.definition_changes(read.after, read.through);
    Ok(wire::BackupReply { history: changes.map(|changes| wire::History { changes }), ..Default::default() })
}

fn failed(reason: String) -> Fault {
    tracing::debug!(reason, "backup attempt failed");
    Fault::new(FaultCode::Busy, format!("failed to take a consistent backup: {reason}"))
}

async fn current_map(control: &Control, meta: &Group) -> Result<wire::ClusterMap, Fault> {
    meta.read_index().await.map_err(|_| Fault::not_leader(meta.leader_node()))?;
    Ok(control.catalog.map())
}

/// A subscription whose last seek is unfinished in a shard. A restore would not finish it.
fn seeking<'a>(map: &'a wire::ClusterMap, reports: &[wire::ShardPosition]) -> Option<&'a str> {
    let is_behind = |info: &wire::SubscriptionInfo| {
        let finished =
            |report: &wire::ShardPosition| report.backlogs.get(&info.id).map_or(0, |own| own.seek_revision);
        reports.iter().any(|report| finished(report) < info.seek_revision)
    };
    map.subscriptions.iter().find(|info| is_behind(info)).map(|info| info.name.as_str())
}

fn assemble(
    chain: &str,
    before: wire::ClusterMap,
    after: wire::ClusterMap,
    reports: &[wire::ShardPosition],
) -> Option<wire::Cut> {
    let ranges =
        |map: &wire::ClusterMap| BTreeMap::from_iter(map.shards.iter().map(|info| (info.last, info.id)));
    let mut gap = after.chain_gaps.get(chain).cloned().unwrap_or_default();
    let installed =
        if after.has(Feature::RestoredPages) { std::mem::take(&mut gap.collections) } else { Vec::new() };
    let epoch = if after.has(Feature::DefinitionHistory) { after.epoch } else { 0 };
    let left_out = after.collections.iter().filter(|info| gap.collections.contains(&info.id));
    let left_out = left_out.map(|info| info.name.clone()).collect();
    let [before, after] = [before, after].map(|map| (ranges(&map), definitions(map, &gap.collections)));
    let by_shard = BTreeMap::from_iter(reports.iter().map(|report| (report.shard, report)));
    let by_hash = |value: fn(&wire::ShardPosition) -> u64| {
        let steps: Option<Vec<_>> =
            after.0.iter().map(|(&last, shard)| Some((last, value(by_shard.get(shard)?)))).collect();
        Positions::try_from(steps?).ok()
    };
    let positions = by_hash(|report| report.position)?;
    let (time_ms, times_ahead) = date(&by_hash(|report| report.time_ms)?, now_ms());
    let mut missing = BTreeMap::<u64, u64>::new();
    for (&id, backlog) in reports.iter().flat_map(|report| &report.backlogs) {
        *missing.entry(id).or_default() += backlog.missing;
    }
    (before == after).then(|| wire::Cut {
        epoch,
        missing,
        left_out,
        installed,
        closed_ms: gap.closed_ms,
        positions: Some((&positions).into()),
        time_ms,
        times_ahead: Some((&times_ahead).into()),
        definitions: Some(after.1),
    })
}

/// The time of a cut whose shards have these `times`, and those of them that lie in the future.
pub(crate) fn date(times: &Positions, now_ms: u64) -> (u64, Positions) {
    let (ahead, right): (Vec<_>, Vec<_>) =
        times.within(HashRange::ALL).partition(|&(_, time_ms)| is_future(time_ms, now_ms));
    let latest_ms = right.into_iter().map(|(_, time_ms)| time_ms).max().filter(|&time_ms| time_ms > 0);
    (latest_ms.unwrap_or(now_ms), ahead.into_iter().collect())
}

pub(crate) fn definitions(map: wire::ClusterMap, left_out: &[u32]) -> wire::ClusterMap {
    let wire::ClusterMap {
        cluster_id,
        mut collections,
        mut indexes,
        mut subscriptions,
        changes,
        restores,
        ..
    } = map;
    let is_open = |id: u32| !left_out.contains(&id) && !restores.iter().any(|restore| restore.closes(id));
    collections.retain(|info| is_open(info.id));
    indexes.retain(|info| is_open(info.collection));
    subscriptions.retain(|info| is_open(info.collection));
    wire::ClusterMap { cluster_id, collections, indexes, subscriptions, changes, ..Default::default() }
}

struct Attempt {
    node: Arc<Node>,
    term: u64,
    number: u64,
    /// The shards that each node leads.
    leaders: BTreeMap<NodeId, Vec<u32>>,
}

impl Attempt {
    /// No write is held while a shard lacks a leader. Nodes that are down delay nothing.
    async fn locate(&mut self, map: &wire::ClusterMap) -> Result<(), String> {
        let mut replicas = BTreeMap::<NodeId, Vec<u32>>::new();
        for info in &map.shards {
            info.replicas
                .iter()
                .for_each(|replica| replicas.entry(NodeId(replica.node)).or_default().push(info.id));
        }
        let this = &*self;
        let ask = |(node, shards)| async move { (node, this.send(node, Phase::Locate, shards).await) };
        let mut replies: FuturesUnordered<_> = replicas.into_iter().map(ask).collect();
        let mut found = BTreeMap::new();
        while found.len() < map.shards.len()
            && let Some((node, led)) = replies.next().await
        {
            found.extend(led.into_iter().flatten().map(|report| (report.shard, node)));
        }
        drop(replies);
        for info in &map.shards {
            let leader =
                found.get(&info.id).ok_or_else(|| format!("shard {} has no reachable leader", info.id))?;
            self.leaders.entry(*leader).or_default().push(info.id);
        }
        Ok(())
    }

    async fn run(&self) -> Result<Vec<wire::ShardPosition>, String> {
        self.phase(Phase::Close).await?;
        let reports = self.phase(Phase::Report).await?;
        if !defect::has(Defect::CutWithoutConfirm) && !defect::has(Defect::TellAndOpen) {
            self.phase(Phase::Confirm).await?;
        }
        Ok(reports)
    }

    /// Barriers that this does not reach open by themselves.
    async fn cancel(self) {
        drop(futures::future::join_all(self.calls(Phase::Cancel)).await);
    }

    async fn phase(&self, phase: Phase) -> Result<Vec<wire::ShardPosition>, String> {
        Ok(try_join_all(self.calls(phase)).await?.concat())
    }

    fn calls(&self, phase: Phase) -> Vec<impl Future<Output = Result<Vec<wire::ShardPosition>, String>>> {
        self.leaders.iter().map(|(&node, shards)| self.send(node, phase, shards.clone())).collect()
    }

    async fn send(
        &self,
        to: NodeId,
        phase: Phase,
        shards: Vec<u32>,
    ) -> Result<Vec<wire::ShardPosition>, String> {
        let request =
            wire::BarrierRequest { phase: phase.into(), term: self.term, attempt: self.number, shards };
        let call = async {
            if to == self.node.node_id() {
                return Some(phases::serve(&self.node, &request).await);
            }
            Some(self.node.peers.backup_client(to).ok()?.barrier(request).await.ok()?.into_inner())
        };
        match tokio::time::timeout(phases::hold_max(&self.node) + PHASE_MARGIN, call).await {
            Ok(Some(reply)) if reply.refused.is_empty() => Ok(reply.shards),
            Ok(Some(reply)) => Err(reply.refused),
            Ok(None) | Err(_) => Err(format!("node {} did not respond", to.get())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_speaks_of_a_backup() {
        assert_eq!(failed("why".to_owned()).detail, "failed to take a consistent backup: why");
    }
}
