//! The nemesis `partition-definitions`: shards that have a quorum but an old map.
//!
//! Two of five nodes and a router are cut off, with a quorum of some shards. The other side deletes a unique index, and
//! deletes and recreates a collection. The cut-off side may refuse anything, but no lookup there may miss a document, and
//! no write that it acknowledges may be lost.

use anyhow::{Context as _, Result, ensure};
use borough_launch::proxy::{End, Links, Rule};
use borough_proto::cluster::key::hash_id;
use borough_proto::rest::error::Outcome;
use borough_proto::rest::http_api::{ClusterStatus, ShardStatus, headers};
use futures::future::{join_all, try_join_all};
use serde_json::{Value, json};

use super::ProductFailure;
use super::field::Field;
use crate::cluster::{Cluster, HEAL_LIMIT, indexes};
use crate::http::{Answer, Call, Http};
use crate::wait::until;

/// The deadline of requests that may need the other side.
const TIMEOUT_MS: u32 = 1500;
/// Enough that some have their claim on the other side.
const USERS: usize = 48;

/// A router, and an id in each shard that has its quorum on the router's side.
struct Side {
    http: Http,
    ids: Vec<String>,
}

struct Scene {
    majority: Side,
    minority: Side,
    /// The collection that is recreated, and the one that loses its unique index.
    carts: String,
    users: String,
}

pub async fn change(field: &Field<'_>, fault: usize) -> Result<Value> {
    field.rest().await?;
    let status = balanced(field).await?;
    let pair = choose_pair(&status)?;
    let routers = field.routers();
    let [first, .., last] = routers.as_slice() else { anyhow::bail!("it takes two routers") };
    let side = |http: &Http, cut_off: bool| {
        let shards = status.shards.iter().filter(|shard| has_quorum(pair, shard) == cut_off);
        anyhow::Ok(Side { http: http.clone(), ids: shards.map(id_in).collect::<Result<_>>()? })
    };
    let (carts, users) = (format!("carts-{fault}"), format!("users-{fault}"));
    let scene = Scene { majority: side(first, false)?, minority: side(last, true)?, carts, users };
    scene.prepare().await?;
    cut(field, fault, pair)?;
    let changed = scene.change().await;
    field.with(|cluster| links(cluster).map(|links| links.clear(fault)))?;
    let (missed, acknowledged) = changed?;
    let lost = scene.finish(&acknowledged).await.context(ProductFailure("after healing".to_owned()))?;
    ensure!(
        missed == 0 && lost == 0,
        ProductFailure(format!(
            "lookups through a deleted index missed {missed} documents, and a recreated collection lost {lost} writes"
        ))
    );
    Ok(json!({"cut": pair, "shards": scene.minority.ids.len()}))
}

/// The status once the replicas are balanced. A later move would change which side has a shard's quorum.
async fn balanced(field: &Field<'_>) -> Result<ClusterStatus> {
    until(HEAL_LIMIT, "the replicas to be balanced", || async {
        let status = field.status().await?;
        let mut open = status.operations.iter().filter(|it| it.ended_ms.is_none());
        let moving = open.find(|it| matches!(it.kind.as_str(), "rebalance" | "repair"));
        ensure!(moving.is_none(), "{moving:?}");
        let members = status.nodes.iter().filter(|node| node.state != "removed");
        let counts: Vec<u32> = members.map(|node| node.replicas).collect();
        let least = counts.iter().min().copied().unwrap_or(0);
        ensure!(counts.iter().all(|&count| count <= least + 1), "replicas by node: {counts:?}");
        Ok(status)
    })
    .await
}

fn has_quorum(pair: [u64; 2], shard: &ShardStatus) -> bool {
    shard.replicas.iter().filter(|node| pair.contains(node)).count() * 2 > shard.replicas.len()
}

/// The two nodes that divide the shards most evenly.
fn choose_pair(status: &ClusterStatus) -> Result<[u64; 2]> {
    let ids = || status.nodes.iter().map(|node| node.id);
    let pairs = ids().flat_map(|one| ids().filter(move |&other| one < other).map(move |other| [one, other]));
    let smaller_side = |pair: &[u64; 2]| {
        let kept = status.shards.iter().filter(|shard| has_quorum(*pair, shard)).count();
        kept.min(status.shards.len() - kept)
    };
    pairs
        .max_by_key(smaller_side)
        .filter(|pair| smaller_side(pair) > 0)
        .context("no two nodes divide the shards")
}

fn id_in(shard: &ShardStatus) -> Result<String> {
    let [first, last] =
        shard.range.each_ref().map(|hash| u64::from_str_radix(hash.trim_start_matches("0x"), 16));
    let range = first?..=last?;
    (0..1_000_000).map(|number| format!("{number}")).find(|id| range.contains(&hash_id(id))).context("no id")
}

fn links(cluster: &Cluster) -> Result<&Links> {
    cluster.links.as_ref().context("links have no proxies")
}

/// Separates the pair and the last router from everything else.
fn cut(field: &Field<'_>, fault: usize, pair: [u64; 2]) -> Result<()> {
    let positions = pair.into_iter().map(|id| field.position(id)).collect::<Result<Vec<_>>>()?;
    field.with(|cluster| {
        let routers = || cluster.routers().filter(|router| router.running()).filter_map(|router| router.end);
        let few: Vec<End> =
            positions.iter().filter_map(|&at| cluster.nodes.get(at)?.end).chain(routers().last()).collect();
        let others = cluster
            .nodes
            .iter()
            .filter_map(|node| node.end)
            .chain(routers())
            .filter(|end| !few.contains(end));
        let ways = others.flat_map(|a| few.iter().flat_map(move |&b| [(a, b), (b, a)]));
        links(cluster)?.set(fault, ways.map(|way| (way, Rule { hold: true, ..Rule::default() })).collect());
        Ok(())
    })
}

async fn send(call: Call<'_>) -> Result<Answer> {
    call.header(headers::TIMEOUT, &TIMEOUT_MS.to_string()).send().await
}

async fn is_written(call: Call<'_>) -> bool {
    send(call).await.is_ok_and(|answer| matches!(answer.status, 200 | 201))
}

/// Repeats a deletion until the catalog has it, whether or not the shards have confirmed that. Each attempt gets more
/// time, because a busy machine may need it.
async fn delete(http: &Http, path: &str) -> Result<()> {
    let mut timeout_ms = 0;
    until(HEAL_LIMIT, "a deletion", || {
        timeout_ms += TIMEOUT_MS;
        let call = http.delete(path).header(headers::TIMEOUT, &timeout_ms.to_string());
        async move {
            let answer = call.send().await?;
            let is_deleted = matches!(answer.status, 204 | 404);
            ensure!(is_deleted || answer.problem(504)?.outcome == Outcome::Applied, "{answer}");
            Ok(())
        }
    })
    .await
}

fn definition(collection: &str) -> String {
    format!("/admin/v1/collections/{collection}")
}

impl Scene {
    async fn prepare(&self) -> Result<()> {
        let http = &self.majority.http;
        for collection in [&self.carts, &self.users] {
            http.create_collection(collection, &json!({})).await?;
        }
        for (name, unique) in [("unique", true), ("plain", false)] {
            indexes::create(
                http,
                &self.users,
                name,
                &json!({"fields": [{"field": "email"}], "unique": unique}),
            )
            .await?;
        }
        indexes::wait_ready(&self.minority.http, &self.users, "plain").await
    }

    fn cart(&self, id: &str) -> String {
        format!("/v1/{}/{id}", self.carts)
    }

    /// Returns how many lookups missed their document, and the ids that were written after the recreation.
    async fn change(&self) -> Result<(usize, Vec<String>)> {
        let sides = [&self.majority, &self.minority];
        let mut serving = Vec::new();
        for (side, id) in sides.into_iter().flat_map(|side| side.ids.iter().map(move |id| (side, id))) {
            serving.push(until(HEAL_LIMIT, "each side to serve its shards", move || async move {
                ensure!(is_written(side.http.put(&self.cart(id), &json!({}))).await, "{id} was not written");
                Ok(())
            }));
        }
        try_join_all(serving).await?;
        let (http, index, carts) =
            (&self.majority.http, indexes::path(&self.users, "unique"), definition(&self.carts));
        tokio::try_join!(delete(http, &index), delete(http, &carts))?;
        // Refusing it is right.
        let is_recreated = is_written(http.put(&carts, &json!({}))).await;
        let mut acknowledged = Vec::new();
        for id in self.minority.ids.iter().filter(|_| is_recreated) {
            if is_written(self.minority.http.put(&self.cart(id), &json!({}))).await {
                acknowledged.push(id.clone());
            }
        }
        let lookups: Vec<_> = (0..USERS).map(|number| self.is_missed(number)).collect();
        Ok((join_all(lookups).await.into_iter().filter(|&missed| missed).count(), acknowledged))
    }

    /// Creates a user on one side and looks for it on the other.
    async fn is_missed(&self, number: usize) -> bool {
        let (users, email) = (format!("/v1/{}", self.users), format!("e{number}"));
        is_written(self.majority.http.put(&format!("{users}/{number}"), &json!({"email": email}))).await
            && send(self.minority.http.get(&format!("{users}?email={email}")))
                .await
                .and_then(|answer| answer.json())
                .is_ok_and(|page| page.get("items") == Some(&json!([])))
    }

    /// Checks that the deletions finish by themselves. Returns how many of the `acknowledged` writes are missing.
    async fn finish(&self, acknowledged: &[String]) -> Result<usize> {
        let http = &self.majority.http;
        until(HEAL_LIMIT, "the name to be free", || async {
            http.create_collection(&self.carts, &json!({})).await
        })
        .await?;
        let mut lost = 0;
        for id in acknowledged {
            let path = self.cart(id);
            lost += usize::from(until(HEAL_LIMIT, "a read", || http.document(&path)).await?.is_none());
        }
        for collection in [&self.carts, &self.users] {
            delete(http, &definition(collection)).await?;
        }
        Ok(lost)
    }
}
