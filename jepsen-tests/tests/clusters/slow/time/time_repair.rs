//! `borough cluster repair-time`, after a clock that was wrong at boot and on the future times that release 0.4 stored.

use anyhow::{Context as _, Result, ensure};
use borough_proto::cluster::token::now_ms;
use borough_proto::health::conditions::Kind;
use borough_proto::rest::http_api::{format_time, parse_time};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::Process;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, Preload};
use jepsen_tests::fault::preload;
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use crate::slow::lifecycle::stored_cluster::{lock_stored_cluster, unpack};
use crate::slow::remedies::tokens::create_aged;
use crate::slow::remedies::{Operator, shown_everywhere};

const DAY_MS: u64 = 86_400_000;
const REPAIR: &str = "cluster repair-time --yes --wait";

async fn boot(cluster: &mut Cluster, ahead_ms: u64) -> Result<()> {
    let node = cluster.nodes.first_mut().context("no node")?;
    node.kill()?;
    node.shim()?.set(Word::WallOffsetNs, ahead_ms * 1_000_000)?;
    node.launch().await?;
    cluster.wait_whole(HEAL_LIMIT).await.map(drop)
}

async fn put(http: &Http, path: &str, document: &Value) -> Result<()> {
    until(HEAL_LIMIT, path, || async {
        let answer = http.put(path, document).send().await?;
        ensure!(answer.etag().is_ok(), "{:?}", answer.json());
        Ok(())
    })
    .await
}

async fn expires(http: &Http, path: &str) -> Result<()> {
    until(HEAL_LIMIT, path, || http.get(path).expect(404)).await.map(drop)
}

async fn refused(operator: &Operator, line: &str, text: &str) -> Result<String> {
    let (code, stdout, stderr) = operator.run(line).await?;
    ensure!(code == Some(1) && stderr.contains(text), "{line}: {code:?} {stdout}{stderr}");
    Ok(stdout)
}

async fn erased_through_ms(http: &Http) -> Result<Option<u64>> {
    let status =
        until(HEAL_LIMIT, "the status", || http.get("/admin/v1/cluster").expect(200)).await?.json()?;
    Ok(status.get("erasedThrough").and_then(|time| parse_time(time.as_str()?)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_recovers_from_a_clock_that_was_a_year_ahead() -> Result<()> {
    let preload = Some(Preload { library: preload::library()?.to_owned(), journal: false });
    let options = Options { nodes: 1, replicas: 1, shards: 2, preload, ..Options::failover() };
    let mut cluster = Box::pin(Cluster::start(options)).await?;
    let http = &cluster.http();
    let operator = &Operator::at(http.base());
    ensure!(operator.ok(REPAIR).await?.contains("nothing to repair"));
    http.create_collection("jobs", &json!({})).await?;
    let subscription = json!({"collection": "jobs", "notBefore": "at"});
    http.put("/admin/v1/subscriptions/run", &subscription).expect(201).await?;
    put(http, "/v1/users/session?ttl=2592000s", &json!({})).await?;
    put(http, "/v1/users/archive?ttl=34560000s", &json!({})).await?;
    let archived = http.get("/v1/users/archive").expect(200).await?.need("borough-expires")?.to_owned();

    boot(&mut cluster, 365 * DAY_MS).await?;
    for ids in cluster.ids_by_shard("user", 1).await?.values() {
        put(http, &format!("/v1/users/{}", ids.first().context("no id")?), &json!({})).await?;
    }
    operator.ok("cluster purge --wait").await?;
    create_aged(&cluster, "early", -365).await?;
    ensure!(operator.finds("ahead of this machine's").await?.fix.contains("repair-time"));
    refused(operator, REPAIR, "differs from the cluster's time").await?;

    boot(&mut cluster, 0).await?;
    until(HEAL_LIMIT, "a new purge", || async { erased_through_ms(http).await?.context("it is absent") })
        .await?;
    ensure!(erased_through_ms(http).await? <= Some(now_ms()));
    put(http, "/v1/users/code?ttl=1s", &json!({})).await?;
    put(http, "/v1/jobs/later", &json!({"at": format_time(now_ms() + 7 * DAY_MS)})).await?;
    put(http, "/v1/jobs/now", &json!({})).await?;
    let keyed = || http.put("/v1/users/once", &json!({})).key("once").expect(201);
    let first = keyed().await?.etag()?;
    shown_everywhere(&cluster, Kind::TIME_AHEAD).await?;
    let plan = refused(operator, "cluster repair-time", "pass --yes").await?;
    ensure!(["TTLs", "Jobs", "Idempotency keys", "Tokens"].iter().all(|part| plan.contains(part)), "{plan}");
    http.get("/v1/users/code").expect(200).await?;

    // The operation continues after a crash.
    operator.ok("cluster repair-time --yes").await?;
    boot(&mut cluster, 0).await?;
    operator.ok(REPAIR).await?;
    operator.passes("time").await?;
    expires(http, "/v1/users/code").await?;
    until(HEAL_LIMIT, "the token to be set back", || async {
        let listed = http.get("/admin/v1/tokens").expect(200).await?.json()?;
        let expires_ms = listed.pointer("/items/0/expires").and_then(|time| parse_time(time.as_str()?));
        let left_ms = expires_ms.context("no expiry")?.saturating_sub(now_ms());
        check_eq!(left_ms.div_ceil(DAY_MS), 90);
        Ok(())
    })
    .await?;
    http.get("/v1/users/session").expect(404).await?;
    check_eq!(http.get("/v1/users/archive").expect(200).await?.need("borough-expires")?, archived.as_str());
    check_eq!(keyed().await?.etag()?, first);
    let pull = json!({"subscription": "run", "max": 10, "lease": "1h", "wait": "1s"});
    until(HEAL_LIMIT, "one job to run and one to wait", || async {
        http.post("/v1/jobs:pull", &pull).expect(200).await?;
        let backlog = http.get("/admin/v1/subscriptions/run").expect(200).await?.json()?["backlog"].take();
        check_eq!([&backlog["leased"], &backlog["waiting"]], [&json!(1), &json!(1)]);
        Ok(())
    })
    .await
}

/// Release 0.4 wrote these three nodes in the year 2100.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_future_time_of_an_earlier_release_is_found_and_repaired() -> Result<()> {
    let _alone = lock_stored_cluster().await?;
    let dir = tempfile::tempdir()?;
    unpack("0.4", "sled", dir.path())?;
    let data = dir.path().join("0.4/sled").display().to_string();
    let args = ["dev", "--port", "0", "--engine", "sled", "--data-dir", &data].map(str::to_owned);
    let mut dev = Process::start("dev", dir.path(), &args, &[])?;
    let router = dev.line("ready: ", HEAL_LIMIT).await?;
    let (http, operator) = (&Http::new(&router)?, Operator::at(&router));
    ensure!(operator.finds("ahead of the clocks").await?.fix.contains("`borough cluster repair-time"));
    ensure!(erased_through_ms(http).await? <= Some(now_ms()));
    put(http, "/v1/users/before?ttl=1s", &json!({})).await?;
    until(HEAL_LIMIT, "the repair", || operator.ok(REPAIR)).await?;
    operator.passes("time").await?;
    operator.finds("the cluster has data format 7").await?;
    put(http, "/v1/users/after?ttl=1s", &json!({})).await?;
    expires(http, "/v1/users/before").await?;
    expires(http, "/v1/users/after").await?;
    operator.ok("cluster check").await.map(drop)
}
