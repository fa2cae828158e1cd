//! The node's configuration: one struct, all faults reported together before anything binds.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use borough_net::exchange::channel::{ChannelSettings, outbound_address};
use borough_net::load::admission;
use borough_net::tls::{self, ClusterTlsConfig};
use borough_node_storage::config::at_least;
use garde::Validate;
use serde::{Deserialize, Serialize};

pub(crate) mod buffers;
pub mod memory;

pub use borough_node_storage::config::{EngineKind, LogConfig};
pub use borough_placement::PlacementConfig;

/// Settings of `borough node`.
#[derive(Debug, Clone, Serialize, Deserialize, Validate)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct Config {
    /// Belongs to one node of one cluster.
    #[garde(custom(not_empty_path))]
    pub data_dir: PathBuf,
    /// gRPC: data plane, Raft, cluster.
    #[garde(skip)]
    pub listen: SocketAddr,
    /// HTTP: `/livez`, `/readyz`, `/metrics`.
    #[garde(skip)]
    pub admin_listen: SocketAddr,
    /// The gRPC address that others use, `host:port`; the bound one when empty.
    #[garde(skip)]
    pub advertise: String,
    /// The machine's IP address that connections to other nodes are made from, where it has several; the system's choice when empty.
    #[garde(skip)]
    pub outbound_address: String,
    /// Replicas of a shard are spread over zones.
    #[garde(length(max = 64))]
    pub zone: String,
    /// gRPC addresses of other nodes. Empty: this node may only be initialised by `cluster init`.
    #[garde(length(max = 64))]
    pub join: Vec<String>,
    /// The engine of a new directory. A directory of the other engine is refused, unless it was converted.
    #[garde(skip)]
    pub engine: EngineKind,
    /// Whether `engine` counts although it has its default. If not, the node uses its directory's engine, and a new node
    /// its cluster's.
    #[serde(skip)]
    #[garde(skip)]
    pub engine_is_set: bool,
    /// Threads that serve requests, besides those that wait for the disk; 0 is one for each processor. Fewer cost less where
    /// several processes share the processors.
    #[garde(range(max = 1024))]
    pub threads: usize,
    /// Whether threads that wake wait until others on their processor have used up their time (`SCHED_BATCH`, Linux): more
    /// requests then travel and are written together.
    #[garde(skip)]
    pub batch_scheduling: bool,
    /// The processors that its threads stay on, such as `0-3,8` (Linux); empty: all that the system gives.
    #[garde(skip)]
    pub cpu_affinity: String,
    /// Bound of the document cache, in bytes. Unset: sized from the available memory.
    #[garde(range(min = 1 << 20))]
    pub cache_bytes: Option<u64>,
    /// Bound of the engine's own page cache, over all shards, in bytes. Unset: sized from the available memory.
    #[garde(range(min = 8 << 20))]
    pub engine_cache_bytes: Option<u64>,
    /// The memory that requests and replies may reserve, including those of an embedded router. Unset: sized from the
    /// available memory.
    #[garde(range(min = 64 << 20))]
    pub memory_budget_bytes: Option<u64>,
    /// The age of the newest backup above which the cluster warns. Zero: it does not expect backups.
    #[serde(with = "humantime_serde")]
    #[garde(skip)]
    pub backup_age_max: Duration,
    /// The lag above which a standby warns. Zero turns that off.
    #[serde(with = "humantime_serde")]
    #[garde(skip)]
    pub standby_lag_max: Duration,
    /// How often the node reads all its data to find damage; 0s turns that off.
    #[serde(with = "humantime_serde")]
    #[garde(skip)]
    pub scrub_period: Duration,
    /// How often a purge starts while this node leads the meta group; 0s turns that off.
    #[serde(with = "humantime_serde")]
    #[garde(skip)]
    pub purge_period: Duration,
    /// Whether a machine of `borough serve` takes renewals of its certificates and, with the CA's key, signs them.
    #[garde(skip)]
    pub renew_certificates: bool,
    /// Lets other machines connect without TLS, and to an embedded router without tokens.
    #[garde(skip)]
    pub insecure: bool,
    /// Mutual TLS between nodes, routers and direct clients.
    #[garde(skip)]
    pub cluster_tls: ClusterTlsConfig,
    #[garde(dive)]
    pub log: LogConfig,
    #[garde(dive)]
    pub raft: RaftConfig,
    #[garde(dive)]
    pub placement: PlacementConfig,
    #[garde(dive)]
    pub limits: LimitsConfig,
    /// Accept an outdated data directory. A flag only, so that it cannot be left behind in a file.
    #[serde(skip)]
    #[garde(skip)]
    pub take_identity: bool,
    /// Whether a free port replaces that of `listen` if it is taken. For `borough serve`, like the next.
    #[serde(skip)]
    #[garde(skip)]
    pub listen_may_move: bool,
    /// The same for `admin-listen`.
    #[serde(skip)]
    #[garde(skip)]
    pub admin_listen_may_move: bool,
}

/// Timing of the Raft groups.
#[derive(Debug, Clone, Serialize, Deserialize, Validate)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct RaftConfig {
    #[serde(with = "humantime_serde")]
    #[garde(custom(at_least::<10>))]
    pub heartbeat: Duration,
    #[serde(with = "humantime_serde")]
    #[garde(custom(at_least::<50>))]
    pub election_timeout_min: Duration,
    #[serde(with = "humantime_serde")]
    #[garde(custom(at_least::<50>))]
    pub election_timeout_max: Duration,
    /// A node that has not reported for this long is suspect.
    #[serde(with = "humantime_serde")]
    #[garde(custom(at_least::<100>))]
    pub suspect_after: Duration,
    /// A node that has not reported for this long is down.
    #[serde(with = "humantime_serde")]
    #[garde(custom(at_least::<100>))]
    pub down_after: Duration,
    /// Whether this node serves reads under a lease, and promises leases to other nodes. Both rely on its clock's rate.
    #[garde(skip)]
    pub lease_reads: bool,
}

/// Bounds on what a node holds at once (I8).
#[derive(Debug, Clone, Serialize, Deserialize, Validate)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct LimitsConfig {
    /// Data requests in flight; more are refused with `busy`.
    #[garde(range(min = 16))]
    pub requests_max: usize,
    /// Queueing delay above which a share of new requests is refused with 503; 0s turns admission control off.
    #[serde(with = "humantime_serde")]
    #[garde(skip)]
    pub queue_delay_max: Duration,
    /// A queue of up to this many requests is never treated as overload.
    #[garde(range(min = 8))]
    pub queue_length_min: usize,
    /// Bytes of writes proposed and not yet applied; more are refused with `busy`.
    #[garde(range(min = 2 << 20))]
    pub proposed_bytes_max: u64,
    /// The work that one write request may do in a shard that this node leads, beyond writing its documents.
    #[garde(range(min = 1_000_000))]
    pub request_work_max: u64,
    /// How long a backup's cut may hold writes back. Unset: it follows the round trips to the peers.
    #[serde(with = "humantime_serde")]
    #[garde(inner(custom(at_least::<1>)))]
    pub cut_hold_max: Option<Duration>,
    /// Applied writes that the engine has yet to be given, over all shards, in bytes. The log has them, too.
    #[garde(range(min = 1 << 16))]
    pub engine_buffer_bytes_max: u64,
    /// Idempotency records of one shard, in bytes; the oldest go first. Unset: sized from the disk, and none
    /// goes within an hour.
    #[garde(range(min = 1 << 16))]
    pub idempotency_bytes_max: Option<u64>,
    /// Change records of one shard, in bytes; the oldest go first.
    #[garde(range(min = 1 << 16))]
    pub changes_bytes_max: u64,
    /// The same while a backup needs the oldest, if this is larger. Also limits subscription backlogs.
    #[garde(range(min = 1 << 16))]
    pub changes_held_bytes_max: u64,
    /// How long change records are kept.
    #[serde(with = "humantime_serde")]
    #[garde(custom(at_least::<1000>))]
    pub changes_retention: Duration,
    /// Writes are refused while the disk has fewer free bytes than this; others lead the node's shards then, if they can.
    #[garde(skip)]
    pub disk_free_bytes_min: u64,
    /// What this node sends to new replicas, all together, in bytes a second: snapshots, and the log of before they came.
    #[garde(range(min = 1 << 16))]
    pub snapshot_bytes_per_second: u64,
    /// Whether background work slows down while requests take much longer than usual.
    #[garde(skip)]
    pub snapshots_give_way: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::new(),
            listen: SocketAddr::from(([127, 0, 0, 1], 7070)),
            admin_listen: SocketAddr::from(([127, 0, 0, 1], 7071)),
            advertise: String::new(),
            outbound_address: String::new(),
            zone: String::new(),
            join: Vec::new(),
            engine: EngineKind::Sled,
            engine_is_set: false,
            threads: 0,
            batch_scheduling: true,
            cpu_affinity: String::new(),
            cache_bytes: None,
            engine_cache_bytes: None,
            memory_budget_bytes: None,
            backup_age_max: Duration::from_secs(48 * 3600),
            standby_lag_max: Duration::from_secs(60),
            scrub_period: Duration::from_secs(24 * 3600),
            purge_period: Duration::ZERO,
            renew_certificates: true,
            insecure: false,
            cluster_tls: ClusterTlsConfig::default(),
            log: LogConfig::default(),
            raft: RaftConfig::default(),
            placement: PlacementConfig::default(),
            limits: LimitsConfig::default(),
            take_identity: false,
            listen_may_move: false,
            admin_listen_may_move: false,
        }
    }
}

impl Default for RaftConfig {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(250),
            election_timeout_min: Duration::from_millis(750),
            election_timeout_max: Duration::from_millis(1000),
            suspect_after: Duration::from_secs(3),
            down_after: Duration::from_secs(60),
            lease_reads: false,
        }
    }
}

impl Default for LimitsConfig {
    fn default() -> Self {
        Self {
            requests_max: 16_384,
            queue_delay_max: admission::QUEUE_DELAY_MAX,
            queue_length_min: admission::QUEUE_LENGTH_MIN,
            proposed_bytes_max: 64 << 20,
            request_work_max: borough_proto::data::work::BUDGET_DEFAULT,
            cut_hold_max: None,
            engine_buffer_bytes_max: 64 << 20,
            idempotency_bytes_max: None,
            changes_bytes_max: 64 << 20,
            changes_held_bytes_max: 512 << 20,
            changes_retention: Duration::from_secs(24 * 3600),
            disk_free_bytes_min: 256 << 20,
            snapshot_bytes_per_second: 64 << 20,
            snapshots_give_way: true,
        }
    }
}

impl LimitsConfig {
    pub fn changes(&self) -> borough_proto::wire::ChangeLimits {
        let bytes_max = self.changes_bytes_max;
        borough_proto::wire::ChangeLimits {
            bytes_max,
            held_bytes_max: self.changes_held_bytes_max.max(bytes_max),
            factor: 0,
        }
    }
}

impl Config {
    /// The engine that the operator has chosen, if any.
    pub(crate) fn engine_setting(&self) -> Option<EngineKind> {
        Some(self.engine).filter(|engine| self.engine_is_set || *engine != EngineKind::default())
    }

    /// `cache-bytes`, with `auto` resolved.
    pub fn effective_cache_bytes(&self) -> u64 {
        self.cache_bytes.unwrap_or_else(|| memory::cache_bytes(memory::available()))
    }

    /// `engine-cache-bytes`, with `auto` resolved.
    pub fn effective_engine_cache_bytes(&self) -> u64 {
        self.engine_cache_bytes.unwrap_or_else(|| memory::cache_bytes(memory::available()))
    }

    /// The memory that the defaults of the memory budget and the write buffers are made for.
    pub fn planned_memory_bytes(&self) -> u64 {
        let larger_cache = self.effective_cache_bytes().max(self.effective_engine_cache_bytes());
        memory::planned(memory::available(), larger_cache)
    }

    /// `memory-budget-bytes`, with `auto` resolved.
    pub(crate) fn effective_memory_budget_bytes(&self) -> usize {
        let bytes =
            self.memory_budget_bytes.unwrap_or_else(|| memory::budget_bytes(self.planned_memory_bytes()));
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// The address that others are told, as far as it is known before binding.
    pub fn own_address(&self) -> String {
        if self.advertise.is_empty() { self.listen.to_string() } else { self.advertise.clone() }
    }

    /// The `join` addresses without `own`: all nodes usually get the same list.
    pub fn seeds_besides(&self, own: &str) -> Vec<String> {
        self.join.iter().filter(|&seed| seed != own).cloned().collect()
    }

    pub fn requires_tls(&self) -> bool {
        self.cluster_tls.effective_mode() == tls::Mode::Require
    }

    /// Whether other machines can reach the gRPC port without TLS.
    pub fn is_exposed(&self) -> bool {
        tls::is_reachable(self.listen) && !self.requires_tls()
    }

    /// How connections to other nodes are made, before TLS is added. A running node uses `peers.settings`.
    pub fn channel(&self) -> ChannelSettings {
        let local_address = outbound_address(&self.outbound_address).unwrap_or_default();
        ChannelSettings { local_address, ..ChannelSettings::default() }
    }

    /// Faults that concern more than one field; the fields' own come from [`Validate`].
    pub fn cross_field_faults(&self) -> Vec<String> {
        let mut faults = self.cluster_tls.faults();
        let is_address = |text: &str| {
            text.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        };
        for seed in self.join.iter().filter(|seed| !is_address(seed)) {
            faults.push(format!("join: {seed:?} is not an address such as 10.0.0.1:7070"));
        }
        if !self.advertise.is_empty() && !is_address(&self.advertise) {
            faults.push(format!("advertise: {:?} is not an address such as 10.0.0.1:7070", self.advertise));
        }
        faults.extend(outbound_address(&self.outbound_address).err());
        let raft = &self.raft;
        if raft.election_timeout_min < raft.heartbeat * 2 {
            faults.push("raft.election-timeout-min: must be at least twice raft.heartbeat".to_owned());
        }
        if raft.election_timeout_max <= raft.election_timeout_min {
            faults
                .push("raft.election-timeout-max: must be longer than raft.election-timeout-min".to_owned());
        }
        if raft.down_after < raft.suspect_after {
            faults.push("raft.down-after: must not be shorter than raft.suspect-after".to_owned());
        }
        faults
    }
}

#[expect(clippy::ptr_arg, reason = "garde passes the field's own type")]
fn not_empty_path(path: &PathBuf, (): &()) -> garde::Result {
    if path.as_os_str().is_empty() { Err(garde::Error::new("must be set")) } else { Ok(()) }
}
