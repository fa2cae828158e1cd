//! Erasure on each engine, after splits and trimming; the end of ids; and what repeated purges rewrite.

mod disturbed;

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::replicas;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, Preload};
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::fault::preload::{self};
use jepsen_tests::wait::until;
use serde_json::json;

use super::person::{KEPT, erase};
use super::search::{self, marker};
use super::{ENGINE, Past, ensure_only, erased_through_ms, now_ms, prove, start};
use crate::operations::backups::Shell;

const ENGINES: [&str; 2] = ["sled", "fjall"];
/// Longer than change records and idempotency keys are kept.
const LATER_NS: u64 = 25 * 3600 * 1_000_000_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: four clusters"]
async fn ids_go_too_once_their_records_and_keys_have_expired() -> Result<()> {
    for (engine, trimmed) in ENGINES.into_iter().flat_map(|engine| [(engine, false), (engine, true)]) {
        let limit = trimmed.then(|| ("BOROUGH_LIMITS__CHANGES_BYTES_MAX".to_owned(), "65536".to_owned()));
        let preload = Some(Preload { library: preload::library()?.to_owned(), journal: false });
        let options = Options { env: limit.into_iter().collect(), preload, ..Options::default() };
        let mut cluster = Box::pin(start([engine; 2], options)).await?;
        let run = async {
            Box::pin(prove(&mut cluster, Past { split: true, trimmed })).await?;
            Box::pin(purge_a_day_later(&mut cluster)).await
        };
        run.await.with_context(|| format!("{engine}, trimmed: {trimmed}\n{}", cluster.logs(15)))?;
    }
    Ok(())
}

async fn purge_a_day_later(cluster: &mut Cluster) -> Result<()> {
    // A running node would extend its retention by the step.
    for node in &mut cluster.nodes {
        node.kill()?;
        node.shim()?.set(Word::WallOffsetNs, LATER_NS)?;
    }
    for node in &mut cluster.nodes {
        node.launch().await?;
    }
    cluster.wait_whole(HEAL_LIMIT).await?;
    // Nothing reports that the sweeps have removed the records and keys.
    until(HEAL_LIMIT, "a purge after the sweeps", || async {
        purge(cluster).await?;
        ensure_only(cluster, |name| name == KEPT)
    })
    .await
}

async fn purge(cluster: &Cluster) -> Result<()> {
    Shell::new(cluster, "").ok("cluster purge --wait").await.map(drop)
}

async fn one_node(settings: &[(&str, &str)]) -> Result<Cluster> {
    let env = settings.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
    Cluster::start(Options { nodes: 1, replicas: 1, shards: 2, env, ..Options::default() }).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: two purges on each engine"]
async fn only_shards_with_deletions_are_rewritten() -> Result<()> {
    for engine in ENGINES {
        let cluster = Box::pin(one_node(&[(ENGINE, engine)])).await?;
        let (http, shards) = (cluster.http(), cluster.ids_by_shard("user", 2).await?);
        for id in shards.values().flatten() {
            http.put(&format!("/v1/users/{id}"), &json!({"text": marker(KEPT)})).expect(201).await?;
        }
        purge(&cluster).await?;
        let hits = search::in_cluster(&cluster)?;
        let lists = replicas::lists(&cluster, false).await?;
        let mut held = Vec::new();
        for shard in shards.keys() {
            let replica =
                lists[0].1.replicas.iter().find(|it| it.shard == Some(*shard)).context("no replica")?;
            let space = format!("/engine/r{}-g", replica.replica);
            let hit = hits.iter().find(|hit| hit.file.to_string_lossy().contains(&space));
            held.push(File::open(&hit.with_context(|| format!("no {space} in {hits:?}"))?.file)?);
        }
        let of_first = shards.values().next().context("no shard")?;
        http.delete(&format!("/v1/users/{}", of_first[0])).expect(204).await?;
        purge(&cluster).await?;
        let links = [held[0].metadata()?.nlink(), held[1].metadata()?.nlink()];
        check_eq!(links, [0, 1], "the links to each shard's earlier file on {engine}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for several periods"]
async fn purge_period_repeats_the_purge() -> Result<()> {
    for engine in ENGINES {
        let cluster = Box::pin(one_node(&[(ENGINE, engine), ("BOROUGH_PURGE_PERIOD", "5s")])).await?;
        let http = &cluster.http();
        http.put("/v1/users/other", &json!({"text": marker(KEPT)})).expect(201).await?;
        for name in ["first", "second"] {
            http.put("/v1/users/ada", &json!({"text": marker(name)})).expect(201).await?;
            ensure!(search::in_cluster(&cluster)?.iter().any(|hit| hit.name == name), "{name} is not found");
            erase(http, "ada").await?;
            let erased_ms = now_ms()?;
            until(HEAL_LIMIT, "erasedThrough to pass the erasure", || async {
                let through_ms = erased_through_ms(http).await?;
                ensure!(through_ms > Some(erased_ms), "{through_ms:?}");
                Ok(())
            })
            .await?;
            ensure_only(&cluster, |name| name == KEPT).context(engine)?;
        }
    }
    Ok(())
}
