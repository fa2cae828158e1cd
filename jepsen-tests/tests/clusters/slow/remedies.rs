//! Brings a cluster into each state that `borough doctor` reports, and follows the remedy that it prints.
//!
//! Remedies that need a fixture of their own are followed where that is: see "Remedies" in docs/internals/testing.md.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use borough_client::http_api::ClusterEvent;
use borough_client::{Admin, Client, Finding, Level, Report};
use borough_proto::health::conditions::{self, Kind};
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, Preload};
use jepsen_tests::fault::preload;
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::wait::until;
use serde_json::json;

use crate::operations::monitoring::{env, metric};

mod long;
mod machine;
pub mod open_files;
mod scrub;
pub mod tokens;

/// Somebody who has the command line, and does what it says.
pub struct Operator {
    pub env: Vec<(String, String)>,
}

impl Operator {
    pub fn at(router: &str) -> Self {
        Self { env: env(&[("BOROUGH_ROUTER", router)]) }
    }

    /// The exit code, stdout and stderr of `borough LINE`.
    pub async fn run(&self, line: &str) -> Result<(Option<i32>, String, String)> {
        let args: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
        let output = jepsen_tests::cluster::process::run(&args, &self.env, b"", HEAL_LIMIT).await?;
        Ok((output.status.code(), String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?))
    }

    pub async fn ok(&self, line: &str) -> Result<String> {
        let (code, stdout, stderr) = self.run(line).await?;
        check_eq!(code, Some(0), "{line}: {stdout}{stderr}");
        Ok(stdout)
    }

    async fn report(&self) -> Result<Report> {
        let (code, stdout, stderr) = self.run("doctor --json").await?;
        let report: Report = serde_json::from_str(&stdout).context(stderr)?;
        check_eq!(code, Some(i32::from(!report.ok)));
        Ok(report)
    }

    /// Waits until the doctor reports a problem with `text`.
    pub async fn finds(&self, text: &str) -> Result<Finding> {
        until(HEAL_LIMIT, text, || async {
            let report = self.report().await?;
            let found = report.findings.iter().find(|found| found.problem.contains(text));
            found.cloned().with_context(|| format!("{report:?}"))
        })
        .await
    }

    /// Waits until the doctor passes `check`.
    pub async fn passes(&self, check: &str) -> Result<()> {
        until(HEAL_LIMIT, check, || async {
            let report = self.report().await?;
            ensure!(
                report.findings.iter().any(|it| it.check == check && it.level == Level::Ok),
                "{report:?}"
            );
            Ok(())
        })
        .await
    }

    /// Runs the command in `remedy` that starts with `start`, with its placeholders filled in.
    pub async fn follow(&self, remedy: &str, start: &str, values: &[(&str, &str)]) -> Result<String> {
        let mut commands = remedy.split('`').filter_map(|part| part.strip_prefix("borough "));
        let line = commands.find(|line| line.starts_with(start)).context(remedy.to_owned())?;
        self.ok(&values.iter().fold(line.to_owned(), |line, (name, value)| line.replace(name, value))).await
    }
}

fn admin(cluster: &Cluster) -> Result<Admin> {
    Ok(Client::builder().router(cluster.router.http.base()).build()?.admin())
}

/// Waits until the status, its command, the console's findings and the metric all show a condition.
pub async fn shown_everywhere(cluster: &Cluster, kind: Kind) -> Result<()> {
    let (admin, operator) = (admin(cluster)?, Operator::at(cluster.router.http.base()));
    until(HEAL_LIMIT, kind.name, || async {
        let raised = admin.conditions().await?;
        let found = raised.iter().find(|found| found.is(kind)).with_context(|| format!("{raised:?}"))?;
        let (.., printed) = operator.run("cluster status").await?;
        ensure!(printed.contains(&format!("  fix: {}\n", found.remedy)), "{printed}");
        let findings = admin.findings().await?.findings;
        ensure!(findings.iter().any(|it| it.check == kind.check && it.fix == found.remedy), "{findings:?}");
        let series = format!("borough_cluster_conditions{{kind=\"{}\"}}", kind.name);
        let running = cluster.nodes.iter().filter(|node| node.running());
        let values = futures::future::try_join_all(running.map(|node| metric(&node.admin, &series))).await?;
        ensure!(values.iter().any(|&value| value > 0.0), "{series} is 0");
        Ok(())
    })
    .await
}

/// Waits until the events have messages with these texts, in this order.
async fn happened(cluster: &Cluster, texts: &[&str]) -> Result<Vec<ClusterEvent>> {
    let admin = admin(cluster)?;
    until(HEAL_LIMIT, "the events", || async {
        let events = admin.events().await?.items;
        let mut later = events.iter().rev();
        ensure!(
            texts.iter().all(|text| later.any(|event| event.message.contains(text))),
            "{texts:?} in {events:#?}"
        );
        Ok(events)
    })
    .await
}

async fn restart(cluster: &mut Cluster, id: u64, variables: &[(&str, &str)]) -> Result<()> {
    let node = cluster.node_mut(id)?;
    node.terminate().await?;
    node.launch.env.extend(env(variables));
    node.launch().await
}

fn options() -> Options {
    let env = env(&[("BOROUGH_LIMITS__CUT_HOLD_MAX", "2s"), ("BOROUGH_PLACEMENT__SETTLE", "1s")]);
    Options { shards: 2, env, ..Options::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn for_one_node() -> Result<()> {
    let preload = Some(Preload { library: preload::library()?.to_owned(), journal: false });
    let mut cluster = Cluster::start(Options { nodes: 1, replicas: 1, preload, ..options() }).await?;
    let operator = &Operator::at(cluster.router.http.base());
    let mut cases = Cases::new();
    cases.run("the node's machine", machine::remedies(&cluster)).await;
    cases.run("a router without nodes", stopped(&mut cluster, operator)).await;
    cases.run("missing and failing backups", backups(&cluster, operator)).await;
    cases.run("settings that need a restart", settings(&mut cluster, operator)).await;
    cases.run("too many open files", open_files::remedy(&cluster, operator)).await;
    cases.run("an overdue scrub", scrub::overdue(&mut cluster, operator)).await;
    cases.run("a wrong clock", clock(&cluster, operator)).await;
    cases.run("more data than sled's cache", engine(&mut cluster, operator)).await;
    cases.run("an expiring token", Box::pin(tokens::expiring(&cluster, operator))).await;
    cases.run("tokens", open_access(operator)).await;
    cases.finish().with_context(|| cluster.logs(10))
}

async fn stopped(cluster: &mut Cluster, operator: &Operator) -> Result<()> {
    let node = cluster.node_mut(1)?;
    node.terminate().await?;
    ensure!(operator.finds("the router reaches no node").await?.fix.starts_with("check that the nodes run"));
    node.launch().await?;
    operator.passes("status").await
}

async fn back_up(cluster: &Cluster, operator: &Operator, remedy: &str) -> Result<String> {
    let location = cluster.dir().join("mount/backups");
    operator.follow(remedy, "backup run", &[("LOCATION", &location.to_string_lossy())]).await
}

async fn backups(cluster: &Cluster, operator: &Operator) -> Result<()> {
    operator.passes("backups").await.context("an empty cluster needs no backup")?;
    cluster.http().put("/v1/users/1", &json!({})).expect(201).await?;
    let missing = operator.finds("never been backed up").await?;
    shown_everywhere(cluster, Kind::BACKUP_MISSING).await?;
    happened(cluster, &["never been backed up"]).await?;
    operator.ok("doctor").await?;

    let mount = cluster.dir().join("mount");
    std::fs::write(&mount, "a file is in the way")?;
    ensure!(back_up(cluster, operator, &missing.fix).await.is_err());
    let failing = operator.finds("the last backup failed").await?;
    ensure!(failing.level == Level::Warning && failing.problem.contains("mount/backups"), "{failing:?}");
    shown_everywhere(cluster, Kind::BACKUP_FAILING).await?;
    happened(cluster, &["never been backed up", "the last backup failed"]).await?;
    std::fs::remove_file(mount)?;
    // Nothing was written since the failure, and the backup must still count as the later of the two.
    back_up(cluster, operator, &failing.fix).await?;
    operator.passes("backups").await?;
    check_eq!(admin(cluster)?.describe_cluster().await?.backup.map(|last| last.cut), Some(1));

    back_up(cluster, operator, "run `borough backup run --to LOCATION --one-off`").await?;
    let gap = operator.finds("changes are not being recorded").await?;
    shown_everywhere(cluster, Kind::BACKUP_GAP).await?;
    back_up(cluster, operator, &gap.fix).await?;
    operator.finds("cannot restore the moments from").await.map(drop)
}

async fn settings(cluster: &mut Cluster, operator: &Operator) -> Result<()> {
    let (cache, keys, age) =
        ("BOROUGH_ENGINE_CACHE_BYTES", "BOROUGH_LIMITS__IDEMPOTENCY_BYTES_MAX", "BOROUGH_BACKUP_AGE_MAX");
    let large = json!({"text": "x".repeat(1_000_000)});
    for id in 0..9 {
        cluster.http().put(&format!("/v1/users/large-{id}"), &large).expect(201).await?;
    }
    restart(cluster, 1, &[(cache, "8388608"), (keys, "65536"), (age, "1h")]).await?;
    ensure!(operator.finds("sled slows down").await?.fix.contains("raise engine-cache-bytes"));
    ensure!(operator.finds("sets limits.idempotency-bytes-max").await?.fix.contains("remove that setting"));
    shown_everywhere(cluster, Kind::KEYS_EVICTED).await?;
    cluster.node_mut(1)?.launch.env.retain(|(name, _)| name != keys);
    restart(cluster, 1, &[(cache, "67108864"), (age, "1ms")]).await?;
    operator.passes("engines").await?;
    operator.passes("retries").await?;

    let stale = operator.finds("the newest backup is").await?;
    shown_everywhere(cluster, Kind::BACKUP_STALE).await?;
    back_up(cluster, operator, &stale.fix).await?;
    ensure!(stale.fix.contains("set backup-age-max to 0s"));
    restart(cluster, 1, &[(age, "0s")]).await?;
    operator.passes("backups").await
}

async fn clock(cluster: &Cluster, operator: &Operator) -> Result<()> {
    let shim = cluster.nodes.first().context("no node")?.shim()?;
    shim.set(Word::WallOffsetNs, (-60_000_000_000_i64).cast_unsigned())?;
    operator.finds("ahead of node 1").await?;
    shim.set(Word::WallOffsetNs, 0)?;
    operator.passes("clocks").await
}

async fn engine(cluster: &mut Cluster, operator: &Operator) -> Result<()> {
    restart(cluster, 1, &[("BOROUGH_ENGINE_CACHE_BYTES", "8388608")]).await?;
    let fix = operator.finds("sled slows down").await?.fix;
    operator.follow(&fix, "cluster set-engine", &[]).await?;
    operator.passes("engines").await?;
    happened(cluster, &["(engine) finished"]).await.map(drop)
}

async fn open_access(anonymous: &Operator) -> Result<()> {
    let open = anonymous.finds("tokens are not required").await?;
    let signed_in = |created: String| Operator {
        env: [anonymous.env.clone(), env(&[("BOROUGH_TOKEN", created.trim())])].concat(),
    };
    let first = signed_in(anonymous.follow(&open.fix, "token create", &[("NAME", "first")]).await?);
    first.follow(&open.fix, "auth require", &[]).await?;
    ensure!(anonymous.finds("cannot check the cluster").await?.fix.contains("an admin token"));
    first.ok("token create lasting --right read").await?;
    first.ok("token create brief --right read --ttl 1d").await?;
    let fix = first.finds("without an expiry").await?.fix;
    first.follow(&fix, "token create", &[("NAME", "lasting-2"), ("RIGHT", "read")]).await?;
    first.ok("token revoke lasting").await?;
    first.passes("tokens").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn for_several_nodes() -> Result<()> {
    let zones = ["a", "a", "b", "c", "e"].map(str::to_owned).to_vec();
    let mut options = Options { nodes: 1, zones, ..options() };
    options.env.extend(env(&[("BOROUGH_LIMITS__SNAPSHOT_BYTES_PER_SECOND", "65536")]));
    let mut cluster = Cluster::start(options).await?;
    let operator = &Operator::at(cluster.router.http.base());
    let result = async {
        grow(&mut cluster, operator).await.context("too few nodes")?;
        bring_back(&mut cluster, operator).await.context("a stopped node")?;
        replace(&mut cluster, operator).await.context("a dead node")?;
        lose_quorum(&mut cluster, operator).await.context("a lost quorum")?;
        cluster.add_node().await?;
        cluster.wait_placed(&cluster.members(HEAL_LIMIT).await?, HEAL_LIMIT).await?;
        stuck_drain(&cluster, operator).await.context("a stuck operation")
    };
    Box::pin(result).await.with_context(|| cluster.logs(10))
}

async fn grow(cluster: &mut Cluster, operator: &Operator) -> Result<()> {
    happened(cluster, &["the cluster has one node"]).await?;
    for nodes in ["one node", "two nodes"] {
        ensure!(operator.finds(nodes).await?.fix.contains("borough node --join"));
        cluster.add_node().await?;
    }
    operator.passes("redundancy").await?;
    cluster.wait_placed(&[1, 2, 3], HEAL_LIMIT).await?;
    let shared = operator.finds("share a zone").await?;
    restart(cluster, 2, &[("BOROUGH_ZONE", "d")]).await?;
    cluster.node_mut(2)?.wait_ready().await?;
    cluster.wait_whole(HEAL_LIMIT).await?;
    // On a terminal, the command asks instead.
    operator.follow(&shared.fix, "cluster rebalance", &[("rebalance", "rebalance --yes")]).await?;
    operator.passes("zones").await?;
    happened(cluster, &["joined", "joined", "restarted with version"]).await.map(drop)
}

/// The remedy that a cluster in this state will print in seven hours.
async fn remedy_for_operation(cluster: &Cluster) -> Result<String> {
    let later_ms = (UNIX_EPOCH.elapsed()? + Duration::from_secs(7 * 3600)).as_millis().try_into()?;
    let raised = conditions::of_status(&cluster.status().await?, &Default::default(), None, later_ms);
    let is_drain =
        |found: &conditions::Condition| found.is(Kind::OPERATION_STUCK) && found.message.starts_with("drain");
    Ok(raised.into_iter().find(is_drain).context("no drain is stuck")?.remedy)
}

/// Copying is throttled, so this must be the last step that moves a replica.
async fn stuck_drain(cluster: &Cluster, operator: &Operator) -> Result<()> {
    let status = cluster.wait_whole(HEAL_LIMIT).await?;
    let large = json!({"text": "x".repeat(1_000_000)});
    for id in 0..16 {
        cluster.http().put(&format!("/v1/users/{id}"), &large).expect(201).await?;
    }
    let drained = *status.shards.first().and_then(|shard| shard.replicas.first()).context("no replica")?;
    let admin = admin(cluster)?.deadline(HEAL_LIMIT);
    let drain = admin.drain(drained).await?;
    admin.pause(&drain.id).await?;
    operator.follow(&remedy_for_operation(cluster).await?, "cluster resume", &[]).await?;
    operator.follow(&remedy_for_operation(cluster).await?, "cluster cancel", &[]).await?;
    let name = format!("operation {} (drain of node {drained})", drain.id);
    happened(cluster, &[&format!("{name} started"), &format!("{name} was cancelled")]).await.map(drop)
}

async fn bring_back(cluster: &mut Cluster, operator: &Operator) -> Result<()> {
    let target = 3;
    cluster.node_mut(target)?.kill()?;
    // The remedy is another one until the shards that it led have reported new leaders.
    until(HEAL_LIMIT, "a leader for every shard", || async {
        let fix = operator.finds(&format!("node {target} (")).await?.fix;
        ensure!(fix.starts_with("restart it"), "{fix}");
        Ok(())
    })
    .await?;
    let fix = operator.finds("under-replicated").await?.fix;
    ensure!(fix.starts_with("bring back their nodes"), "{fix}");
    let down = "so its replicas are out of service";
    happened(cluster, &[down]).await?;
    cluster.node_mut(target)?.launch().await?;
    operator.passes("nodes").await?;
    operator.passes("shards").await?;
    happened(cluster, &[down, &format!("node {target} is up again")]).await.map(drop)
}

/// The node that dies has recorded the events so far.
async fn replace(cluster: &mut Cluster, operator: &Operator) -> Result<()> {
    cluster.wait_whole(HEAL_LIMIT).await?;
    let dead = until(HEAL_LIMIT, "a meta leader", || cluster.meta_leader()).await?;
    cluster.node_mut(dead)?.kill()?;
    shown_everywhere(cluster, Kind::NODE_DOWN).await?;
    cluster.add_node().await?;
    cluster.members(HEAL_LIMIT).await?;
    let fix = until(HEAL_LIMIT, "a quorum for every shard", || async {
        let fix = operator.finds(&format!("node {dead} (")).await?.fix;
        ensure!(fix.contains("cluster remove"), "{fix}");
        Ok(fix)
    });
    operator.follow(&fix.await?, "cluster remove", &[]).await?;
    operator.passes("nodes").await?;
    operator.passes("shards").await?;
    cluster.node_mut(dead)?.retired = true;
    cluster.wait_placed(&cluster.members(HEAL_LIMIT).await?, HEAL_LIMIT).await?;
    happened(cluster, &["the cluster has one node", "leads the meta group", "was removed"]).await?;
    let printed = operator.ok("cluster events").await?;
    ensure!(printed.lines().any(|line| line.contains("Z  error    node ")), "{printed}");
    Ok(())
}

async fn lose_quorum(cluster: &mut Cluster, operator: &Operator) -> Result<()> {
    cluster.wait_whole(HEAL_LIMIT).await?;
    let survivor = until(HEAL_LIMIT, "a meta leader", || cluster.meta_leader()).await?;
    let status = cluster.status().await?;
    let others = status.nodes.iter().filter(|node| node.state == "up" && node.id != survivor);
    let others: Vec<u64> = others.map(|node| node.id).collect();
    others.iter().try_for_each(|&id| cluster.node_mut(id)?.kill())?;
    // A leader that has lost its quorum still serves the status, and a restarted node does not.
    for has_restarted in [false, true] {
        if has_restarted {
            restart(cluster, survivor, &[]).await?;
        }
        ensure!(operator.finds("cannot repair itself").await?.fix.contains("start the stopped nodes"));
        let (code, printed, _) = operator.run("doctor").await?;
        ensure!(code == Some(1) && printed.starts_with("error: ") && !printed.contains("ok: "), "{printed}");
        ensure!(!printed.contains("cluster remove"), "{printed}");
        shown_everywhere(cluster, Kind::NO_QUORUM).await?;
        happened(cluster, &["has no quorum of the meta group"]).await?;
    }
    for id in others {
        cluster.node_mut(id)?.launch().await?;
    }
    operator.passes("status").await?;
    operator.passes("shards").await?;
    happened(cluster, &["has no quorum", "resolved: node"]).await.map(drop)
}
