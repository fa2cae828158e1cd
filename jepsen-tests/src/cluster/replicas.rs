//! What the replicas of each shard hold when nothing is written any more: all the same.
//!
//! A difference that no caller has read yet is one all the same: the next leader would answer from it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use borough_proto::cluster::replicas::{ContentHash, ReplicaList, Role};
use futures::future::try_join_all;

use crate::checker::{Report, equality};
use crate::cluster::Cluster;
use crate::wait::until;

/// For all replicas to have applied what is committed, in a cluster that is whole and is not written.
const REST_LIMIT: Duration = Duration::from_secs(60);
const ANSWER_LIMIT: Duration = Duration::from_secs(30);

/// Hashes by shard and node.
type Hashes = BTreeMap<String, BTreeMap<String, ContentHash>>;

/// The replicas of every node that runs now, by the node's name; with hashes of what they hold, if asked for. The cluster may
/// change while they tell.
///
/// # Errors
/// When a node does not tell.
pub fn lists(
    cluster: &Cluster,
    hash: bool,
) -> impl Future<Output = anyhow::Result<Vec<(String, ReplicaList)>>> + use<> {
    let running = cluster.nodes.iter().filter(|node| node.running());
    let asked: Vec<(String, String)> = running
        .map(|node| (node.name().to_owned(), format!("http://{}/debug/replicas?hash={hash}", node.admin)))
        .collect();
    ask(asked)
}

/// By names and addresses.
async fn ask(nodes: Vec<(String, String)>) -> anyhow::Result<Vec<(String, ReplicaList)>> {
    let http = crate::http::raw_builder().timeout(ANSWER_LIMIT).build()?;
    let asked = nodes.into_iter().map(|(name, url)| {
        let http = http.clone();
        async move {
            let response = http.get(&url).send().await.with_context(|| name.clone())?;
            let (status, body) = (response.status(), response.bytes().await?);
            ensure!(status.is_success(), "{name} answered {status}: {}", String::from_utf8_lossy(&body));
            let list: ReplicaList =
                serde_json::from_slice(&body).with_context(|| format!("replicas of {name}"))?;
            anyhow::Ok((name, list))
        }
    });
    try_join_all(asked).await
}

/// Whether so many nodes say of each shard, and of the catalog, that they hold a voter. The status has that from reports, and does
/// not know yet of a replica that was given up a moment ago.
///
/// # Errors
/// Which has fewer.
pub fn held(
    lists: &[(String, ReplicaList)],
    shards: impl Iterator<Item = u32>,
    voters: usize,
) -> anyhow::Result<()> {
    for shard in std::iter::once(None).chain(shards.map(Some)) {
        let holds = |list: &ReplicaList| {
            list.replicas.iter().any(|replica| replica.shard == shard && replica.role == Role::Voter)
        };
        let holders: Vec<&str> =
            lists.iter().filter(|(_, list)| holds(list)).map(|(node, _)| node.as_str()).collect();
        ensure!(holders.len() >= voters, "{}: voters only on {holders:?}", name(shard));
    }
    Ok(())
}

/// Waits until all replicas of each shard have applied the same, and compares what they hold.
///
/// # Errors
/// When they do not come to stand at the same index.
pub async fn compare(cluster: &Cluster) -> anyhow::Result<Report> {
    let hashes = until(REST_LIMIT, "all replicas of a shard to reach the same index", || async {
        // The cheap question first.
        let lists_now = lists(cluster, false).await?;
        let indexes = lists_now.iter().flat_map(|(node, list)| {
            list.replicas.iter().map(move |replica| (replica.shard, (node.clone(), replica.applied_index)))
        });
        let mut by_shard: BTreeMap<Option<u32>, Vec<(String, u64)>> = BTreeMap::new();
        for (shard, at) in indexes {
            by_shard.entry(shard).or_default().push(at);
        }
        for (shard, at) in &by_shard {
            let distinct: BTreeSet<u64> = at.iter().map(|(_, index)| *index).collect();
            ensure!(distinct.len() == 1, "{}: {at:?}", name(*shard));
        }
        let hashes = by_node(lists(cluster, true).await?)?;
        still(&hashes)?;
        Ok(hashes)
    })
    .await?;
    let told = |hash: ContentHash| format!("{} at {}.{}", hash.hash, hash.applied_term, hash.applied_index);
    let shards = hashes
        .into_iter()
        .map(|(shard, nodes)| (shard, nodes.into_iter().map(|(node, hash)| (node, told(hash))).collect()));
    Ok(equality::check(&shards.collect()))
}

fn name(shard: Option<u32>) -> String {
    shard.map_or_else(|| "catalog".to_owned(), |shard| shard.to_string())
}

fn by_node(lists: Vec<(String, ReplicaList)>) -> anyhow::Result<Hashes> {
    let mut hashes = Hashes::new();
    for (node, list) in lists {
        for replica in list.replicas {
            ensure!(replica.role != Role::None, "replica {} on {node} is not a member", replica.replica);
            let content = replica.content.with_context(|| format!("{node} reported no hash"))?;
            hashes.entry(name(replica.shard)).or_default().insert(node.clone(), content);
        }
    }
    Ok(hashes)
}

/// Whether nothing was applied between the hashes of a shard.
fn still(hashes: &Hashes) -> anyhow::Result<()> {
    for (shard, nodes) in hashes {
        let indexes: BTreeSet<u64> = nodes.values().map(|hash| hash.applied_index).collect();
        ensure!(indexes.len() == 1, "{shard}: {indexes:?}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use borough_proto::cluster::replicas::ReplicaReport;

    use super::*;

    fn list(role: Role, index: u64) -> ReplicaList {
        let content = Some(ContentHash { applied_index: index, ..ContentHash::default() });
        let report = ReplicaReport { shard: Some(2), role, content, ..ReplicaReport::default() };
        ReplicaList { node: 1, replicas: vec![report] }
    }

    #[test]
    fn a_replica_that_was_given_up_is_missed() {
        let replicas = |shards: &[Option<u32>]| {
            let report = |shard: &Option<u32>| ReplicaReport {
                shard: *shard,
                role: Role::Voter,
                ..ReplicaReport::default()
            };
            ReplicaList { node: 1, replicas: shards.iter().map(report).collect() }
        };
        let all = || ("a".to_owned(), replicas(&[None, Some(0), Some(1)]));
        held(&[all(), all()], 0..2, 2).unwrap();
        for missing in [[None, Some(0)], [Some(0), Some(1)]] {
            assert!(held(&[all(), ("b".to_owned(), replicas(&missing))], 0..2, 2).is_err());
        }
        assert!(held(&[all(), ("b".to_owned(), list(Role::Learner, 1))], 0..2, 2).is_err());
    }

    #[test]
    fn only_members_at_one_index_are_compared() {
        let lists =
            |role, index| vec![("a".to_owned(), list(Role::Voter, 7)), ("b".to_owned(), list(role, index))];
        let hashes = by_node(lists(Role::Learner, 7)).unwrap();
        assert_eq!(hashes["2"].len(), 2);
        still(&hashes).unwrap();
        assert!(by_node(lists(Role::None, 7)).is_err());
        assert!(still(&by_node(lists(Role::Voter, 8)).unwrap()).is_err());
    }
}
