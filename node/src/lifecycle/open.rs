//! Opens a data directory: recovers the log, checks that nothing is missing, opens the engine and the replicas.

use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64};

use arc_swap::ArcSwap;
use borough_proto::exchange::channel::ChannelSettings;
use borough_proto::exchange::fence::{Lineage, Run};
use borough_proto::tls::{ClusterTls, Credentials, Role};
use borough_proto::{ClusterMap, ReplicaId, wire};
use futures::{FutureExt as _, StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::{RunError, preflight};
use crate::cache::Cache;
use crate::config::{Config, memory};
use crate::environment::Environment;
use crate::fencing::addresses::Addresses;
use crate::fencing::{runs, seeds};
use crate::identity::{DataDir, Identity};
use crate::map::{self, MapCell};
use crate::node::Node;
use crate::placement::catalog_machine::CatalogMachine;
use crate::placement::observe::Observed;
use crate::raft::{Groups, Peers};
use crate::registry::{Registry, Standing};
use crate::store::{BufferedEngine, Engine, open_engine};
use crate::traffic::Traffic;
use crate::wal::{Options, Wal};

const LOG_DIR: &str = "log";
const ENGINE_DIR: &str = "engine";
/// Sizes the page cache of the catalog, and of replicas that the stored map does not list.
const SPACES_EXPECTED: usize = 33;
/// Replicas that recover at the same time. sled reads all that was written since the last start.
const OPENED_AT_ONCE: usize = 8;

const RESTORE_OR_REPLACE: &str = "Put it back as it was (not an older copy), or remove this node from the \
                                  cluster and start it with an empty directory";

/// Opens the log and the engine. No replica runs and nothing listens yet.
pub(crate) async fn build(
    config: Config,
    dir: DataDir,
    environment: Environment,
) -> Result<Arc<Node>, RunError> {
    let identity = dir.identity()?;
    let stored = Arc::new(map::load(&dir).unwrap_or_default());
    let record = identity.as_ref().and_then(|identity| stored.node(identity.node));
    if let Some(record) = record.filter(|record| record.state() == wire::NodeState::Removed) {
        let detail =
            format!("node {} was removed from the cluster; start it with an empty directory", record.id);
        return Err(dir.error(detail).into());
    }
    let admitted = identity.as_ref().and_then(|identity| Run::recorded(&stored, identity.node));
    let lineage = runs::next(&dir, admitted, config.take_identity)?;
    super::security::check_guarded(&config, &stored)?;
    let mut channel = ChannelSettings { connector: environment.connector, ..config.channel() };
    let tls = ClusterTls::enable(&mut channel, &config.cluster_tls, Role::Node);
    let tls = tls.map_err(|error| RunError::Security(error.to_string()))?;
    let survey = preflight::check(&config, &dir, channel, identity.as_ref(), &lineage, &stored).await;
    let survey = survey.map_err(|refusal| dir.error(refusal.to_string()))?;
    runs::store(&dir, &lineage)?;
    tracing::info!(
        available_memory_bytes = memory::available(),
        cache_bytes = config.effective_cache_bytes(),
        engine_cache_bytes = config.effective_engine_cache_bytes(),
        "cache sizes"
    );
    let registry = Registry::open(&dir)?;
    let mut options = Options::from(&config.log);
    options.driver = environment.log;
    options.on_fatal = environment.on_fatal.unwrap_or(options.on_fatal);
    let wal = recover_log(&dir, options, &registry, &stored).await?;
    let engine = match environment.engine {
        Some(engine) => engine,
        None => recover_engine(&dir, &config, &wal).await?,
    };
    let engine = Arc::new(BufferedEngine::new(engine, config.limits.engine_buffer_bytes_max));
    if let Some(opened) = environment.on_engine {
        opened(Arc::clone(&engine) as _);
    }
    let node = assemble(config, channel, tls, Opened { dir, identity, lineage, registry, wal, engine })?;
    node.map.offer(Arc::clone(&stored));
    if seeds::may_be_second_cluster(&node.config, &node.dir, &stored, node.node_id()) {
        node.addresses.distrust(Arc::clone(&stored));
    }
    survey.found.iter().for_each(|(&peer, addr)| node.addresses.found(&stored, peer, addr));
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
    opened: Opened,
) -> Result<Arc<Node>, RunError> {
    let Opened { dir, identity, lineage, registry, wal, engine } = opened;
    let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
    let map = MapCell::default();
    let identity = Arc::new(identity.map_or_else(OnceLock::new, OnceLock::from));
    let addresses = Arc::new(Addresses::new(map.clone(), Arc::clone(&identity), lineage.clone()));
    let peers = Peers::new(Arc::clone(&addresses) as _, channel, tasks.clone(), stop.clone());
    let groups = Groups::new(&config, wal.clone(), Arc::clone(&engine) as _, Arc::clone(&peers))
        .map_err(RunError::Config)?;
    Ok(Arc::new(Node {
        cache: Arc::new(Cache::new(config.effective_cache_bytes())),
        catalog: CatalogMachine::new(map.clone()),
        observed: Mutex::new(
            Observed::new(config.raft.suspect_after, config.raft.down_after)
                .with_disk_free_bytes_min(config.limits.disk_free_bytes_min),
        ),
        traffic: Arc::new(Traffic::new(&config.limits)),
        engine,
        requests: Semaphore::new(config.limits.requests_max),
        config,
        tls,
        dir,
        registry,
        identity,
        lineage,
        lost_writes: CancellationToken::new(),
        addresses,
        unreachable: Mutex::default(),
        advertised: OnceLock::new(),
        forwarder: OnceLock::new(),
        map,
        groups,
        peers,
        wal,
        shards: ArcSwap::default(),
        tasks,
        stop,
        leaving: AtomicBool::new(false),
        ready: AtomicBool::new(false),
        behind: Mutex::default(),
        disk_full: AtomicBool::new(false),
        disk_free_bytes: AtomicU64::new(0),
        disk_trend: Mutex::default(),
        proposed_bytes: AtomicU64::new(0),
        meta_term: AtomicU64::new(0),
        newer_map: tokio::sync::watch::Sender::new(None),
        creating: AtomicBool::new(false),
        initialising: tokio::sync::Mutex::default(),
        operating: tokio::sync::Mutex::default(),
        admitting: Arc::default(),
        reconciling: tokio::sync::Mutex::default(),
    }))
}

/// Recovers the log and discards damaged replicas that their peers can rebuild.
async fn recover_log(
    dir: &DataDir,
    options: Options,
    registry: &Registry,
    map: &ClusterMap,
) -> Result<Wal, RunError> {
    let unusable = |cause: String| {
        dir.error(format!(
            "log: {cause}; start this node with an empty directory to rebuild it from its peers"
        ))
    };
    let path = dir.path().join(LOG_DIR);
    let opening = crate::blocking::spawn(move || Wal::open_with(&path, options)).await;
    let opened = opening.map_err(|error| RunError::Failed(error.to_string()))?;
    let (wal, recovered) = opened.map_err(|error| unusable(error.to_string()))?;
    for damage in &recovered.damaged {
        let replica = damage.replica.filter(|&replica| has_peers(map, replica));
        let replica = replica.ok_or_else(|| unusable(damage.to_string()))?;
        tracing::error!(%replica, %damage, "a replica is damaged: discarding it so that it is rebuilt from its peers");
        registry.removed(dir, replica)?;
    }
    let lost = registry.lost(&wal.groups());
    if !lost.is_empty() {
        let lost = lost.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let detail = format!(
            "{LOG_DIR} lacks replicas that this node holds ({lost}), so their votes and acknowledged writes \
             are missing. {RESTORE_OR_REPLACE}"
        );
        return Err(dir.error(detail).into());
    }
    Ok(wal)
}

/// Opens the storage engine. A missing one is only created if the log can rebuild it.
async fn recover_engine(dir: &DataDir, config: &Config, wal: &Wal) -> Result<Arc<dyn Engine>, RunError> {
    let path = dir.path().join(ENGINE_DIR);
    if crate::store::is_new(&path) {
        let mut lost = Vec::new();
        for replica in wal.groups() {
            let log = wal.group(replica).map_err(|error| dir.error(format!("log: {error}")))?;
            if log.state().purged.is_some() {
                lost.push(replica.to_string());
            }
        }
        if !lost.is_empty() {
            let lost = lost.join(", ");
            let detail = format!(
                "{ENGINE_DIR} is missing, and the log no longer has the entries to rebuild it ({lost}). \
                 {RESTORE_OR_REPLACE}"
            );
            return Err(dir.error(detail).into());
        }
    }
    let (kind, cache_bytes) = (config.engine, config.effective_engine_cache_bytes());
    let opening =
        crate::blocking::spawn(move || open_engine(kind, &path, cache_bytes, SPACES_EXPECTED)).await;
    let opened = opening.map_err(|error| RunError::Failed(error.to_string()))?;
    Ok(opened.map_err(|error| dir.error(format!("engine: {error}")))?)
}

/// Opens the replicas that the log knows. Removes spaces that none of them uses.
pub(crate) async fn open_stored(node: &Arc<Node>) -> Result<(), RunError> {
    let fail = |detail: String| RunError::DataDir(node.dir.error(detail));
    // What was given up goes, also where that was interrupted.
    for replica in node.wal.groups() {
        if node.registry.standing(replica) == Standing::Removed {
            node.groups.forget_log(replica).await.map_err(|error| fail(error.to_string()))?;
        }
    }
    let stored = node.groups.stored().map_err(|error| fail(error.to_string()))?;
    node.groups.sweep_spaces().map_err(|error| fail(error.to_string()))?;
    let mut damaged = false;
    node.share_engine_cache(&node.map.get());
    let open =
        |(replica, group)| node.open(group, replica, None, 0).map(move |opened| (replica, group, opened));
    let opening: Vec<_> = stored.into_iter().map(open).collect();
    for (replica, group, opened) in stream::iter(opening).buffered(OPENED_AT_ONCE).collect::<Vec<_>>().await {
        match opened {
            Ok(()) => {
                node.behind.lock().insert(replica);
            }
            // Only what is proven, by a checksum or by the log: any other error may pass, and a replica that is given up is gone.
            Err(error) if error.is_damage() && has_peers(&node.map.get(), replica) => {
                tracing::error!(%group, %replica, %error, "a replica is damaged: discarding it so that it is rebuilt from its peers");
                node.registry.removed(&node.dir, replica)?;
                node.groups.forget_log(replica).await.map_err(|error| fail(error.to_string()))?;
                damaged = true;
            }
            Err(error) => return Err(fail(error.to_string())),
        }
    }
    if damaged {
        node.groups.sweep_spaces().map_err(|error| fail(error.to_string()))?;
    }
    Ok(())
}

/// Whether a quorum of the replica's group does without it, as far as this node's map knows; or the map does not give
/// it to anybody any more.
fn has_peers(map: &ClusterMap, replica: ReplicaId) -> bool {
    let mut groups = map.shards().iter().chain(map.wire().targets()).chain(map.meta());
    let group = groups.find(|group| group.replicas.iter().any(|member| member.id == replica.get()));
    let Some(group) = group else { return map.epoch() > 0 };
    let votes = |member: &&wire::ReplicaInfo| member.role() != wire::ReplicaRole::Learner;
    let voters = group.replicas.iter().filter(votes).count();
    let others = group.replicas.iter().filter(votes).filter(|member| member.id != replica.get()).count();
    others > voters / 2
}

#[cfg(test)]
mod tests {
    use borough_proto::key;

    use super::*;

    #[test]
    fn a_damaged_replica_is_given_up_only_where_a_quorum_does_without_it() {
        use wire::ReplicaRole::{Learner, Leaving, Voter};
        let (first, last) = key::ranges(1)[0];
        let map = |roles: &[wire::ReplicaRole]| {
            let replicas = roles.iter().zip(1..).map(|(&role, id)| wire::ReplicaInfo {
                id,
                node: id,
                role: role.into(),
            });
            let replicas: Vec<_> = replicas.collect();
            let nodes = replicas.iter().map(|replica| wire::NodeInfo {
                id: replica.node,
                state: wire::NodeState::Member.into(),
                ..Default::default()
            });
            ClusterMap::try_from(wire::ClusterMap {
                cluster_id: "c".to_owned(),
                epoch: 1,
                replication_factor: 3,
                nodes: nodes.collect(),
                shards: vec![wire::ShardInfo { id: 0, first, last, epoch: 1, replicas }],
                ..Default::default()
            })
            .unwrap()
        };
        for (roles, given_up) in [
            (&[Voter][..], false),
            (&[Voter, Voter], false),
            (&[Voter, Learner, Learner], false),
            (&[Voter, Voter, Voter], true),
            (&[Voter, Voter, Leaving], true),
            (&[Voter, Voter, Learner], false),
            (&[Learner, Voter], true),
            (&[Voter; 4], true),
            (&[Voter; 5], true),
        ] {
            assert_eq!(has_peers(&map(roles), ReplicaId(1)), given_up, "{roles:?}");
        }
        assert!(has_peers(&map(&[Voter]), ReplicaId(9)), "the map gives it to nobody");
        assert!(!has_peers(&ClusterMap::default(), ReplicaId(9)), "there is no map to say so");
    }
}
