//! A crash never loses an acknowledged write (I1), because the log after the engine's last flush still exists
//! (I2) and applying it again gives the same bytes (I5).

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use borough_net::exchange::channel::ChannelSettings;
use borough_state::tests::{MemoryView, apply_group, command, log_strategy, put, unit};
use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftStateMachine;
use openraft::{Config as RaftSettings, Raft, SnapshotPolicy};
use parking_lot::Mutex;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::*;
use crate::cluster::map::MapCell;
use crate::raft::groups::IDLE_AFTER;
use crate::raft::leadership::confirm::Confirmer;
use crate::raft::log_storage::LogStorage;
use crate::raft::snapshot::SnapshotSender;
use crate::raft::transport::network::NetworkFactory;
use crate::raft::types::{Member, TypeConfig};
use crate::raft::{Group, Groups, Peers, ProposeError};
use crate::shard::tests::hooked::Call;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a group with this replica as its only voter. Every flushed entry is purged at once.
async fn start(
    engine: &Arc<dyn Engine>,
    wal: &Wal,
) -> (Raft<TypeConfig, StateMachine>, Arc<ReplicaState>, Arc<Peers>) {
    let settings = RaftSettings {
        heartbeat_interval: 50,
        election_timeout_min: 100,
        election_timeout_max: 150,
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: 0,
        purge_batch_size: 1,
        ..RaftSettings::default()
    };
    let state = open_replica(1, engine, wal);
    let peers = Peers::new(
        Arc::new(MapCell::default()),
        ChannelSettings::default(),
        TaskTracker::new(),
        CancellationToken::new(),
    );
    let network = NetworkFactory {
        peers: Arc::clone(&peers),
        state: Arc::clone(&state),
        snapshots: SnapshotSender::new(1 << 20, true),
        acknowledged: Default::default(),
    };
    let log = LogStorage::open(Arc::clone(&state)).await.unwrap();
    let machine = StateMachine(Arc::clone(&state));
    let raft = Raft::new(1, Arc::new(settings.validate().unwrap()), network, log, machine).await.unwrap();
    if !raft.is_initialized().await.unwrap() {
        raft.initialize(std::collections::BTreeMap::from([(1, Member::default())])).await.unwrap();
    }
    raft.wait(Some(TIMEOUT)).current_leader(1, "leads itself").await.unwrap();
    (raft, state, peers)
}

#[derive(Debug, Clone)]
enum Event {
    /// Flush, and purge the flushed entries.
    Compact,
    /// A power loss, which this many of the batches since the last flush survive.
    Crash(usize),
}

fn steps() -> impl Strategy<Value = (Vec<wire::Command>, Vec<(usize, Event)>)> {
    let event = prop_oneof![3 => Just(Event::Compact), 2 => (0..12_usize).prop_map(Event::Crash)];
    (log_strategy(40), proptest::collection::vec((0..41_usize, event), 1..7)).prop_map(|(log, mut events)| {
        events.sort_by_key(|(at, _)| *at);
        (log, events)
    })
}

async fn survives(log: &[wire::Command], events: &[(usize, Event)], dir: &Path) {
    let memory = Arc::new(MemoryEngine::new());
    let mut engine = buffered(Arc::clone(&memory) as Arc<dyn Engine>);
    let mut wal = open_wal(dir);
    let (mut raft, mut state, _) = start(&engine, &wal).await;
    let mut acknowledged: Vec<(u64, wire::Command)> = Vec::new();
    let mut events = events.iter().peekable();
    // Always end with a crash.
    for at in 0..=log.len() {
        while let Some((_, event)) = events.next_if(|(when, _)| *when <= at || at == log.len()) {
            match event {
                Event::Compact => {
                    // Write a new entry, because what a restart has already flushed is not flushed and purged
                    // again.
                    let new = wire::Command { stamp_ms: 1, ..Default::default() };
                    let applied = raft.client_write(proposal(&new)).await.unwrap().log_id.index;
                    acknowledged.push((applied, new));
                    raft.trigger().snapshot().await.unwrap();
                    let done = raft.wait(Some(TIMEOUT));
                    done.metrics(|m| m.purged.is_some_and(|p| p.index >= applied), "purged").await.unwrap();
                }
                Event::Crash(kept) => {
                    raft.shutdown().await.unwrap();
                    wal.close();
                    memory.crash(*kept);
                    engine = buffered(Arc::clone(&memory) as Arc<dyn Engine>);
                    wal = open_wal(dir);
                    let stored = open_replica(1, &engine, &wal);
                    let durable = stored.applied();
                    let log = wal.group(ReplicaId(1)).unwrap();
                    let purged = log.state().purged.map_or(0, |(_, index)| index);
                    assert!(purged <= durable, "I2: purged {purged}, durably applied {durable}");
                    let last = log.last().or(log.state().purged).map_or(0, |(_, index)| index);
                    let told = acknowledged.last().map_or(0, |(index, _)| *index);
                    assert!(told <= last, "I1: told {told}, the log ends at {last}");
                    drop(stored);
                    (raft, state, _) = start(&engine, &wal).await;
                }
            }
        }
        if let Some(command) = log.get(at) {
            let index = raft.client_write(proposal(command)).await.unwrap().log_id.index;
            acknowledged.push((index, command.clone()));
        }
    }
    let told = acknowledged.last().map_or(0, |(index, _)| *index);
    state.applied_index().wait_for(|&applied| applied >= told).await.unwrap();
    raft.shutdown().await.unwrap();
    let expected = MemoryView::default();
    // A leader's first entry is not a command, but it still writes the header.
    apply_group(&expected, &|batch| expected.write(batch), &[]);
    for entry in &acknowledged {
        apply_group(&expected, &|batch| expected.write(batch), std::slice::from_ref(entry));
    }
    let mut found = bytes_of(&state);
    found.retain(|(key, _)| !key.starts_with(b"r"));
    assert_eq!(found, dump(&expected));
    wal.close();
}

#[test]
fn acknowledged_writes_survive_any_crash() {
    let runtime = runtime();
    TestRunner::new(Config { cases: 16, ..Config::default() })
        .run(&steps(), |(log, events)| {
            let dir = tempfile::tempdir().unwrap();
            runtime.block_on(survives(&log, &events, dir.path()));
            Ok(())
        })
        .unwrap();
}

/// The in-memory engine, which calls `on_flush` before every flush, with the space's generation.
fn hooked(on_flush: impl Fn(u64) -> Result<(), StoreError> + Send + Sync + 'static) -> Arc<dyn Engine> {
    failing(on_flush, || Ok(()))
}

/// Also calls `on_apply` before every batch.
fn failing(
    on_flush: impl Fn(u64) -> Result<(), StoreError> + Send + Sync + 'static,
    on_apply: impl Fn() -> Result<(), StoreError> + Send + Sync + 'static,
) -> Arc<dyn Engine> {
    buffered(crate::shard::tests::hooked::engine(move |call| match call {
        Call::Flush(id) => on_flush(id.generation),
        Call::Apply => on_apply(),
        Call::Get(_) | Call::Scan => Ok(()),
    }))
}

#[test]
fn failed_flush_stops_the_group_and_purges_nothing() {
    runtime().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let wal = open_wal(dir.path());
        let engine = hooked(|_| {
            let detail = "no space left".to_owned();
            Err(StoreError::Engine { operation: "flush", space: "r1-g0".to_owned(), detail })
        });
        let (raft, state, peers) = start(&engine, &wal).await;
        for n in 0..20 {
            let command = wire::Command { stamp_ms: n, ..Default::default() };
            raft.client_write(proposal(&command)).await.unwrap();
        }
        let mut metrics = raft.metrics();
        let group =
            Group::new(raft, state, Arc::clone(&peers), Confirmer::new(Arc::clone(&peers), peers.tasks()));
        assert_eq!(group.failure(), None);
        group.compact(0, 0).await.expect_err("a flush that fails is told");
        let stopped = async {
            while metrics.borrow_watched().running_state.is_ok() {
                metrics.changed().await.unwrap();
            }
        };
        tokio::time::timeout(TIMEOUT, stopped).await.expect("a failed flush is fatal");
        let failure = group.failure().unwrap();
        assert!(failure.contains("no space left"), "{failure}");
        assert_eq!(wal.group(ReplicaId(1)).unwrap().state().purged, None);
        wal.close();
    });
}

/// A failed drain is detected by a later apply, or by the flush that would allow the log to be purged.
#[test]
fn failed_drain_stops_the_group_and_purges_nothing() {
    for by_flush in [false, true] {
        runtime().block_on(async {
            let dir = tempfile::tempdir().unwrap();
            let wal = open_wal(dir.path());
            let (failed, failing_once) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
            let told = Arc::clone(&failed);
            let engine = failing(
                |_| Ok(()),
                move || {
                    // Fail only once, so that the engine would accept later batches.
                    if failing_once.fetch_add(1, Ordering::Relaxed) > 0 {
                        return Ok(());
                    }
                    told.fetch_add(1, Ordering::Release);
                    let detail = "no space left".to_owned();
                    Err(StoreError::Engine { operation: "apply", space: "r1-g0".to_owned(), detail })
                },
            );
            let (raft, state, peers) = start(&engine, &wal).await;
            let metrics = raft.metrics();
            let body = format!(r#"{{"x":"{}"}}"#, "x".repeat(1_000));
            let mut acknowledged = 0;
            for n in 0.. {
                let command = command(n, vec![unit(vec![put(&format!("u{n}"), &body)])]);
                if by_flush && failed.load(Ordering::Acquire) > 0 {
                    break;
                }
                match raft.client_write(proposal(&command)).await {
                    Ok(written) => acknowledged = written.log_id.index,
                    Err(_) => break,
                }
                assert!(n < 10_000, "the engine was given nothing");
            }
            let mut stopped = metrics.clone();
            let group = Group::new(
                raft,
                state,
                Arc::clone(&peers),
                Confirmer::new(Arc::clone(&peers), peers.tasks()),
            );
            if by_flush {
                group.compact(0, 0).await.expect_err("what is not written cannot be flushed");
            }
            let stopped = async {
                while stopped.borrow_watched().running_state.is_ok() {
                    stopped.changed().await.unwrap();
                }
            };
            tokio::time::timeout(TIMEOUT, stopped).await.expect("a failed drain is fatal");
            let failure = group.failure().unwrap();
            assert!(failure.contains("no space left"), "{failure}");
            let log = wal.group(ReplicaId(1)).unwrap();
            assert_eq!(log.state().purged, None);
            assert!(log.last().unwrap().1 >= acknowledged && acknowledged > 0);
            wal.close();
        });
    }
}

/// The missing data exists only on its peers, so the replica must be rebuilt from them. Raft would refuse to
/// start.
#[test]
fn engine_behind_the_purged_log_is_damaged() {
    runtime().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let (wal, engine) = (open_wal(dir.path()), engine(None, dir.path()));
        let entries: Vec<_> = (1..6).map(|n| normal(1, n, &wire::Command::default())).collect();
        apply(&open_replica(1, &engine, &wal), &entries[..4]).await;
        let purge = |index| {
            let (sender, done) = mpsc::channel();
            let log = wal.group(ReplicaId(1)).unwrap();
            log.set_generation(0, Vec::new(), Some((1, index)), Box::new(move |_| sender.send(()).unwrap()));
            done.recv().unwrap();
        };
        purge(4);
        assert_eq!(open_replica(1, &engine, &wal).applied(), 4);
        purge(5);
        for engine in [engine, buffered(Arc::new(MemoryEngine::new()))] {
            let refused = try_open_replica(1, &engine, &wal).err();
            assert!(matches!(refused, Some(StoreError::Damaged { .. })), "{refused:?}");
        }
        wal.close();
    });
}

/// After a process crash, the engine may hold entries that the log lost, and may not have synced them.
#[test]
fn engine_ahead_of_the_log_is_flushed_before_the_log_is_purged() {
    runtime().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let wal = open_wal(dir.path());
        let log = wal.group(ReplicaId(1)).unwrap();
        let purged_at_flushes = Arc::new(Mutex::new(Vec::new()));
        let (seen, watched) = (Arc::clone(&purged_at_flushes), log.clone());
        let engine = hooked(move |_| {
            seen.lock().push(watched.state().purged);
            Ok(())
        });
        let entries: Vec<_> = (1..6).map(|n| normal(1, n, &wire::Command::default())).collect();
        apply(&open_replica(1, &engine, &wal), &entries).await;
        let groups = install::groups(&wal, &engine);
        let machine = ShardMachine::new(ReplicaId(1), Arc::new(Cache::new(1 << 20)));
        groups.open(GROUP, ReplicaId(1), machine).await.unwrap();
        assert_eq!(log.state().purged, Some((1, 5)));
        assert_eq!(purged_at_flushes.lock().first(), Some(&None));
        groups.shutdown().await;
        wal.close();
    });
}

#[test]
fn flush_that_an_installation_overtakes_is_no_failure() {
    let (reached, reaching) = mpsc::channel();
    let (release, held) = mpsc::channel::<()>();
    let held = Mutex::new(held);
    let engine = hooked(move |generation| {
        if generation == 0 {
            reached.send(()).unwrap();
            held.lock().recv().unwrap();
        }
        Ok(())
    });
    runtime().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let wal = open_wal(dir.path());
        let (slow, ahead) =
            (open_replica(1, &engine, &wal), open_replica(2, &super::engine(None, dir.path()), &wal));
        let entries: Vec<_> =
            (1..20).map(|n| normal(1, n, &wire::Command { stamp_ms: n, ..Default::default() })).collect();
        apply(&slow, &entries[..5]).await;
        apply(&ahead, &entries).await;
        let tasks = TaskTracker::new();
        let flushing = Arc::clone(&slow);
        let building = tasks.spawn(async move { build_snapshot(&flushing).await });
        tokio::task::block_in_place(|| reaching.recv().unwrap());
        let (scan, meta) = ahead.begin_scan();
        let staged = copy_into(scan, &slow, 1 << 10);
        let mut machine = StateMachine(Arc::clone(&slow));
        machine.install_snapshot(&meta, staged).await.unwrap();
        release.send(()).unwrap();
        assert_eq!(building.await.unwrap(), meta, "what was installed is durable");
        // The older position must not replace the newer one.
        assert_eq!(machine.get_current_snapshot().await.unwrap().unwrap().meta, meta);
        wal.close();
    });
}

/// A group of one replica that leads, in an engine that counts its flushes; its log may hold 64 KiB.
async fn with_counted_flushes(test: impl AsyncFnOnce(&Groups, &Group, &AtomicUsize)) {
    let flushes = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&flushes);
    let engine = hooked(move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        Ok(())
    });
    let dir = tempfile::tempdir().unwrap();
    let wal = open_wal(dir.path());
    let mut config = crate::base::config::Config::default();
    config.log.purge_after_bytes = 64 << 10;
    let peers = Peers::new(
        Arc::new(MapCell::default()),
        ChannelSettings::default(),
        TaskTracker::new(),
        CancellationToken::new(),
    );
    let groups = Groups::new(&config, wal.clone(), engine, peers).unwrap();
    let machine = ShardMachine::new(ReplicaId(1), Arc::new(Cache::new(1 << 20)));
    let group = groups.open(GROUP, ReplicaId(1), machine).await.unwrap();
    group.initialize(borough_proto::NodeId(1)).await.unwrap();
    test(&groups, &group, &flushes).await;
    groups.shutdown().await;
    wal.close();
}

/// Writes 80 KiB.
async fn grow(group: &Group) {
    for n in 0..5 {
        propose(group, n, 16 << 10).await;
    }
}

/// Writes a document of about `bytes`.
async fn propose(group: &Group, n: u64, bytes: usize) {
    let body = format!(r#"{{"x":"{}"}}"#, "x".repeat(bytes));
    let command = command(n, vec![unit(vec![put(&format!("u{n}"), &body)])]);
    while let Err(error) = group.propose(proposal(&command)).await {
        // The group is initialised but has not elected its leader yet.
        assert!(matches!(error, ProposeError::NotLeader { .. }), "{error}");
        tokio::task::yield_now().await;
    }
}

async fn until_flushed(flushes: &AtomicUsize, times: usize) {
    let flushed = async {
        while flushes.load(Ordering::Relaxed) < times {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, flushed).await.expect("a log that grew is compacted");
}

/// The entries kept after a flush exceed the limit here, but nothing is flushed again unless the log grows.
#[test]
fn log_that_does_not_grow_is_not_compacted_again() {
    runtime().block_on(with_counted_flushes(async |groups, group, flushes| {
        for round in 1..=3 {
            grow(group).await;
            groups.compact_where_due(|| true).await;
            until_flushed(flushes, round).await;
            for _ in 0..3 {
                groups.compact_where_due(|| true).await;
                group.propose(proposal(&wire::Command::default())).await.unwrap();
            }
            assert_eq!(flushes.load(Ordering::Relaxed), round);
        }
    }));
}

/// No check runs between a purge and the next writes, which may even arrive before the purge takes effect.
#[test]
fn log_that_regrows_between_checks_is_compacted_again() {
    runtime().block_on(with_counted_flushes(async |groups, group, flushes| {
        for round in 1..=3 {
            grow(group).await;
            groups.compact_where_due(|| true).await;
            until_flushed(flushes, round).await;
        }
    }));
}

/// What a burst of writes leaves in a log is purged once the log is idle, even below the limit.
#[test]
fn idle_log_is_compacted_below_its_limit() {
    runtime().block_on(with_counted_flushes(async |groups, group, flushes| {
        let log = group.state.log();
        propose(group, 1, 40 << 10).await;
        let left = log.live_bytes();
        let written = Instant::now();
        groups.compact_as_of(written, &|| true).await;
        groups.compact_as_of(written + IDLE_AFTER / 2, &|| true).await;
        propose(group, 2, 8).await;
        groups.compact_as_of(written + IDLE_AFTER, &|| true).await;
        assert_eq!(flushes.load(Ordering::Relaxed), 0, "it has grown since");
        groups.compact_as_of(written + 2 * IDLE_AFTER, &|| false).await;
        assert_eq!(flushes.load(Ordering::Relaxed), 0, "the disk is full");
        groups.compact_as_of(written + 2 * IDLE_AFTER, &|| true).await;
        until_flushed(flushes, 1).await;
        let purged = async {
            while log.live_bytes() > left / 8 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, purged).await.expect("its entries go");
        groups.compact_as_of(written + 4 * IDLE_AFTER, &|| true).await;
        assert_eq!(flushes.load(Ordering::Relaxed), 1, "once is enough");
    }));
}
