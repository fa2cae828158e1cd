//! The gRPC adapter of the control plane.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_net::exchange::channel::USER_AGENT;
use borough_net::exchange::fence::{Headers, is_from_node};
use borough_net::exchange::guard;
use borough_placement::catalog::guarded;
use borough_proto::cluster::format;
use borough_proto::{ClusterMap, wire};
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use wire::catalog_command::Change;
use wire::operate_request::Call;

use crate::control::admission;
use crate::control::bootstrap::init;
use crate::control::meta_leader::{self, Asked, MetaError, Target};
use crate::control::operate::operate;
use crate::control::reconfigure::reconfigure;
use crate::control::reports::{status_local, take_report};
use crate::node::Node;

/// How long a control call looks for the meta leader.
const PATIENCE: Duration = Duration::from_secs(10);
/// A watcher hears at least this often, so that a dead connection is noticed.
const WATCH_KEEPALIVE: Duration = Duration::from_secs(5);

/// Serves `borough.v1.Cluster`.
pub struct ClusterService(pub Arc<Node>);

pub(super) fn meta_status(error: &MetaError) -> Status {
    match error {
        MetaError::NoCluster => Status::failed_precondition(error.to_string()),
        MetaError::NoLeader => Status::unavailable(error.to_string()),
    }
}

impl ClusterService {
    pub(super) async fn propose(
        &self,
        change: Change,
        guard: Option<wire::Guard>,
    ) -> Result<wire::CatalogReply, Status> {
        if let Some(reason) = self.0.disk.catalog_lacks_space() {
            return Err(Status::resource_exhausted(reason));
        }
        match meta_leader::propose(&self.0, guarded::command(change, guard), Instant::now() + PATIENCE).await
        {
            Ok(reply) if reply.outdated_guard => Err(Status::aborted(reply.refused)),
            // Routers repeat the call until their deadline.
            Ok(reply) if reply.too_early => Err(Status::unavailable(reply.refused)),
            result => result.map_err(|error| meta_status(&error)),
        }
    }
}

#[tonic::async_trait]
impl wire::cluster_server::Cluster for ClusterService {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<wire::MapUpdate, Status>> + Send>>;

    async fn init(&self, request: Request<wire::InitRequest>) -> Result<Response<wire::InitReply>, Status> {
        let (node, request) = (&self.0, request.into_inner());
        let (requires_tls, exposed) = (node.config.requires_tls(), node.config.is_exposed());
        if !request.asking.is_empty() {
            let cluster_id = node.membership.identity.get().map(|identity| identity.cluster_id.clone());
            let own =
                node.membership.advertised.get().filter(|_| node.control.creating.load(Ordering::SeqCst));
            return Ok(Response::new(wire::InitReply {
                cluster_id: cluster_id.unwrap_or_default(),
                creating: own.map(|own| own.addr.clone()).unwrap_or_default(),
                probe: request.probe.map(|probe| super::fence::answer_probe(node, &probe)),
                requires_tls,
                exposed,
                key_sha256: node
                    .membership
                    .tls
                    .as_ref()
                    .map(|tls| tls.current().key().to_vec())
                    .unwrap_or_default()
                    .into(),
            }));
        }
        let cluster_id = init(node, &request).await?;
        Ok(Response::new(wire::InitReply { cluster_id, requires_tls, exposed, ..Default::default() }))
    }

    async fn join(&self, request: Request<wire::JoinRequest>) -> Result<Response<wire::JoinReply>, Status> {
        let node = &self.0;
        if node.map.get().epoch() == 0 {
            return Err(meta_status(&MetaError::NoCluster));
        }
        let reply = self.propose(Change::Join(request.into_inner()), None).await?;
        if !reply.refused.is_empty() {
            return Err(Status::permission_denied(reply.refused));
        }
        let map = node.map.get();
        Ok(Response::new(wire::JoinReply {
            node: reply.node,
            cluster_id: map.cluster_id().to_owned(),
            map: Some(map.wire().clone()),
            engine: node.engine_of_cluster().into(),
        }))
    }

    async fn watch(
        &self,
        request: Request<wire::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        // A node of release 0.1 neither signs its requests nor has this user agent.
        let agent = request.metadata().get("user-agent");
        let is_after_0_1 = agent.is_some_and(|agent| agent.as_bytes().starts_with(USER_AGENT.as_bytes()));
        let (is_node, request) = (is_from_node(request.metadata()), request.into_inner());
        let held = self.0.map.get();
        if !request.cluster_id.is_empty() && held.epoch() > 0 && request.cluster_id != held.cluster_id() {
            return Err(Status::failed_precondition(format!("this is cluster {}", held.cluster_id())));
        }
        // The commands of release 0.7 fetch a map without naming a format, just as routers before 0.4 do at their start.
        let is_fetch = request.format == 0 && request.cluster_id.is_empty();
        // An old router that was left running would go on serving from its map, and never hear of a revoked token.
        let is_outdated = !request.cluster_id.is_empty() && request.epoch < held.epoch();
        // Never a node, which would delete the replicas that such a map lacks.
        let gets_one_map = (is_fetch || is_outdated) && is_after_0_1 && !is_node;
        let (is_old, too_old) =
            (request.format < format::OLDEST, || Status::failed_precondition(admission::TOO_OLD));
        if is_old && !gets_one_map {
            return Err(too_old());
        }
        let known_epoch = if request.cluster_id.is_empty() { 0 } else { request.epoch };
        let takes_changes = !is_node && known_epoch == held.epoch();
        let watching = Watching {
            node: Arc::clone(&self.0),
            map: self.0.map.watch(),
            sent: if takes_changes { held.readable_in(request.format) } else { Arc::default() },
            empty_through: is_node.then_some(known_epoch),
            unchanged: None,
            first: true,
            format: request.format,
        };
        let updates = futures::stream::unfold(watching, |mut watching| async move {
            let update = watching.next().await?;
            Some((Ok::<_, Status>(update), watching))
        });
        let mut response = Response::new(if is_old {
            let refusal = futures::stream::iter(is_outdated.then(too_old).map(Err));
            updates.take(1).map_ok(without_replicas).chain(refusal).boxed()
        } else {
            updates.boxed()
        });
        // The watcher checks this, so that it never adopts the map of a copied cluster.
        self.0.membership.addresses.signed(Headers::default()).write(response.metadata_mut());
        Ok(response)
    }

    async fn put_collection(
        &self,
        request: Request<wire::PutCollectionRequest>,
    ) -> Result<Response<wire::PutCollectionReply>, Status> {
        let (put, guard) = guard::split(request)?;
        let reply = self.propose(Change::PutCollection(put), guard).await?;
        Ok(Response::new(wire::PutCollectionReply {
            collection: reply.collection,
            created: reply.changed,
            refused: reply.refused,
            epoch: reply.epoch,
        }))
    }

    async fn delete_collection(
        &self,
        request: Request<wire::DeleteCollectionRequest>,
    ) -> Result<Response<wire::DeleteCollectionReply>, Status> {
        let (request, guard) = guard::split(request)?;
        // A meta leader that dies after it deleted the collection cannot say so, and the next one finds nothing to delete.
        // With a guard, the catalog remembers.
        let known = guard.is_none() && self.0.map.get().collection(&request.name).is_some();
        let reply = self.propose(Change::DeleteCollection(request), guard).await?;
        Ok(Response::new(wire::DeleteCollectionReply {
            existed: reply.changed || known,
            refused: reply.refused,
            epoch: reply.epoch,
        }))
    }

    async fn record_changes(
        &self,
        request: Request<wire::SetChanges>,
    ) -> Result<Response<wire::CatalogReply>, Status> {
        let (set, guard) = guard::split(request)?;
        self.propose(Change::SetChanges(set), guard).await.map(Response::new)
    }

    async fn change_index(
        &self,
        request: Request<wire::IndexChange>,
    ) -> Result<Response<wire::CatalogReply>, Status> {
        let (change, guard) = guard::split(request)?;
        let change = wire::IndexChange { stamp_ms: crate::base::clock::now_ms(), ..change };
        self.propose(Change::Index(change), guard).await.map(Response::new)
    }

    async fn change_definitions(
        &self,
        request: Request<wire::CatalogBatch>,
    ) -> Result<Response<wire::CatalogReply>, Status> {
        let (batch, guard) = guard::split(request)?;
        let change = meta_leader::definitions(&self.0, batch);
        self.propose(change.map_err(Status::failed_precondition)?, guard).await.map(Response::new)
    }

    async fn status(
        &self,
        request: Request<wire::StatusRequest>,
    ) -> Result<Response<wire::StatusReply>, Status> {
        let node = &self.0;
        if request.get_ref().forwarded {
            return Ok(Response::new(status_local(node).await?));
        }
        let reply = meta_leader::ask(node, Instant::now() + PATIENCE, |target| async move {
            let reply = match target {
                Target::Local => status_local(node).await.ok()?,
                Target::Remote(mut client) => {
                    client.status(wire::StatusRequest { forwarded: true }).await.ok()?.into_inner()
                }
            };
            Some(Asked::of(reply.not_leader, reply.leader_node, reply))
        })
        .await
        .map_err(|error| meta_status(&error))?;
        Ok(Response::new(reply))
    }

    async fn report(
        &self,
        request: Request<wire::NodeReport>,
    ) -> Result<Response<wire::ReportReply>, Status> {
        Ok(Response::new(take_report(&self.0, request.into_inner())))
    }

    async fn propose(
        &self,
        request: Request<wire::CatalogCommand>,
    ) -> Result<Response<wire::ProposeReply>, Status> {
        Ok(Response::new(meta_leader::propose_local(&self.0, request.get_ref()).await))
    }

    async fn reconfigure(
        &self,
        request: Request<wire::ReconfigureRequest>,
    ) -> Result<Response<wire::ReconfigureReply>, Status> {
        Ok(Response::new(reconfigure(&self.0, request.into_inner()).await))
    }

    async fn operate(
        &self,
        request: Request<wire::OperateRequest>,
    ) -> Result<Response<wire::OperateReply>, Status> {
        let (node, (request, guard)) = (&self.0, guard::split(request)?);
        let Some(call) = request.call else {
            return Err(Status::invalid_argument("this version does not support the call"));
        };
        let reads = matches!(call, Call::Get(_) | Call::Rebalance(wire::Rebalance { validate_only: true }));
        if let Some(reason) = node.disk.catalog_lacks_space().filter(|_| !reads) {
            return Err(Status::resource_exhausted(reason));
        }
        let plan_reshard = move |wanted| crate::operations::reshard::schedule::plan(node, wanted, None);
        if request.forwarded {
            return Ok(Response::new(operate(node, call, guard, plan_reshard).await));
        }
        let reply = meta_leader::ask(node, Instant::now() + PATIENCE, |target| async move {
            let reply = match target {
                Target::Local => operate(node, call, guard, plan_reshard).await,
                Target::Remote(mut client) => {
                    let request = wire::OperateRequest { forwarded: true, call: Some(call) };
                    client.operate(guard::request(request, guard)).await.ok()?.into_inner()
                }
            };
            Some(Asked::of(reply.not_leader, reply.leader_node, reply))
        })
        .await
        .map_err(|error| meta_status(&error))?;
        Ok(Response::new(reply))
    }
}

/// Makes the map useless to a router.
fn without_replicas(mut update: wire::MapUpdate) -> wire::MapUpdate {
    update.leaders.clear();
    for shard in update.full.iter_mut().flat_map(|map| &mut map.shards) {
        shard.replicas.clear();
    }
    update
}

/// A watcher of the map and what it was sent.
struct Watching {
    node: Arc<Node>,
    map: tokio::sync::watch::Receiver<Arc<ClusterMap>>,
    sent: Arc<ClusterMap>,
    /// The epoch that a watching node has. Nodes apply changes only to a whole map from the same
    /// stream, and ignore empty updates before that.
    empty_through: Option<u64>,
    /// The update that reports no change. It is cached, because making it compares all definitions.
    unchanged: Option<wire::MapUpdate>,
    first: bool,
    /// The newest data format that it knows.
    format: u32,
}

impl Watching {
    async fn next(&mut self) -> Option<wire::MapUpdate> {
        if !std::mem::replace(&mut self.first, false) {
            tokio::select! {
                changed = self.map.changed() => changed.ok()?,
                // A router would otherwise give new tokens the old time.
                () = self.node.clock.stepped.notified() => {}
                () = tokio::time::sleep(WATCH_KEEPALIVE) => {
                    // The watcher then tries another node, which may know of revoked tokens.
                    if crate::node::health::is_cut_off(&self.node) {
                        return None;
                    }
                }
                () = self.node.stop.cancelled() => return None,
            }
        }
        let now = Arc::clone(&self.map.borrow_and_update());
        if self.empty_through.is_some_and(|known| now.epoch() <= known) {
            return Some(wire::MapUpdate::default());
        }
        let mut update = if now.epoch() == self.sent.epoch() {
            self.unchanged.get_or_insert_with(|| self.sent.update_since(&self.sent)).clone()
        } else {
            let before = std::mem::replace(&mut self.sent, Arc::clone(&now).readable_in(self.format));
            self.unchanged = None;
            self.sent.update_since(&before)
        };
        if now.epoch() == 0 {
            update.full = None;
        }
        update.leaders = self
            .node
            .shards
            .load()
            .iter()
            .filter_map(|(shard, served)| Some((shard.get(), served.group.leader_node()?.get())))
            .collect();
        // One node's clock is no better than the watcher's own.
        let members = now.nodes().iter().filter(|info| info.state() != wire::NodeState::Removed).count();
        update.time_ms = self.node.clock.confirmed_ms().filter(|_| members > 1);
        Some(update)
    }
}

#[cfg(test)]
mod tests {
    use borough_proto::NodeId;
    use borough_proto::cluster::run::Lineage;
    use wire::cluster_server::Cluster as _;

    use super::*;
    use crate::shard::tests::Alone;

    fn map(epoch: u64) -> Arc<ClusterMap> {
        let collections =
            vec![wire::CollectionInfo { id: 1, name: "users".to_owned(), ..Default::default() }];
        let map = wire::ClusterMap { cluster_id: "c".to_owned(), epoch, collections, ..Default::default() };
        Arc::new(ClusterMap::try_from(map).unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn a_watcher_is_not_sent_the_map_that_it_has() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        assert!(alone.node.map.offer(map(5)));
        let service = ClusterService(Arc::clone(&alone.node));
        let watch = async |headers: Headers, epoch: u64| {
            let (cluster_id, format) = ("c".to_owned(), format::V7);
            let request = wire::WatchRequest { epoch, cluster_id, format };
            service.watch(headers.request(request)).await.unwrap().into_inner().map(Result::unwrap)
        };
        let lineage: &Lineage = &alone.node.membership.lineage;
        let signed = || Headers::default().sent_by(NodeId(2), lineage);
        for headers in [Headers::default(), signed()] {
            assert_eq!(watch(headers, 4).await.next().await.unwrap().full.as_ref(), Some(map(5).wire()));
        }

        let mut router = watch(Headers::default(), 5).await;
        let (mut node, mut ahead) = (watch(signed(), 5).await, watch(signed(), 6).await);
        for _ in 0..3 {
            let update = router.next().await.unwrap();
            assert!(update.full.is_none() && update.collections.is_empty(), "{update:?}");
            assert_eq!(map(5).updated(update).unwrap().wire(), map(5).wire());
            assert_eq!(node.next().await, Some(wire::MapUpdate::default()));
        }

        assert!(alone.node.map.offer(map(6)));
        assert_eq!(ahead.next().await, Some(wire::MapUpdate::default()));
        assert_eq!(node.next().await.unwrap().full.as_ref(), Some(map(6).wire()));
        for since in [5, 6] {
            let update = router.next().await.unwrap();
            assert_eq!((update.since, update.epoch, update.full), (since, 6, None));
        }
        alone.end().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_process_before_release_7_gets_no_map_that_it_could_serve_from() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let replicas = vec![wire::ReplicaInfo { id: 1, node: 1, ..Default::default() }];
        let shards = vec![wire::ShardInfo { last: u64::MAX, replicas, ..Default::default() }];
        let map = wire::ClusterMap { shards, ..map(5).wire().clone() };
        assert!(alone.node.map.offer(Arc::new(ClusterMap::try_from(map).unwrap())));
        let service = ClusterService(Arc::clone(&alone.node));
        let watch = async |headers: Headers, agent: &str, (cluster_id, epoch, format): (&str, u64, u32)| {
            let mut request =
                headers.request(wire::WatchRequest { epoch, cluster_id: cluster_id.to_owned(), format });
            request.metadata_mut().insert("user-agent", agent.parse().unwrap());
            match service.watch(request).await {
                Ok(updates) => updates.into_inner().collect::<Vec<_>>().await,
                Err(status) => vec![Err(status)],
            }
        };
        let is_refusal = |sent: &Result<wire::MapUpdate, Status>| {
            sent.as_ref().is_err_and(|status| status.message() == admission::TOO_OLD)
        };
        let is_useless_map = |sent: &Result<wire::MapUpdate, Status>| {
            let map = sent.as_ref().unwrap().full.as_ref().unwrap();
            map.epoch == 5 && map.shards.len() == 1 && map.shards[0].replicas.is_empty()
        };
        let signed = Headers::default().sent_by(NodeId(2), &alone.node.membership.lineage);
        for (caller, headers, agent, request) in [
            ("a router that starts", Headers::default(), USER_AGENT, ("", 0, format::V6)),
            ("a router that has the epoch", Headers::default(), USER_AGENT, ("c", 5, format::V6)),
            ("a node", signed, USER_AGENT, ("c", 4, format::V6)),
            ("a node of release 0.1", Headers::default(), "tonic", ("c", 4, 0)),
            ("one that has no map", Headers::default(), "tonic", ("", 0, 0)),
        ] {
            let sent = watch(headers, agent, request).await;
            assert!(matches!(&sent[..], [only] if is_refusal(only)), "{caller}: {sent:?}");
        }
        let fetched = watch(Headers::default(), USER_AGENT, ("", 0, 0)).await;
        assert!(matches!(&fetched[..], [only] if is_useless_map(only)), "{fetched:?}");
        // A router that was left running must give up the map that it has.
        for known in [0, format::V6] {
            let sent = watch(Headers::default(), USER_AGENT, ("c", 4, known)).await;
            assert!(
                matches!(&sent[..], [first, last] if is_useless_map(first) && is_refusal(last)),
                "{sent:?}"
            );
        }
        alone.end().await;
    }
}
