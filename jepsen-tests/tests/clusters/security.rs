//! Tokens, JWTs and TLS, against real processes.

mod access;
mod auth;
mod certificates;
mod consumers;
mod feeds;
mod guarded;
mod jwt;
mod narrow;
mod revocation;
mod rotation;
mod secrets;
mod tokens;

use std::path::Path;
use std::process::Output;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_launch::process::Process;
use jepsen_tests::cluster::{Cluster, Member, Options, Router};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;

const LIMIT: Duration = Duration::from_secs(90);

/// Runs `borough` commands, given as one line, with a set of variables.
#[derive(Clone, Default)]
struct Shell(Vec<(String, String)>);

impl Shell {
    fn of(router: &Router) -> Self {
        Self::default().with("BOROUGH_ROUTER", router.http.base())
    }

    /// With a new CA in `dir`, and a certificate for each role.
    async fn with_certificates(dir: &Path) -> Result<Self> {
        let shell = Self::default().with("BOROUGH_CERT_DIR", dir.display());
        for what in ["ca", "node", "router", "admin", "client app"] {
            shell.ok(&format!("cert {what}")).await?;
        }
        Ok(shell.with("BOROUGH_CA", dir.join("ca.crt").display()))
    }

    fn with(&self, name: &str, value: impl ToString) -> Self {
        Self([self.0.as_slice(), &[(name.to_owned(), value.to_string())]].concat())
    }

    async fn run(&self, line: &str) -> Result<Output> {
        jepsen_tests::cluster::process::run(&words(line), &self.0, b"", LIMIT).await
    }

    /// The standard output of a command that must succeed.
    async fn ok(&self, line: &str) -> Result<String> {
        let output = self.run(line).await?;
        ensure!(output.status.success(), "{line}: {output:?}");
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    /// All output of a command that must exit with `code` and print `text`.
    async fn exits(&self, line: &str, code: i32, text: &str) -> Result<String> {
        let output = self.run(line).await?;
        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(
            output.status.code() == Some(code) && printed.contains(text),
            "{line}: expected {code} and {text:?}, got {}: {printed}",
            output.status
        );
        Ok(printed)
    }
}

fn words(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}

/// Flags that make a server use the certificate `name` in `dir` within the cluster.
fn cluster_tls(dir: &Path, name: &str) -> String {
    let dir = dir.display();
    format!(
        "--set=cluster-tls.ca={dir}/ca.crt --set=cluster-tls.cert={dir}/{name}.crt --set=cluster-tls.key={dir}/{name}.key"
    )
}

/// Flags that make a router serve HTTPS.
fn rest_tls(dir: &Path) -> String {
    format!("--set=tls.cert={0}/router.crt --set=tls.key={0}/router.key", dir.display())
}

async fn one_node() -> Result<Cluster> {
    Cluster::start(Options { nodes: 1, shards: 2, replicas: 1, ..Options::steady() }).await
}

/// Starts another router with `settings` in the cluster's `router.toml`.
async fn router_with(cluster: &Cluster, settings: &str) -> Result<Router> {
    let file = cluster.dir().join("router.toml");
    std::fs::write(&file, settings)?;
    let args = ["--log-format=json", "--config", file.to_str().context("path")?];
    cluster.start_router("configured", &args).await
}

fn bearer(token: &str) -> String {
    format!("Bearer {token}")
}

/// Waits until listing `users` with `token` gives `status`.
async fn becomes(http: &Http, token: &str, status: u16) -> Result<()> {
    until(LIMIT, "the token's status", || {
        http.get("/v1/users").header("authorization", &bearer(token)).expect(status)
    })
    .await
    .map(drop)
}

fn process(member: &Member) -> Result<&Process> {
    member.process.as_ref().context("not running")
}

/// Waits until the log has `text` at least `times` times.
async fn logged(process: &Process, text: &str, times: usize) -> Result<()> {
    until(LIMIT, text, || async {
        ensure!(process.stderr().matches(text).count() >= times, "{}", process.log_tail(20));
        Ok(())
    })
    .await
}

/// The `/metrics` page at `addr`.
async fn metrics(addr: &str) -> Result<String> {
    Ok(String::from_utf8(Http::new(&format!("http://{addr}"))?.get("/metrics").expect(200).await?.body)?)
}

async fn metric(addr: &str, series: &str) -> Result<f64> {
    until(LIMIT, series, || async {
        Ok(metrics(addr)
            .await?
            .lines()
            .find_map(|line| line.strip_prefix(series))
            .context("absent")?
            .trim()
            .parse()?)
    })
    .await
}
