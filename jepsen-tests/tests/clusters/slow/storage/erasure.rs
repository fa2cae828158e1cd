//! Once `erasedThrough` has passed an erasure, no file holds the erased data and no route returns it.

#![cfg(target_os = "linux")]
#![expect(clippy::indexing_slicing, reason = "a field that JSON lacks is null, not a panic")]

mod logs;
mod long;
mod person;
mod search;

use std::path::Path;
use std::sync::OnceLock;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use borough_backup::{BackupOptions, Event, Phase, Point, Storage, Worker, connect, read_documents};
use borough_proto::rest::http_api::{headers, parse_time};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::Process;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, STOP_LIMIT, indexes, replicas, reshard};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use self::person::{ERASED, KEPT, KEYS, Person, may_remain};
use self::search::Form;
use crate::operations::backups::Shell;

const ENGINE: &str = "BOROUGH_ENGINE";

/// What happens to the partition before it is erased.
#[derive(Clone, Copy, Default)]
struct Past {
    /// Its shard is split.
    split: bool,
    /// Its change records are trimmed, which leaves copies in reserves and backlogs.
    trimmed: bool,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_file_or_route_has_an_erased_partition() -> Result<()> {
    let mut cluster = Box::pin(start(["sled", "fjall"], Options::default())).await?;
    Box::pin(prove(&mut cluster, Past::default())).await.with_context(|| cluster.logs(15))
}

/// Two nodes with the first engine, and a third with the second.
async fn start([first, second]: [&str; 2], mut options: Options) -> Result<Cluster> {
    let settings = [
        (ENGINE, first),
        ("BOROUGH_LOG__SEGMENT_BYTES", "4194304"),
        ("BOROUGH_LIMITS__CUT_HOLD_MAX", "2s"),
        // Leaders keep their logs for an absent node until it counts as down.
        ("BOROUGH_RAFT__DOWN_AFTER", "5s"),
        ("BOROUGH_PLACEMENT__KEEP_REPLACED", "1s"),
    ];
    options.env.extend(settings.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let mut cluster = Cluster::start(Options { nodes: 2, shards: 3, ..options }).await?;
    let mut third = cluster.another_node()?;
    third.launch.env.retain(|(name, _)| name != ENGINE);
    third.launch.env.push((ENGINE.to_owned(), second.to_owned()));
    third.launch().await?;
    cluster.nodes.push(third);
    cluster.wait_whole(HEAL_LIMIT).await?;
    Ok(cluster)
}

async fn prove(cluster: &mut Cluster, past: Past) -> Result<()> {
    let (http, outside) = (&cluster.http(), tempfile::tempdir()?);
    let location = outside.path().join("backup");
    let shell = Shell::new(cluster, &location);
    let mut person = Box::pin(Person::define(cluster)).await?;
    let start = http.get("/v1/notes:watch").expect(200).await?.json()?;
    // While this stream is open, the router keeps the collection's changes in memory.
    let stream = jepsen_tests::http::raw_builder().build()?.get(format!("{}/v1/notes:watch", http.base()));
    let _stream = stream.header("accept", "application/x-ndjson").send().await?.error_for_status()?;
    Box::pin(person.write()).await?;
    shell.says("backup run --to @", "full backup").await?;
    person.write_late().await?;
    let neighbours = person.neighbours_state().await?;
    every_marker_is_found(cluster)?;
    if past.split {
        let found = http.get(&format!("/v1/people/{}", person.id)).expect(200).await?;
        reshard::run(http, found.need(headers::SHARD)?.parse()?, false).await?;
    }
    Box::pin(flush_and_stop_the_third(cluster)).await?;

    let began_ms = now_ms()?;
    Box::pin(erase_after_a_cut(cluster, &location, &person)).await?;
    let arguments =
        ["backup", "run", "--every", "1s", "--to", &location.to_string_lossy()].map(str::to_owned);
    let env = [("BOROUGH_ROUTER".to_owned(), http.base().to_owned())];
    let mut backup = Process::start("backup", outside.path(), &arguments, &env)?;
    Box::pin(purge_with_the_third_absent(cluster)).await?;
    ensure!(erased_through_ms(http).await? >= Some(began_ms), "erasedThrough is before {began_ms}");
    ensure_only(cluster, may_remain)?;
    backup.terminate(STOP_LIMIT).await?;

    cluster.wait_whole(HEAL_LIMIT).await?;
    Box::pin(person.check_reads()).await?;
    person.check_feed(&format!("/v1/partitions/{}:watch", person.id), "from=oldest".to_owned()).await?;
    if !past.trimmed {
        let token = start["nextPageToken"].as_str().context("no token")?;
        person.check_feed("/v1/notes:watch", format!("pageToken={token}")).await?;
    }
    Box::pin(person.check_subscriptions()).await?;
    person.repeat_requests().await?;
    check_eq!(person.neighbours_state().await?, neighbours);
    Box::pin(indexes::verify(cluster)).await?;
    let report = Box::pin(replicas::compare(cluster)).await?;
    ensure!(report.is_valid(), "{report}");

    shell.says("backup run --to @ --one-off", "incremental").await?;
    Box::pin(cuts_are_whole(&location, &person)).await
}

/// Without this, a search that finds nothing afterwards would prove nothing.
fn every_marker_is_found(cluster: &Cluster) -> Result<()> {
    let hits = search::in_cluster(cluster)?;
    let plain = ERASED.split(' ').chain(KEYS).map(|name| (name, Form::Plain));
    for (name, form) in plain.chain(["global", "released", "unique"].map(|name| (name, Form::Claim))) {
        ensure!(
            hits.iter().any(|hit| hit.name == name && hit.form == form),
            "no {name} as {form:?}: {hits:#?}"
        );
    }
    Ok(())
}

/// A graceful stop moves the markers from the write buffers into the engine's files.
async fn flush_and_stop_the_third(cluster: &mut Cluster) -> Result<()> {
    cluster.nodes[1].terminate().await?;
    cluster.nodes[1].launch().await?;
    cluster.nodes[1].wait_ready().await?;
    Box::pin(replicas::compare(cluster)).await?;
    cluster.nodes[2].terminate().await?;
    let hits = search::in_cluster(cluster)?;
    for node in &cluster.nodes[1..] {
        let engine = node.data_dir.join("engine").canonicalize()?;
        for (name, form) in [("large", Form::Plain), ("indexed", Form::Row), ("unique", Form::Claim)] {
            let is_stored =
                hits.iter().any(|hit| hit.name == name && hit.form == form && hit.file.starts_with(&engine));
            ensure!(is_stored, "no {name} as {form:?} in {}: {hits:#?}", engine.display());
        }
    }
    Ok(())
}

/// Erases the person when a backup has taken its cut, and has read none of its changes.
async fn erase_after_a_cut(cluster: &Cluster, location: &Path, person: &Person) -> Result<()> {
    let (storage, nodes) = (Storage::directory(location)?, connect(cluster.seeds(), None, None, HEAL_LIMIT)?);
    let erased = OnceLock::new();
    let observer = |event| {
        if let Event::Phase(Phase::Changes, _) = event {
            erased.get_or_init(|| block_in_place(|| Handle::current().block_on(person.erase())));
        }
    };
    Box::pin(Worker::new(&nodes.client, &storage, BackupOptions::default(), &observer).run()).await?;
    erased.into_inner().context("the backup read no changes")??;
    // The erasure has rewritten only the last write, so an inexact cut would keep the person's other documents.
    let mut expected = read_documents(&storage, Point::Cut(1)).await?;
    ensure!(expected.keys().any(|(name, id, _)| name == "files" && *id == person.id), "no file in the cut");
    expected.retain(|(_, id, _), _| *id != person.id);
    let found = read_documents(&storage, Point::Cut(2)).await?;
    ensure!(found.keys().eq(expected.keys()), "the overtaken cut has {:?}", found.keys());
    Ok(())
}

async fn purge_with_the_third_absent(cluster: &mut Cluster) -> Result<()> {
    let http = &cluster.http();
    let id = start_purge(http).await?;
    until(HEAL_LIMIT, "the other nodes to finish", || async {
        let purge = reshard::operation(http, &id).await?;
        ensure!(purge.moves_done >= 2, "{purge:?}");
        Ok(())
    })
    .await?;
    check_eq!(erased_through_ms(http).await?, None::<u64>);
    cluster.nodes[2].launch().await?;
    reshard::wait_for(http, &id, "done").await?;
    until(HEAL_LIMIT, "erasedThrough", || async { erased_through_ms(http).await?.context("it is absent") })
        .await
        .map(drop)
}

/// The first cut is from before the last transaction, the second was overtaken by the erasure, and the last is later.
async fn cuts_are_whole(location: &Path, person: &Person) -> Result<()> {
    let target = Cluster::start(Options { nodes: 1, replicas: 1, shards: 1, ..Options::default() }).await?;
    let (http, shell) = (target.http(), Shell::new(&target, location));
    shell.says("backup verify --from @ --deep", " 0 problems").await?;
    shell.says("restore --from @ --collection people --as without --cut 1", "left out 1 document").await?;
    check_eq!(http.document(&format!("/v1/without/{}", person.id)).await?, None);
    for (name, cut) in [("first", " --cut 1 --even-if-erased"), ("second", " --cut 2"), ("last", "")] {
        shell.ok(&format!("restore --from @ --collection people --as {name}{cut}")).await?;
        let is_late = name != "first";
        for other in &person.neighbours {
            let found = http.get(&format!("/v1/{name}/{other}")).expect(200).await?.json()?;
            ensure!(found["visits"] == 3 && found["late"].is_string() == is_late, "{name} cut: {found}");
        }
        let found = http.document(&format!("/v1/{name}/{}", person.id)).await?;
        let is_whole = match &found {
            Some(found) => !is_late && found["email"].is_string() && found["late"].is_null(),
            None => is_late,
        };
        ensure!(is_whole, "{name} cut: {found:?}");
    }
    Ok(())
}

/// Every node must still have the neighbours' marker, and no marker that is not `allowed`.
fn ensure_only(cluster: &Cluster, allowed: fn(&str) -> bool) -> Result<()> {
    let (hits, left): (Vec<_>, Vec<_>) =
        search::in_cluster(cluster)?.into_iter().partition(|hit| allowed(&hit.name));
    ensure!(left.is_empty(), "markers remain: {left:#?}");
    for node in &cluster.nodes {
        let dir = node.data_dir.canonicalize()?;
        let is_kept = hits.iter().any(|hit| hit.name == KEPT && hit.file.starts_with(&dir));
        ensure!(is_kept, "the search finds nothing in {}", dir.display());
    }
    Ok(())
}

async fn start_purge(http: &Http) -> Result<String> {
    let call = || reshard::send(http.post("/admin/v1/cluster:purge", &json!({})));
    Ok(until(HEAL_LIMIT, "the purge to start", call).await?.id)
}

async fn erased_through_ms(http: &Http) -> Result<Option<u64>> {
    let status =
        until(HEAL_LIMIT, "the status", || http.get("/admin/v1/cluster").expect(200)).await?.json()?;
    status["erasedThrough"].as_str().map(|time| parse_time(time).context("it is no time")).transpose()
}

fn now_ms() -> Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis().try_into()?)
}
