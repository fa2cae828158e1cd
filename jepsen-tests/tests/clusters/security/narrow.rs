//! Jobs that hold one narrow right, and certificates that are revoked, in a cluster that requires TLS and tokens.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use borough_proto::health::doctor::Report;
use borough_proto::wire;
use borough_proto::wire::cluster_client::ClusterClient;
use jepsen_tests::cluster::{Node, Router};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use nix::sys::signal::Signal;
use serde_json::json;

use super::certificates::{Unchecked, allowed, start};
use super::{LIMIT, Shell, bearer, becomes, cluster_tls, logged, process};

#[tokio::test]
async fn narrow_rights_do_their_jobs_and_revoked_certificates_do_nothing() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let (mut node, shell) = start(dir).await?;
    let token = shell.ok(&format!("token create ops --right read,write,admin --node {}", node.addr)).await?;
    let (flags, seeds) = (cluster_tls(dir, "router"), [node.addr.clone()]);
    let router = Router::start_with(dir, "router", &seeds, &Vec::from_iter(flags.split(' '))).await?;
    let admin = shell.with("BOROUGH_TOKEN", &token).with("BOROUGH_ROUTER", router.http.base());
    becomes(&router.http, &token, 200).await?;
    for id in ["secret-1", "secret-2"] {
        admin.ok(&format!(r#"put users {id} {{"email":"same"}}"#)).await?;
    }
    Box::pin(backups_are_taken_but_not_restored(&admin, dir)).await?;
    Box::pin(definitions_are_applied(&admin, dir)).await?;
    Box::pin(health_is_shown_without_ids(&admin, &router.http, &token)).await?;
    Box::pin(mistaken_revocations_are_refused(&admin, &node, dir)).await?;
    Box::pin(a_revoked_node_is_not_called(&admin, &node, &router, &token, dir)).await?;
    Box::pin(a_revoked_client_stays_out(&admin, &mut node, dir)).await?;
    Box::pin(a_revoked_router_is_not_ready(&admin, &mut node, &router, dir)).await
}

/// A shell with a new token that has only `right`.
async fn holder(admin: &Shell, right: &str) -> Result<Shell> {
    Ok(admin.with("BOROUGH_TOKEN", admin.ok(&format!("token create {right} --right {right}")).await?))
}

/// `shell` with a directory that has only the CA's certificate and the pair `name`.
fn with_only(shell: &Shell, dir: &Path, name: &str) -> Result<Shell> {
    let own = dir.join(format!("only-{name}"));
    fs::create_dir_all(&own)?;
    for file in ["ca.crt".to_owned(), format!("{name}.crt"), format!("{name}.key")] {
        fs::copy(dir.join(&file), own.join(&file))?;
    }
    Ok(shell.with("BOROUGH_CERT_DIR", own.display()))
}

async fn backups_are_taken_but_not_restored(admin: &Shell, dir: &Path) -> Result<()> {
    admin.ok("cert backup").await?;
    let job = with_only(&holder(admin, "backup").await?, dir, "backup")?;
    let location = dir.join("backups").display().to_string();
    for flags in ["", "", "--full --keep 1s --one-off"] {
        job.ok(&format!("backup run --to {location} {flags}")).await?;
    }
    for flags in ["--collection users --as copy", "", "--replace"] {
        let restore = format!("restore --from {location} {flags}");
        let printed = job.exits(&restore, 1, "needs the admin certificate").await?;
        ensure!(!printed.contains("--replace"), "{printed}");
    }
    let keyless = format!("backup run --to {location} --key-file {location}/missing");
    job.exits(&keyless, 78, "cannot use the key file").await.map(drop)
}

async fn definitions_are_applied(admin: &Shell, dir: &Path) -> Result<()> {
    let job = holder(admin, "schema").await?;
    let file = dir.join("app.toml").display().to_string();
    let index = r#"indexes.bySlug = { fields = [{ field = "slug" }], unique = true }"#;
    fs::write(
        &file,
        format!("[collections.posts]\n{index}\n[subscriptions.mail]\ncollection = \"posts\"\n"),
    )?;
    job.exits(&format!("apply {file} --dry-run"), 0, "dry run: 3 changes").await?;
    job.exits(&format!("apply {file}"), 0, "done: 3 changes").await?;
    job.exits("apply --dump", 0, "bySlug").await?;
    fs::write(&file, "[collections.posts]\n")?;
    job.ok(&format!("apply {file} --prune")).await?;
    job.exits("token create more --right admin", 1, "lacks the right").await.map(drop)
}

async fn health_is_shown_without_ids(admin: &Shell, http: &Http, admin_token: &str) -> Result<()> {
    let token = admin.ok("token create pager --right monitor").await?;
    let get = async |path: &str, token: &str| {
        let answer = http.get(path).header("authorization", &bearer(token)).expect(200).await?;
        anyhow::Ok(String::from_utf8(answer.body)?)
    };
    let index = json!({"fields": [{"field": "email"}], "unique": true});
    let put = http.put("/admin/v1/collections/users/indexes/byEmail", &index);
    let build = put.header("authorization", &bearer(admin_token)).expect(202).await?;
    let build = build.need("location")?;
    until(LIMIT, "the duplicate", || async {
        ensure!(get(build, admin_token).await?.contains("users/secret-"));
        Ok(())
    })
    .await?;
    assert!(get(build, &token).await?.contains("repair"));
    let pages = ["cluster", "cluster?source=router", "operations", "findings", "events", "diagnostics"];
    for path in pages.map(|page| format!("/admin/v1/{page}")).into_iter().chain([build.to_owned()]) {
        let shown = get(&path, &token).await?;
        assert!(!shown.contains("secret-") && !shown.contains("pager"), "{path}: {shown}");
    }
    let monitor = admin.with("BOROUGH_TOKEN", &token);
    for line in ["cluster status", "cluster events"] {
        monitor.ok(line).await?;
    }
    // Findings about this machine, such as a full disk, may fail the command.
    let report: Report = serde_json::from_slice(&monitor.run("doctor --json").await?.stdout)?;
    assert!(report.findings.iter().any(|found| found.check == "certificates"), "{report:?}");
    assert!(report.findings.iter().all(|found| !found.problem.contains("lacks the right")), "{report:?}");
    let refused = http.get("/admin/v1/collections").header("authorization", &bearer(&token)).send().await?;
    assert!(refused.problem(403)?.detail.ends_with(r#""admin" or "schema""#));
    Ok(())
}

fn revoke(node: &Node, file: &Path) -> String {
    format!("cert revoke {} --node {}", file.display(), node.addr)
}

async fn mistaken_revocations_are_refused(admin: &Shell, node: &Node, dir: &Path) -> Result<()> {
    let (elsewhere, backup) = (with_only(admin, dir, "admin")?, with_only(admin, dir, "backup")?);
    let both = [fs::read(dir.join("backup.crt"))?, fs::read(dir.join("router.crt"))?];
    fs::write(dir.join("both.crt"), both.concat())?;
    for (shell, file, message) in [
        (admin, "both.crt", "one at a time"),
        (admin, "admin.crt", "probably in use"),
        (admin, "router.crt", "probably in use"),
        (admin, "ca.crt", "has no role"),
        (admin, "foreign/node.crt", "does not accept"),
        (&elsewhere, "node.crt", "uses this certificate"),
        (&backup, "client-app.crt", "that needs the role"),
    ] {
        shell.exits(&revoke(node, &dir.join(file)), 1, message).await?;
    }
    assert_eq!(admin.ok(&format!("cert revoked --node {}", node.addr)).await?, "");
    Ok(())
}

async fn a_revoked_node_is_not_called(
    admin: &Shell,
    node: &Node,
    router: &Router,
    token: &str,
    dir: &Path,
) -> Result<()> {
    admin.ok(&format!("{} --force", revoke(node, &dir.join("node.crt")))).await?;
    logged(process(router)?, "certificate was revoked", 1).await?;
    admin.ok("cert node --force").await?;
    node.signal(Signal::SIGHUP)?;
    becomes(&router.http, token, 200).await
}

async fn a_revoked_router_is_not_ready(
    admin: &Shell,
    node: &mut Node,
    router: &Router,
    dir: &Path,
) -> Result<()> {
    router.http.get("/readyz").expect(200).await?;
    admin.ok(&format!("{} --force", revoke(node, &dir.join("router.crt")))).await?;
    let refused = until(LIMIT, "the refusal", || router.http.get("/readyz").expect(503)).await?;
    assert!(refused.problem(503)?.detail.contains("certificate was revoked"));
    let refused = router.http.get("/v1/users/secret-1").expect(503).await?;
    assert!(refused.problem(503)?.detail.contains("certificate was revoked"));
    // An outage neither ends the refusal nor keeps a new certificate from ending it.
    node.kill()?;
    router.http.get("/readyz").expect(503).await?;
    admin.ok("cert router --force").await?;
    router.signal(Signal::SIGHUP)?;
    until(LIMIT, "readiness", || router.http.get("/readyz").expect(200)).await.map(drop)
}

async fn a_revoked_client_stays_out(admin: &Shell, node: &mut Node, dir: &Path) -> Result<()> {
    let mut open = ClusterClient::new(Unchecked::channel(&node.addr, dir, "client-app")?);
    let mut maps = open.watch(wire::WatchRequest::whole()).await?.into_inner();
    for _ in 0..2 {
        admin.ok(&revoke(node, &dir.join("client-app.crt"))).await?;
    }
    tokio::time::timeout(LIMIT, async { while let Ok(Some(_)) = maps.message().await {} }).await?;
    node.kill()?;
    node.launch().await?;
    let list = format!("cert revoked --node {}", node.addr);
    until(LIMIT, "the list", || async {
        let listed = admin.ok(&list).await?;
        ensure!(listed.lines().count() == 2 && listed.contains("client-app"), "{listed}");
        ensure!(allowed(Unchecked::channel(&node.addr, dir, "client-app")?).await.is_empty());
        Ok(())
    })
    .await
}
