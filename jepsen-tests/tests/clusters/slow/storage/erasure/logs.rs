//! No log or metric has a document's values, at the most verbose level.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context as _, Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, Router};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::json;

use super::ENGINE;
use super::person::{KEYS, Person};
use super::search::{marker, markers_in};
use crate::operations::backups::Shell;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_log_has_a_documents_values() -> Result<()> {
    let env = [
        (ENGINE, "sled"),
        ("BOROUGH_LOG", "trace"),
        ("BOROUGH_PLACEMENT__AUTO_SPLIT", "true"),
        ("BOROUGH_PLACEMENT__SPLIT_BYTES", "65536"),
        ("BOROUGH_PLACEMENT__SETTLE", "100ms"),
    ];
    let env = env.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let mut cluster =
        Cluster::start(Options { nodes: 1, replicas: 1, shards: 1, env, ..Options::steady() }).await?;
    let node = cluster.nodes.first().context("no node")?;
    let flags = ["--log=trace", "--set=log-slow-after=1ms"];
    cluster.router =
        Router::start_with(cluster.dir(), "verbose", std::slice::from_ref(&node.addr), &flags).await?;
    let (http, outside) = (&cluster.http(), tempfile::tempdir()?);
    Box::pin(Box::pin(Person::define(&cluster)).await?.write()).await?;
    Box::pin(send_bad_requests(http)).await?;
    let shell = Shell::new(&cluster, outside.path().join("backup")).with("BOROUGH_LOG", "trace");
    let mut seen = shell.says("backup run --to @", "full backup").await?;

    let log = node.process.as_ref().context("no process")?;
    until(HEAL_LIMIT, "a refused split", || async {
        ensure!(fs::read_to_string(log.log_path())?.contains("an id has more than half of its bytes"));
        Ok(())
    })
    .await?;
    // This reads the engine.
    http.get("/v1/people").expect(200).await?;
    for process in [&node.process, &cluster.router.process] {
        let log = fs::read_to_string(process.as_ref().context("no process")?.log_path())?;
        ensure!(log.contains("TRACE"));
        seen += &log;
    }
    for addr in [&node.admin, &cluster.router.addr] {
        let metrics = Http::new(&format!("http://{addr}"))?.get("/metrics").expect(200).await?;
        seen += &String::from_utf8_lossy(&metrics.body);
    }
    // Libraries print bytes as lists of numbers.
    let bytes: Vec<u8> =
        seen.split([',', '[', ']']).filter_map(|number| number.trim().parse().ok()).collect();
    let found = markers_in(&[seen.as_bytes(), &bytes].concat());
    let values = found.into_iter().filter(|(name, _)| !KEYS.contains(&name.as_str()));
    check_eq!(BTreeSet::from_iter(values), BTreeSet::new());
    Ok(())
}

/// Their errors or their plans could quote a value.
async fn send_bad_requests(http: &Http) -> Result<()> {
    let filter = format!("text = {:?}", marker("filter"));
    for (status, call) in [
        (409, http.put("/v1/people/other", &json!({"email": marker("unique")}))),
        (422, http.put("/v1/people/other", &json!({"city": [marker("array")]}))),
        (400, http.put("/v1/people/other", &json!({"id": marker("mismatch")}))),
        (400, http.post("/v1/people:batchGet", &json!({"ids": marker("malformed")}))),
        (400, http.post("/v1/people:query", &json!({"filter": format!("{filter} AND")}))),
        (200, http.post("/v1/people:query", &json!({"filter": filter, "scan": true}))),
        (200, http.get(&format!("/v1/people?filter=city%3D%22{}%22", marker("url")))),
    ] {
        call.expect(status).await?;
    }
    Ok(())
}
