//! The control plane: collections, and the state of the cluster.

use std::time::Duration;

use borough_proto::cluster::replicas::Marker;
use borough_proto::rest::error::{Outcome, ProblemType};
use borough_proto::rest::http_api::{
    ClusterStatus, Collection, CollectionList, CollectionOptions, FormatUpgrade, OperationList,
    OperationStatus, RebalancePlan, RepairTime, Revival, Revive, SetEngine, SetReplicas, StorageEngine,
    TimeRepairPlan,
};
use bytes::Bytes;
use http::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::Core;
use crate::error::{Error, Result};
use crate::request::encode;
use crate::transport::cache::Cache;
use crate::transport::check_collection;
use crate::transport::rest::Outgoing;

mod changes;
mod health;
mod indexes;
mod references;
mod subscriptions;
mod tokens;
mod violations;

pub use violations::Violations;

/// Administration; made by [`Client::admin`](crate::Client::admin). It needs a router, also for clients
/// whose data goes directly to nodes.
#[derive(Debug, Clone)]
pub struct Admin {
    core: Core,
    deadline: Duration,
}

impl Admin {
    pub(crate) fn new(core: Core) -> Self {
        let deadline = core.inner.deadline;
        Self { core, deadline }
    }

    /// Time for each call made through this handle.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Creates a collection, or replaces its options.
    ///
    /// # Errors
    /// [`Error::Conflict`] when the change would add or remove the sort key.
    pub async fn put_collection(&self, name: &str, options: &CollectionOptions) -> Result<Collection> {
        let operation = format!("put collection {name}");
        self.change(&operation, Method::PUT, collection_target(&operation, name)?, options).await
    }

    /// The collection, or `None`.
    ///
    /// # Errors
    /// When the request fails or times out.
    pub async fn collection(&self, name: &str) -> Result<Option<Collection>> {
        let operation = format!("get collection {name}");
        let out = Outgoing::read(Method::GET, collection_target(&operation, name)?);
        match self.typed(operation, out, Outcome::NotApplied).await {
            Err(Error::CollectionNotFound(_)) => Ok(None),
            result => result.map(Some),
        }
    }

    /// All collections.
    ///
    /// # Errors
    /// When the request fails or times out.
    pub async fn collections(&self) -> Result<Vec<Collection>> {
        Ok(self.read::<CollectionList>("list collections", "collections").await?.items)
    }

    /// Deletes a collection and its documents. Returns whether it existed.
    ///
    /// # Errors
    /// [`Error::Conflict`] when the cluster refuses. An error whose [outcome](Error::outcome) is `Applied` while a shard
    /// is unavailable: the deletion then finishes by itself, and the name cannot be reused before.
    pub async fn delete_collection(&self, name: &str) -> Result<bool> {
        let operation = format!("delete collection {name}");
        let out = Outgoing::write(Method::DELETE, collection_target(&operation, name)?).repeatable();
        let _writing = self.core.inner.cache.as_deref().map(Cache::writing_any);
        match self.send(operation, out).await {
            Ok(_) => Ok(true),
            Err(Error::CollectionNotFound(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The status document: nodes and shards.
    ///
    /// # Errors
    /// When the request fails or times out.
    pub async fn status(&self) -> Result<ClusterStatus> {
        self.read("get cluster status", "cluster").await
    }

    /// Raises the cluster to the newest data format. Afterwards no node can be rolled back to an older release.
    /// Calling it again is harmless.
    ///
    /// # Errors
    /// [`Error::Conflict`] with the name of a node that is too old or down.
    pub async fn upgrade_cluster(&self) -> Result<FormatUpgrade> {
        self.order("upgrade the cluster".to_owned(), "cluster:upgrade").await
    }

    /// Starts to change the number of replicas of every shard. While that runs,
    /// calling it again with the same number returns the same operation.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a number outside 1 to 7; [`Error::Conflict`] when there are too few nodes, or another
    /// number is being set.
    pub async fn set_replicas(&self, replicas: u32) -> Result<OperationStatus> {
        let operation = format!("set the replica count to {replicas}");
        let target = "/admin/v1/cluster:setReplicas".to_owned();
        self.change(&operation, Method::POST, target, &SetReplicas::new(replicas)).await
    }

    /// Starts to convert every node to a storage engine, one at a time. While that
    /// runs, calling it again with the same engine returns the same operation.
    ///
    /// # Errors
    /// [`Error::Conflict`] when a node is down or short of disk space, or the other engine is being set.
    pub async fn set_engine(&self, engine: StorageEngine) -> Result<OperationStatus> {
        let operation = format!("set the storage engine to {}", engine.name());
        let target = "/admin/v1/cluster:setEngine".to_owned();
        self.change(&operation, Method::POST, target, &SetEngine::new(engine)).await
    }

    /// Appends a marker to the log of the group that `replica` belongs to, and returns its index.
    ///
    /// # Errors
    /// [`Error::Conflict`] without a quorum.
    pub async fn mark(&self, replica: u64) -> Result<u64> {
        Ok(self
            .order::<Marker>(format!("mark replica {replica}"), &format!("replicas/{replica}:mark"))
            .await?
            .index)
    }

    /// Starts to remove everything that was deleted before now from the files of all nodes.
    /// Once the operation is done, the status has its start as `erasedThrough`. During a purge, this queues one more.
    ///
    /// # Errors
    /// When the request fails or times out.
    pub async fn purge(&self) -> Result<OperationStatus> {
        self.order("start a purge".to_owned(), "cluster:purge").await
    }

    /// Which stored times lie in the future.
    ///
    /// # Errors
    /// [`Error::Conflict`] when the clocks disagree.
    pub async fn time_repair_plan(&self) -> Result<TimeRepairPlan> {
        let path = "/admin/v1/cluster:repairTime?validateOnly=true".to_owned();
        let operation = "plan a time repair".to_owned();
        let out = Outgoing::write(Method::POST, path).json(encode(&operation, &RepairTime::default())?);
        self.typed(operation, out.repeatable(), Outcome::NotApplied).await
    }

    /// Starts to set back the stored times that a wrong clock has put in the future.
    ///
    /// # Errors
    /// [`Error::Conflict`] when the clocks disagree, or there is nothing to repair.
    pub async fn repair_time(&self, repair: &RepairTime) -> Result<OperationStatus> {
        self.change("repair the time", Method::POST, "/admin/v1/cluster:repairTime".to_owned(), repair).await
    }

    /// What reviving the shards of these lost nodes may lose. Once that has started, its progress or its report.
    ///
    /// # Errors
    /// [`Error::Conflict`] when one of the nodes responds, or no shard needs a revival.
    pub async fn revival(&self, request: &Revive) -> Result<Revival> {
        let path = "/admin/v1/cluster:revive?validateOnly=true".to_owned();
        let operation = "show a revival".to_owned();
        let out = Outgoing::write(Method::POST, path).json(encode(&operation, request)?);
        self.typed(operation, out.repeatable(), Outcome::NotApplied).await
    }

    /// Removes lost nodes for good, and starts to revive the shards that have no quorum without them. Acknowledged writes
    /// may be lost.
    ///
    /// # Errors
    /// As [`Self::revival`], and when a shard would start empty without `allow_empty`.
    pub async fn revive(&self, request: &Revive) -> Result<Revival> {
        self.change("revive shards", Method::POST, "/admin/v1/cluster:revive".to_owned(), request).await
    }

    /// What a rebalance would do now.
    ///
    /// # Errors
    /// When the request fails or times out.
    pub async fn rebalance_plan(&self) -> Result<RebalancePlan> {
        let path = "/admin/v1/rebalances?validateOnly=true".to_owned();
        let out = Outgoing::write(Method::POST, path).repeatable();
        self.typed("plan a rebalance".to_owned(), out, Outcome::NotApplied).await
    }

    /// Spreads replicas and leaders evenly over the nodes.
    ///
    /// # Errors
    /// [`Error::Conflict`] when the cluster refuses.
    pub async fn rebalance(&self) -> Result<OperationStatus> {
        self.order("rebalance".to_owned(), "rebalances").await
    }

    /// Active and recently finished operations, newest first.
    ///
    /// # Errors
    /// When the request fails or times out.
    pub async fn operations(&self) -> Result<Vec<OperationStatus>> {
        Ok(self.read::<OperationList>("list operations", "operations").await?.items)
    }

    /// An operation with its moves.
    ///
    /// # Errors
    /// [`Error::NotFound`], or when the request fails or times out.
    pub async fn operation(&self, id: &str) -> Result<OperationStatus> {
        let operation = format!("get operation {id}");
        self.read(&operation, &format!("operations/{}", number(&operation, id)?)).await
    }

    /// Pauses an operation. Moves in progress finish; no new ones start.
    ///
    /// # Errors
    /// [`Error::NotFound`]; [`Error::Conflict`] when it has ended.
    pub async fn pause(&self, id: &str) -> Result<OperationStatus> {
        self.control(id, "pause").await
    }

    /// Resumes a paused operation.
    ///
    /// # Errors
    /// [`Error::NotFound`]; [`Error::Conflict`] when it has ended.
    pub async fn resume(&self, id: &str) -> Result<OperationStatus> {
        self.control(id, "resume").await
    }

    /// Cancels an operation. Completed moves stay; moves in progress are rolled back.
    ///
    /// # Errors
    /// [`Error::NotFound`]; [`Error::Conflict`] when it has ended or is a repair.
    pub async fn cancel(&self, id: &str) -> Result<OperationStatus> {
        self.control(id, "cancel").await
    }

    /// Moves everything off a node.
    ///
    /// # Errors
    /// [`Error::NotFound`]; [`Error::Conflict`] when the other nodes cannot take its replicas.
    pub async fn drain(&self, node: u64) -> Result<OperationStatus> {
        self.order(format!("drain node {node}"), &format!("nodes/{node}:drain")).await
    }

    /// Returns a draining or drained node to service. Returns the cancelled drain, if any.
    ///
    /// # Errors
    /// [`Error::NotFound`]; [`Error::Conflict`] when the node was removed.
    pub async fn undrain(&self, node: u64) -> Result<Option<OperationStatus>> {
        self.order_or_done(format!("undrain node {node}"), &format!("nodes/{node}:undrain")).await
    }

    /// Removes a node permanently. Returns the drain that empties it first, or `None` if it is already empty.
    ///
    /// # Errors
    /// [`Error::NotFound`]; [`Error::Conflict`] when the other nodes cannot take its replicas.
    pub async fn remove(&self, node: u64) -> Result<Option<OperationStatus>> {
        self.order_or_done(format!("remove node {node}"), &format!("nodes/{node}:remove")).await
    }

    /// Like [`Self::remove`], even if that leaves fewer nodes than replicas. The missing copies return with new nodes.
    ///
    /// # Errors
    /// [`Error::NotFound`]; [`Error::Conflict`] when the nodes that would stay are down.
    pub async fn force_remove(&self, node: u64) -> Result<Option<OperationStatus>> {
        self.order_or_done(format!("remove node {node}"), &format!("nodes/{node}:remove?force=true")).await
    }

    /// Starts to replace a shard with two new ones. The operation's `moves` name them.
    ///
    /// # Errors
    /// [`Error::NotFound`]; [`Error::Conflict`] when it is not possible now or would not help.
    pub async fn split(&self, shard: u32) -> Result<OperationStatus> {
        self.reshard(format!("split shard {shard}"), shard, "split").await
    }

    /// Like [`Self::split`], even if one id has most of the shard's requests or bytes.
    ///
    /// # Errors
    /// [`Error::NotFound`]; [`Error::Conflict`] when it is not possible now.
    pub async fn force_split(&self, shard: u32) -> Result<OperationStatus> {
        self.reshard(format!("split shard {shard}"), shard, "split?force=true").await
    }

    /// Starts to replace a shard and its narrower neighbour with one new shard. The operation's `moves` name it.
    ///
    /// # Errors
    /// [`Error::NotFound`]; [`Error::Conflict`] when it is not possible now.
    pub async fn merge(&self, shard: u32) -> Result<OperationStatus> {
        self.reshard(format!("merge shard {shard}"), shard, "merge").await
    }

    /// Not repeatable: a second request would be refused because of the first.
    async fn reshard(&self, operation: String, shard: u32, verb: &str) -> Result<OperationStatus> {
        let out = Outgoing::write(Method::POST, format!("/admin/v1/shards/{shard}:{verb}"));
        self.typed(operation, out, Outcome::Applied).await
    }

    async fn control(&self, id: &str, verb: &str) -> Result<OperationStatus> {
        let operation = format!("{verb} operation {id}");
        let id = number(&operation, id)?;
        self.order(operation, &format!("operations/{id}:{verb}")).await
    }

    async fn order<T: DeserializeOwned>(&self, operation: String, path: &str) -> Result<T> {
        let out = Outgoing::write(Method::POST, format!("/admin/v1/{path}")).repeatable();
        self.typed(operation, out, Outcome::Applied).await
    }

    async fn order_or_done(&self, operation: String, path: &str) -> Result<Option<OperationStatus>> {
        let out = Outgoing::write(Method::POST, format!("/admin/v1/{path}")).repeatable();
        let body = self.send(operation.clone(), out).await?;
        if body.is_empty() {
            return Ok(None);
        }
        let found = serde_json::from_slice(&body);
        found
            .map(Some)
            .map_err(|source| Error::decode::<OperationStatus>(&operation, Outcome::Applied, source))
    }

    /// A `GET` under `/admin/v1`, for example `cluster`; returns the raw body.
    ///
    /// # Errors
    /// When the request fails or times out.
    pub async fn get(&self, path: &str) -> Result<Bytes> {
        self.send(format!("get {path}"), Outgoing::read(Method::GET, format!("/admin/v1/{path}"))).await
    }

    /// A `GET` under `/admin/v1`.
    async fn read<T: DeserializeOwned>(&self, operation: &str, path: &str) -> Result<T> {
        let out = Outgoing::read(Method::GET, format!("/admin/v1/{path}"));
        self.typed(operation.to_owned(), out, Outcome::NotApplied).await
    }

    /// A change with a JSON body, which may be sent again.
    async fn change<T: DeserializeOwned>(
        &self,
        operation: &str,
        method: Method,
        target: String,
        body: &impl Serialize,
    ) -> Result<T> {
        let out = Outgoing::write(method, target).repeatable().json(encode(operation, body)?);
        self.typed(operation.to_owned(), out, Outcome::Applied).await
    }

    /// Returns whether the target existed.
    async fn delete(&self, operation: String, target: String) -> Result<bool> {
        match self.send(operation, Outgoing::write(Method::DELETE, target).repeatable()).await {
            Ok(_) => Ok(true),
            Err(Error::NotFound(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn typed<T: DeserializeOwned>(
        &self,
        operation: String,
        out: Outgoing,
        outcome: Outcome,
    ) -> Result<T> {
        let body = self.send(operation.clone(), out).await?;
        serde_json::from_slice(&body).map_err(|source| Error::decode::<T>(&operation, outcome, source))
    }

    pub(crate) async fn send(&self, operation: String, out: Outgoing) -> Result<Bytes> {
        let mut call = self.core.read(operation);
        call.deadline = self.deadline;
        // Admin answers say nothing about shards.
        call.session = None;
        let Some(rest) = self.core.rest() else {
            return Err(Error::NeedsRouter { operation: call.operation });
        };
        Ok(rest.exchange(&call, &out).await?.body)
    }
}

pub(crate) fn collection_target(operation: &str, name: &str) -> Result<String> {
    check_collection(operation, name)?;
    Ok(format!("/admin/v1/collections/{name}"))
}

/// The id of an operation is a number, and what else goes into a path would be another call.
fn number(operation: &str, id: &str) -> Result<u64> {
    let detail = || format!("{id:?} is not an operation id; expected a number");
    id.parse().map_err(|_| Error::refused(operation, ProblemType::BadId, detail()))
}
