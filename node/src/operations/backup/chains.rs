//! Gives each backup chain a hold on the change records of every shard, watches how full the holds are, and ends the
//! chains that were abandoned.
//!
//! A hold is named after the epoch at which its chain started, so a leader with an older map never releases it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use borough_proto::ShardId;
use borough_proto::data::positions::Positions;
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::hold_change::Action;
use borough_proto::wire::{self, Fault, FaultCode};
use borough_state::changes::{holds, size_after};
use tokio::time::{Instant, sleep, timeout};

use super::chain_lost;
use crate::base::clock::now_ms;
use crate::control::meta_leader;
use crate::node::{Control, Node};
use crate::transactions::{Host, Leader, scan};

const HOLD_PREFIX: &str = "backup/";
const CHECK_EVERY: Duration = Duration::from_secs(1);
const PROPOSE_MAX: Duration = Duration::from_secs(2);
/// How much of one hold's records a round reads.
const MEASURE_BYTES_MAX: u64 = 64 << 20;

/// By a shard and the position of a hold: the size of the records after it, and up to which position they are counted.
type Sizes = HashMap<(ShardId, u64), (u64, u64)>;

/// Creates or moves a chain's hold.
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
        let mut sizes = Sizes::new();
        loop {
            sleep(CHECK_EVERY).await;
            expire(&node).await;
            note_lost_definitions(&node);
            let known = std::mem::take(&mut sizes);
            for leader in Leader::all(&node, |machine| machine.rules.load().all.is_some()) {
                drop(check_holds(&node, &leader, &known, &mut sizes).await);
            }
        }
    };
    node.stop.run_until_cancelled(Box::pin(rounds)).await;
}

/// On the meta leader: raises the condition `backup_gap` once no chain has all changes of definitions.
fn note_lost_definitions(node: &Node) {
    let catalog = node.control.catalog.shared();
    let is_lost =
        |chain: &String| node.control.catalog.held_definitions(chain).is_some_and(|held| held.is_lost);
    if let Some(last) = &catalog.last_backup
        && node.leads_meta()
        && !catalog.chain_expires_ms.is_empty()
        && catalog.chain_expires_ms.keys().all(is_lost)
    {
        node.control.observed.lock().events.record_lost_definitions(last.time_ms, now_ms());
    }
}

async fn expire(node: &Arc<Node>) {
    if node.map.get().wire().backup_chains.is_empty() || !node.leads_meta() {
        return;
    }
    let (stamp_ms, chains) = (now_ms(), node.control.catalog.shared().chain_expires_ms.clone());
    if let Some((chain, _)) = chains.into_iter().find(|&(_, expires_ms)| expires_ms <= stamp_ms) {
        tracing::info!(chain, "backup chain expired; the next backup will be a full one");
        let change = Some(Change::Backup(wire::BackupChange { stamp_ms, ..Default::default() }));
        drop(timeout(PROPOSE_MAX, meta_leader::propose_local(node, &wire::CatalogCommand { change })).await);
    }
}

/// Releases the holds of the chains that have ended, and notes which others need a backup. It adds to the `known` sizes
/// of the previous round, so that each record is read only once.
async fn check_holds(node: &Node, leader: &Leader, known: &Sizes, sizes: &mut Sizes) -> Result<(), Fault> {
    let (map, mut found) = (leader.map(), wire::ChainHolds::default());
    // Before the holds, because trimming may pass a position from which a backup has just moved its hold.
    let header = leader.machine().header();
    let half = leader.machine().rules.load().limits.map_or(u64::MAX, |limits| limits.held_bytes_max / 2);
    for (name, hold) in scan(leader, |storage| holds(&storage.space)).await? {
        let Some(epoch) = name.strip_prefix(HOLD_PREFIX).and_then(|epoch| epoch.parse::<u64>().ok()) else {
            continue;
        };
        if epoch <= map.epoch() && !map.wire().backup_chains.values().any(|&live| live == epoch) {
            let release = wire::HoldChange { name, action: Action::Release.into(), ..Default::default() };
            propose(node, leader, release, Instant::now() + PROPOSE_MAX).await?;
        } else if hold.position < header.changes_trimmed {
            found.overflowed.push(epoch);
        } else if header.changes_bytes >= half {
            // The log also has the records of change feeds and of other chains, so its size does not tell.
            let key = (leader.id(), hold.position);
            let (bytes, through) = known.get(&key).copied().unwrap_or((0, hold.position));
            let budget = half.saturating_sub(bytes).min(MEASURE_BYTES_MAX);
            let (added, through) =
                scan(leader, move |storage| size_after(&storage.space, through, budget)).await?;
            sizes.insert(key, (bytes + added, through));
            found.half_full.extend((bytes + added >= half).then_some(epoch));
        }
    }
    *leader.machine().chain_holds.lock() = (found != wire::ChainHolds::default()).then_some(found);
    Ok(())
}

/// On the meta leader: whether some shard's changes for `chain`, or those of definitions, fill half of their room or have
/// overflowed it.
pub fn is_half_full(node: &Node, chain: &str) -> bool {
    if node.control.catalog.held_definitions(chain).is_some_and(|held| held.is_lost || held.share >= 0.5) {
        return true;
    }
    let (map, observed) = (node.map.get(), node.control.observed.lock());
    let Some(epoch) = map.wire().backup_chains.get(chain) else { return false };
    let mut holds = observed.chain_holds(map.wire());
    holds.any(|holds| holds.half_full.contains(epoch) || holds.overflowed.contains(epoch))
}

/// The number of the last cut in a backup location, or 0 if the catalog knows of none.
pub(crate) fn last_cut_in(control: &Control, location: &str) -> u64 {
    let catalog = control.catalog.shared();
    catalog.stored_cuts.iter().find(|stored| stored.location == location).map_or(0, |stored| stored.cut)
}
