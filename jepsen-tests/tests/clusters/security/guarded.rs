//! Servers that listen on all addresses: without TLS they need `insecure`, which a guarded cluster ignores.
//! Callers use only loopback.

use std::path::Path;

use anyhow::{Context as _, Result};
use borough_launch::local_cluster::{Port, read_runtime};
use jepsen_tests::cluster::process::Process;
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;

use super::{LIMIT, Shell, cluster_tls, logged, metric, rest_tls, words};
use crate::slow::remedies::Operator;

const INSECURE: &str = "--set=insecure=true";

fn node_line(dir: &Path, port: &Port) -> String {
    format!(
        "node --data-dir {}/data --listen 0.0.0.0:{} --advertise {} --admin-listen 127.0.0.1:0",
        dir.display(),
        port.number(),
        port.addr()
    )
}

/// The process and its admin address.
async fn start_node(dir: &Path, line: &str) -> Result<(Process, String)> {
    let node = Process::start("node", dir, &words(line), &[])?;
    let runtime =
        until(LIMIT, "the node", || async { read_runtime(&dir.join("data")).context(node.log_tail(10)) })
            .await?;
    Ok((node, runtime.admin))
}

/// The process and its URL.
async fn start_router(dir: &Path, line: &str) -> Result<(Process, String)> {
    let mut router = Process::start("router", dir, &words(line), &[])?;
    let url =
        router.line("listening: ", LIMIT).await?.replace("listening: ", "").replace("0.0.0.0", "127.0.0.1");
    Ok((router, url))
}

#[tokio::test]
async fn servers_without_tls_or_tokens_start_only_if_they_are_insecure() -> Result<()> {
    for flag in ["", "--insecure"] {
        let (dir, port) = (tempfile::tempdir()?, Port::pick()?);
        let plain_node = node_line(dir.path(), &port);
        let plain_router = format!("router --listen 0.0.0.0:0 --nodes {}", port.addr());
        let embedded = plain_node.replace("0.0.0.0", "127.0.0.1") + " --router-listen 0.0.0.0:0";
        for line in [&plain_node, &plain_router, &embedded] {
            Shell::default().exits(line, 78, "set insecure = true").await?;
        }
        let (mut node, admin) = start_node(dir.path(), &format!("{plain_node} {INSECURE}")).await?;
        let (router, url) = start_router(dir.path(), &format!("{plain_router} {INSECURE}")).await?;
        Http::new(&url)?
            .get("/admin/v1/collections")
            .header("borough-timeout-ms", "1000")
            .expect(503)
            .await?;
        let shell = Shell::default().with("BOROUGH_TOKEN", "unrelated");
        let init = shell.run(&format!("cluster init --node {} --shards 1 {flag}", port.addr())).await?;
        assert!(init.status.success() && init.stdout.len() == 37, "only the cluster id: {init:?}");
        assert_eq!(String::from_utf8(init.stderr)?.contains("without TLS"), flag.is_empty());
        let shell = Shell::default().with("BOROUGH_ROUTER", &url);
        for line in ["collection create posts", "put posts 1 {}", "get posts 1", "cluster status"] {
            shell.ok(line).await?;
        }
        for (server, addr) in [(&node, admin.as_str()), (&router, url.trim_start_matches("http://"))] {
            logged(server, "anybody on this network can read and change everything", 1).await?;
            assert_eq!(metric(addr, "borough_exposed").await?, 1.0);
        }
        let proxied = format!("{plain_router} --set=tls.behind-proxy=true");
        Shell::default().exits(&proxied, 78, "tokens must be required").await?;
        let token = shell.ok("token create ops --right admin").await?;
        let shell = shell.with("BOROUGH_TOKEN", &token);
        shell.exits("cluster secure", 1, "this router would not start").await?;
        if flag.is_empty() {
            let exposed = Operator { env: shell.0 }.finds("without TLS").await?;
            node.terminate(LIMIT).await?;
            secure(dir.path(), &port, &token, &exposed.fix).await?;
        }
    }
    Ok(())
}

/// Follows the doctor's remedy for a cluster that is reachable without TLS.
async fn secure(dir: &Path, port: &Port, token: &str, remedy: &str) -> Result<()> {
    let shell = Shell::with_certificates(dir).await?.with("BOROUGH_TOKEN", token);
    let _node = start_node(dir, &format!("{} {}", node_line(dir, port), cluster_tls(dir, "node"))).await?;
    let router = format!("router --listen 0.0.0.0:0 --nodes {} {}", port.addr(), cluster_tls(dir, "router"));
    let (_router, url) = start_router(dir, &format!("{router} {} {INSECURE}", rest_tls(dir))).await?;
    let operator = Operator { env: shell.with("BOROUGH_ROUTER", url).0 };
    operator.passes("status").await?;
    operator.follow(remedy, "cluster secure", &[]).await?;
    operator.passes("exposure").await
}

#[tokio::test]
async fn a_cluster_created_with_tls_refuses_servers_without_it() -> Result<()> {
    let (dir, port) = (tempfile::tempdir()?, Port::pick()?);
    let (dir, addr) = (dir.path(), port.addr());
    let shell = Shell::with_certificates(dir).await?;
    let with_tls = format!("{} {}", node_line(dir, &port), cluster_tls(dir, "node"));
    let (mut node, admin) = start_node(dir, &with_tls).await?;
    let init = format!("cluster init --node {addr} --shards 1 --if-absent");
    Shell::default().exits(&init, 1, "--cert-dir").await?;
    shell.with("BOROUGH_TOKEN", "short").exits(&init, 1, "at least 16").await?;
    let created = shell.ok(&init).await?;
    let (id, token) = created.split_once("\nadmin token: ").context("no token")?;
    assert_eq!(shell.ok(&init).await?, id);
    assert_eq!(metric(&admin, "borough_exposed").await?, 0.0);

    let router = format!("router --listen 0.0.0.0:0 --nodes {addr} {}", cluster_tls(dir, "router"));
    shell.exits(&router, 78, "tls.cert: must be set").await?;
    shell.exits(&format!("{router} {INSECURE}"), 78, "This cluster is guarded").await?;
    for flags in ["--set=tls.behind-proxy=true".to_owned(), rest_tls(dir)] {
        let (_router, url) = start_router(dir, &format!("{router} {flags}")).await?;
        let shell = shell.with("BOROUGH_ROUTER", &url);
        shell.exits("put users 1 {}", 1, "BOROUGH_TOKEN").await?;
        for line in [
            "put users 1 {}",
            "collection create posts",
            "collection delete posts",
            "cluster rebalance --plan",
        ] {
            shell.with("BOROUGH_TOKEN", token).ok(line).await?;
        }
        if let Some(addr) = url.strip_prefix("https://") {
            shell.exits(&format!("get users 1 --router http://{addr}"), 1, "this port speaks https").await?;
        }
    }
    let recovered = shell.ok(&format!("token create ops --right admin --node {addr}")).await?;
    let (_router, url) = start_router(dir, &format!("{router} {}", rest_tls(dir))).await?;
    shell.with("BOROUGH_TOKEN", recovered).ok(&format!("token revoke admin --router {url}")).await?;

    let other = Port::pick()?;
    shell
        .exits(
            &format!("{} {INSECURE} --join {addr}", node_line(&dir.join("new"), &other)),
            78,
            "requires TLS",
        )
        .await?;
    node.terminate(LIMIT).await?;
    shell
        .exits(&format!("{} {INSECURE}", node_line(dir, &port)), 78, "cluster-tls.cert: must be set")
        .await?;
    shell.exits(&format!("{with_tls} --set=cluster-tls.mode=prefer"), 78, "cluster-tls.mode").await?;
    Ok(())
}

#[tokio::test]
async fn a_secure_dev_cluster_prints_working_variables_and_stays_secure() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for (flag, command) in [("--secure", "put users 1 {}"), ("", "get users 1")] {
        let mut args = words(&format!("dev --port 0 --nodes 2 --shards 1 {flag} --data-dir"));
        args.push(format!("{}/it's here", dir.path().display()));
        let mut dev = Process::start("dev", dir.path(), &args, &[])?;
        dev.line("ready: https://", LIMIT).await?;
        let printed = dev.stdout();
        let exports: Vec<_> = printed.lines().filter(|line| line.contains("export ")).collect();
        assert_eq!(exports.len(), 4, "{printed}");
        let script = format!("{}\n\"$0\" {command} && ! BOROUGH_TOKEN= \"$0\" {command}", exports.join("\n"));
        let output = tokio::process::Command::new("bash")
            .args(["-c", &script])
            .arg(jepsen_tests::cluster::binary::path()?)
            .output()
            .await?;
        assert!(output.status.success(), "{output:?}");
        dev.terminate(LIMIT).await?;
    }
    Ok(())
}
