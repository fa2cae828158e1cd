//! With routers or nodes of release 0.1, exports and restores work exactly or fail with a message.

use anyhow::{Context, Result};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, Options};

use super::{LIMIT, borough, expires};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs release 0.1 in JEPSEN_BIN_0_1"]
async fn old_routers_and_nodes_lose_nothing_silently() -> Result<()> {
    let released = jepsen_tests::cluster::binary::release("0.1")?;
    // The release cannot open a cluster that a newer build has created.
    let binary = Some(released.clone());
    let mut cluster =
        Cluster::start(Options { nodes: 1, replicas: 1, shards: 2, binary, ..Options::default() }).await?;
    for server in cluster.nodes.iter_mut().chain([&mut *cluster.router]) {
        server.terminate().await?;
        server.binary = None;
        server.launch().await?;
    }
    cluster.wait_whole(LIMIT).await?;
    let time = "2100-01-01T00:00:00.123Z";
    borough(&cluster.http(), "import a - --expires at", &format!("id,at\n1,{time}"), 0).await?;
    let backup = borough(&cluster.http(), "export a --full", "", 0).await?.out;

    // After a crash, the old build replays the log that the new one wrote.
    let node = cluster.nodes.first_mut().context("no node")?;
    node.kill()?;
    node.binary = Some(released.clone());
    node.launch().await?;
    cluster.wait_whole(LIMIT).await?;
    let http = &cluster.http();
    check_eq!(borough(http, "export a --full", "", 0).await?.out, backup);
    check_eq!(expires(http, "/v1/a/1").await?.as_deref(), Some(time));
    borough(http, "import b -", &backup, 1).await?.says("upgrade all nodes")?;

    cluster.router.kill()?;
    cluster.router.binary = Some(released);
    cluster.router.launch().await?;
    cluster.wait_whole(LIMIT).await?;
    let http = &cluster.http();
    for command in ["export a --full", "import b -", "import a - --verify"] {
        borough(http, command, &backup, 1).await?.says("router is too old")?;
    }
    let plain = borough(http, "export a", "", 0).await?.says("omits any expiry times")?;
    borough(http, "import b -", &plain.out, 0).await?.says("1 created")?;
    Ok(())
}
