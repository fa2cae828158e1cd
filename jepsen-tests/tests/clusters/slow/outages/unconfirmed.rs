//! Changes of definitions wait for every shard, say so when one is unavailable, and finish by themselves.

use anyhow::{Context as _, Result, ensure};
use borough_proto::rest::error::{Outcome, ProblemType};
use futures::future::try_join_all;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, Router, binary, indexes, reshard};
use jepsen_tests::http::{Call, Http};
use jepsen_tests::wait::until;
use serde_json::json;

const CARTS: &str = "/admin/v1/collections/carts";
const USERS: &str = "/admin/v1/collections/users";
const MAIL: &str = "/admin/v1/subscriptions/mail";
const SHORT: (&str, &str) = ("borough-timeout-ms", "3000");
const LONG: (&str, &str) = ("borough-timeout-ms", "30000");

/// With one replica each, so that stopping a node takes shards away but leaves the catalog.
fn options() -> Options {
    Options { shards: 3, replicas: 1, ..Options::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_wait_for_every_shard() -> Result<()> {
    let mut cluster = Cluster::start(options()).await?;
    let http = &cluster.http();
    without_a_shard(&mut cluster, http).await?;
    let shard = cluster.status().await?.shards.first().context("no shard")?.id;
    let reshards = async {
        let halves = reshard::run(http, shard, false).await?;
        reshard::run(http, *halves.first().context("no new shard")?, true).await
    };
    tokio::select! {
        done = reshards => done.map(drop),
        failed = recreate_for_ever(http) => failed,
    }
}

async fn recreate_for_ever(http: &Http) -> Result<()> {
    loop {
        http.delete(CARTS).headers(&[LONG]).expect(204).await?;
        http.put(CARTS, &json!({})).headers(&[LONG]).expect(201).await?;
        http.put("/v1/carts/1", &json!({})).headers(&[LONG]).expect(201).await?;
    }
}

/// Repeats a request while a busy machine keeps it from reaching the catalog in time.
async fn is_unconfirmed<'a>(call: impl Fn() -> Call<'a>) -> Result<()> {
    until(HEAL_LIMIT, "the change to be made but not confirmed", || async {
        let problem = call().headers(&[SHORT]).send().await?.problem(504)?;
        ensure!(problem.outcome == Outcome::Applied && problem.detail.contains("by itself"), "{problem:?}");
        Ok(())
    })
    .await
}

async fn without_a_shard(cluster: &mut Cluster, http: &Http) -> Result<()> {
    let (index, ttl) = (indexes::path("users", "email"), json!({"defaultTtl": "3600s"}));
    cluster.wait_even(&cluster.members(HEAL_LIMIT).await?, HEAL_LIMIT).await?;
    http.create_collection("carts", &json!({})).await?;
    http.put("/v1/carts/1", &json!({})).expect(201).await?;
    indexes::create(http, "users", "email", &json!({"fields": [{"field": "email"}], "unique": true})).await?;
    http.put(MAIL, &json!({"collection": "users"})).expect(201).await?;
    let meta_leader = until(HEAL_LIMIT, "a meta leader", || cluster.meta_leader()).await?;
    let mut holders = cluster.status().await?.shards.into_iter().flat_map(|shard| shard.replicas);
    let node = holders.find(|&node| node != meta_leader).context("the meta leader has all shards")?;
    cluster.node_mut(node)?.kill()?;

    let deletions = [CARTS, MAIL, index.as_str()].map(|path| is_unconfirmed(move || http.delete(path)));
    tokio::try_join!(try_join_all(deletions), is_unconfirmed(|| http.patch(USERS, &ttl)))?;
    let early = http.put(CARTS, &json!({})).headers(&[SHORT]).send().await?;
    // Below format 4 the deadline can pass while the meta leader asks the shards.
    ensure!(early.refused_as(&[ProblemType::Unavailable]).is_ok() || early.status == 504, "{early}");
    http.get(CARTS).expect(404).await?;
    http.put("/admin/v1/collections/other", &json!({})).expect(201).await?;

    cluster.node_mut(node)?.launch().await?;
    http.put(CARTS, &json!({})).headers(&[LONG]).expect(201).await?;
    check_eq!(http.document("/v1/carts/1").await?, None);
    for (id, email) in [json!("same"), json!("same"), json!(7)].into_iter().enumerate() {
        let (path, user) = (format!("/v1/users/{id}"), json!({"email": email}));
        until(HEAL_LIMIT, "the index to refuse nothing", || http.put(&path, &user).expect(201)).await?;
    }
    Ok(())
}

mod upgrade {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs the released binary in JEPSEN_OTHER_BIN"]
    async fn changes_wait_for_every_shard_at_the_released_format() -> Result<()> {
        let released = Some(binary::named("JEPSEN_OTHER_BIN").context("JEPSEN_OTHER_BIN is not set")?);
        let mut cluster = Cluster::start(Options { binary: released, ..options() }).await?;
        for node in &mut cluster.nodes {
            node.terminate().await?;
            node.binary = None;
            node.launch().await?;
        }
        let router = Router::start(cluster.dir(), "new-router", &cluster.seeds()).await?;
        until(HEAL_LIMIT, "the nodes to register their version", || async {
            let status = cluster.status().await?;
            ensure!(status.nodes.iter().all(|node| node.version == env!("CARGO_PKG_VERSION")), "{status:?}");
            Ok(())
        })
        .await?;
        without_a_shard(&mut cluster, &router.http).await
    }
}
