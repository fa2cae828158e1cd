//! The promise of a standby, whose writes are the cuts that it installs.

use anyhow::{Context as _, Result, ensure};
use borough_proto::health::conditions::Kind;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::Process;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::fault::breakpoint::Breakpoint;
use jepsen_tests::wait::until;
use serde_json::json;

use super::{BACK_UP, Operator, Trial, admin, back_up};

pub const KINDS: &[Kind] = &[Kind::STANDBY_BEHIND, Kind::PROMOTION_UNFINISHED];

/// Starts `borough standby VERB` with the primary's backups.
fn start(trial: &Trial<'_>, primary: &Cluster, verb: &str) -> Result<Process> {
    let location = primary.dir().join("mount/backups").display().to_string();
    let args = ["standby", verb, "--from", location.as_str()].map(str::to_owned);
    Process::start(verb, trial.cluster.dir(), &args, &trial.operator().env)
}

/// Writes a document on the primary, and waits until the standby has installed the cut with it.
async fn follow(trial: &Trial<'_>, primary: &Cluster, cut: u64) -> Result<()> {
    primary.http().put(&format!("/v1/users/{cut}"), &json!({})).expect(201).await?;
    back_up(primary, &Operator::at(primary.router.http.base()), BACK_UP).await?;
    let admin = admin(&trial.cluster)?;
    let installing = until(HEAL_LIMIT, "the cut", || async {
        let standby = admin.describe_cluster().await?.standby.context("no standby")?;
        check_eq!((standby.state.as_str(), standby.cut), ("installed", cut));
        Ok(())
    });
    Box::pin(installing).await.with_context(|| trial.cluster.logs(10))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: kills nodes under health conditions"]
async fn a_standby_that_lags_and_an_interrupted_promotion() -> Result<()> {
    let mut untested = KINDS.to_vec();
    let alone = Options { nodes: 1, replicas: 1, shards: 1, ..Options::steady() };
    let primary = Box::pin(Cluster::start(alone)).await?;
    let mut trial = Trial::led_by_last(3, 3, &[("BOROUGH_STANDBY_LAG_MAX", "1s")], &mut untested).await?;
    back_up(&primary, &Operator::at(primary.router.http.base()), BACK_UP).await?;
    let mut worker = start(&trial, &primary, "run")?;
    Box::pin(follow(&trial, &primary, 2)).await?;
    trial.provoked(&[Kind::STANDBY_BEHIND], 1..=1).await?;
    trial.last()?.kill()?;
    Box::pin(follow(&trial, &primary, 3)).await?;
    worker.kill()?;
    trial.last()?.launch().await?;
    trial.last()?.wait_ready().await?;
    trial.last_leads().await?;

    let raised = Breakpoint::set(trial.last()?, "versions-raised")?;
    let mut promotion = start(&trial, &primary, "promote")?;
    ensure!(raised.hit_during(tokio::time::sleep(HEAL_LIMIT)).await, "{}", promotion.stderr());
    promotion.kill()?;
    trial.last()?.kill()?;
    trial.last()?.launch().await?;
    trial.limited_by("its promotion is unfinished").await?;
    trial.survives(&[Kind::PROMOTION_UNFINISHED], 0..=0).await?;
    trial.finish()
}
