//! A revoked token at a router that gets its map from a node that missed the revocation.

use anyhow::{Context as _, Result};
use borough_launch::proxy::{End, Rule};
use jepsen_tests::cluster::{Cluster, Options, Router};
use jepsen_tests::wait::until;
use serde_json::json;

use super::{LIMIT, Shell, bearer};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_cut_off_does_not_keep_a_revoked_token_alive() -> Result<()> {
    let cluster = Cluster::start(Options { shards: 1, links: true, ..Options::default() }).await?;
    let anybody = Shell::of(&cluster.router);
    let ops = anybody.ok("token create ops --right admin").await?;
    let gone = bearer(&anybody.ok("token create gone --right admin").await?);
    let admin = anybody.with("BOROUGH_TOKEN", ops);
    admin.ok("auth require").await?;

    let stale = [cluster.nodes.last().context("no node")?.addr.clone()];
    let idle = Router::start(cluster.dir(), "idle", &stale).await?;
    let busy = Router::start(cluster.dir(), "busy", &stale).await?;
    for router in [&idle, &busy] {
        until(LIMIT, "tokens are required", || router.http.get("/admin/v1/whoami").expect(401)).await?;
    }
    let links = [(1, 3), (3, 1), (2, 3), (3, 2)].map(|(from, to)| (End::Node(from), End::Node(to)));
    let rules = links.map(|link| (link, Rule { hold: true, ..Rule::default() }));
    cluster.links.as_ref().context("no proxies")?.set(0, rules.into());
    until(LIMIT, "the revocation", || admin.exits("token revoke gone", 1, "no such token")).await?;

    let create = busy.http.post("/admin/v1/tokens", &json!({"name": "back", "rights": ["admin"]}));
    let answer = create.header("authorization", &gone).header("borough-timeout-ms", "60000").send().await?;
    assert!([401, 503].contains(&answer.status), "{answer}");
    let whoami = || idle.http.get("/admin/v1/whoami").header("authorization", &gone).expect(401);
    until(LIMIT, "the revocation reaches the idle router", whoami).await.map(drop)
}
