//! Routers, backup jobs and standbys of release 0.3 neither ignore a rule nor misread an index of data format 4.

#![expect(clippy::indexing_slicing, reason = "a field that JSON lacks is null, not a panic")]

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use borough_proto::error::ProblemType;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::Process;
use jepsen_tests::cluster::{Cluster, Options, Router};
use jepsen_tests::cluster::{binary, indexes};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::json;

use super::{LIMIT, restart};
use crate::commands::transfer::borough;

const USERS: &str = "/admin/v1/collections/users";
/// The commands that copy definitions.
const COPIES: [&str; 3] = ["export users --full", "export --all", "apply --dump"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs release 0.3 in JEPSEN_BIN_0_3"]
async fn release_0_3_ignores_no_rule_and_takes_no_partial_index_for_complete() -> Result<()> {
    let released = &binary::release("0.3")?;
    let options = || Options { nodes: 1, replicas: 1, shards: 2, ..Options::default() };
    let (mut cluster, standby) =
        (Box::pin(Cluster::start(options())).await?, Box::pin(Cluster::start(options())).await?);
    let router = Router::start(cluster.dir(), "new-router", &cluster.seeds()).await?;
    restart(&mut cluster.router, Some(released.clone())).await?;
    let (old, new) = (&cluster.http(), &router.http);
    until(LIMIT, "the old router", || old.get(USERS).expect(200)).await?;
    let user = json!({"email": "a", "age": 20, "at": "2026-01-01T00:00:00Z", "deletedAt": 1});
    old.put("/v1/users/gone", &user).expect(201).await?;
    let location = cluster.dir().join("backups").display().to_string();
    let backup = ["backup", "run", "--to", &location];
    check_eq!(fails(released, old, &backup).await?, None::<String>);

    new.put("/admin/v1/collections/plain", &json!({})).expect(201).await?;
    until(LIMIT, "the collection", || old.get("/admin/v1/collections/plain").expect(200)).await?;

    // Each of them alone stops the old backup job.
    let partial = json!({"fields": [{"field": "email"}], "unique": true, "where": "deletedAt = null"});
    let times = json!({"fields": [{"field": "at", "type": "timestamp"}]});
    for definition in [&partial, &times, &json!({"fields": [{"field": ".tags[0]"}]})] {
        indexes::create(new, "users", "new", definition).await?;
        is_hidden(old).await?;
        borough(old, "apply --dump", "", 1).await?.says("upgrade it first")?;
        is_refused(released, old, &backup, "upgrade borough").await?;
        new.delete(&indexes::path("users", "new")).expect(204).await?;
    }
    new.patch(USERS, &json!({"rules": {"adult": "age >= 18"}})).expect(200).await?;
    is_refused(released, old, &backup, "has rules").await?;
    old.put(USERS, &json!({})).expect(200).await?;
    old.put("/v1/users/child", &json!({"age": 9})).refused(ProblemType::IndexValue).await?;
    copies_are_whole_or_refused(released, old, new).await?;
    indexes::create(new, "users", "new", &partial).await?;
    copies_are_whole_or_refused(released, old, new).await?;
    for command in [&["export", "users", "--full"][..], &["apply", "--dump"]] {
        ensure!(fails(released, new, command).await?.is_some(), "{command:?} overlooked `where`");
    }

    // The checks below show that pruning has removed neither the rule nor the index.
    let file = cluster.dir().join("users.toml").display().to_string();
    std::fs::write(&file, "[collections.users]\n")?;
    check_eq!(fails(released, old, &["apply", &file, "--prune"]).await?, None::<String>);
    old.put("/v1/users/live", &json!({"email": "a", "age": 20})).expect(201).await?;
    old.patch("/v1/users/gone", &json!({"deletedAt": null})).refused(ProblemType::UniqueViolation).await?;

    borough(new, &format!("backup run --to {location}"), "", 0).await?;
    let target = &standby.http();
    is_refused(released, target, &["restore", "--from", &location], "upgrade borough").await?;
    let follow = ["standby", "run", "--from", &location, "--router", target.base()].map(str::to_owned);
    let worker = Process::start("standby", standby.dir(), &follow, &[])?;
    until(LIMIT, "the standby", || async {
        let status = target.get("/admin/v1/cluster").expect(200).await?.json()?;
        check_eq!(status["standby"]["state"], json!("installed"));
        target.get(&indexes::path("users", "new")).expect(200).await
    })
    .await?;
    drop(worker);
    is_refused(released, target, &["standby", "promote", "--installed"], "upgrade borough").await?;
    borough(target, &format!("standby promote --from {location}"), "", 0).await?;
    target.put("/v1/users/child", &json!({"age": 9})).refused(ProblemType::RuleViolation).await?;
    let revive = target.patch("/v1/users/gone", &json!({"deletedAt": null}));
    revive.refused(ProblemType::UniqueViolation).await.map(drop)
}

async fn copies_are_whole_or_refused(released: &Path, old: &Http, new: &Http) -> Result<()> {
    let words = |command: &'static str| command.split(' ').collect::<Vec<_>>();
    for command in COPIES {
        let refused = borough(old, command, "", 1).await?.says("upgrade it first")?;
        check_eq!(refused.out, "");
        ensure!(borough(new, command, "", 0).await?.out.contains("age >= 18"), "{command} lacks the rule");
    }
    for command in ["export plain --full", "apply --dump --prefix pl"] {
        check_eq!(fails(released, new, &words(command)).await?, None::<String>);
        borough(old, command, "", 0).await?;
    }
    Ok(())
}

async fn is_hidden(old: &Http) -> Result<()> {
    // A request for a missing index refreshes the router's map.
    old.get(&indexes::path("users", "new")).expect(404).await?;
    check_eq!(old.document(&format!("{USERS}/indexes")).await?, Some(json!({"items": []})));
    for path in ["/v1/users?email=a", "/v1/users:count?email=a", "/v1/users?orderBy=at"] {
        old.get(path).expect(400).await?;
    }
    old.post("/v1/users:query", &json!({"filter": "email = \"a\""})).refused(ProblemType::NoIndex).await?;
    let scan = json!({"filter": "email = \"a\"", "scan": true});
    let found = old.post("/v1/users:query", &scan).expect(200).await?.json()?;
    check_eq!(found["items"][0]["id"], json!("gone"));
    Ok(())
}

/// The error output of the released command, if it fails.
async fn fails(released: &Path, http: &Http, args: &[&str]) -> Result<Option<String>> {
    let mut command = Command::new(released);
    command.args(args).args(["--router", http.base()]);
    let output = tokio::task::spawn_blocking(move || command.output()).await??;
    Ok((!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into_owned()))
}

async fn is_refused(released: &Path, http: &Http, args: &[&str], cause: &str) -> Result<()> {
    let error = fails(released, http, args).await?;
    ensure!(error.as_ref().is_some_and(|error| error.contains(cause)), "{args:?}: {error:?}");
    Ok(())
}
