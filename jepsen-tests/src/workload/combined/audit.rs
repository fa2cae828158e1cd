//! The end of a `combined` run: reads everything from the quiet cluster, and later from the restored one.
//!
//! Events and documents that never arrive are left for the checker to name.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use serde_json::{Value, json};

use super::{BLOCKED_INDEX, COLLECTION, TWINS, path, readers, writer};
use crate::checker::backup::Contents;
use crate::checker::combined::{BUSY, IDLE, RESTORED, SOURCE, Write, is_brief, writes_in};
use crate::cluster::indexes;
use crate::http::{Http, segment};
use crate::workload::{Caller, End, LAST_READ_LIMIT, Site};

/// Of each writer, this many of its first and of its last writes are repeated.
const RESENT: usize = 6;
const PAUSE: Duration = Duration::from_millis(100);

/// # Errors
/// When the cluster breaks a promise that needs no checker.
pub async fn audit_source(site: &Arc<Site>, http: Http) -> Result<()> {
    let mut caller = Caller { only_router: Some(http), ..site.caller(site.callers) };
    // An expiry becomes an event some time after the document is hidden.
    let mut progressed = Instant::now();
    while progressed.elapsed() < LAST_READ_LIMIT {
        match readers::follow(&mut caller).await {
            Some(0) if site.combined.progress().unexpired.is_empty() => break,
            Some(0) | None => tokio::time::sleep(PAUSE).await,
            Some(_) => progressed = Instant::now(),
        }
    }
    // The subscriptions need not wait again for an expiry that never came.
    site.combined.progress().unexpired.clear();
    let writes = site.combined.progress().writes.values().cloned().collect::<Vec<_>>();
    audit(&mut caller, SOURCE, &writes).await
}

/// `http` leads to a cluster into which a cut with these `contents` was restored.
///
/// # Errors
/// As [`audit_source`].
pub async fn audit_restored(site: &Arc<Site>, http: Http, contents: &Contents) -> Result<()> {
    let mut caller = Caller { only_router: Some(http.clone()), ..site.caller(site.callers) };
    caller.begin("restore", RESTORED, Value::Null);
    caller.end("restore", RESTORED, Value::Null, End::Ok(json!(contents)));
    let (mut writes, mut undone) = (Vec::new(), Vec::new());
    let all = site.combined.progress().writes.clone();
    for (writer, mut own) in all {
        undone.extend(own.split_off(writes_in(contents, &writer).min(own.len())).into_iter().next());
        writes.push(own);
    }
    site.combined.progress().unexpired = contents.keys().filter(|id| is_brief(id)).cloned().collect();
    audit(&mut caller, RESTORED, &writes).await?;
    // The key of a write after the cut must be free again.
    for write in undone {
        writer::send(&mut caller, &write).await.map_err(|end| anyhow!("{end:?}"))?;
        for change in write.changes.iter().filter(|change| !is_brief(&change.id)) {
            let number =
                http.document(&path(&change.id)).await?.and_then(|found| found.get("number").cloned());
            ensure!(json!(number) == json!(change.number), "{write:?} was acknowledged but not applied");
        }
    }
    Ok(())
}

/// `writes` are those that the cluster holds, by writer.
async fn audit(caller: &mut Caller, cluster: &str, writes: &[Vec<Write>]) -> Result<()> {
    for own in writes {
        audit_writer(caller, own).await;
    }
    let documents = list(caller, cluster).await?;
    finish_build(caller, cluster, documents).await?;
    for subscription in [BUSY, IDLE] {
        drain(caller, cluster, subscription).await;
    }
    // An expired document has given its unique value up.
    let changes = writes.iter().flatten().flat_map(|write| &write.changes);
    for key in changes.filter(|change| is_brief(&change.id)).map(|change| &change.key).rev().take(RESENT) {
        let answer = caller.http().put(&path("heir"), &json!({"key": key})).send().await?;
        ensure!(answer.status < 300, "the value of an expired document is not free: {answer}");
    }
    Ok(())
}

/// A write that is applied again shows in the listing and the events that are read afterwards.
async fn audit_writer(caller: &mut Caller, writes: &[Write]) {
    let Some(Write { writer, .. }) = writes.first() else { return };
    for write in writes.iter().take(RESENT).chain(writes.iter().skip(RESENT).rev().take(RESENT)) {
        writer::resend(caller, write).await;
    }
    let changes = writes.iter().flat_map(|write| &write.changes);
    caller.documents = changes.map(|change| (change.id.clone(), change.clone())).collect();
    caller.documents.retain(|_, change| change.version.is_some());
    readers::query(caller, writer).await;
    readers::look_up(caller, writer).await;
    writer::steal(caller, writer).await;
}

/// Lists the documents once those with a short TTL have expired. Returns their number.
async fn list(caller: &mut Caller, cluster: &str) -> Result<usize> {
    let started = Instant::now();
    caller.begin("documents", cluster, Value::Null);
    loop {
        let (listed, late) = (readers::list(caller).await, started.elapsed() > LAST_READ_LIMIT);
        match listed {
            Ok(documents) if late || !documents.iter().any(|event| is_brief(&event.change.id)) => {
                caller.end("documents", cluster, Value::Null, End::Ok(json!(documents)));
                return Ok(documents.len());
            }
            Err(end) if late => return Err(anyhow!("list the documents: {end:?}")),
            Ok(_) | Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// The build that was blocked throughout must finish, with a row for each of the writers' `documents`.
async fn finish_build(caller: &mut Caller, cluster: &str, documents: usize) -> Result<()> {
    let http = caller.http();
    caller.begin("build", cluster, Value::Null);
    let index = http.get(&indexes::path(COLLECTION, BLOCKED_INDEX)).expect(200).await?;
    ensure!(index.json()?.get("state") != Some(&json!("ready")), "a unique index has duplicates: {index}");
    for id in TWINS {
        http.delete(&path(id)).expect(204).await?;
    }
    indexes::wait_ready(&http, COLLECTION, BLOCKED_INDEX).await?;
    for filter in [String::new(), format!("?filter={}", segment("serial>\"\""))] {
        let answer = http.get(&format!("/v1/{COLLECTION}:count{filter}")).expect(200).await?;
        ensure!(answer.json()?.get("count") == Some(&json!(documents)), "expected {documents}: {answer}");
    }
    caller.end("build", cluster, Value::Null, End::Ok(Value::Null));
    Ok(())
}

/// Works until the backlog is empty after all expiries. Gives up if the subscription is missing or nothing arrives.
async fn drain(caller: &mut Caller, cluster: &str, subscription: &str) {
    let work = readers::Work { cluster, subscription, max: 200, lease: "20s", dies: false };
    let (http, mut progressed) = (caller.http(), Instant::now());
    while progressed.elapsed() < LAST_READ_LIMIT {
        if readers::work(caller, work).await > Some(0) {
            progressed = Instant::now();
            continue;
        }
        if let Ok(answer) = http.get(&format!("/admin/v1/subscriptions/{subscription}")).send().await {
            let shown = answer.json().unwrap_or_default();
            let is_zero = |pointer| shown.pointer(pointer) == Some(&json!(0));
            let is_empty = is_zero("/backlog/events") && is_zero("/backlog/unavailableShards");
            if answer.status == 404 || is_empty && caller.site.combined.progress().unexpired.is_empty() {
                return;
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}
