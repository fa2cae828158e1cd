//! The shipped alert rules and dashboard in a real Prometheus, against real faults. Run with `.ci/full alerts`.
//!
//! Only the rules' durations are shortened here. `alerts.test.yaml` checks the real ones.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_launch::local_cluster::Port;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::{Process, run_plain};
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, Preload};
use jepsen_tests::fault::breakpoint::HeldStart;
use jepsen_tests::fault::preload;
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::wait::until;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::{Child, Command};

use super::{env, read, restart_router, scrape};

const SHORTENED: [(&str, &str); 5] =
    [("[6h], 86400", "[20s], 80"), ("[5m]", "[10s]"), ("[1m]", "[3s]"), ("> 21600", "> 5"), ("> 900", "> 5")];
const SHORT_QUEUE: (&str, &str) = ("BOROUGH_LIMITS__QUEUE_LENGTH_MIN", "16");
const DOWN_AFTER: (&str, &str) = ("BOROUGH_RAFT__DOWN_AFTER", "20s");

struct Prometheus {
    _process: Child,
    dir: TempDir,
    port: Port,
    /// Alerts whose fault has not been tried yet.
    untested: BTreeSet<String>,
}

impl Prometheus {
    fn start(routers: &[String]) -> Result<Self> {
        let (dir, port) = (tempfile::tempdir()?, Port::pick()?);
        let rules = read("deploy/monitoring/alerts.yaml")?;
        let rules = SHORTENED.iter().fold(rules, |rules, (long, short)| rules.replace(long, short));
        let lines = rules.lines().map(|line| match line.trim().strip_prefix("for: ") {
            // Twice the five-minute window, as shipped: one slow fsync leaves the window before the alert fires.
            Some("10m") => "        for: 20s",
            Some(_) => "        for: 3s",
            None => line,
        });
        std::fs::write(dir.path().join("alerts.yaml"), lines.collect::<Vec<_>>().join("\n"))?;
        let config = json!({
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["alerts.yaml"],
            "scrape_configs": [{
                "job_name": "borough",
                "static_configs": [{"targets": routers}],
                "file_sd_configs": [{"files": ["nodes.json"], "refresh_interval": "1s"}],
            }],
        });
        std::fs::write(dir.path().join("prometheus.yml"), config.to_string())?;
        let process = Command::new("prometheus")
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--log.level=error"])
            .arg(format!("--web.listen-address={}", port.addr()))
            .current_dir(&dir)
            .kill_on_drop(true)
            .spawn()
            .context("start prometheus")?;
        let untested =
            rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).map(str::to_owned);
        Ok(Self { _process: process, dir, port, untested: untested.collect() })
    }

    /// Must be called after every restart, because a node's admin port changes.
    fn scrape_nodes(&self, cluster: &Cluster) -> Result<()> {
        let nodes = cluster.nodes.iter();
        let nodes = nodes.map(|node| json!({"targets": [node.admin], "labels": {"instance": node.name()}}));
        let next = self.dir.path().join("next.json");
        std::fs::write(&next, nodes.collect::<Value>().to_string())?;
        Ok(std::fs::rename(next, self.dir.path().join("nodes.json"))?)
    }

    async fn query(&self, query: &str) -> Result<Vec<Value>> {
        let request = jepsen_tests::http::raw_builder()
            .build()?
            .get(format!("http://{}/api/v1/query", self.port.addr()));
        let reply: Value = request.query(&[("query", query)]).send().await?.json().await?;
        reply
            .pointer("/data/result")
            .and_then(Value::as_array)
            .cloned()
            .with_context(|| format!("{query}: {reply}"))
    }

    async fn wait_for(&self, query: &str) -> Result<()> {
        until(HEAL_LIMIT, query, || async {
            tokio::time::sleep(Duration::from_millis(250)).await;
            self.query(query).await?.first().map(drop).context("no result")
        })
        .await
    }

    async fn expect(&mut self, alerts: &[&str]) -> Result<()> {
        for alert in alerts {
            self.wait_for(&format!(r#"ALERTS{{alertname="{alert}", alertstate="firing"}}"#)).await?;
            println!("{alert} fired");
            self.untested.remove(*alert);
        }
        Ok(())
    }
}

/// Keeps `writers` writes in flight while `work` runs.
async fn under_load(
    cluster: &Cluster,
    writers: usize,
    timeout_ms: &str,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    let write = async |n| {
        loop {
            let put = cluster.router.http.put(&format!("/v1/users/{n}"), &json!({}));
            let _any_outcome = put.header("borough-timeout-ms", timeout_ms).send().await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        result = work => result,
        _ = futures::future::join_all((0..writers).map(write)) => anyhow::bail!("the load ended"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs prometheus and promtool"]
async fn each_alert_fires_for_its_fault_and_none_on_a_healthy_cluster() -> Result<()> {
    let preload = Some(Preload { library: preload::library()?.to_owned(), journal: false });
    let env = env(&[
        SHORT_QUEUE,
        DOWN_AFTER,
        ("BOROUGH_PLACEMENT__SETTLE", "1s"),
        ("BOROUGH_LIMITS__IDEMPOTENCY_BYTES_MAX", "65536"),
        ("BOROUGH_LIMITS__CHANGES_HELD_BYTES_MAX", "4194304"),
    ]);
    let mut cluster =
        Cluster::start(Options { nodes: 5, shards: 5, env, preload, ..Options::default() }).await?;
    cluster.wait_placed(&cluster.members(HEAL_LIMIT).await?, HEAL_LIMIT).await?;
    restart_router(&mut cluster, &[SHORT_QUEUE]).await?;
    let backups = cluster.dir().join("backups");
    back_up(&cluster, &backups, &[], true).await?;
    let spare = Port::pick()?;
    let mut prometheus = Prometheus::start(&[cluster.router.addr.clone(), spare.addr()])?;
    prometheus.scrape_nodes(&cluster)?;
    under_load(&cluster, 4, "10000", healthy(&cluster, &prometheus)).await?;
    slow_disks(&cluster, &mut prometheus).await?;
    careless_router(&cluster, &spare, &mut prometheus).await?;
    let shim = cluster.nodes.first().context("no node")?.shim()?;
    shim.set(Word::WallOffsetNs, (-60_000_000_000_i64).cast_unsigned())?;
    prometheus.expect(&["ClockWrong"]).await?;
    shim.set(Word::WallOffsetNs, 0)?;
    crate::slow::remedies::open_files::near_limit(&cluster, prometheus.expect(&["TooManyOpenFiles"])).await?;
    shim.set(Word::DiskFull, 1)?;
    prometheus.expect(&["DiskFull", "DiskFillsUp"]).await?;
    shim.set(Word::DiskFull, 0)?;
    cluster.nodes.iter().try_for_each(|node| node.shim()?.set(Word::FreeBytes, 200 << 20))?;
    prometheus.expect(&["WritesBlocked"]).await?;
    cluster.nodes.iter().try_for_each(|node| node.shim()?.set(Word::FreeBytes, 0))?;
    prometheus.wait_for("absent(ALERTS)").await?;
    back_up(&cluster, &backups, &["--one-off"], true).await?;
    prometheus.expect(&["BackupGap"]).await?;
    for number in 0..200 {
        cluster.http().put("/v1/users/keyed", &json!({})).key(&format!("{number:0256}")).send().await?;
    }
    prometheus.expect(&["NoRoomForKeys"]).await?;
    cluster.http().create_collection("full", &json!({"maxBytes": 3})).await?;
    cluster.http().put("/v1/full/1", &json!({})).expect(201).await?;
    prometheus.expect(&["CollectionNearQuota"]).await?;
    crate::slow::remedies::tokens::create_aged(&cluster, "shop", 89).await?;
    prometheus.expect(&["TokenExpires"]).await?;
    Box::pin(crate::operations::backups::unfinished::begin(&cluster, "stopped", Duration::ZERO)).await?;
    prometheus.expect(&["RestoreUnfinished"]).await?;
    cluster.http().delete("/admin/v1/collections/stopped").expect(204).await?;
    Box::pin(abandoned_subscription(&cluster, &mut prometheus)).await?;
    Box::pin(stalled_standby(&backups, &mut prometheus)).await?;
    prometheus.scrape_nodes(&cluster)?;
    failing_backups(&mut cluster, &backups, &mut prometheus).await?;
    damaged_replica(&mut cluster, &mut prometheus).await?;
    Box::pin(slow_start(&mut cluster, &mut prometheus)).await?;
    dead_nodes(&mut cluster, &mut prometheus).await?;
    check_eq!(prometheus.untested, BTreeSet::new());
    Ok(())
}

async fn healthy(cluster: &Cluster, prometheus: &Prometheus) -> Result<()> {
    prometheus.wait_for("min(count_over_time(borough_build_info[2m])) > 35").await?;
    check_eq!(
        prometheus.query(r#"count_over_time(ALERTS{alertstate="firing"}[30s])"#).await?,
        [Value::Null; 0]
    );
    let dashboard: Value = serde_json::from_str(&read("deploy/monitoring/borough.json")?)?;
    let panels = dashboard.get("panels").and_then(Value::as_array).context("no panels")?;
    let targets = panels.iter().filter_map(|panel| panel.get("targets")?.as_array()).flatten();
    for query in targets.filter_map(|target| target.get("expr")?.as_str()) {
        let series =
            prometheus.query(&query.replace("$job", "borough").replace("$__rate_interval", "20s")).await?;
        ensure!(
            !series.is_empty() || query.contains("_tls_") || query.contains("_jwks_"),
            "no data: {query}"
        );
    }
    for addr in [&cluster.router.addr, &cluster.nodes.first().context("no node")?.admin] {
        let page = cluster.dir().join("metrics.txt");
        // Only test builds count overtaken messages, and that metric has no help text.
        let text = scrape(addr).await?;
        std::fs::write(
            &page,
            text.split_inclusive('\n').filter(|line| !line.contains("overtaken")).collect::<String>(),
        )?;
        let input = Stdio::from(std::fs::File::open(page)?);
        ensure!(Command::new("promtool").args(["check", "metrics"]).stdin(input).status().await?.success());
    }
    Ok(())
}

async fn slow_disks(cluster: &Cluster, prometheus: &mut Prometheus) -> Result<()> {
    let delay = |ms| cluster.nodes.iter().try_for_each(|node| node.shim()?.set(Word::SyncDelayMs, ms));
    delay(200)?;
    under_load(cluster, 100, "10000", prometheus.expect(&["SlowLog", "Overloaded"])).await?;
    under_load(cluster, 4, "100", prometheus.expect(&["Errors"])).await?;
    delay(0)
}

/// A router with a certificate for one day, and plain HTTP on all interfaces. It belongs to no cluster.
async fn careless_router(cluster: &Cluster, port: &Port, prometheus: &mut Prometheus) -> Result<()> {
    let (dir, nobody) = (cluster.dir().join("certs").display().to_string(), Port::pick()?);
    for (kind, days) in [("ca", "365"), ("router", "1")] {
        ensure!(run_plain(&["cert", kind, "--dir", &dir, "--days", days]).await?.status.success());
    }
    let listen = port.addr().replace("127.0.0.1", "0.0.0.0");
    let mut args =
        vec!["router".to_owned(), format!("--listen={listen}"), format!("--nodes={}", nobody.addr())];
    args.push("--set=insecure=true".to_owned());
    for (key, file) in [("ca", "ca.crt"), ("cert", "router.crt"), ("key", "router.key")] {
        args.push(format!("--set=cluster-tls.{key}={dir}/{file}"));
    }
    let _router = Process::start("careless", cluster.dir(), &args, &[])?;
    prometheus.expect(&["Exposed", "CertificateExpires"]).await
}

async fn abandoned_subscription(cluster: &Cluster, prometheus: &mut Prometheus) -> Result<()> {
    let http = cluster.http();
    http.create_collection("jobs", &json!({})).await?;
    let options = json!({"collection": "jobs", "whenFull": "drop"});
    http.put("/admin/v1/subscriptions/jobs", &options).expect(201).await?;
    http.put("/v1/jobs/1", &json!({})).expect(201).await?;
    prometheus.expect(&["BacklogGrows"]).await?;
    // Four of these fill the backlog.
    for digit in 0..5 {
        http.put("/v1/jobs/1", &json!({"n": digit.to_string().repeat(600_000)})).expect(200).await?;
        if digit == 1 {
            prometheus.expect(&["BacklogHalfFull"]).await?;
        }
    }
    prometheus.expect(&["EventsDropped"]).await?;
    http.delete("/admin/v1/collections/jobs").expect(204).await.map(drop)
}

async fn back_up(cluster: &Cluster, to: &Path, flags: &[&str], succeeds: bool) -> Result<()> {
    let (router, to) = (cluster.router.http.base(), to.to_string_lossy());
    let output = run_plain(&[&["backup", "run", "--router", router, "--to", &to], flags].concat()).await?;
    check_eq!(output.status.success(), succeeds, "{output:?}");
    Ok(())
}

/// No further cut arrives, and no purge is as fast as its period.
async fn stalled_standby(backups: &Path, prometheus: &mut Prometheus) -> Result<()> {
    let env = env(&[("BOROUGH_STANDBY_LAG_MAX", "1s"), ("BOROUGH_PURGE_PERIOD", "1ms")]);
    let standby =
        Cluster::start(Options { nodes: 1, replicas: 1, shards: 1, env, ..Options::default() }).await?;
    let args =
        ["standby", "run", "--from", &backups.to_string_lossy(), "--router", standby.router.http.base()]
            .map(str::to_owned);
    let _worker = Process::start("standby", standby.dir(), &args, &[])?;
    prometheus.scrape_nodes(&standby)?;
    prometheus.expect(&["StandbyBehind", "ErasureOverdue"]).await
}

async fn failing_backups(cluster: &mut Cluster, backups: &Path, prometheus: &mut Prometheus) -> Result<()> {
    std::fs::write(backups.join("file"), "")?;
    back_up(cluster, &backups.join("file/below"), &[], false).await?;
    prometheus.expect(&["BackupFailing"]).await?;
    restart_nodes(cluster, prometheus, ("BOROUGH_BACKUP_AGE_MAX", "1s")).await?;
    prometheus.expect(&["NoRecentBackup"]).await
}

async fn restart_nodes(cluster: &mut Cluster, prometheus: &Prometheus, setting: (&str, &str)) -> Result<()> {
    for node in &mut cluster.nodes {
        node.terminate().await?;
        node.launch.env.retain(|(name, _)| name != setting.0);
        node.launch.env.extend(env(&[setting]));
        node.launch().await?;
    }
    cluster.wait_whole(HEAL_LIMIT).await?;
    prometheus.scrape_nodes(cluster)
}

async fn damaged_replica(cluster: &mut Cluster, prometheus: &mut Prometheus) -> Result<()> {
    // Once the dead node counts as down, a spare one takes its place and the repair is no longer blocked.
    restart_nodes(cluster, prometheus, (DOWN_AFTER.0, "1h")).await?;
    let (_, dead) = crate::slow::storage::damage::block_repair(cluster).await?;
    prometheus.scrape_nodes(cluster)?;
    prometheus.expect(&["DamageFound", "DataAtRisk"]).await?;
    cluster.node_mut(dead)?.launch().await?;
    prometheus.scrape_nodes(cluster)?;
    cluster.wait_placed(&cluster.members(HEAL_LIMIT).await?, HEAL_LIMIT).await?;
    restart_nodes(cluster, prometheus, DOWN_AFTER).await
}

async fn slow_start(cluster: &mut Cluster, prometheus: &mut Prometheus) -> Result<()> {
    let node = cluster.nodes.last_mut().context("no node")?;
    node.terminate().await?;
    HeldStart::spawn(node)?.advancing(prometheus.expect(&["SlowStart"])).await?;
    node.terminate().await?;
    node.launch().await?;
    prometheus.scrape_nodes(cluster)?;
    cluster.wait_placed(&cluster.members(HEAL_LIMIT).await?, HEAL_LIMIT).await.map(drop)
}

async fn dead_nodes(cluster: &mut Cluster, prometheus: &mut Prometheus) -> Result<()> {
    let status = cluster.status().await?;
    let &[first, second, _] = status.shards.first().context("no shard")?.replicas.as_slice() else {
        anyhow::bail!("expected three replicas: {status:?}");
    };
    cluster.node_mut(first)?.kill()?;
    prometheus.expect(&["UnderReplicated"]).await?;
    cluster.node_mut(second)?.kill()?;
    prometheus.expect(&["ShardsUnavailable", "NodeDown"]).await?;
    // A shard without a quorum cannot give up its replica.
    cluster.http().post(&format!("/admin/v1/nodes/{first}:drain"), &json!({})).expect(202).await?;
    prometheus.expect(&["OperationStuck"]).await?;
    // The meta group may have shrunk to the three live nodes by now.
    cluster.nodes.iter_mut().filter(|node| node.running()).skip(1).try_for_each(|node| node.kill())?;
    prometheus.expect(&["NoMetaLeader", "ShardsUnavailable", "NodeDown"]).await?;
    cluster.nodes.iter_mut().filter(|node| node.running()).try_for_each(|node| node.kill())?;
    under_load(cluster, 1, "100", prometheus.expect(&["RouterDisconnected"])).await
}
