//! No token, key or secret appears in any output, at the most verbose log level, in success or failure.

use std::fs;

use anyhow::{Context as _, Result};
use clap::CommandFactory as _;
use jepsen_tests::cluster::{Node, Router};
use jepsen_tests::http::Http;
use nix::sys::signal::Signal;
use serde_json::json;

use super::jwt::{READ, SECRET, hs256, shared_secret_issuer};
use super::{Shell, bearer, cluster_tls, logged, metrics, process, words};

const TOKEN: &str = "bo_MARKER0123456789";

/// Every command that takes a token, with 77 for each required argument.
fn commands(prefix: &str, command: &clap::Command) -> Vec<String> {
    let mut lines = Vec::new();
    for command in command.get_subcommands() {
        let line = format!("{prefix} {}", command.get_name());
        lines.extend(commands(&line, command));
        if command.get_arguments().any(|argument| argument.get_id() == "token") {
            let value =
                |argument: &clap::Arg| if argument.get_id() == "collection" { " users" } else { " 77" };
            let values: String =
                command.get_positionals().filter(|argument| argument.is_required_set()).map(value).collect();
            let short = if command.get_name() == "bench" {
                " --seconds 0.1 --warm-up 0 --keys 1 --connections 1"
            } else {
                ""
            };
            lines.push(format!("{line}{values}{short}"));
        }
    }
    lines
}

#[tokio::test]
async fn no_secret_appears_in_logs_metrics_errors_or_data_files() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let shell =
        Shell::with_certificates(dir).await?.with("BOROUGH_LOG", "trace").with("BOROUGH_TOKEN", TOKEN);
    let mut node = Node::prepare(dir, "node-1", &[], &shell.0, None, None)?;
    node.args = words(&cluster_tls(dir, "node"));
    node.launch().await?;
    let mut seen = shell.exits(&format!("cluster init --node {} --shards 1", node.addr), 0, "TRACE").await?;
    let config = dir.join("router.toml");
    fs::write(&config, shared_secret_issuer(dir)? + READ)?;
    let flags = format!("--log=trace --config={} {}", config.display(), cluster_tls(dir, "router"));
    let router =
        Router::start_with(dir, "router", &[node.addr.clone()], &flags.split(' ').collect::<Vec<_>>())
            .await?;
    let shell = shell.with("BOROUGH_ROUTER", router.http.base());

    let mut secrets = vec!["MARKER".to_owned()];
    for line in [
        "token create a --right read".to_owned(),
        format!("token create b --right read --node {}", node.addr),
    ] {
        let created = shell.run(&line).await?;
        secrets.push(String::from_utf8(created.stdout)?.trim().to_owned());
        seen += &String::from_utf8(created.stderr)?;
    }
    let mut lines = commands("", &borough::cli::Cli::command());
    assert!(lines.len() > 20, "{lines:?}");
    lines.extend(["put users 1 {}".to_owned(), "get --help".to_owned(), format!("token revoke {TOKEN}")]);
    lines.push("token revoke MARKER0123456789".to_owned());
    lines.push(format!("get users 1 --router http://user:MARKER@{}", router.addr));
    for line in &lines {
        for token in [TOKEN, "MARKER-unknown", "MARKER malformed"] {
            seen += &format!("{:?}\n", shell.with("BOROUGH_TOKEN", token).run(line).await?);
        }
    }
    let jwts = [json!({}), json!({"exp": 1}), json!({"aud": "MARKER"}), json!({"iss": "MARKER"})]
        .map(|claims| hs256(&claims));
    let headers = jwts.iter().chain(&secrets).map(|token| bearer(token));
    for header in headers.chain([bearer(TOKEN), bearer("MARKER x"), "Basic MARKER".to_owned()]) {
        let http = &router.http;
        for call in [
            http.get("/admin/v1/whoami"),
            http.get("/v1/users?access_token=MARKER"),
            http.delete(&format!("/admin/v1/tokens/{TOKEN}")),
        ] {
            let answer = call.header("authorization", &header).send().await?;
            seen += &format!("{:?} {}\n", answer.headers, String::from_utf8(answer.body)?);
        }
    }
    secrets.extend(jwts.iter().filter_map(|jwt| jwt.rsplit('.').next()).map(str::to_owned));
    for name in ["ca.key", "node.key", "router.key", "admin.key"] {
        secrets.push(fs::read_to_string(dir.join(name))?.lines().nth(1).context("key")?.to_owned());
    }

    // Secrets in the wrong place, and damaged files that hold them.
    let key = fs::read_to_string(dir.join("router.key"))?;
    let start = format!("router --listen 127.0.0.1:0 --nodes {} {flags}", node.addr);
    for settings in [
        format!("token = {TOKEN}"),
        format!("auth.tokens = ['{TOKEN}']"),
        format!("[[auth.tokens]]\nsha256 = '{TOKEN}'"),
        format!("[[auth.jwt]]\nsecret = '{SECRET}'"),
        format!("[[auth.jwt]]\nissuer = 'a'\naudience = 'b'\nsecret-file = '{SECRET}'"),
        format!("[[auth.jwt]]\nissuer = 'a'\naudience = 'b'\njwks = '{}'", json!({"keys": [{"k": SECRET}]})),
        format!("[tls]\ncert = '{}/router.crt'\nkey = '''{key}'''", dir.display()),
    ] {
        fs::write(&config, settings)?;
        seen += &shell.exits(&start, 78, "").await?;
    }
    for name in ["router.key", "ca.key"] {
        fs::write(dir.join(name), key.replace('\n', ""))?;
        seen += &shell.exits(&format!("cert show {}", dir.join(name).display()), 1, "problem").await?;
    }
    seen += &shell.exits("cert node --force", 1, "ca.key").await?;
    router.signal(Signal::SIGHUP)?;
    logged(process(&router)?, "failed to reload cluster-tls", 1).await?;

    let debug = Http::new(&format!("http://{}", node.admin))?.get("/debug/replicas").expect(200).await?.body;
    seen += &String::from_utf8_lossy(&[debug, fs::read(node.data_dir.join("map.bin"))?].concat());
    for (server, addr) in [(process(&node)?, &node.admin), (process(&router)?, &router.addr)] {
        let log = fs::read_to_string(server.log_path())?;
        assert!(log.contains("TRACE"));
        seen.extend([log, server.stdout(), metrics(addr).await?]);
    }
    for secret in &secrets {
        assert_eq!(seen.lines().find(|line| line.contains(secret)), None, "{secret}");
    }
    Ok(())
}
