//! The control plane, and what tells of the router itself.

#![expect(dead_code, reason = "only their descriptions are used")]

use borough_proto::cluster::replicas::Marker;
use borough_proto::health::diagnostics::{Diagnostics, HotKeys, QueryShapes};
use borough_proto::health::doctor::Report;
use borough_proto::rest::http_api::{
    ClusterEventList, ClusterStatus, Collection, CollectionList, CollectionOptions, CollectionPatch,
    FormatUpgrade, OperationList, OperationStatus, RebalancePlan, RepairTime, Revival, Revive, SetEngine,
    SetReplicas, TimeRepairPlan,
};

use super::parameters::{
    AdminKey, DefinitionConditions, Expect, Force, OfName, OfNumber, OfShard, Source, Timeout, ValidateOnly,
};
use super::problems::{BodyProblems, CallProblems, Problem};

#[derive(utoipa::OpenApi)]
#[openapi(paths(
    cluster_status,
    upgrade_cluster,
    set_replicas,
    set_engine,
    mark_replicas,
    purge,
    repair_time,
    revive,
    hot_keys,
    query_shapes,
    diagnostics,
    findings,
    events,
    list_collections,
    get_collection,
    put_collection,
    patch_collection,
    delete_collection,
    rebalance,
    list_operations,
    get_operation,
    pause_operation,
    resume_operation,
    cancel_operation,
    drain_node,
    undrain_node,
    remove_node,
    split_shard,
    merge_shard,
    livez,
    readyz,
    metrics,
    openapi,
    docs,
))]
pub struct Routes;

/// Get the cluster status
#[utoipa::path(get, path = "/admin/v1/cluster", operation_id = "clusterStatus", tag = "admin", params(Source, Timeout),
    responses((status = 200, description = "Nodes, shards, operations and conditions.", body = ClusterStatus), CallProblems))]
fn cluster_status() {}

/// Raise the cluster to the newest data format, permanently
///
/// Afterwards no node can be rolled back to an older release. Sending it again is harmless. 409 names a node that is
/// too old or down.
#[utoipa::path(post, path = "/admin/v1/cluster:upgrade", operation_id = "upgradeCluster", tag = "admin", params(Timeout),
    responses((status = 200, description = "The cluster has the newest format.", body = FormatUpgrade),
        (status = 409, response = Problem), CallProblems))]
fn upgrade_cluster() {}

/// Change the number of replicas of every shard
///
/// Requests continue meanwhile. Sending it again returns the same operation while that runs. 409 means that there are too
/// few nodes, or that another count is being set.
#[utoipa::path(post, path = "/admin/v1/cluster:setReplicas", operation_id = "setReplicas", tag = "admin", params(Expect, AdminKey, Timeout),
    request_body(content = SetReplicas, example = json!({"replicas": 3})),
    responses((status = 202, description = "Started; `Location` is the operation.", body = OperationStatus),
        (status = 409, response = Problem), BodyProblems, (status = 412, response = Problem), CallProblems))]
fn set_replicas() {}

/// Convert every node to a storage engine, one at a time
///
/// Requests continue meanwhile. Sending it again returns the same operation while that runs. 409 means that a node is
/// down or short of disk space, or that the other engine is being set.
#[utoipa::path(post, path = "/admin/v1/cluster:setEngine", operation_id = "setEngine", tag = "admin", params(Timeout),
    request_body(content = SetEngine, example = json!({"engine": "fjall"})),
    responses((status = 202, description = "Started; `Location` is the operation.", body = OperationStatus),
        (status = 409, response = Problem), BodyProblems, CallProblems))]
fn set_engine() {}

/// Have all replicas of a group hash their data at one log index
///
/// For `borough cluster check`. 409 means that the group lacks a quorum or disk space.
#[utoipa::path(post, path = "/admin/v1/replicas/{id}:mark", operation_id = "markReplicas", tag = "admin",
    params(("id" = u64, Path, description = "The id of any replica of the group."), Timeout),
    responses((status = 200, description = "The marker is in the log.", body = Marker),
        (status = 404, response = Problem), (status = 409, response = Problem), CallProblems))]
fn mark_replicas() {}

/// Remove everything that was deleted before now from the files of all nodes
///
/// Requests continue meanwhile. When the operation is done, the status has its start as `erasedThrough`. During a purge,
/// this queues one more.
#[utoipa::path(post, path = "/admin/v1/cluster:purge", operation_id = "purge", tag = "admin", params(Timeout),
    responses((status = 202, description = "Started; `Location` is the operation.", body = OperationStatus),
        (status = 409, response = Problem), CallProblems))]
fn purge() {}

/// Set back the stored times that a wrong clock has put in the future
///
/// Requests continue meanwhile, and no expired document returns. With `validateOnly=true` it only returns what it finds.
/// Sending it again returns the same operation while that runs. 409 means that the clocks
/// disagree, that there is nothing to repair, or that shards are being split or merged.
#[utoipa::path(post, path = "/admin/v1/cluster:repairTime", operation_id = "repairTime", tag = "admin", params(ValidateOnly, Timeout),
    request_body(content = RepairTime, example = json!({"ttlMaxMs": 3_600_000})),
    responses((status = 200, description = "The plan, with `validateOnly`.", body = TimeRepairPlan),
        (status = 202, description = "Started; `Location` is the operation.", body = OperationStatus),
        (status = 409, response = Problem), BodyProblems, CallProblems))]
fn repair_time() {}

/// Remove lost nodes, and revive the shards that have no quorum without them
///
/// Acknowledged writes may be lost, and the nodes must never run again. With `validateOnly=true` it changes nothing.
/// Sending it again returns the progress, and at last the report. 409 means that one of
/// the nodes responds, that no shard needs it, or that a shard would start empty without `allowEmpty`.
#[utoipa::path(post, path = "/admin/v1/cluster:revive", operation_id = "revive", tag = "admin", params(ValidateOnly, Timeout),
    request_body(content = Revive, example = json!({"nodes": [4, 6]})),
    responses((status = 200, description = "The preview, the progress or the report.", body = Revival),
        (status = 409, response = Problem), BodyProblems, CallProblems))]
fn revive() {}

/// List the most used keys
#[utoipa::path(get, path = "/admin/v1/hot-keys", operation_id = "hotKeys", tag = "admin", params(Timeout),
    responses((status = 200, description = "Up to 64 keys, the busiest first.", body = HotKeys), CallProblems))]
fn hot_keys() {}

/// List the cluster's aggregates, and its queries that are slow, scan or sort
#[utoipa::path(get, path = "/admin/v1/query-shapes", operation_id = "queryShapes", tag = "admin", params(Timeout),
    responses((status = 200, description = "Up to 100 shapes, the costliest first.", body = QueryShapes), CallProblems))]
fn query_shapes() {}

/// Get the clocks, disks and certificates that `borough doctor` checks
#[utoipa::path(get, path = "/admin/v1/diagnostics", operation_id = "diagnostics", tag = "admin", params(Timeout),
    responses((status = 200, description = "What this router and each node report.", body = Diagnostics), CallProblems))]
fn diagnostics() {}

/// Run the cluster checks of `borough doctor`
///
/// It also works without a meta leader, and reports that as a finding.
#[utoipa::path(get, path = "/admin/v1/findings", operation_id = "findings", tag = "admin", params(Timeout),
    responses((status = 200, description = "The problems, and the checks that passed.", body = Report), CallProblems))]
fn findings() {}

/// List recent cluster events
#[utoipa::path(get, path = "/admin/v1/events", operation_id = "listEvents", tag = "admin", params(Timeout),
    responses((status = 200, description = "Up to 500 events, newest first.", body = ClusterEventList), CallProblems))]
fn events() {}

/// List collections
#[utoipa::path(get, path = "/admin/v1/collections", operation_id = "listCollections", tag = "admin", params(Timeout),
    responses((status = 200, description = "Collections, sorted by name.", body = CollectionList), CallProblems))]
fn list_collections() {}

/// Get a collection's options
#[utoipa::path(get, path = "/admin/v1/collections/{name}", operation_id = "getCollection", tag = "admin", params(OfName, Timeout),
    responses((status = 200, description = "The collection's options.", body = Collection), (status = 404, response = Problem), CallProblems))]
fn get_collection() {}

/// Create a collection or change its options; `sortKey` cannot be changed
#[utoipa::path(put, path = "/admin/v1/collections/{name}", operation_id = "putCollection", tag = "admin", params(OfName, DefinitionConditions, AdminKey, Timeout),
    request_body(content = CollectionOptions, example = json!({"sortKey": true, "defaultTtl": "86400s", "requirePreconditions": false})),
    responses((status = 200, description = "Changed.", body = Collection), (status = 201, description = "Created.", body = Collection),
        (status = 409, response = Problem), (status = 412, response = Problem), BodyProblems, CallProblems))]
fn put_collection() {}

/// Change some of a collection's options, and keep the others
#[utoipa::path(patch, path = "/admin/v1/collections/{name}", operation_id = "patchCollection", tag = "admin", params(OfName, DefinitionConditions, AdminKey, Timeout),
    request_body(content = CollectionPatch, example = json!({"defaultTtl": "86400s"})),
    responses((status = 200, description = "All its options.", body = Collection), (status = 404, response = Problem),
        (status = 409, response = Problem), (status = 412, response = Problem), BodyProblems, CallProblems))]
fn patch_collection() {}

/// Delete a collection and its documents
///
/// A 504 with the outcome `applied` means that a shard is unavailable. The deletion then finishes by itself, and until
/// it has, creating a collection of this name gets 503.
#[utoipa::path(delete, path = "/admin/v1/collections/{name}", operation_id = "deleteCollection", tag = "admin", params(OfName, DefinitionConditions, AdminKey, Timeout),
    responses((status = 204, description = "Deleted."), (status = 412, response = Problem),
        (status = 404, response = Problem), (status = 409, response = Problem), CallProblems))]
fn delete_collection() {}

/// Spread replicas and leaders evenly over the nodes
///
/// With `validateOnly=true` it only returns the plan.
#[utoipa::path(post, path = "/admin/v1/rebalances", operation_id = "rebalance", tag = "admin", params(ValidateOnly, Expect, AdminKey, Timeout),
    responses((status = 200, description = "The plan, with `validateOnly`.", body = RebalancePlan),
        (status = 202, description = "Started; `Location` is the operation.", body = OperationStatus),
        (status = 409, response = Problem), (status = 412, response = Problem), CallProblems))]
fn rebalance() {}

/// List running and recently finished operations
#[utoipa::path(get, path = "/admin/v1/operations", operation_id = "listOperations", tag = "admin", params(Timeout),
    responses((status = 200, description = "Operations, newest first.", body = OperationList), CallProblems))]
fn list_operations() {}

/// Get an operation and the progress of its moves
#[utoipa::path(get, path = "/admin/v1/operations/{id}", operation_id = "getOperation", tag = "admin", params(OfNumber, Timeout),
    responses((status = 200, description = "The operation.", body = OperationStatus), (status = 404, response = Problem), CallProblems))]
fn get_operation() {}

/// Pause an operation
#[utoipa::path(post, path = "/admin/v1/operations/{id}:pause", operation_id = "pauseOperation", tag = "admin", params(OfNumber, Expect, AdminKey, Timeout),
    responses((status = 200, description = "Paused. Moves in progress finish; no new ones start.", body = OperationStatus),
        (status = 404, response = Problem), (status = 409, response = Problem), (status = 412, response = Problem), CallProblems))]
fn pause_operation() {}

/// Resume a paused operation
#[utoipa::path(post, path = "/admin/v1/operations/{id}:resume", operation_id = "resumeOperation", tag = "admin", params(OfNumber, Expect, AdminKey, Timeout),
    responses((status = 200, description = "Resumed.", body = OperationStatus),
        (status = 404, response = Problem), (status = 409, response = Problem), (status = 412, response = Problem), CallProblems))]
fn resume_operation() {}

/// Cancel an operation; finished moves stay and moves in progress are rolled back
#[utoipa::path(post, path = "/admin/v1/operations/{id}:cancel", operation_id = "cancelOperation", tag = "admin", params(OfNumber, Expect, AdminKey, Timeout),
    responses((status = 200, description = "Cancellation has started.", body = OperationStatus),
        (status = 404, response = Problem), (status = 409, response = Problem), (status = 412, response = Problem), CallProblems))]
fn cancel_operation() {}

/// Move all replicas off a node; fails immediately if the other nodes cannot take them
#[utoipa::path(post, path = "/admin/v1/nodes/{id}:drain", operation_id = "drainNode", tag = "admin", params(OfNumber, Expect, AdminKey, Timeout),
    responses((status = 202, description = "Started; `Location` is the operation.", body = OperationStatus),
        (status = 404, response = Problem), (status = 409, response = Problem), (status = 412, response = Problem), CallProblems))]
fn drain_node() {}

/// Return a draining or drained node to service
#[utoipa::path(post, path = "/admin/v1/nodes/{id}:undrain", operation_id = "undrainNode", tag = "admin", params(OfNumber, Expect, AdminKey, Timeout),
    responses((status = 202, description = "The drain is being cancelled; `Location` is the operation.", body = OperationStatus),
        (status = 204, description = "The node is in service."), (status = 404, response = Problem), (status = 409, response = Problem), (status = 412, response = Problem), CallProblems))]
fn undrain_node() {}

/// Drain a node and remove it from the cluster permanently
#[utoipa::path(post, path = "/admin/v1/nodes/{id}:remove", operation_id = "removeNode", tag = "admin",
    params(OfNumber, ("force" = Option<bool>, Query, description = "Remove it even if that leaves fewer nodes than replicas."), Expect, AdminKey, Timeout),
    responses((status = 202, description = "Draining has started; `Location` is the operation.", body = OperationStatus),
        (status = 204, description = "Removed."), (status = 404, response = Problem), (status = 409, response = Problem), (status = 412, response = Problem), CallProblems))]
fn remove_node() {}

/// Replace a shard with two new ones, each with half of its hash range
#[utoipa::path(post, path = "/admin/v1/shards/{id}:split", operation_id = "splitShard", tag = "admin", params(OfShard, Force, Timeout),
    responses((status = 202, description = "Started; `Location` is the operation, whose `moves` name the new shards.", body = OperationStatus),
        (status = 404, response = Problem), (status = 409, response = Problem), CallProblems))]
fn split_shard() {}

/// Replace a shard and its narrower neighbour with one new shard
#[utoipa::path(post, path = "/admin/v1/shards/{id}:merge", operation_id = "mergeShard", tag = "admin", params(OfShard, Timeout),
    responses((status = 202, description = "Started; `Location` is the operation, whose `moves` name the new shard.", body = OperationStatus),
        (status = 404, response = Problem), (status = 409, response = Problem), CallProblems))]
fn merge_shard() {}

/// Liveness probe; does not depend on the cluster
#[utoipa::path(get, path = "/livez", operation_id = "livez", tag = "process",
    responses((status = 200, description = "OK.", body = String), (status = 503, response = Problem)))]
fn livez() {}

/// Readiness probe; fails until a cluster is found, and during shutdown
#[utoipa::path(get, path = "/readyz", operation_id = "readyz", tag = "process",
    responses((status = 200, description = "OK.", body = String), (status = 503, response = Problem)))]
fn readyz() {}

/// Prometheus metrics.
#[utoipa::path(get, path = "/metrics", operation_id = "metrics", tag = "process",
    responses((status = 200, description = "OK.", body = String), (status = 503, response = Problem)))]
fn metrics() {}

/// This OpenAPI document
#[utoipa::path(get, path = "/openapi.json", operation_id = "openapi", tag = "process",
    responses((status = 200, description = "OpenAPI 3.1.", content_type = "application/json", body = Object)))]
fn openapi() {}

/// Interactive API reference; works offline
#[utoipa::path(get, path = "/docs", operation_id = "docs", tag = "process",
    responses((status = 303, description = "The page is at `/docs/`.")))]
fn docs() {}
