//! A standby gives up its documents in the middle of a cut, with the backup gone.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_proto::data::document::parse_etag;
use borough_proto::wire;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::HEAL_LIMIT;
use jepsen_tests::wait::until;
use serde_json::json;

use super::{Queue, Shell, Sites, interrupt, numbers, populate, printed, set_email};

/// A standby with members and one event, which has been interrupted inside its second cut.
async fn interrupted(first_cut: &str) -> Result<Sites> {
    let mut sites = Sites::start().await?;
    let old = &sites.primary.http();
    populate(old, &sites.from).await?;
    Queue::new(old, "tasks", json!({})).await?.add("a", 1).await?;
    sites.cut(first_cut).await?;
    let mut worker = sites.worker("standby")?;
    printed(&worker, "installed backup 1 ", 1).await?;
    worker.kill()?;
    set_email(old, 7, "new@example.com", 200).await?;
    sites.cut("").await?;
    interrupt(&mut sites.standby, &sites.to, "standby run --from @", "page-installed").await?;
    fs::remove_dir_all(&sites.from.backup)?;
    Ok(sites)
}

/// Restores what `recover` reads from the standby into the primary, and returns the report.
async fn recover(sites: &mut Sites) -> Result<String> {
    let (shell, node) = (Shell::new(&sites.primary, "recovered"), &mut sites.standby.nodes[0]);
    node.kill()?;
    let line = format!("recover --to @ --data-dir {}", node.data_dir.display());
    let report = shell.says(&line, "This cluster was a standby").await?;
    ensure!(!report.contains("no acknowledged write is lost"), "{report}");
    node.launch().await?;
    shell.ok("restore --from @ --replace").await?;
    check_eq!(numbers(&Queue::at(&sites.primary.http(), "tasks").take(1).await?), [1]);
    sites.standby.wait_whole(HEAL_LIMIT).await?;
    Ok(report)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partial_cut_is_promoted_with_sound_indexes() -> Result<()> {
    let mut sites = Box::pin(interrupted("")).await?;
    let nodes = vec![sites.standby.nodes[0].addr.clone()];
    let connection = borough_backup::connect(nodes, None, None, HEAL_LIMIT)?;
    let client = &connection.client;
    // As for a backup job of release 0.3, which does not look at the map.
    let refusal = client.start_chain("chain", Duration::from_secs(60)).await.err().context("not refused")?;
    ensure!(refusal.to_string().contains("is a standby"), "{refusal}");

    // Where a worker stops is chance, so these stand for the states between two cuts. They have no claims.
    let map = client.map().await?;
    let (restore, members) = map.standby().zip(map.collection("members")).context("no standby")?;
    let records = [("20", "1@example.com"), ("21", "between")].map(|(id, email)| wire::CopyRecord {
        collection: members.id,
        id: id.to_owned(),
        version: 1,
        body: json!({"email": email}).to_string().into(),
        ..Default::default()
    });
    client
        .install(wire::Install {
            fill: restore.0.id,
            slice: 99,
            step: 1,
            records: records.to_vec(),
            ..Default::default()
        })
        .await?;

    let report = Box::pin(recover(&mut sites)).await?;
    ensure!(
        report.contains("backup 2 is only partly installed") && report.contains("the same value"),
        "{report}"
    );
    check_eq!(sites.from.ok("count members").await?.trim(), "10");

    let (to, new) = (&sites.to, &sites.standby.http());
    to.fails("standby promote --installed", "--force").await?;
    let report = to.says("standby promote --from @ --force", "backup 2 is only partly installed").await?;
    let blocked = report.lines().find(|line| line.contains("index email of members")).context("no index")?;
    ensure!(blocked.ends_with(": members/1") || blocked.ends_with(": members/20"), "{report}");
    to.says("standby promote --installed", blocked).await?;
    for email in ["between", "1@example.com", "2@example.com"] {
        set_email(new, 99, email, 409).await?;
    }
    set_email(new, 20, "other", 200).await?;
    until(HEAL_LIMIT, "the index", || new.get("/v1/members?email=between").expect(200)).await?;
    set_email(new, 99, "1@example.com", 409).await?;
    to.ok("cluster check --indexes").await?;
    check_eq!(numbers(&Queue::at(new, "tasks").take(1).await?), [1]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unfinished_full_load_falls_back_to_the_cut_before() -> Result<()> {
    let mut sites = Box::pin(interrupted("--one-off")).await?;
    let status = sites.standby.http().get("/admin/v1/cluster").expect(200).await?.json()?["standby"].take();
    ensure!(status["state"] == "loading" && status["lagSeconds"].is_number(), "{status}");
    let newest = sites.primary.http().get("/v1/members/7").expect(200).await?.etag()?;
    let report = Box::pin(recover(&mut sites)).await?;
    ensure!(report.contains("after backup 1 "), "{report}");

    let (to, new) = (&sites.to, &sites.standby.http());
    to.fails("standby promote --installed", "what it held before").await?;
    let report = to.says("standby promote --installed --force", "promoted at backup 1 ").await?;
    ensure!(report.contains("the full load of backup 2 was unfinished"), "{report}");
    check_eq!(to.export("members").await?, sites.from.export("members").await?);
    check_eq!(to.ok("count members").await?.trim(), "8");
    set_email(new, 99, "7@example.com", 409).await?;
    to.ok("cluster check --indexes").await?;
    let written = new.put("/v1/members/7", &json!({})).expect(200).await?.etag()?;
    ensure!(parse_etag(&written) > parse_etag(&newest), "a version was given out twice");
    let queue = Queue::at(new, "tasks");
    queue.add("b", 2).await?;
    let mut delivered = numbers(&queue.take(2).await?);
    delivered.sort_by_key(serde_json::Value::as_u64);
    check_eq!(delivered, [1, 2]);
    Ok(())
}
