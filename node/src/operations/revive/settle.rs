//! Compares the shards' logs as a recovery does, and completes the transactions that are known to have committed (I12).
//!
//! It discards nothing, so it can be repeated. Every prepare that it leaves aborts after the switch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use borough_proto::ClusterMap;
use borough_proto::rest::http_api::{Revival, format_time};
use borough_proto::wire;
use borough_proto::wire::revival_step::{self, Call};
use borough_proto::wire::step::Kind;
use borough_state::UNITS_MAX;
use borough_state::txn::{Decision, Prepared, step_unit};
use futures::StreamExt as _;
use tokio::time::sleep;

use super::{RETRY, Result, call};
use crate::node::Node;
use crate::operations::recover::transactions::{Comparison, History};

/// A survivor has its part of every transaction that expired before its time, by clocks that differ by less than this.
const MARGIN_MS: u64 = 10_000;
/// How many shards read their logs at once.
const READS_MAX: usize = 16;

/// A shard's history, and the outlines of its log entries that concern the lost shards.
type ShardLog = (History, Vec<wire::Command>);

/// Adds what it finds to `report`. The successors must have their data.
pub(super) async fn run(node: &Arc<Node>, map: &ClusterMap, report: &mut Revival) -> Result<()> {
    let successors: BTreeMap<u32, u32> =
        map.wire().lost_shards().filter_map(|lost| Some((lost.id, lost.successor.as_ref()?.id))).collect();
    let times = map.wire().lost_shards().filter_map(|lost| Some(lost.survivor?.time_ms));
    let mut since_ms = times.min().unwrap_or(0).saturating_sub(MARGIN_MS);
    let (mut logs, mut awaited) = (BTreeMap::<u32, ShardLog>::new(), BTreeMap::<u32, Vec<wire::Txn>>::new());
    for &successor in successors.values() {
        let open = revival_step::History { since_ms: u64::MAX, ..Default::default() };
        let (History { prepared, decisions, .. }, _) = read(node, map, successor, open).await?;
        since_ms = prepared.keys().chain(decisions.keys()).map(|txn| txn.expires_ms).fold(since_ms, u64::min);
        prepared.values().for_each(|one| awaited.entry(one.coordinator).or_default().push(one.txn));
    }
    // Transactions name the lost shards, so the successors' histories go by those ids.
    let asked = |shard: u32| successors.get(&shard).copied().unwrap_or(shard);
    let mut reads = Vec::new();
    for info in map.shards() {
        let awaited = awaited.remove(&info.id).unwrap_or_default();
        let wanted = revival_step::History { since_ms, from: 0, awaited };
        match successors.get(&info.id) {
            // It is not retried here, because its survivor may have to be chosen again.
            Some(&successor) => drop(logs.insert(info.id, read(node, map, successor, wanted).await?)),
            None => reads.push(read_healthy(node, info.id, wanted)),
        }
    }
    logs.extend(futures::stream::iter(reads).buffer_unordered(READS_MAX).collect::<Vec<_>>().await);
    for (shard, units) in compare(map, logs, report) {
        for units in units.chunks(UNITS_MAX) {
            let steps = wire::Steps { units: units.to_vec(), ..Default::default() };
            call(node, map, asked(shard), Call::Resolve(steps)).await?;
        }
    }
    Ok(())
}

/// Retries until it succeeds, so that one shard's failure does not waste the reads of the others.
async fn read_healthy(node: &Arc<Node>, shard: u32, wanted: revival_step::History) -> (u32, ShardLog) {
    loop {
        let map = node.map.get();
        match Box::pin(read(node, &map, shard, wanted.clone())).await {
            Ok((history, commands)) => return (shard, (History { complete: true, ..history }, commands)),
            Err(cause) => *node.reports.revival_waits.lock() = Some(cause),
        }
        sleep(RETRY).await;
    }
}

/// Keeps `open` at the transactions whose ends are still to come. The next page would not recognise them otherwise.
fn follow(open: &mut BTreeSet<wire::Txn>, page: &[wire::Command]) {
    for command in page {
        for txn in &command.forget {
            open.remove(txn);
        }
        for step in command.units.iter().filter_map(|unit| unit.step.as_ref()) {
            let txn = step.txn.unwrap_or_default();
            if matches!(step.kind, Some(Kind::Resolve(wire::Resolve { commit: true, .. }))) {
                open.remove(&txn);
            } else {
                open.insert(txn);
            }
        }
    }
}

/// Reads all pages of a shard's history.
async fn read(
    node: &Arc<Node>,
    map: &ClusterMap,
    shard: u32,
    mut wanted: revival_step::History,
) -> Result<ShardLog> {
    let first = call(node, map, shard, Call::History(wanted.clone())).await?.history.unwrap_or_default();
    let wire::revival_step_reply::History { time_ms, first_index, purged_ms, mut commands, mut next, .. } =
        first;
    let mut history = History { time_ms, first_index, purged_ms, ..History::default() };
    for one in first.prepared {
        let (txn, locks) =
            (one.txn.unwrap_or_default(), one.writes.into_iter().map(|key| (key, true)).collect());
        history.prepared.insert(
            txn,
            Arc::new(Prepared { txn, coordinator: one.coordinator, entry: one.entry, locks, bytes: 0 }),
        );
    }
    for one in first.decisions {
        let txn = one.txn.unwrap_or_default();
        history.decisions.insert(txn, Arc::new(Decision { txn, participants: one.participants }));
    }
    let mut open = BTreeSet::from_iter(std::mem::take(&mut wanted.awaited));
    follow(&mut open, &commands);
    while next != 0 {
        (wanted.from, wanted.awaited) = (next, open.iter().copied().collect());
        let page = call(node, map, shard, Call::History(wanted.clone())).await?.history.unwrap_or_default();
        if page.first_index > next {
            return Err(format!("shard {shard}: its log was compacted while it was read"));
        }
        follow(&mut open, &page.commands);
        commands.extend(page.commands);
        next = page.next;
    }
    commands.iter().for_each(|command| history.add(command));
    Ok((history, commands))
}

/// Adds the partial and doubtful transactions to `report`, and returns the resolves that each shard needs.
fn compare(
    map: &ClusterMap,
    logs: BTreeMap<u32, ShardLog>,
    report: &mut Revival,
) -> BTreeMap<u32, Vec<wire::Unit>> {
    let (shards, logs): (BTreeMap<_, _>, Vec<_>) =
        logs.into_iter().map(|(shard, (history, commands))| ((shard, history), (shard, commands))).unzip();
    let mut comparison =
        Comparison { map, definitions: map.wire(), shards, commits: Vec::new(), found: BTreeMap::new() };
    for (shard, commands) in logs {
        comparison.check(shard, commands.into_iter());
    }
    comparison.check_prepares();
    let unchecked = map.wire().lost_shards().filter_map(|lost| comparison.unchecked_until_ms(lost.id));
    report.unchecked_until = unchecked.max().map(format_time).or(report.unchecked_until.take());
    let (mut resolves, mut completed) = (BTreeMap::<u32, Vec<_>>::new(), Vec::new());
    for (shard, prepared) in &comparison.commits {
        let resolve = wire::Resolve { commit: true, entry: prepared.entry };
        resolves.entry(*shard).or_default().push(step_unit(prepared.txn, Kind::Resolve(resolve)));
        completed.extend(Some(prepared.txn).filter(|txn| !comparison.found.contains_key(txn)));
    }
    completed.sort_unstable();
    completed.dedup();
    report.transactions_completed += completed.len() as u64;
    report.transactions.extend(comparison.found.into_values());
    resolves
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_page_is_told_of_the_transactions_that_have_not_ended() {
        let txn = |nonce| wire::Txn { nonce, expires_ms: 1 };
        let resolve = |commit| Kind::Resolve(wire::Resolve { commit, entry: 1 });
        let commit = || Kind::Commit(wire::Commit::default());
        let steps = [
            (1, Kind::Prepare(9)),
            (1, resolve(true)),
            (2, Kind::Prepare(9)),
            (2, resolve(false)),
            (3, commit()),
            (4, commit()),
        ];
        let units = steps.map(|(nonce, kind)| step_unit(txn(nonce), kind)).into();
        let page = [
            wire::Command { units, ..Default::default() },
            wire::Command { forget: vec![txn(3)], ..Default::default() },
        ];
        let mut open = BTreeSet::from([txn(5)]);
        follow(&mut open, &page);
        assert_eq!(open, BTreeSet::from([2, 4, 5].map(txn)));
    }
}
