//! A released backup job and standby, through an upgrade and restores.

use anyhow::{Context as _, Result};
use jepsen_tests::cluster::process::Process;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, binary};
use jepsen_tests::wait::until;

use super::{Shell, encrypted, moment, printed};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the latest release's binary in JEPSEN_OTHER_BIN"]
async fn a_released_job_and_standby_keep_working() -> Result<()> {
    let released = binary::named("JEPSEN_OTHER_BIN").context("JEPSEN_OTHER_BIN is not set")?;
    let options =
        || Options { nodes: 1, replicas: 1, shards: 2, binary: Some(released.clone()), ..Options::steady() };
    let (mut primary, standby) =
        tokio::try_join!(Box::pin(Cluster::start(options())), Box::pin(Cluster::start(options())))?;
    let (key, _) = encrypted::keygen(&primary, "key").await?;
    let from = Shell::new(&primary, "backups").with("BOROUGH_KEY_FILE", key);
    let to = from.with("BOROUGH_ROUTER", standby.http().base());
    let start = |name: &str, shell: &Shell, line| {
        Process::start_as(Some(&released), name, standby.dir(), &shell.words(line), &shell.env)
    };
    let old_job = async |name, line, expected| {
        let mut job = start(name, &from, line)?;
        job.wait_end(HEAL_LIMIT).await?;
        printed(&job, expected, 1).await
    };
    from.ok("put users 1 {}").await?;
    old_job("first", "backup run --to @", "full backup").await?;
    let follower = start("standby", &to, "standby run --from @")?;
    for server in primary.nodes.iter_mut().chain([&mut *primary.router]) {
        server.terminate().await?;
        server.binary = None;
        server.launch().await?;
    }
    primary.wait_whole(HEAL_LIMIT).await?;

    Box::pin(unrecorded_definitions(&Shell::new(&primary, "unrecorded"))).await?;
    from.ok("put users 2 {}").await?;
    from.ok("restore --from @ --collection users --as a").await?;
    from.says("backup run --to @", ": full backup").await?;
    old_job("second", "backup run --to @", "incremental").await?;
    printed(&follower, "installed cut 3 ", 1).await?;

    let other = Shell::new(&primary, "unmarked");
    Box::pin(unmarked_events(&other)).await?;
    until(HEAL_LIMIT, "the upgrade", || from.ok("cluster upgrade")).await?;
    old_job("third", "backup run --to @", "incremental").await?;
    // The released job cannot add a restored collection to its chain, so the nodes make it start another.
    other.ok("restore --from @ --collection users --as b").await?;
    old_job("fourth", "backup run --to @", ": full backup").await?;
    printed(&follower, "installed cut 5 ", 1).await?;
    to.ok("standby promote --from @").await?;
    to.ok("get a 1").await?;
    to.ok("get b 2").await.map(drop)
}

/// The released data format cannot mark a restore's events, so job queues would get them.
async fn unmarked_events(shell: &Shell) -> Result<()> {
    shell.ok("put users 3 {}").await?;
    shell.ok("subscription create mail --collection users --type created").await?;
    shell.ok("backup run --to @").await?;
    shell.ok("delete users 3").await?;
    let line = "restore --from @ --cut 1 --partition 3 --collection users --yes";
    shell.fails(line, "run `borough cluster upgrade`, or add --all-subscriptions").await?;
    shell.says(&format!("{line} --all-subscriptions"), "subscription mail gets 1 event").await.map(drop)
}

/// The released data format does not record when definitions change.
async fn unrecorded_definitions(shell: &Shell) -> Result<()> {
    shell.ok("collection create people").await?;
    shell.ok("backup run --to @").await?;
    shell.ok("index create people email --field email --unique --wait").await?;
    let line = format!("restore --from @ --at {} --collection people --as then", moment().await?);
    shell.fails(&line, "index email of people was created").await?;
    shell.ok(&format!("{line} --definitions later")).await?;
    shell.says("index list then", "email").await?;

    shell.ok("backup run --to @").await?;
    for line in ["subscription create brief --collection people", "put people 1 {}"] {
        shell.ok(line).await?;
    }
    let line = format!("restore --from @ --at {} --collection people --as unheard", moment().await?);
    shell.ok("subscription delete brief").await?;
    shell.fails(&line, "neither backup has a subscription of people").await?;
    shell.fails(&format!("{line} --definitions earlier"), "not everything is as it was").await?;
    shell.ok("get unheard 1").await.map(drop)
}
