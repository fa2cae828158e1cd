//! Reports load, disk space and replica state to the meta leader.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_net::exchange::leader::{Failure, call_leader, candidates};
use borough_proto::health::diagnostics::{Exposure, NodeDiagnostics, RoundTrip};
use borough_proto::text::units::millis;
use borough_proto::{ClusterMap, NodeId, ReplicaId, wire};
use tokio::time::Instant;

use super::housekeeping::check_disk;
use super::strain::Meter;
use super::ticker;
use crate::base::clock;
use crate::control::reports::take_report;
use crate::node::{Membership, Node, quotas, readiness};
use crate::raft::Group;
use crate::shard::ShardMachine;

const REPORT_EVERY: Duration = Duration::from_millis(500);
const ZONES_REPORTED_MAX: usize = 16;
const SHARDS_BEHIND_REPORTED_MAX: usize = 16;
/// The running builds that a shard reports, besides those that documents block. Younger ones end after these (I8).
const BUILDS_REPORTED_MAX: usize = borough_proto::limits::DEFINITIONS_AT_ONCE_MAX;
/// As in the alert `ClockWrong`.
const CLOCK_OFFSET_SECONDS_MAX: i64 = 5;

/// What was counted at the last report, for rates.
#[derive(Default)]
struct Counted {
    at: Option<Instant>,
    shards: HashMap<ReplicaId, (u64, u64)>,
    rates: HashMap<ReplicaId, (f64, f64)>,
}

/// Reports to the meta leader.
pub async fn run(node: Arc<Node>) {
    let mut counted = Counted::default();
    let (mut heard, mut meter) = (Heard::default(), Meter::default());
    let mut ticks = ticker(REPORT_EVERY);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = node.reports.send_now.notified() => {}
            () = node.stop.cancelled() => return,
        }
        if !node.membership.ready.load(Ordering::Relaxed) {
            // Placement waits for a node's first report, so that one should not be a full period late.
            ticks.reset_after(REPORT_EVERY / 5);
        }
        if node.membership.identity.get().is_none() {
            continue;
        }
        let has_caught_up = node.membership.has_caught_up.load(Ordering::Relaxed);
        let mut report = make_report(&node, &mut counted);
        if node.map.get().wire().started_small() {
            meter.add_to(&node, &mut report);
        }
        send_report(&node, report, &mut heard).await;
        node.reports.told_caught_up.store(has_caught_up, Ordering::Relaxed);
    }
}

/// Says at once that this node is going down.
pub async fn report_leaving(node: &Arc<Node>) {
    let report = make_report(node, &mut Counted::default());
    send_report(node, report, &mut Heard::default()).await;
}

/// What the meta leader said last.
#[derive(Default)]
struct Heard {
    leader: Option<NodeId>,
    /// The epoch of its map.
    map_epoch: u64,
}

async fn send_report(node: &Arc<Node>, report: wire::NodeReport, heard: &mut Heard) {
    // Until it is admitted at its new address, this process may be a copy and must not speak for the node.
    if node.has_moved() {
        return;
    }
    let hint = node.meta().and_then(|meta| meta.leader_node()).or(heard.leader.take());
    // One round only, because the next report follows soon.
    let members = |_| candidates(node.map.get().meta(), hint);
    let sending = call_leader(Instant::now(), members, |target| send_to(node, target, report.clone()));
    let Ok((leader, reply)) = Box::pin(sending).await else { return };
    node.membership.meta_term.fetch_max(reply.term, Ordering::SeqCst);
    let full = reply.full_groups.iter().filter_map(|(&group, &level)| {
        Some((borough_proto::GroupId(group), wire::DiskLevel::try_from(level).ok()?))
    });
    node.disk.reserve.hear(full.collect());
    if leader != node.node_id() {
        node.control.observed.lock().hear_of(reply.term, leader, &reply.silences);
    }
    if reply.remote_sizes.is_some() || quotas::limited(&node.map.get()).is_empty() {
        node.reports.remote_sizes.store(reply.remote_sizes.map(Arc::new));
    }
    if node.map.get().epoch() >= reply.map_epoch
        && reply.term >= node.membership.meta_term.load(Ordering::SeqCst)
    {
        *node.membership.map_confirmed.lock() = Some(Instant::now());
    }
    // The map that the leader had at the last report should have arrived by now.
    if node.map.get().epoch() < heard.map_epoch {
        node.membership.newer_map.send_replace(Some(leader));
    }
    *heard = Heard { leader: Some(leader), map_epoch: reply.map_epoch };
}

async fn send_to(
    node: &Arc<Node>,
    target: NodeId,
    report: wire::NodeReport,
) -> Result<(NodeId, wire::ReportReply), Failure> {
    let reply = if target == node.node_id() {
        take_report(node, report)
    } else {
        let mut client = node.peers.client(target).map_err(|error| Failure::NoReply(error.to_string()))?;
        tokio::time::timeout(node.peers.round_trips.extend(REPORT_EVERY * 2, 1), client.report(report))
            .await??
            .into_inner()
    };
    if reply.accepted {
        Ok((target, reply))
    } else {
        Err(Failure::Refused(wire::Fault::not_leader(Some(NodeId(reply.leader_node)))))
    }
}

fn make_report(node: &Node, counted: &mut Counted) -> wire::NodeReport {
    // A node that has just restored its files must not report a full disk.
    if node.disk.full.load(Ordering::Relaxed) {
        check_disk(node);
    }
    let now = Instant::now();
    let seconds = counted.at.map(|at| now.duration_since(at).as_secs_f64());
    // Rates over a moment would be noise, so an early report repeats the last ones.
    let is_early = counted.at.is_some_and(|at| now.duration_since(at) < REPORT_EVERY / 2);
    if !is_early {
        counted.at = Some(now);
    }
    let (shards, map) = (node.shards.load(), node.map.get());
    let limited = quotas::limited(&map);
    let replicas = node.groups.all().into_iter().map(|group| {
        let view = group.view();
        let machine = group.group.shard().and_then(|shard| shards.get(&shard)).map(|shard| &shard.machine);
        if let Some(machine) = machine.filter(|_| !is_early) {
            let measured = rates(counted, group.replica, machine, seconds);
            counted.rates.insert(group.replica, measured);
        }
        let (reads_per_second, writes_per_second) =
            counted.rates.get(&group.replica).copied().unwrap_or_default();
        let header = machine.map(|machine| machine.header()).unwrap_or_default();
        let (scrub_index, scrub_hash) = group.state.scrub.last.lock().clone();
        let tells_sizes = !limited.is_empty()
            && view.voters.contains(&group.replica)
            && group
                .group
                .shard()
                .is_some_and(|shard| map.shards().iter().any(|info| info.id == shard.get()));
        wire::ReplicaReport {
            sizes: machine.filter(|_| tells_sizes).map(|machine| quotas::sizes(machine, &limited)),
            unreadable_times: machine.map(|machine| unreadable_times(&map, machine)).unwrap_or_default(),
            held_back_jobs: machine
                .filter(|_| view.is_leader)
                .map(|machine| machine.held_back_jobs())
                .unwrap_or_default(),
            backlog_risks: machine
                .filter(|_| view.is_leader)
                .map(|machine| machine.backlog_risks.report(&machine.queues.borrow()))
                .unwrap_or_default(),
            chain_holds: machine
                .filter(|_| view.is_leader)
                .and_then(|machine| machine.chain_holds.lock().clone()),
            engine: node.engine_of(&group).to_wire().into(),
            scrub_index,
            scrub_hash,
            copy_filled_disk: !group.state.is_voter(group.replica)
                && machine.is_some_and(|machine| machine.copy_filled_disk.load(Ordering::Relaxed)),
            behind: group.is_behind(),
            copy_restarts: group.state.copy_restarts().unwrap_or(0),
            shard: group.group.shard().map_or(0, |shard| shard.get()),
            replica: group.replica.get(),
            leader: view.is_leader,
            term: view.term,
            applied_index: *group.state.applied_index().borrow(),
            // After the index, so that a replica which has applied a checkpoint does not seem to have missed it.
            pass: machine.and_then(|machine| machine.checkpoints.report()),
            keys: header.documents,
            time_ms: header.time_ms,
            repaired: header.repaired(),
            // Nothing is in a new replica before its snapshot is whole.
            bytes: match header.document_bytes {
                0 => group.state.staged_bytes.load(Ordering::Relaxed),
                bytes => bytes,
            },
            other_bytes: machine.map_or(0, |machine| machine.other_bytes()),
            reads_per_second,
            writes_per_second,
            voters: view.voters.iter().map(|replica| replica.get()).collect(),
            learners: view.learners.iter().map(|replica| replica.get()).collect(),
            meta: group.group.shard().is_none(),
            indexes: machine
                .filter(|_| view.is_leader)
                .map(|machine| index_progress(node, &group, machine))
                .unwrap_or_default(),
            ..Default::default()
        }
    });
    let own = map.shards().iter().chain(map.meta()).flat_map(|group| &group.replicas);
    let lost = own
        .filter(|replica| replica.node == node.node_id().get())
        .filter(|replica| node.has_lost(ReplicaId(replica.id)))
        .map(|replica| replica.id);
    let damaged = node.disk.registry.damaged().into_iter().map(|(replica, record)| wire::DamagedReplica {
        replica: replica.get(),
        detail: record.detail,
        voting: node.groups.voter(replica).is_some(),
    });
    let unreachable = node.membership.unreachable.lock().keys().map(|peer| peer.get()).collect();
    let voters_behind: Vec<u64> = readiness::voters_behind(node).into_iter().map(ReplicaId::get).collect();
    let catching_up = !voters_behind.is_empty() || !node.membership.has_caught_up.load(Ordering::Relaxed);
    wire::NodeReport {
        certificate_invalid: has_invalid_certificate(&node.membership),
        catching_up,
        voters_behind,
        unreachable,
        lost: lost.collect(),
        damaged: damaged.collect(),
        node: node.node_id().get(),
        map_epoch: node.map.get().epoch(),
        disk_free_bytes: node.disk.free_bytes.load(Ordering::Relaxed),
        disk_full: node.disk.full.load(Ordering::Relaxed),
        disk_slow: node.disk.wal.disk_speed().is_slow,
        disk_reserve_bytes: super::housekeeping::reserve_on_sled(node),
        conversion: node.reports.conversion.lock().clone(),
        purge: node.reports.purge.lock().clone(),
        disk_level: node.disk.level().into(),
        cache_bytes: node.cache.bytes(),
        cache_hit_ratio: node.cache.hit_ratio(),
        replicas: replicas.collect(),
        version: node.membership.version(),
        time_ms: clock::now_ms(),
        diagnostics: serde_json::to_string(&diagnostics(node)).unwrap_or_default(),
        leaving: node.membership.leaving.load(Ordering::Relaxed),
        silences: node.control.observed.lock().told(),
        ..Default::default()
    }
}

fn has_invalid_certificate(membership: &Membership) -> bool {
    let (exposure, now_ms) = (borough_net::metrics::recorder::exposure(), clock::now_ms());
    exposure.certificates.iter().any(|certificate| certificate.expires_ms <= now_ms)
        || membership.tls.as_ref().is_some_and(|tls| tls.is_revoked(&tls.current().key()))
}

/// What this node says about itself, to the meta leader and to routers.
pub(crate) fn diagnostics(node: &Node) -> NodeDiagnostics {
    let id = node.node_id().get();
    let disk_full = node.disk.full.load(Ordering::Relaxed);
    let disk_full_in_seconds = node.disk.trend.lock().seconds_until(node.disk.reserve.bytes());
    let speed = node.disk.wal.disk_speed();
    let open_files = node.reports.open_files.lock().clone();
    let scrub_overdue_seconds = *node.reports.scrub_overdue_seconds.lock();
    let offset = clock::offset_seconds().round() as i64;
    let tls = borough_net::metrics::recorder::exposure();
    let behind = node.groups.all().into_iter().filter(|group| group.is_far_behind());
    let behind = behind.filter_map(|group| Some(group.group.shard()?.get()));
    let mut router = node.reports.router.get().cloned();
    if let Some(router) = &mut router {
        router.node = id;
    }
    NodeDiagnostics {
        id,
        build: borough_net::metrics::recorder::build(),
        engine: node.engine_kind().name().to_owned(),
        engine_cache_bytes: node.config.effective_engine_cache_bytes(),
        disk_full,
        disk_full_in_seconds,
        slow_fsync_ms: speed.is_slow.then(|| millis(speed.delay)),
        reclaim_blocked: disk_full
            && node.disk.reserve.is_stuck(node.disk.free_bytes.load(Ordering::Relaxed)),
        idempotency: Some(crate::transactions::idempotency::report(node)),
        lost_files: node.disk.dir.keeper().report(),
        open_files,
        scrub_overdue_seconds,
        ignored_clock_offset_seconds: (offset.abs() > CLOCK_OFFSET_SECONDS_MAX).then_some(offset),
        round_trips: slowest_links(node),
        // The meta leader needs it only for the certificates' dates.
        tls: if tls.certificates.is_empty() { Exposure::default() } else { tls },
        shards_behind: behind.take(SHARDS_BEHIND_REPORTED_MAX).collect(),
        router,
        ..NodeDiagnostics::default()
    }
}

/// The slowest link to each zone.
fn slowest_links(node: &Node) -> Vec<RoundTrip> {
    let (map, mut zones, mut links) = (node.map.get(), BTreeSet::new(), node.peers.round_trips.measured());
    links.sort_by_key(|&(_, trip)| Reverse(trip));
    links.retain(|&(peer, _)| map.node(peer).is_some_and(|info| zones.insert(info.zone.as_str())));
    // A leader's last acknowledgement can be a heartbeat and two round trips old, and must be within its lease.
    let ms_max = millis(node.config.raft.election_timeout_max / 3);
    let report = |(peer, trip): (NodeId, Duration)| RoundTrip { peer: peer.get(), ms: millis(trip), ms_max };
    links.into_iter().take(ZONES_REPORTED_MAX).map(report).collect()
}

fn index_progress(node: &Node, group: &Group, machine: &ShardMachine) -> Vec<wire::IndexProgress> {
    let map = node.map.get();
    let (work, storage) = (machine.index_work(&map), group.state.space());
    let Some(shard) = group.group.shard().and_then(|shard| map.shard(shard)) else { return Vec::new() };
    let is_ready = |id| map.index(id).is_some_and(|info| info.state() == wire::IndexState::Ready);
    let open = work
        .unfinished
        .iter()
        .filter(|index| !index.is_counter() && !index.dropped && !is_ready(index.info.id));
    let is_paused = |id| map.index(id).is_some_and(|info| info.state() == wire::IndexState::Paused);
    let (held, mut running): (Vec<_>, Vec<_>) =
        open.partition(|index| index.violations > 0 || is_paused(index.info.id));
    running.sort_unstable_by_key(|index| index.info.id);
    running.truncate(BUILDS_REPORTED_MAX);
    let shown = held.into_iter().chain(running);
    let mut earlier = std::mem::take(&mut *machine.stored_types.lock());
    let progress = |index: &Arc<borough_state::index::Index>| {
        let mut progress = borough_state::index::progress(&storage.space, index, shard).ok()?;
        if !index.built && index.violations == 0 {
            return Some(progress);
        }
        // A sample is too costly for every report. Changes that matter also change the number of violations.
        let magnitude = index.violations.checked_ilog2();
        progress.stored_types = match earlier.remove(&index.info.id) {
            Some((sampled_at, types)) if sampled_at == magnitude => types,
            _ => borough_state::index::stored_types(&storage.space, &index.info).unwrap_or_default(),
        };
        machine.stored_types.lock().insert(index.info.id, (magnitude, progress.stored_types.clone()));
        Some(progress)
    };
    let mut all: Vec<_> = shown.filter_map(progress).collect();
    all.extend(
        machine
            .hidden_keys
            .lock()
            .values()
            .filter(|found| found.violations > 0 && is_ready(found.index))
            .cloned(),
    );
    all
}

fn unreadable_times(map: &Arc<ClusterMap>, machine: &ShardMachine) -> BTreeMap<u64, u64> {
    let ids = machine.active_subscriptions(map);
    let (queues, now_ms) = (machine.queues.borrow(), clock::now_ms());
    let counts = ids.iter().filter_map(|&id| Some((id, queues.get(id)?.unreadable_times(now_ms))));
    counts.filter(|&(_, count)| count > 0).collect()
}

fn rates(
    counted: &mut Counted,
    replica: ReplicaId,
    machine: &ShardMachine,
    seconds: Option<f64>,
) -> (f64, f64) {
    let now = (machine.reads.load(Ordering::Relaxed), machine.writes.load(Ordering::Relaxed));
    let before = counted.shards.insert(replica, now).unwrap_or(now);
    match seconds {
        Some(seconds) if seconds > 0.0 => {
            ((now.0 - before.0) as f64 / seconds, (now.1 - before.1) as f64 / seconds)
        }
        Some(_) | None => (0.0, 0.0),
    }
}
