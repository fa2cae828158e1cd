//! Backups of a cluster whose clock was ahead, and by a worker whose clock is.

#![cfg(target_os = "linux")]
#![expect(clippy::indexing_slicing, reason = "a field that JSON lacks is null, not a panic")]

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_backup::format::{VERSION, decode_json, encode_json};
use borough_proto::cluster::token::now_ms;
use borough_proto::rest::http_api::parse_time;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::Process;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, Preload};
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::fault::preload::{self, Shim};
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use crate::operations::backups::Shell;

const HOUR_MS: u64 = 3_600_000;
const YEAR_MS: u64 = 365 * 24 * HOUR_MS;
const WARNING: &str = "whose time is in the future";

async fn restart(cluster: &mut Cluster, ahead_ms: u64) -> Result<()> {
    let node = &mut cluster.nodes[0];
    node.kill()?;
    node.shim()?.set(Word::WallOffsetNs, ahead_ms * 1_000_000)?;
    node.launch().await?;
    cluster.wait_whole(HEAL_LIMIT).await.map(drop)
}

/// The hours that a document has left.
async fn hours_left(cluster: &Cluster, path: &str) -> Result<u64> {
    let found = cluster.http().get(path).expect(200).await?;
    let expires_ms = parse_time(found.need("borough-expires")?).context("time")?;
    Ok(expires_ms.saturating_sub(now_ms()).div_ceil(HOUR_MS))
}

/// The newest cut, which must not be dated in the future.
async fn newest_cut(shell: &Shell) -> Result<Value> {
    let listed = shell.ok("backup list --from @ --json").await?;
    let cut: Value = serde_json::from_str(listed.lines().last().context("no cut")?)?;
    ensure!(cut["time"].as_str().and_then(parse_time).context("time")? < now_ms() + HOUR_MS, "{cut}");
    Ok(cut)
}

/// Dates the first cut of a chain by its latest shard, as release 0.4 did.
fn date_in_the_future(chain: &Path) -> Result<()> {
    let file = chain.join("cuts/000001.json");
    let mut cut: Value = decode_json("cut", &fs::read(&file)?)?;
    cut.as_object_mut().and_then(|cut| cut.remove("timesAhead")).context("no times")?;
    cut["timeMs"] = (now_ms() + YEAR_MS).into();
    Ok(fs::write(file, encode_json(VERSION, &cut)?)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_shard_in_the_future_spoils_no_backup() -> Result<()> {
    let library = preload::library()?;
    let start = |preload| {
        Box::pin(Cluster::start(Options { nodes: 1, replicas: 1, shards: 2, preload, ..Options::steady() }))
    };
    let preload = Preload { library: library.to_owned(), journal: false };
    let (mut source, target, standby) = tokio::try_join!(start(Some(preload)), start(None), start(None))?;
    let ids = Vec::from_iter(source.ids_by_shard("code", 1).await?.into_values().flatten());
    let (ahead, right) = (&format!("/v1/users/{}", ids[0]), &format!("/v1/users/{}", ids[1]));
    let (http, location) = (&source.http(), source.dir().join("backups"));
    for (ahead_ms, path) in [(YEAR_MS, ahead), (0, right)] {
        restart(&mut source, ahead_ms).await?;
        http.put(&format!("{path}?ttl=7000s"), &json!({})).expect(201).await?;
    }
    let [from, to, following] = [&source, &target, &standby].map(|cluster| Shell::new(cluster, &location));
    from.ok("backup run --to @").await?;
    let chain = newest_cut(&from).await?["chain"].as_str().context("no chain")?.to_owned();

    to.says("restore --from @ --replace", WARNING).await?;
    check_eq!(hours_left(&target, right).await?, 2);
    ensure!(hours_left(&target, ahead).await? > 8000);
    to.ok("restore --from @ --replace --expiry remaining").await?;
    check_eq!([hours_left(&target, right).await?, hours_left(&target, ahead).await?], [2, 2]);

    date_in_the_future(&location.join(&chain))?;
    to.fails("restore --from @ --replace --at now", "backup 1 is dated").await?;
    to.says("restore --from @ --replace --cut 1", WARNING).await?;
    let line = ["standby", "run", "--from", &location.display().to_string()].map(str::to_owned);
    let env = [("BOROUGH_ROUTER".to_owned(), standby.http().base().to_owned())];
    let worker = Process::start("standby", standby.dir(), &line, &env)?;
    until(HEAL_LIMIT, "the standby's lag to grow", || async {
        let status = standby.http().get("/admin/v1/cluster").expect(200).await?.json()?;
        ensure!(status["standby"]["lagSeconds"].as_f64() > Some(0.0) && worker.stderr().contains(WARNING));
        Ok(())
    })
    .await?;
    following.ok("standby promote --from @").await?;
    for cluster in [&target, &standby] {
        cluster.http().put(&format!("{ahead}?ttl=7000s"), &json!({})).expect(200).await?;
        check_eq!([hours_left(cluster, right).await?, hours_left(cluster, ahead).await?], [2, 2]);
    }

    // A worker whose clock is a year ahead neither ends a chain nor deletes one.
    let shim = Shim::create(library, &source.dir().join("worker"), &source.dir().join("unused"), false)?;
    shim.set(Word::WallOffsetNs, YEAR_MS * 1_000_000)?;
    let wrong = shim.env().into_iter().fold(from.clone(), |shell, (name, value)| shell.with(&name, value));
    wrong.says("backup run --to @ --keep 30d", "incremental").await?;
    wrong.ok("backup run --to @ --keep 30d --full").await?;
    to.says("restore --from @ --replace", "restored backup 3").await?;
    ensure!(location.join(&chain).exists());

    // What release 0.4 recorded for such a cut.
    let connection = borough_backup::connect(source.seeds(), None, None, HEAL_LIMIT)?;
    let (client, minute) = (&connection.client, Duration::from_secs(60));
    let start = client.start_chain("chain", minute).await?;
    client.renew_chain("chain", &start, minute, Some((9, now_ms() + YEAR_MS, 0))).await?;
    let status = http.get("/admin/v1/cluster").expect(200).await?.json()?;
    ensure!(status["conditions"].to_string().contains("backup is dated in the future"), "{status}");

    let (recovered, node) = (source.dir().join("recovered"), &mut source.nodes[0]);
    node.kill()?;
    let line = format!("recover --to @ --data-dir {}", node.data_dir.display());
    let shell = Shell::new(&target, recovered);
    shell.says(&line, "does not date the backup").await?;
    newest_cut(&shell).await?;
    shell.says("restore --from @ --replace", WARNING).await?;
    check_eq!(hours_left(&target, right).await?, 2);
    Ok(())
}
