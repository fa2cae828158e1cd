//! Opens a data directory: recovers the log, checks that nothing is missing, opens the engine and the replicas.

use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use borough_net::exchange::channel::{ChannelSettings, Connect};
use borough_net::load::memory::MemoryBudget;
use borough_net::tls::{ClusterTls, Credentials, Role};
use borough_node_storage::fault::crash;
use borough_node_storage::identity::{DataDir, DataDirError, ENGINE_DIR, Identity, LOG_DIR, REPLACE_NODE};
use borough_node_storage::migrate;
use borough_node_storage::store::{self, BufferedEngine, Engine, move_aside, open_engine};
use borough_node_storage::wal::{Options, Wal, WalError};
use borough_proto::cluster::run::{Lineage, Run};
use borough_proto::{ClusterMap, ReplicaId, wire};
use futures::{StreamExt as _, stream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::{RunError, preflight};
use crate::base::cache::Cache;
use crate::base::config::{Config, EngineKind, memory};
use crate::base::environment::Environment;
use crate::base::opening::Progress;
use crate::base::registry::{Registry, Standing};
use crate::cluster::fencing::survey::Survey;
use crate::cluster::fencing::{self, Refusal, runs, seeds};
use crate::cluster::map::{self, MapCell};
use crate::node::{Admission, Control, Disk, Membership, Node, damage, given_up};
use crate::raft::{Groups, Peers};

/// Sizes the page cache of the catalog, and of replicas that the stored map does not list.
const SPACES_EXPECTED: usize = 33;
/// Replicas that recover at the same time. sled reads all that was written since the last start.
const OPENED_AT_ONCE: usize = 8;

/// A directory that the cluster does not object to.
pub(super) struct Checked {
    pub(super) identity: Option<Identity>,
    pub(super) lineage: Lineage,
    pub(super) stored: Arc<ClusterMap>,
    pub(super) channel: ChannelSettings,
    tls: Option<Arc<Credentials>>,
    survey: Survey,
}

/// Checks that this process may run from the directory, and records its run.
pub(super) async fn check(
    config: &Config,
    dir: &DataDir,
    connector: Option<&'static dyn Connect>,
) -> Result<Checked, RunError> {
    let identity = dir.identity()?;
    let stored = Arc::new(map::load(dir).unwrap_or_default());
    let record = identity.as_ref().and_then(|identity| stored.node(identity.node));
    if let Some(record) = record.filter(|record| record.state() == wire::NodeState::Removed) {
        let detail =
            format!("node {} was removed from the cluster; start it with an empty directory", record.id);
        return Err(dir.error(detail).into());
    }
    // Before the first write, so that the release which wrote the directory can still run from it.
    migrate::check_room(&dir.path().join(ENGINE_DIR)).map_err(|error| RunError::Failed(error.to_string()))?;
    let admitted = identity.as_ref().and_then(|identity| Run::recorded(&stored, identity.node));
    let lineage = runs::next(dir, admitted, config.take_identity)?;
    super::security::check_exposure(config, &stored)?;
    let mut channel = ChannelSettings { connector, ..config.channel() };
    let tls = ClusterTls::enable(&mut channel, &config.cluster_tls, Role::Node);
    let tls = tls.map_err(|error| {
        // At boot the clock may be wrong for a while, so a supervisor must not give up.
        let reason = error.to_string();
        if error.is_out_of_date() { RunError::Failed(reason) } else { RunError::Security(reason) }
    })?;
    if let Some(tls) = &tls {
        tls.learn_revocations(&stored);
    }
    let survey = preflight::check(config, dir, channel, identity.as_ref(), &lineage, &stored).await?;
    if survey.is_lost {
        return Err(dir.error(Refusal::GivenUp.to_string()).into());
    }
    runs::store(dir, &lineage)?;
    Ok(Checked { identity, lineage, stored, channel, tls, survey })
}

/// Opens the log and the engine. No replica runs yet.
pub(super) async fn recover(
    config: Config,
    dir: DataDir,
    environment: Environment,
    checked: Checked,
    router_memory: Option<Arc<MemoryBudget>>,
) -> Result<Arc<Node>, RunError> {
    let progress = &environment.progress;
    let Checked { identity, lineage, stored, channel, tls, survey } = checked;
    tracing::info!(
        available_memory_bytes = memory::available(),
        planned_memory_bytes = config.planned_memory_bytes(),
        cache_bytes = config.effective_cache_bytes(),
        engine_cache_bytes = config.effective_engine_cache_bytes(),
        memory_budget_bytes = config.effective_memory_budget_bytes(),
        "cache sizes"
    );
    let registry = Registry::open(&dir)?;
    // Before the log and the engine get anything that releases before 0.7 would misread.
    registry.record_format(&dir, stored.wire().format)?;
    crash::reached("format-marked");
    let mut options = Options::from(&config.log);
    options.sync = Arc::new(|segment| {
        // Only here does the log's thread run code of the node.
        crate::base::scheduling::follow();
        segment.sync_data()
    });
    options.driver = environment.log;
    options.keeper = Some(Arc::clone(dir.keeper()));
    options.on_fatal = environment.on_fatal.unwrap_or(options.on_fatal);
    progress.begin("recovering the log", 0);
    let wal = recover_log(&dir, options, &registry, &stored).await?;
    // Before the engine, which may take long to open: an outdated copy must not hold back repairs meanwhile.
    let lacking = survey.acknowledged.iter().find(|it| fencing::lacks(&wal, &registry, it));
    if let Some(&wire::Acknowledged { replica, term, index }) = lacking.filter(|_| !config.take_identity) {
        tracing::error!(replica, term, index, "the log lacks entries that this node acknowledged");
        if let Err(error) = runs::mark_outdated(&dir, &lineage) {
            tracing::warn!(%error, "failed to mark the directory as outdated");
        }
        return Err(dir.error(Refusal::LostWrites.to_string()).into());
    }
    progress.begin("opening the storage engine", 0);
    let engine = match environment.engine {
        Some(engine) => engine,
        None => recover_engine(&dir, &config, &wal, &registry, &stored).await?,
    };
    let engine = Arc::new(BufferedEngine::new(engine, config.limits.engine_buffer_bytes_max));
    if let Some(opened) = environment.on_engine {
        opened(Arc::clone(&engine) as _);
    }
    let node = assemble(
        config,
        channel,
        tls,
        router_memory,
        Opened { dir, identity, lineage, registry, wal, engine },
    )?;
    node.map.offer(Arc::clone(&stored));
    if seeds::may_be_second_cluster(&node.config, &node.disk.dir, &stored, node.node_id()) {
        node.membership.addresses.distrust(Arc::clone(&stored));
    }
    survey.found.iter().for_each(|(&peer, addr)| node.membership.addresses.found(&stored, peer, addr));
    survey.acknowledged.iter().for_each(|acknowledged| node.check_acknowledged(acknowledged));
    Ok(node)
}

/// The contents of a data directory.
struct Opened {
    dir: DataDir,
    identity: Option<Identity>,
    lineage: Lineage,
    registry: Registry,
    wal: Wal,
    engine: Arc<BufferedEngine>,
}

fn assemble(
    config: Config,
    channel: ChannelSettings,
    tls: Option<Arc<Credentials>>,
    router_memory: Option<Arc<MemoryBudget>>,
    opened: Opened,
) -> Result<Arc<Node>, RunError> {
    let Opened { dir, identity, lineage, registry, wal, engine } = opened;
    let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
    let map = MapCell::default();
    let membership = Membership::new(&map, identity, lineage, tls);
    let peers = Peers::new(Arc::clone(&membership.addresses) as _, channel, tasks.clone(), stop.clone());
    let groups = Groups::new(&config, wal.clone(), Arc::clone(&engine) as _, Arc::clone(&peers))
        .map_err(RunError::Config)?;
    if registry.has_had_leases() {
        groups.keep_earlier_promises();
    }
    let (pacer, reserve, clock) = groups.shared();
    let (full, free_bytes, trend) = Default::default();
    Ok(Arc::new(Node {
        disk: Disk { dir, registry, wal, engine, reserve, full, free_bytes, trend },
        membership,
        admission: Admission::new(&config, pacer, router_memory),
        reports: Arc::default(),
        control: Control::new(&config, &map),
        cache: Arc::new(Cache::new(config.effective_cache_bytes())),
        config,
        map,
        clock,
        groups,
        shards: ArcSwap::default(),
        reconciling: tokio::sync::Mutex::default(),
        peers,
        forwarder: OnceLock::new(),
        tasks,
        stop,
    }))
}

/// What to do about a part of the directory that is missing.
fn restore_or_replace(registry: &Registry, map: &ClusterMap) -> String {
    let otherwise = if has_only_copy(registry, map) {
        "restore a backup into a new cluster. This node has the only copy of some data, so keep its directory"
    } else {
        REPLACE_NODE
    };
    format!("Put it back as it was (not an older copy), or {otherwise}")
}

fn has_only_copy(registry: &Registry, map: &ClusterMap) -> bool {
    registry.held().into_iter().any(|replica| damage::is_only_copy(map, replica))
}

/// Records that all replicas are damaged, and moves the directory `part` aside so that the node starts a new one.
/// Refuses if the node has the only copy of a group.
fn move_part_aside(
    dir: &DataDir,
    registry: &Registry,
    map: &ClusterMap,
    part: &str,
    cause: &str,
) -> Result<(), DataDirError> {
    let cause = format!("{part}: {cause}");
    if map.epoch() == 0 || has_only_copy(registry, map) {
        return Err(
            dir.error(format!("{cause}. This node has the only copy of some data. {}", damage::RECOVER))
        );
    }
    for replica in registry.held() {
        damage::record(dir, registry, map, replica, &cause)?;
    }
    move_aside(dir.path(), part).map_err(|error| dir.error(error.to_string()))
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, RunError> {
    crate::base::blocking::run(work).await.map_err(|error| RunError::Failed(error.to_string()))
}

/// Recovers the log and records the replicas that are damaged in it.
async fn recover_log(
    dir: &DataDir,
    options: Options,
    registry: &Registry,
    map: &ClusterMap,
) -> Result<Wal, RunError> {
    let open = || {
        let (path, options) = (dir.path().join(LOG_DIR), options.clone());
        blocking(move || Wal::open(&path, options))
    };
    let opened = match open().await? {
        // A missing file may yet be put back.
        Err(WalError::Damaged(found)) if found.path.exists() => {
            move_part_aside(dir, registry, map, LOG_DIR, &format!("damaged: {found}"))?;
            open().await?
        }
        opened => opened,
    };
    let (wal, recovered) = opened.map_err(|error| match error {
        WalError::Damaged(_) => dir.error(format!("log: {error}. {}", restore_or_replace(registry, map))),
        _ => dir.error(format!("log: {error}")),
    })?;
    for found in &recovered.damaged {
        if let Some(replica) =
            found.replica.filter(|&replica| registry.standing(replica) != Standing::Removed)
        {
            damage::record(dir, registry, map, replica, &found.to_string())?;
        }
    }
    let lost = registry.lost(&wal.groups());
    if !lost.is_empty() {
        let lost = lost.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let detail = format!(
            "{LOG_DIR} lacks replicas that this node holds ({lost}), so their votes and acknowledged writes \
             are missing. {}",
            restore_or_replace(registry, map)
        );
        return Err(dir.error(detail).into());
    }
    Ok(wal)
}

/// Opens the storage engine. A missing one is only created if the log can rebuild it.
async fn recover_engine(
    dir: &DataDir,
    config: &Config,
    wal: &Wal,
    registry: &Registry,
    map: &ClusterMap,
) -> Result<Arc<dyn Engine>, RunError> {
    let path = dir.path().join(ENGINE_DIR);
    if store::is_new(&path) {
        let needs_engine = |replica: &ReplicaId| {
            !registry.is_damaged(*replica)
                && wal.group(*replica).is_ok_and(|log| log.state().purged.is_some())
        };
        let lost: Vec<_> = wal.groups().into_iter().filter(needs_engine).map(|id| id.to_string()).collect();
        if !lost.is_empty() {
            let detail = format!(
                "{ENGINE_DIR} is missing, and the log no longer has the entries to rebuild it ({}). {}",
                lost.join(", "),
                restore_or_replace(registry, map)
            );
            return Err(dir.error(detail).into());
        }
    }
    let is_converted = store::is_converted(&path);
    let kind = choose_engine(config.engine_setting(), store::kind_in(&path), is_converted, map);
    let open = || {
        let (path, cache_bytes) = (path.clone(), config.effective_engine_cache_bytes());
        let sizes = config.buffers().fjall(config.cpus());
        blocking(move || {
            migrate::run(&path)?;
            open_engine(kind, &path, cache_bytes, SPACES_EXPECTED, sizes)
        })
    };
    let opened = match open().await? {
        Err(error) if error.is_damage() => {
            move_part_aside(dir, registry, map, ENGINE_DIR, &error.to_string())?;
            open().await?
        }
        opened => opened,
    };
    let failed = |error| dir.error(format!("engine: {error}"));
    let engine = opened.map_err(failed)?;
    if let Some(engines) = Arc::clone(&engine).convertible() {
        engines.purge_only_for(borough_state::holds_user_data);
    }
    if is_converted && !store::is_converted(&path) {
        // The directory that was moved aside had the mark.
        store::mark_converted(&path, kind, dir.keeper()).map_err(failed)?;
    }
    for name in [store::MARKER, store::CONVERTED] {
        dir.keeper().keep(&path.join(name));
    }
    Ok(engine)
}

/// The setting, or else the directory's engine, or else the cluster's. A conversion overrides the setting.
fn choose_engine(
    setting: Option<EngineKind>,
    found: Option<EngineKind>,
    is_converted: bool,
    map: &ClusterMap,
) -> EngineKind {
    let of_cluster = EngineKind::from_wire(map.wire().engine());
    let kind = setting.filter(|_| !is_converted).or(found).or(of_cluster).unwrap_or_default();
    if let Some(setting) = setting.filter(|setting| *setting != kind) {
        tracing::warn!(
            setting = setting.name(),
            engine = kind.name(),
            "ignoring the setting `engine`, because the data directory was converted; remove the setting"
        );
    }
    kind
}

/// Opens the replicas that the log knows. Removes spaces that none of them uses.
pub(crate) async fn open_stored(node: &Arc<Node>, progress: &Progress) -> Result<(), RunError> {
    let fail = |detail: String| RunError::DataDir(node.disk.dir.error(detail));
    let logged = node.disk.wal.groups();
    // Finish interrupted removals.
    for &replica in
        logged.iter().filter(|&&replica| node.disk.registry.standing(replica) == Standing::Removed)
    {
        node.groups.forget_log(replica).await.map_err(|error| fail(error.to_string()))?;
    }
    for (replica, _) in node.disk.registry.damaged() {
        // The only copy serves what it still can.
        let may_open = damage::is_only_copy(&node.map.get(), replica)
            && logged.contains(&replica)
            && node.disk.wal.group(replica).is_ok();
        if !may_open {
            node.groups.set_aside(replica).await;
        }
    }
    let stored = node.groups.stored().map_err(|error| fail(error.to_string()))?;
    let map = node.map.get();
    let (left, stored): (Vec<_>, Vec<_>) =
        stored.into_iter().partition(|&(_, group)| given_up::is_given_up(&map, group));
    for (replica, _) in left {
        node.groups.set_aside(replica).await;
    }
    progress.begin("opening replicas", stored.len() as u64);
    let groups = Arc::clone(&node.groups);
    blocking(move || groups.sweep_spaces()).await?.map_err(|error| fail(error.to_string()))?;
    node.share_engine_cache(&node.map.get());
    let open = |(replica, group)| node.open_or_set_aside(group, replica, None, 0);
    let opening: Vec<_> = stored.into_iter().map(open).collect();
    // Unordered, so that a large replica does not keep the next ones from being opened.
    let (mut opening, mut results) = (stream::iter(opening).buffer_unordered(OPENED_AT_ONCE), Vec::new());
    while let Some(opened) = opening.next().await {
        results.push(opened);
        progress.advance(1);
    }
    for opened in results {
        opened.map_err(|error| fail(error.to_string()))?;
    }
    progress.finish();
    Ok(())
}
