//! Identity fencing on the wire (I11): who a call is for, and which process sends it.
//!
//! Each start of a node is a [`Run`]. Its data directory keeps the list of its runs, the [`Lineage`], and the
//! cluster map records the run that was admitted last. A process may act as a node only if its lineage
//! descends from the recorded run, so at most one of two copies of a directory is ever admitted.
//!
//! The headers are checked once per call or stream. Versions without fencing neither send nor read them.

use borough_proto::cluster::run::{Lineage, Run};
use borough_proto::{ClusterMap, NodeId};
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

/// `CLUSTER[/NODE[/RUN]]`: the intended recipient.
const TO: &str = "borough-to";
/// `NODE/RUN,RUN,…`: the sending node and its lineage.
const FROM: &str = "borough-from";

/// A channel whose calls carry [`Headers`].
pub type FencedChannel = InterceptedService<Channel, Headers>;

/// The fencing headers of a call. The default has none.
#[derive(Debug, Clone, Default)]
pub struct Headers {
    to: Option<AsciiMetadataValue>,
    from: Option<AsciiMetadataValue>,
}

impl Headers {
    /// For any node of `cluster`.
    pub fn to_cluster(cluster: &str) -> Self {
        Self { to: cluster.parse().ok().filter(|_| !cluster.is_empty()), from: None }
    }

    /// For `node` as `map` records it.
    pub fn to_node(map: &ClusterMap, node: NodeId) -> Self {
        let run = Run::recorded(map, node).map(|run| format!("/{run}")).unwrap_or_default();
        Self { to: format!("{}/{}{run}", map.cluster_id(), node.get()).parse().ok(), from: None }
    }

    /// For the node that `map` has at `addr`, or else for any node of its cluster.
    pub fn to_address(map: &ClusterMap, addr: &str) -> Self {
        // A node that replaces another one at the same address has the higher id.
        let node = map.nodes().iter().filter(|info| info.addr == addr).map(|info| info.id).max();
        node.map_or_else(|| Self::to_cluster(map.cluster_id()), |node| Self::to_node(map, NodeId(node)))
    }

    /// Names the sending node.
    #[must_use]
    pub fn sent_by(self, node: NodeId, lineage: &Lineage) -> Self {
        Self { from: format!("{}/{lineage}", node.get()).parse().ok(), ..self }
    }

    pub fn write(&self, metadata: &mut MetadataMap) {
        for (name, value) in [(TO, &self.to), (FROM, &self.from)] {
            if let Some(value) = value {
                metadata.insert(name, value.clone());
            }
        }
    }

    /// `message` with these headers.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        self.write(request.metadata_mut());
        request
    }

    /// `channel` with these headers on every call.
    pub fn on(self, channel: Channel) -> FencedChannel {
        InterceptedService::new(channel, self)
    }
}

impl Interceptor for Headers {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        self.write(request.metadata_mut());
        Ok(request)
    }
}

/// Checks that a call is meant for this process. `identity` is its cluster and node, once it has joined.
///
/// # Errors
/// `Unavailable`, which tells the caller that nothing was done and another node may be tried.
pub fn check_recipient(
    metadata: &MetadataMap,
    identity: Option<(&str, NodeId)>,
    lineage: &Lineage,
) -> Result<(), Status> {
    let Some(to) = metadata.get(TO) else { return Ok(()) };
    let mut parts = to.to_str().unwrap_or_default().split('/');
    let Some((cluster, node)) = identity else {
        return Err(Status::unavailable("the node at this address has not joined a cluster"));
    };
    if parts.next() != Some(cluster) {
        return Err(Status::unavailable(format!("this address belongs to another cluster ({cluster})")));
    }
    if parts.next().is_some_and(|wanted| wanted.parse() != Ok(node.get())) {
        return Err(Status::unavailable(format!("this address belongs to node {}", node.get())));
    }
    if parts.next().is_some_and(|run| !run.parse().is_ok_and(|run| lineage.descends_from(Some(run)))) {
        return Err(copy_of(node));
    }
    Ok(())
}

/// Whether a node sent the call. Routers and clients do not name themselves.
pub fn is_from_node(metadata: &MetadataMap) -> bool {
    metadata.contains_key(FROM)
}

/// Checks that the node that sent a call or a response descends from the run that `map` records for it, and is not lost.
///
/// # Errors
/// As [`check_recipient`].
pub fn check_sender(metadata: &MetadataMap, map: &ClusterMap) -> Result<(), Status> {
    let Some(from) = metadata.get(FROM) else { return Ok(()) };
    let parse = || {
        let (node, lineage) = from.to_str().ok()?.split_once('/')?;
        Some((NodeId(node.parse().ok()?), lineage.parse::<Lineage>().ok()?))
    };
    let (node, lineage) = parse().ok_or_else(|| Status::unavailable(format!("malformed {FROM} header")))?;
    if map.is_lost(node) {
        return Err(Status::unavailable(format!("node {} was removed by a revival", node.get())));
    }
    if lineage.descends_from(Run::recorded(map, node)) { Ok(()) } else { Err(copy_of(node)) }
}

fn copy_of(node: NodeId) -> Status {
    Status::unavailable(format!("node {} runs from a copied or restored data directory", node.get()))
}

#[cfg(test)]
mod tests {
    use borough_proto::wire;

    use super::*;

    fn map(cluster: &str, run: Run) -> ClusterMap {
        let node = wire::NodeInfo { id: 1, version: format!("0.1.0+{run}"), ..Default::default() };
        let map = wire::ClusterMap {
            cluster_id: cluster.to_owned(),
            epoch: 1,
            nodes: vec![node],
            ..Default::default()
        };
        map.try_into().unwrap()
    }

    #[test]
    fn calls_for_or_from_another_process_are_refused() {
        let base = Lineage::starting_at(1);
        let (live, copy) = (base.clone().next(None), base.next(None));
        let ours = map("a", live.current());
        let reaches = |headers: Headers, lineage| {
            check_recipient(headers.request(()).metadata(), Some(("a", NodeId(1))), lineage).is_ok()
        };
        assert!(reaches(Headers::default(), &live), "a caller without fencing");
        assert!(reaches(Headers::to_node(&ours, NodeId(1)), &live));
        assert!(!reaches(Headers::to_node(&ours, NodeId(1)), &copy));
        assert!(!reaches(Headers::to_node(&ours, NodeId(2)), &live));
        assert!(!reaches(Headers::to_node(&map("b", live.current()), NodeId(1)), &live));
        let accepted = |lineage| {
            check_sender(Headers::default().sent_by(NodeId(1), lineage).request(()).metadata(), &ours).is_ok()
        };
        assert!(accepted(&live) && !accepted(&copy));
    }
}
