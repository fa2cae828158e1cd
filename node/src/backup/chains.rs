//! Gives each backup chain a hold on the change records of every shard, and ends the chains that were abandoned.
//!
//! A hold is named after the epoch at which its chain started, so a leader with an older map never releases it.

use std::sync::Arc;
use std::time::Duration;

use borough_proto::positions::Positions;
use borough_proto::wire::{self, Fault, FaultCode, catalog_command::Change, hold_change::Action};
use tokio::time::{Instant, sleep, timeout};

use super::chain_lost;
use crate::clock::now_ms;
use crate::control::meta_leader;
use crate::node::Node;
use crate::state::changes::holds;
use crate::transactions::{Host, Leader, scan};

const HOLD_PREFIX: &str = "backup/";
const CHECK_EVERY: Duration = Duration::from_secs(1);
const PROPOSE_MAX: Duration = Duration::from_secs(2);

/// Creates or moves a chain's hold. A chain in the map proves that the cluster is at the data format for that.
///
/// # Errors
/// `Invalid` positions, or why the entry was not applied.
pub async fn hold(
    node: &Node,
    leader: &Leader,
    request: wire::HoldChain,
    deadline: Instant,
) -> Result<wire::BackupReply, Fault> {
    let map = leader.map();
    let Some((epoch, shard)) = map.wire().backup_chains.get(&request.chain).zip(map.shard(leader.id()))
    else {
        return Ok(chain_lost());
    };
    let action = if request.positions.is_some() { Action::Renew } else { Action::Create };
    let positions = Positions::try_from(request.positions.unwrap_or_default())
        .map_err(|error| Fault::new(FaultCode::Invalid, error.to_string()))?;
    let (name, position) =
        (format!("{HOLD_PREFIX}{epoch}"), positions.lowest(wire::HashRange::of_shard(shard)));
    let change = wire::HoldChange {
        name: name.clone(),
        action: action.into(),
        ttl_ms: request.keep_ms,
        position,
        record_all: true,
    };
    propose(node, leader, change, deadline).await?;
    let held = scan(leader, |storage| holds(&storage.space)).await?.into_iter().find(|hold| hold.0 == name);
    Ok(held.map_or_else(chain_lost, |(_, hold)| wire::BackupReply {
        number: hold.position,
        ..Default::default()
    }))
}

async fn propose(
    node: &Node,
    leader: &Leader,
    hold: wire::HoldChange,
    deadline: Instant,
) -> Result<(), Fault> {
    let task = wire::ChangeTask {
        limits: leader.shard.change_limits(&leader.map(), &node.config.limits),
        hold: Some(hold),
        ..Default::default()
    };
    let mut command = wire::Command { change_task: Some(Box::new(task)), ..Default::default() };
    leader.propose(&mut command, deadline).await.map(drop)
}

/// Runs until the node stops. What fails is tried again in the next round.
pub async fn clean_up(node: Arc<Node>) {
    let rounds = async {
        loop {
            sleep(CHECK_EVERY).await;
            expire(&node).await;
            for leader in Leader::all(&node, |machine| machine.rules.load().all.is_some()) {
                drop(release_ended(&node, &leader).await);
            }
        }
    };
    node.stop.run_until_cancelled(Box::pin(rounds)).await;
}

async fn expire(node: &Arc<Node>) {
    if node.map.get().wire().backup_chains.is_empty() || !node.meta().is_some_and(|meta| meta.is_leader()) {
        return;
    }
    let (stamp_ms, chains) = (now_ms(), node.catalog.shared().chain_expires_ms.clone());
    if let Some((chain, _)) = chains.into_iter().find(|&(_, expires_ms)| expires_ms <= stamp_ms) {
        tracing::info!(chain, "backup chain expired; the next backup will be a full one");
        let change = Some(Change::Backup(wire::BackupChange { stamp_ms, ..Default::default() }));
        drop(timeout(PROPOSE_MAX, meta_leader::propose_local(node, &wire::CatalogCommand { change })).await);
    }
}

async fn release_ended(node: &Node, leader: &Leader) -> Result<(), Fault> {
    let map = leader.map();
    let has_ended =
        |epoch: u64| epoch <= map.epoch() && !map.wire().backup_chains.values().any(|&live| live == epoch);
    for (name, _) in scan(leader, |storage| holds(&storage.space)).await? {
        if name.strip_prefix(HOLD_PREFIX).is_some_and(|epoch| epoch.parse().is_ok_and(has_ended)) {
            let release = wire::HoldChange { name, action: Action::Release.into(), ..Default::default() };
            propose(node, leader, release, Instant::now() + PROPOSE_MAX).await?;
        }
    }
    Ok(())
}
