//! What a run must have shown: every answer was one that the promises allow, and the replicas are the same.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use borough_node_storage::store::{Engine, Space};
use borough_proto::{ClusterMap, wire};
use borough_state::index::Indexes;
use borough_state::index::audit::Audit;
use borough_state::load_header;
use borough_state::reshard::Phase;
use borough_state::txn::Table;
use bytes::Bytes;
use jepsen_tests::checker::keys::linearizable::{self, Bounds};
use jepsen_tests::checker::transactions::transfer;
use jepsen_tests::checker::{Report, Verdict, idempotent};
use jepsen_tests::record::{Call, Kind};

use crate::caller::transactions::LEDGER;
use crate::caller::{LISTS, PROCESS_STEP};
use crate::load::is_impatient;
use crate::network::{self, HostId};

/// What the search may cost for each key.
const BOUNDS: Bounds = Bounds { configurations_max: 300_000, memory_max_bytes: 256 << 20, until: None };
/// Successful calls of each patient caller. A shard without a leader would hold it up long before that.
const SERVED_MIN: usize = 20;

/// What the calls that began after `since_ns` still lack to show that the cluster is available.
pub fn of_availability(calls: &[Call], since_ns: u64, callers: u64) -> Option<String> {
    let served = || calls.iter().filter(|call| call.start_ns > since_ns && call.end == Kind::Ok);
    for caller in (0..callers).filter(|&caller| !is_impatient(caller)) {
        let count = served().filter(|call| call.process % PROCESS_STEP == caller).count();
        if count < SERVED_MIN {
            return Some(format!("only {count} calls of caller {caller} succeeded"));
        }
    }
    (!served().any(|call| call.f == "transfer")).then(|| "no transfer succeeded".to_owned())
}

/// Violations of the history, and whether any key was too hard to decide.
pub fn of_history(mut calls: Vec<Call>) -> (Vec<String>, bool) {
    calls.sort_by_key(|call| call.start_ns);
    let ledger: Vec<Call> = calls.extract_if(.., |call| call.key == LEDGER).collect();
    let (lists, registers): (Vec<Call>, Vec<Call>) =
        calls.into_iter().partition(|call| LISTS.contains(&call.key.as_str()));
    let reports =
        [linearizable::check(&registers, BOUNDS), idempotent::check(&lists), transfer::check(&ledger)];
    let violations = reports.iter().flat_map(violations).collect();
    (violations, reports.iter().any(|report| matches!(report.verdict, Verdict::Unknown(_))))
}

fn violations(report: &Report) -> Vec<String> {
    match &report.verdict {
        Verdict::Invalid(found) => found.iter().map(ToString::to_string).collect(),
        Verdict::Valid | Verdict::Unknown(_) => Vec::new(),
    }
}

type Pairs = BTreeMap<Bytes, Bytes>;

/// Replicas of one shard that do not hold the same bytes, or that fail their audit.
pub fn of_replicas(map: &ClusterMap, engines: &BTreeMap<HostId, Arc<dyn Engine>>) -> Vec<String> {
    let mut unlike = Vec::new();
    for shard in map.shards() {
        let mut first: Option<(HostId, Pairs)> = None;
        for replica in &shard.replicas {
            match (held(map, replica, engines), &first) {
                (Err(why), _) => unlike.push(format!("shard {}: {why}", shard.id)),
                (Ok(found), None) => first = Some(found),
                (Ok((host, pairs)), Some((other, theirs))) if pairs != *theirs => {
                    let (name, of) = (shard.id, difference(theirs, &pairs));
                    unlike.push(format!("shard {name}: h{other} and h{host} hold other bytes: {of}"));
                }
                (Ok(_), Some(_)) => {}
            }
        }
    }
    unlike
}

/// A replica's host, and the newest of its spaces.
pub fn space_of(
    map: &ClusterMap,
    replica: &wire::ReplicaInfo,
    engines: &BTreeMap<HostId, Arc<dyn Engine>>,
) -> Result<(HostId, Arc<dyn Space>), String> {
    let node = map.nodes().iter().find(|node| node.id == replica.node);
    let host = node.and_then(|node| network::host_at(&node.addr)).ok_or("a node without a host")?;
    let engine = engines.get(&host).ok_or("a host without an engine")?;
    let spaces = engine.spaces().map_err(|error| error.to_string())?;
    let newest = spaces.into_iter().filter(|space| space.replica.get() == replica.id).max();
    let newest = newest.ok_or_else(|| format!("h{host} has no space of replica {}", replica.id))?;
    Ok((host, engine.open_space(newest).map_err(|error| error.to_string())?))
}

/// What a replica holds.
fn held(
    map: &ClusterMap,
    replica: &wire::ReplicaInfo,
    engines: &BTreeMap<HostId, Arc<dyn Engine>>,
) -> Result<(HostId, Pairs), String> {
    let (host, space) = space_of(map, replica, engines)?;
    let pairs: Result<Pairs, _> = space.scan((Bound::Unbounded, Bound::Unbounded), false).collect();
    let pairs = pairs.map_err(|error| error.to_string())?;
    audit(&*space, &pairs).map_err(|error| format!("h{host}: {error}"))?;
    Ok((host, pairs))
}

/// At rest nothing is locked, sealed or journaled, and index rows match the documents.
fn audit(space: &dyn Space, pairs: &Pairs) -> anyhow::Result<()> {
    let header = load_header(space)?;
    anyhow::ensure!(
        header.phase() == Phase::Idle && header.journal_bytes == 0,
        "still resharding: {header:?}"
    );
    let prepared = Table::load(space)?.prepared;
    anyhow::ensure!(prepared.is_empty(), "transactions are still prepared: {prepared:?}");
    let mut audit = Audit::new(Arc::new(Indexes::load(space)?));
    pairs.clone().into_iter().try_for_each(|pair| audit.add(&pair))?;
    anyhow::ensure!(audit.differences().is_empty(), "{:?}", audit.differences());
    Ok(())
}

fn difference(ours: &Pairs, theirs: &Pairs) -> String {
    let keys = ours.keys().chain(theirs.keys());
    let unlike = keys.filter(|key| ours.get(*key) != theirs.get(*key));
    let text = |pairs: &Pairs, key: &Bytes| {
        pairs.get(key).map_or("nothing".to_owned(), |value| format!("{value:?}"))
    };
    let shown = unlike.take(3).map(|key| format!("{key:?}: {} and {}", text(ours, key), text(theirs, key)));
    shown.collect::<Vec<_>>().join("; ")
}
