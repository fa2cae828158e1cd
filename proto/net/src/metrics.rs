//! Every metric of nodes and routers. HELP lines come from this table, and tests compare it with the
//! manual, the dashboard and a running cluster.
//!
//! No label may hold a collection, id, token or shard: their number is unbounded, and ids can be personal data.

#[cfg(feature = "exchange")]
#[cfg_attr(not(feature = "prometheus"), allow(dead_code, reason = "only the recorder reads it"))]
pub(crate) mod exposure;
#[cfg(feature = "prometheus")]
pub mod recorder;

/// The processes that export a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Process {
    Router,
    Node,
    Both,
}

/// A Prometheus metric type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Counter,
    Gauge,
    Histogram,
}

/// One row of [`ALL`].
#[derive(Debug, Clone, Copy)]
pub struct Metric {
    pub process: Process,
    pub kind: Kind,
    pub name: &'static str,
    pub labels: &'static [&'static str],
    pub help: &'static str,
}

macro_rules! table {
    ($($process:ident $kind:ident $name:literal [$($label:ident)*] $help:literal;)*) => {
        &[$(Metric {
            process: Process::$process,
            kind: Kind::$kind,
            name: $name,
            labels: &[$(stringify!($label)),*],
            help: $help,
        }),*]
    };
}

/// All metrics.
pub const ALL: &[Metric] = table! {
    Router Counter "borough_router_requests_total" [route status] "Requests answered";
    Router Histogram "borough_router_request_duration_seconds" [route] "Time until the response was ready";
    Router Gauge "borough_router_requests_in_flight" [] "Requests being served";
    Router Gauge "borough_router_requests_parked" [] "Requests that wait for a place in the window";
    Router Gauge "borough_router_window_size" [] "Weight of requests that the window forwards at a time; 0 while it is off";
    Router Counter "borough_router_refusals_total" [reason] "Requests refused for load; none was applied";
    Router Counter "borough_router_auth_refusals_total" [reason] "Requests refused because of their token";
    Router Gauge "borough_router_limit_used_ratio" [limit] "Fraction of a limit in use";
    Router Histogram "borough_router_node_call_duration_seconds" [node] "Time until a node answered a call, except batch reads";
    Router Counter "borough_router_node_faults_total" [node fault] "Calls that a node did not answer with a result";
    Router Gauge "borough_router_node_breaker_open" [node] "1 while calls avoid an unreachable or silent node";
    Router Counter "borough_router_retries_total" [result] "Further attempts of calls to nodes";
    Router Counter "borough_router_hedges_total" [result] "Slow reads repeated on a second replica";
    Router Counter "borough_router_shared_reads_total" [] "Reads of hot keys that shared another read's call";
    Router Counter "borough_router_change_reads_total" [reader] "Reads of changes from nodes, by a shared tail or by one watcher that is behind";
    Router Gauge "borough_router_nodes_connected" [] "Nodes to which the router has a connection";
    Router Gauge "borough_router_map_epoch" [] "Version of the router's cluster map";
    Router Gauge "borough_router_jwks_age_seconds" [issuer] "Age of the keys that verify JWTs";

    Node Gauge "borough_cluster_conditions" [kind] "Raised conditions";
    Node Gauge "borough_cluster_shards" [state] "Shards by state";
    Node Gauge "borough_cluster_nodes" [state] "Nodes by state";
    Node Gauge "borough_cluster_moves" [state] "Unfinished replica moves";
    Node Gauge "borough_cluster_operation_age_seconds" [kind] "Age of the oldest unfinished operation. The kinds index, replicas, engine and purge count only while they wait";
    Node Gauge "borough_cluster_quota_used_ratio" [] "The largest share of its maxBytes that a collection uses; 0 without quotas";
    Node Gauge "borough_cluster_backup_age_seconds" [] "Age of the newest finished backup; 0 if there is none";
    Node Gauge "borough_cluster_token_expiry_timestamp_seconds" [] "Unix time of the earliest expiry of a long-lived token, until a week after it; otherwise 0";
    Node Gauge "borough_cluster_standby" [] "1 if the cluster is a standby";
    Node Gauge "borough_cluster_standby_lag_seconds" [] "Age of a standby's last whole backup, or of the one that it loads first";
    Node Gauge "borough_erased_through_timestamp_seconds" [] "Start of the last finished purge: no member's files hold what was deleted before. 0 before the first";
    Node Histogram "borough_cut_hold_duration_seconds" [] "Time for which a backup held a shard's writes";
    Node Gauge "borough_meta_leader" [] "1 on the leader of the meta group, while it has a quorum";
    Node Gauge "borough_starting" [] "1 while the node is opening its data directory";
    Node Gauge "borough_start_progress_ratio" [] "Fraction of the current phase of that start that is done";
    Node Gauge "borough_start_stalled_seconds" [] "Time since that start last made progress";
    Node Gauge "borough_leaders" [] "Groups led, including the meta group";
    Node Gauge "borough_replicas" [] "Replicas held, including the meta group";
    Node Gauge "borough_replicas_behind" [] "Replicas that are catching up or being rebuilt";
    Node Gauge "borough_replicas_damaged" [] "Damaged replicas that are not replaced yet";
    Node Counter "borough_damage_found_total" [] "Replicas found damaged, and losses of files";
    Node Counter "borough_scrub_bytes_total" [] "Bytes that the scrub has read";
    Node Gauge "borough_scrub_age_seconds" [] "The longest time since the scrub verified the node's files or hashed one of its replicas";
    Node Counter "borough_purge_rewrites_total" [] "Replicas of shards that purges have rewritten";
    Node Gauge "borough_replicas_leaderless" [] "Shard replicas that have had no leader for longer than an election takes";
    Node Counter "borough_elections_total" [] "Elections started because a leader fell silent";
    Node Gauge "borough_peer_round_trip_seconds" [peer] "Round trip to a peer: the shortest of the last eight pings";
    Node Gauge "borough_peer_silence_seconds" [peer] "Time for which a peer has not answered probes";
    Node Counter "borough_requests_total" [kind result] "Data requests answered";
    Node Histogram "borough_request_duration_seconds" [kind] "Time that a data request took on this node";
    Node Counter "borough_linearizable_reads_total" [proof] "Linearizable reads of a shard, by how its leader knew that it leads: confirmation, vouch or lease";
    Node Counter "borough_data_faults_total" [] "Requests answered with a fault, including those that routers retry";
    Node Histogram "borough_reshard_switch_duration_seconds" [] "Time from sealing the shards of a split or merge until the new ones were complete";
    Node Counter "borough_data_forwarded_total" [] "Requests for a shard that was split or merged, answered by its successors";
    Node Counter "borough_data_relayed_total" [] "Requests relayed to a leader that their sender could not reach";
    Node Histogram "borough_log_flush_duration_seconds" [] "Duration of the write-ahead log's fsync";
    Node Counter "borough_log_written_bytes_total" [] "Bytes written to the write-ahead log";
    Node Gauge "borough_limit_used_ratio" [limit] "Fraction of a limit in use";
    Node Gauge "borough_memory_budget_bytes" [] "Memory for requests and replies, including that of an embedded router";
    Node Gauge "borough_memory_reserved_bytes" [] "The part of that budget that is reserved";
    Node Gauge "borough_proposed_bytes" [] "Size of writes proposed but not yet applied";
    Node Gauge "borough_disk_free_bytes" [] "Free space on the data volume";
    Node Gauge "borough_disk_full" [] "1 while the node rejects writes for lack of space";
    Node Gauge "borough_log_disk_bytes" [] "Size of the write-ahead log";
    Node Gauge "borough_engine_disk_bytes" [] "Size of the storage engine's files";
    Node Gauge "borough_documents" [] "Documents in the shards that this node leads";
    Node Gauge "borough_document_bytes" [] "Size of the documents in the shards that this node leads";
    Node Gauge "borough_cache_bytes" [] "Size of the document cache";
    Node Gauge "borough_cache_entries" [] "Entries in the document cache";
    Node Counter "borough_cache_hits_total" [] "Lookups answered by the document cache";
    Node Counter "borough_cache_misses_total" [] "Lookups that read the storage engine";
    Node Counter "borough_cache_warmed_total" [] "Entries loaded because a leadership was transferred to this node";
    Node Counter "borough_moved_bytes_total" [way] "Bytes sent to new replicas";
    Node Gauge "borough_snapshot_rate_share" [] "Fraction of the configured transfer rate currently allowed";
    Node Gauge "borough_transactions_prepared" [] "Transactions that hold locks in the shards led here";
    Node Counter "borough_transactions_recovered_total" [outcome] "Prepares that were resolved without their coordinator";
    Node Counter "borough_transaction_retries_total" [] "Extra rounds of writes that met a lock or a claim";
    Node Counter "borough_lock_waits_total" [] "Writes and prepares that waited for a lock";
    Node Gauge "borough_changes_bytes" [] "Change records in all replicas";
    Node Counter "borough_changes_trimmed_total" [reason] "Change records removed: by age, by size, or while still held for a backup";
    Node Gauge "borough_subscription_backlog_events" [] "Unacknowledged events in the shards that the node leads";
    Node Gauge "borough_subscription_backlog_age_seconds" [] "Age of the oldest of those events";
    Node Gauge "borough_subscription_waiting_jobs" [] "Delayed jobs in those shards that are not due yet";
    Node Gauge "borough_subscription_missing_events" [] "Events that those shards have dropped; pulls fail until a seek";
    Node Counter "borough_subscription_dead_letters_total" [] "Events moved to dead letters";
    Node Counter "borough_swept_documents_total" [] "Documents removed after they expired or their collection was deleted";
    Node Counter "borough_idempotency_evicted_total" [] "Idempotency records evicted before their 24 hours were up";
    Node Counter "borough_idempotency_bodies_dropped_total" [] "Response bodies dropped from idempotency records to make room";
    Node Counter "borough_idempotency_refused_total" [] "Writes refused because their caller holds more than its share of idempotency keys";
    Node Gauge "borough_idempotency_window_seconds" [] "The shards led here have evicted no idempotency key younger than this; at most 24 hours";
    Node Gauge "borough_idempotency_bytes" [] "Idempotency records in all replicas";
    Node Gauge "borough_clock_offset_seconds" [] "Wall clock minus the time used for expiry";

    Both Gauge "borough_queue_delay_seconds" [] "Recent mean latency above the latency under light load";
    Both Gauge "borough_admitted_ratio" [] "Fraction of new requests admitted while the queue is long";
    Both Gauge "borough_build_info" [version commit unoptimized test_hooks] "Always 1; the labels identify the build. In production, `unoptimized` and `test_hooks` should be `false`";
    Both Gauge "borough_exposed" [] "1 while other machines can reach the process without TLS";
    Both Gauge "borough_tls_certificate_expiry_timestamp_seconds" [use] "Unix time at which a certificate expires";
    Both Gauge "borough_tls_certificate_warning_seconds" [use] "How long before its expiry a certificate gets a warning";
    Node Gauge "borough_tls_caller_certificate_expiry_timestamp_seconds" [role] "Unix time at which the first known certificate of an admin or a backup job expires; 0 if there is none";
    Both Counter "borough_tls_reload_failures_total" [] "Failed attempts to reload certificates";
    Both Counter "process_cpu_seconds_total" [] "User and system CPU time";
    Both Gauge "process_resident_memory_bytes" [] "Resident memory (Linux)";
    Both Gauge "process_open_fds" [] "Open file descriptors (Linux)";
    Both Gauge "process_max_fds" [] "Limit on open file descriptors";
    Both Gauge "process_start_time_seconds" [] "Unix time at which the process started";
};
