//! Purges of directories that 0.3 wrote, and purges during kills, repairs, conversions, moves and splits.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use borough_launch::local_cluster::{node_dir, read_runtime};
use borough_proto::rest::http_api::headers;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::{Process, run_plain};
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, STOP_LIMIT, reshard};
use jepsen_tests::fault::breakpoint::Breakpoint;
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use memchr::memmem;
use serde_json::json;

use super::ENGINES;
use crate::slow::lifecycle::stored_cluster::{lock_stored_cluster, unpack};
use crate::slow::storage::damage::break_log;
use crate::slow::storage::erasure::person::{KEPT, Person, erase, may_remain};
use crate::slow::storage::erasure::search::{self, marker};
use crate::slow::storage::erasure::{
    ensure_only, erased_through_ms, every_marker_is_found, start, start_purge,
};

/// `disturb` erases the person and starts a purge, whose id it returns.
async fn check(
    engines: [&str; 2],
    disturb: impl AsyncFnOnce(&mut Cluster, &Person) -> Result<String>,
) -> Result<()> {
    Box::pin(check_with(engines, Options::default(), disturb)).await
}

async fn check_with(
    engines: [&str; 2],
    options: Options,
    disturb: impl AsyncFnOnce(&mut Cluster, &Person) -> Result<String>,
) -> Result<()> {
    let mut cluster = Box::pin(start(engines, options)).await?;
    let run = Box::pin(async {
        let mut person = Box::pin(Person::define(&cluster)).await?;
        Box::pin(person.write()).await?;
        person.write_late().await?;
        every_marker_is_found(&cluster)?;
        let neighbours = person.neighbours_state().await?;
        let purge = Box::pin(disturb(&mut cluster, &person)).await?;
        reshard::wait_for(&cluster.http(), &purge, "done").await?;
        ensure_only(&cluster, may_remain)?;
        cluster.wait_whole(HEAL_LIMIT).await?;
        check_eq!(person.neighbours_state().await?, neighbours);
        cluster.ends_are_explained()
    });
    let result = run.await;
    result.with_context(|| format!("{engines:?}\n{}", cluster.logs(15)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a cluster of its own"]
async fn a_purge_goes_on_after_all_nodes_were_killed() -> Result<()> {
    Box::pin(check(ENGINES, async |cluster: &mut Cluster, person: &Person| {
        person.erase().await?;
        let breakpoint = Breakpoint::set(&cluster.nodes[0], "replica-purged")?;
        let purge = start_purge(&cluster.http()).await?;
        ensure!(breakpoint.hit_during(tokio::time::sleep(HEAL_LIMIT)).await, "no replica was rewritten");
        for node in &mut cluster.nodes {
            node.kill()?;
        }
        for node in &mut cluster.nodes {
            node.launch().await?;
        }
        Ok(purge)
    }))
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a cluster for each engine"]
async fn damaged_replicas_that_missed_the_erasure_are_removed() -> Result<()> {
    for engine in ENGINES {
        Box::pin(check([engine; 2], async |cluster: &mut Cluster, person: &Person| {
            break_log(&mut cluster.nodes[2]).await?;
            person.erase().await?;
            let (purge, node) = (start_purge(&cluster.http()).await?, &mut cluster.nodes[2]);
            node.launch().await?;
            ensure!(node.data_dir.join("damaged-log-1").exists(), "the log was not set aside");
            Ok(purge)
        }))
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a cluster of its own"]
async fn a_conversion_leaves_nothing_in_either_engine() -> Result<()> {
    Box::pin(check(["sled"; 2], async |cluster: &mut Cluster, person: &Person| {
        let (http, body) = (&cluster.http(), json!({"engine": "fjall"}));
        let call = || reshard::send(http.post("/admin/v1/cluster:setEngine", &body));
        let conversion = until(HEAL_LIMIT, "the conversion to start", call).await?;
        person.erase().await?;
        let purge = start_purge(http).await?;
        reshard::wait_for(http, &conversion.id, "done").await?;
        Ok(purge)
    }))
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a cluster of its own"]
async fn a_node_that_joins_during_a_purge_is_covered() -> Result<()> {
    Box::pin(check(ENGINES, async |cluster: &mut Cluster, person: &Person| {
        let http = &cluster.http();
        // It misses the erasure, and keeps the purge from ending before the pause.
        cluster.nodes[2].terminate().await?;
        person.erase().await?;
        let purge = start_purge(http).await?;
        until(HEAL_LIMIT, "the other nodes to finish", || async {
            let found = reshard::operation(http, &purge).await?;
            ensure!(found.moves_done >= 2, "{found:?}");
            Ok(())
        })
        .await?;
        reshard::control(http, &purge, "pause").await?;
        cluster.nodes[2].launch().await?;
        cluster.add_node().await?;
        let cluster = &*cluster;
        until(HEAL_LIMIT, "every node to have a replica", || async {
            let nodes = cluster.status().await?.nodes;
            ensure!(nodes.len() == 4 && nodes.iter().all(|node| node.replicas > 0), "{nodes:?}");
            Ok(())
        })
        .await?;
        Ok(purge)
    }))
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a cluster of its own"]
async fn an_erasure_during_a_split_reaches_its_source_and_targets() -> Result<()> {
    Box::pin(check(ENGINES, async |cluster: &mut Cluster, person: &Person| {
        let http = &cluster.http();
        let found = http.get(&format!("/v1/people/{}", person.id)).expect(200).await?;
        let split = reshard::start(http, found.need(headers::SHARD)?.parse()?, false).await?;
        person.erase().await?;
        let purge = start_purge(http).await?;
        reshard::wait_for(http, &split, "done").await?;
        Ok(purge)
    }))
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a cluster of its own"]
async fn a_purge_waits_for_a_checkpoint_from_before_the_erasure() -> Result<()> {
    let slow = [
        ("BOROUGH_LIMITS__SNAPSHOT_BYTES_PER_SECOND", "65536"),
        ("BOROUGH_LIMITS__SNAPSHOTS_GIVE_WAY", "false"),
    ];
    let env = slow.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let options = Options { env, ..Options::default() };
    Box::pin(check_with(["fjall"; 2], options, async |cluster: &mut Cluster, person: &Person| {
        let http = &cluster.http();
        let found = http.get(&format!("/v1/people/{}", person.id)).expect(200).await?;
        let shard: u32 = found.need(headers::SHARD)?.parse()?;
        // These make the pass last several seconds.
        for id in cluster.ids_by_shard("large", 8).await?.remove(&shard).context("no ids")? {
            http.put(&format!("/v1/users/{id}"), &json!({"text": "x".repeat(60_000)})).expect(201).await?;
        }
        let split = reshard::start(http, shard, false).await?;
        until(HEAL_LIMIT, "the pass to begin", || async {
            ensure!(reshard::operation(http, &split).await?.bytes_done > 0);
            Ok(())
        })
        .await?;
        reshard::control(http, &split, "pause").await?;
        person.erase().await?;
        let purge = start_purge(http).await?;
        until(HEAL_LIMIT, "the purge to wait for the split", || async {
            let waits = reshard::operation(http, &purge).await?.waits.unwrap_or_default();
            ensure!(waits.contains("a split or merge"), "{waits}");
            Ok(())
        })
        .await?;
        check_eq!(erased_through_ms(http).await?, None);
        reshard::wait_for(http, &split, "done").await?;
        Ok(purge)
    }))
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: the stored cluster of each engine"]
async fn the_files_of_an_earlier_release_are_purged() -> Result<()> {
    let _alone = lock_stored_cluster().await?;
    for engine in ENGINES {
        Box::pin(purge_stored_cluster(engine)).await.context(engine)?;
    }
    Ok(())
}

async fn purge_stored_cluster(engine: &str) -> Result<()> {
    // The title of a stored post, which a stored response has too.
    let (id, title) = ("1", "Post 01");
    let dir = tempfile::tempdir()?;
    unpack("0.3", engine, dir.path())?;
    let data = dir.path().join("0.3").join(engine);
    ensure!(has_text(&data, title)?, "the stored cluster lacks {title}");
    let args =
        ["dev", "--port", "0", "--engine", engine, "--data-dir", &data.to_string_lossy()].map(str::to_owned);
    // The stored cluster has a replaced shard, for whose removal a purge waits.
    let env = [("BOROUGH_PLACEMENT__KEEP_REPLACED".to_owned(), "1s".to_owned())];
    let mut dev = Process::start("dev", dir.path(), &args, &env)?;
    let router = dev.line("ready: ", HEAL_LIMIT).await?;
    let http = &Http::new(&router)?;
    // These are written in a form that the search finds even when it is compressed.
    for (post, name) in [(id, "body"), ("2", KEPT)] {
        let (path, change) = (format!("/v1/posts/{post}"), json!({"text": marker(name)}));
        until(HEAL_LIMIT, "the write", || http.patch(&path, &change).expect(200)).await?;
    }
    until(HEAL_LIMIT, "the format to rise", || async {
        let output = run_plain(&["cluster", "upgrade", "--router", &router]).await?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    })
    .await?;
    erase(http, id).await?;
    reshard::wait_for(http, &start_purge(http).await?, "done").await?;
    for node in (1..=3).map(|number| node_dir(&data, number)) {
        let pid = read_runtime(&node).context("the node does not run")?.pid;
        // It fails if fjall's journal is left.
        let hits = search::search(&node, [pid].into_iter())?;
        ensure!(!hits.is_empty() && hits.iter().all(|hit| hit.name == KEPT), "{hits:#?}");
    }
    ensure!(!has_text(&data, title)?, "{title} remains");
    http.get("/v1/posts/0").expect(200).await?;
    dev.terminate(STOP_LIMIT).await.map(drop)
}

fn has_text(dir: &Path, text: &str) -> Result<bool> {
    let has = |file| std::fs::read(file).is_ok_and(|bytes| memmem::find(&bytes, text.as_bytes()).is_some());
    Ok(search::files(dir)?.into_iter().any(has))
}
