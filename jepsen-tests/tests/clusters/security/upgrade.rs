//! Catalog tokens in a cluster that still has processes of release 0.1.

use anyhow::Result;
use borough::local_cluster::start_servers;
use jepsen_tests::cluster::{Node, Router};
use jepsen_tests::wait::until;
use serde_json::json;

use super::{LIMIT, Shell, becomes, logged, process};

#[tokio::test]
#[ignore = "needs release 0.1 in JEPSEN_BIN_0_1"]
async fn tokens_wait_for_old_nodes_and_lock_old_routers_out() -> Result<()> {
    let released = jepsen_tests::cluster::binary::release("0.1")?;
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let mut first = Node::prepare(dir, "node-1", &[], &[], None, None)?;
    let seeds = [first.addr.clone()];
    let mut second = Node::prepare(dir, "node-2", &seeds, &[], None, None)?;
    first.launch.binary.clone_from(&released);
    start_servers(vec![&mut first, &mut second], Vec::new(), 2, 1).await?;
    let (new, mut old) = (Router::start(dir, "new", &seeds).await?, Router::start(dir, "old", &seeds).await?);
    old.kill()?;
    old.binary = Some(released);
    old.launch().await?;
    let shell = Shell::of(&new);
    let create = "token create ops --right read,admin";
    shell.exits(create, 1, "upgrade").await?;
    shell.exits(&format!("{create} --node {}", second.addr), 1, "too old").await?;

    first.terminate().await?;
    first.launch().await?;
    let token = until(LIMIT, "the upgrade to be registered", || shell.ok(create)).await?;
    old.http.put("/v1/users/1", &json!({})).expect(201).await?;
    shell.with("BOROUGH_TOKEN", &token).ok("auth require").await?;
    for path in ["/v1/users/1", "/admin/v1/cluster"] {
        until(LIMIT, "the old router to fail", || {
            old.http.get(path).header("borough-timeout-ms", "1000").expect(503)
        })
        .await?;
    }
    logged(process(&old)?, "too old", 1).await?;
    becomes(&new.http, &token, 200).await
}
