//! The command line as people use it: on a terminal, over TLS, with wrong addresses and everyday mistakes.

use std::time::Duration;

use anyhow::{Result, ensure};
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::run;
use jepsen_tests::cluster::{Cluster, Options};

mod addresses;
mod long;
pub mod terminal;

const LIMIT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn everyday_use() -> Result<()> {
    let cluster = Cluster::start(Options { nodes: 1, shards: 4, replicas: 1, ..Options::steady() }).await?;
    let url = cluster.http().base().to_owned();
    let mut cases = Cases::new();
    cases.run("wrong addresses are named", addresses::wrong(&cluster)).await;
    cases.run("commands work over TLS", addresses::tls(&cluster)).await;
    cases.run("mistakes get a hint", hints(&cluster)).await;
    cases.run("UTF-16 files and TTL units are accepted", input(&cluster)).await;
    cases.run("status fits a terminal", terminal::status(&url)).await;
    cases.run("collection delete asks on a terminal", terminal::delete(&url)).await;
    cases.finish()
}

/// Runs `borough LINE` with a document on stdin and checks the exit code. Returns stdout, or stderr after a failure.
async fn borough(router: &str, line: &str, env: &[(&str, &str)], code: i32) -> Result<String> {
    let args: Vec<_> = line.split(' ').map(str::to_owned).collect();
    let env = [env, &[("BOROUGH_ROUTER", router)]].concat();
    let env: Vec<_> = env.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let output = run(&args, &env, b"{\"id\":\"1\"}\n", LIMIT).await?;
    let stderr = String::from_utf8(output.stderr)?;
    check_eq!(output.status.code(), Some(code), "{line} at {router}: {stderr}");
    Ok(if code == 0 { String::from_utf8(output.stdout)? } else { stderr })
}

async fn fails_with(router: &str, line: &str, expected: &str) -> Result<()> {
    let message = borough(router, line, &[], 1).await?;
    ensure!(message.contains(expected), "{line}: expected {expected:?} in: {message}");
    Ok(())
}

async fn hints(cluster: &Cluster) -> Result<()> {
    let url = cluster.http().base().to_owned();
    borough(&url, "collection create posts --sort-key", &[], 0).await?;
    for (line, hint) in [
        ("get users 1 --sort x", "leave out --sort"),
        ("delete users 1 --sort x", "leave out --sort"),
        ("put posts 1 {}", "add --sort"),
        ("list users --partition 1", "not sorted"),
        ("put missing 1 {}", "borough collection create"),
        ("get users missing", "no such document: users/missing"),
    ] {
        fails_with(&url, line, hint).await?;
    }
    let config = cluster.dir().join("tokens.toml");
    let hash = "a".repeat(64);
    std::fs::write(&config, format!("[[auth.tokens]]\nname = 'a'\nsha256 = '{hash}'\nrights = ['read']\n"))?;
    let guarded = cluster.start_router("guarded", &["--config", &config.to_string_lossy()]).await?;
    fails_with(guarded.http.base(), "get users 1", "set BOROUGH_TOKEN").await
}

async fn input(cluster: &Cluster) -> Result<()> {
    let url = cluster.http().base().to_owned();
    let created = borough(&url, "collection create sessions --default-ttl 10m", &[], 0).await?;
    ensure!(created.contains("\"600s\""), "{created}");
    let (path, document) = (cluster.dir().join("utf16.json"), r#"{"id":"1","name":"Zoë"}"#);
    let bytes: Vec<u8> =
        format!("\u{feff}{document}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(&path, bytes)?;
    borough(&url, &format!("put sessions 1 @{} --ttl 3600", path.display()), &[], 0).await?;
    check_eq!(borough(&url, "get sessions 1", &[], 0).await?, format!("{document}\n"));
    Ok(())
}
