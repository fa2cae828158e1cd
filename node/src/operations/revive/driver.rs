//! The meta leader's loop: takes the running revival from one entry of the catalog to the next.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use borough_node_storage::fault::crash;
use borough_placement::operations::revival::next_choice;
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::revival_change::{Action, Switch};
use borough_proto::{ClusterMap, wire};
use tokio::time::{Instant, sleep, timeout};

use super::{RETRY, Result, check, report, settle, survey};
use crate::base::clock::now_ms;
use crate::control::meta_leader::propose_local;
use crate::node::Node;

const POLL: Duration = Duration::from_millis(200);
const RECORD_MAX: Duration = Duration::from_secs(5);
/// How long an earlier revival's conflicts are checked again. Those that take longer stay in the report.
const REPEAT_MAX: Duration = Duration::from_secs(10);

/// Runs until the node stops.
pub(crate) async fn run(node: Arc<Node>) {
    let mut maps = node.map.watch();
    let rounds = async {
        loop {
            let map = Arc::clone(&maps.borrow_and_update());
            let Some(reviving) = map.wire().reviving() else {
                let _ = maps.changed().await;
                continue;
            };
            if !node.leads_meta() {
                sleep(POLL).await;
                continue;
            }
            let outdated = async {
                while node.leads_meta() && node.map.get().wire().reviving() == Some(reviving) {
                    sleep(POLL).await;
                }
            };
            tokio::select! {
                biased;
                () = outdated => {}
                () = Box::pin(advance(&node, reviving)) => {}
            }
            *node.reports.revival_waits.lock() = None;
        }
    };
    node.stop.run_until_cancelled(Box::pin(rounds)).await;
}

/// Works until the catalog has something to record, and records that.
async fn advance(node: &Arc<Node>, reviving: &wire::Reviving) {
    let action = loop {
        // Other shards' replicas move meanwhile.
        let map = node.map.get();
        if map.wire().reviving() != Some(reviving) {
            return;
        }
        if map.wire().lost_shards().next().is_none() {
            break Box::pin(end(node)).await;
        }
        match Box::pin(revive(node, &map)).await {
            Ok(action) => break action,
            Err(cause) => {
                // Under the lock, because the command clears the cause after it has changed the revival.
                let mut waits = node.reports.revival_waits.lock();
                *waits = (node.map.get().wire().reviving() == Some(reviving)).then_some(cause);
            }
        }
        sleep(RETRY).await;
    };
    let change = wire::RevivalChange { stamp_ms: now_ms(), id: reviving.id, action: Some(action) };
    let command = wire::CatalogCommand { change: Some(Change::Revival(change)) };
    let proposed = timeout(RECORD_MAX, propose_local(node, &command)).await;
    if !proposed.is_ok_and(|proposed| proposed.reply.is_some_and(|reply| reply.changed)) {
        sleep(RETRY).await;
    }
}

/// Returns the next choice of a survivor or, once all successors have their data and are settled, the switch.
async fn revive(node: &Arc<Node>, map: &ClusterMap) -> Result<Action> {
    let shards: Vec<u32> = map.wire().lost_shards().map(|lost| lost.id).collect();
    let found = survey::take(node, map, &shards, &[]).await?;
    let choice =
        next_choice(map.wire(), &node.control.observed.lock(), &found.survivors, found.highest_position)?;
    if let Some(choice) = choice {
        return Ok(Action::Choose(choice));
    }
    if !found.waits.is_empty() {
        return Err(found.waits);
    }
    let mut report = report::current(&node.control.catalog.catalog());
    settle::run(node, map, &mut report).await?;
    crash::reached("revival-settled");
    tracing::info!(
        ?shards,
        transactions_in_doubt = report.transactions.len(),
        "switching to the revived shards"
    );
    let successors = map.wire().successors().map(|info| info.id).collect();
    Ok(Action::Switch(Switch { successors, report: report::stored(report) }))
}

/// Checks the indexes, and returns the end of the revival with its final report.
async fn end(node: &Arc<Node>) -> Action {
    let conflicts = check::run(node).await;
    let mut report = report::current(&node.control.catalog.catalog());
    // That pass has not seen an earlier revival's conflicts outside the revived ranges.
    Box::pin(check::repeat(node, &mut report, Instant::now() + REPEAT_MAX)).await;
    report.conflicts.extend(conflicts);
    let mut listed = BTreeSet::new();
    report.conflicts.retain(|found| listed.insert(report::json(found)));
    tracing::info!(conflicts = report.conflicts.len(), "the revival has checked the indexes, and ends");
    "done".clone_into(&mut report.state);
    Action::End(report::stored(report))
}
