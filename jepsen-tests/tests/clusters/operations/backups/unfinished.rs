//! Restores that stop halfway: how they are reported, resumed and abandoned.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_backup::{Event, Phase, Point, RestoreOptions, Storage, connect, restore};
use borough_proto::health::conditions::Kind;
use borough_proto::wire;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, binary};
use tokio_util::sync::CancellationToken;

use super::Shell;
use super::moments::moment;
use crate::slow::remedies::{Operator, shown_everywhere};

const RESTORE: &str = "restore --from @ --collection shop --replace";

pub async fn run(cluster: &Cluster) -> Result<()> {
    let (shell, operator) = (&Shell::new(cluster, "unfinished"), Operator::at(cluster.http().base()));
    for line in ["collection create shop", r#"put shop 1 {"v":"first"}"#, "backup run --to @"] {
        shell.ok(line).await?;
    }
    Box::pin(interrupt(cluster, shell, Point::Latest)).await?;
    shell.says("collection list", r#""restoring":true"#).await?;
    shell.ok("backup run --to @ --full --keep 1s").await?;
    shell.fails("restore --from @ --collection shop --as other", "lacks collection shop").await?;
    shell.says(RESTORE, "resuming the restore of backup 1").await?;
    shell.says("get shop 1", "first").await?;

    for by_remedy in [false, true] {
        shell.ok("backup run --to @ --full").await?;
        shell.ok(&format!(r#"put shop 1 {{"v":"{by_remedy}"}}"#)).await?;
        Box::pin(interrupt(cluster, shell, Point::Moment(moment().await?))).await?;
        shell.ok("backup run --to @").await?;
        let printed = if by_remedy {
            let finding = operator.finds("collection shop").await?;
            operator.follow(&finding.fix, "restore", &[]).await?
        } else {
            shell.says(&format!("{RESTORE} --at now"), "resuming").await?
        };
        ensure!(printed.contains("restored the state of"), "{printed}");
        shell.says("get shop 1", &by_remedy.to_string()).await?;
    }

    Box::pin(written_before_its_backup(cluster, shell)).await?;

    shell.ok("backup run --to @ --full").await?;
    Box::pin(interrupt(cluster, shell, Point::Latest)).await?;
    let finding = operator.finds("collection shop").await?;
    operator.follow(&finding.fix, "collection delete", &[("NAME", "shop")]).await?;
    let status = shell.ok("cluster status").await?;
    ensure!(!status.contains("a restore"), "{status}");
    Ok(())
}

/// The command stops after the collection has opened, and is repeated after a write.
async fn written_before_its_backup(cluster: &Cluster, shell: &Shell) -> Result<()> {
    shell.ok("backup run --to @").await?;
    let mut options = RestoreOptions::default();
    (options.collection, options.replace) = (Some("shop".to_owned()), true);
    let (storage, nodes) =
        (Storage::directory(&shell.backup)?, connect(cluster.seeds(), None, None, HEAL_LIMIT)?);
    Box::pin(restore(&nodes.client, &storage, &options, &drop)).await?;
    shell.ok("put shop paid {}").await?;

    // The name of the next cut's file is taken, so the collection cannot be backed up.
    let last = shell.cuts().await?.pop().context("no cut")?;
    let chain = shell.backup.join(last["chain"].as_str().context("no chain")?);
    let obstacle = chain.join(format!("cuts/{:06}.json", last["cut"].as_u64().context("no number")? + 1));
    std::fs::create_dir(&obstacle)?;
    shell.fails(RESTORE, "would be lost for good").await?;
    shell.ok("get shop paid").await?;
    std::fs::remove_dir(&obstacle)?;

    let printed = shell.ok(RESTORE).await?;
    shell.fails("get shop paid", "").await?;
    let (_, rest) = printed.split_once("saved the latest changes as backup ").context("nothing was saved")?;
    shell.ok(&format!("{RESTORE} --cut {}", rest.lines().next().unwrap_or_default())).await?;
    shell.ok("get shop paid").await.map(drop)
}

/// Stops [`RESTORE`] once it has closed the collection. A backup is taken while it verifies the files.
async fn interrupt(cluster: &Cluster, shell: &Shell, point: Point) -> Result<()> {
    let mut options = RestoreOptions::default();
    (options.point, options.typed_time) = (point, Some("now".to_owned()));
    (options.collection, options.replace) = (Some("shop".to_owned()), true);
    let (stop, program) = (CancellationToken::new(), binary::path()?);
    let observer = |event| match event {
        Event::Phase(Phase::Verify, _) => {
            let mut backup = Command::new(program);
            let output = backup.args(shell.words("backup run --to @")).envs(shell.env.clone()).output();
            assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{output:?}");
        }
        Event::Phase(Phase::Restore, _) => stop.cancel(),
        _ => {}
    };
    let (storage, nodes) =
        (Storage::directory(&shell.backup)?, connect(cluster.seeds(), None, None, HEAL_LIMIT)?);
    let attempt = Box::pin(restore(&nodes.client, &storage, &options, &observer));
    ensure!(stop.run_until_cancelled(attempt).await.transpose()?.is_none());
    let status = shell.says("cluster status", "a restore is running").await?;
    ensure!(!status.contains("has stopped before"), "{status}");
    // The test does not wait for the lease to expire.
    let map = nodes.client.map().await?;
    nodes
        .client
        .lease(&map.wire().restores.first().context("no restore")?.name, "restore", Duration::ZERO)
        .await?;
    Box::pin(shown_everywhere(cluster, Kind::RESTORE_UNFINISHED)).await
}

/// Begins a restore of one collection and installs nothing. It counts as running for `lease`.
pub async fn begin(cluster: &Cluster, collection: &str, lease: Duration) -> Result<()> {
    let nodes = connect(cluster.seeds(), None, None, HEAL_LIMIT)?;
    nodes.client.lease(collection, "restore", lease).await?;
    let info = wire::CollectionInfo { name: collection.to_owned(), ..Default::default() };
    nodes
        .client
        .begin_restore(collection, wire::BeginRestore { collections: vec![info], ..Default::default() })
        .await?;
    Ok(())
}
