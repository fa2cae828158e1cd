//! No transaction or read fails, and no node logs an error, while replicas move and shards are split and merged.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::reshard;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::http::{Call, Http};
use jepsen_tests::wait::until;
use serde_json::json;

use super::shards;

const CLIENTS: usize = 16;
const ACCOUNTS: usize = 2 * CLIENTS;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_transaction_fails_during_moves_splits_and_merges() -> Result<()> {
    let cluster = Cluster::start(Options { shards: 3, replicas: 2, ..Options::default() }).await?;
    let http = &cluster.http();
    let drain_and_reshard = async {
        let status = cluster.wait_whole(HEAL_LIMIT).await?;
        let path = format!("/admin/v1/nodes/{}:drain", status.shards[0].leader.context("no leader")?);
        let drain = until(HEAL_LIMIT, "the drain", || reshard::send(http.post(&path, &json!({})))).await?;
        reshard::wait_for(http, &drain.id, "done").await?;
        for round in 0..6 {
            reshard::run(http, shards(http).await?[round % 3], round % 2 == 1).await?;
        }
        Ok(())
    };
    during_transfers(http, 1, drain_and_reshard).await.with_context(|| cluster.logs(10))?;
    let logs = cluster.logs(usize::MAX);
    check_eq!(Vec::from_iter(logs.lines().filter(|line| line.contains("ERROR"))), [""; 0]);
    Ok(())
}

/// Tests share the machine, so a request may take long.
async fn succeeds(call: Call<'_>) -> Result<serde_json::Value> {
    call.header("borough-timeout-ms", "20000").expect(200).await?.json()
}

/// Runs `work` while clients make transfers and read, and checks that each transfer was applied exactly once.
/// Client N moves money from account 2N to account 2N + `distance`, so they conflict if that is even.
pub async fn during_transfers(
    http: &Http,
    distance: usize,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    for account in 0..ACCOUNTS {
        http.put(&format!("/v1/users/{account}"), &json!({"n": 0})).expect(201).await?;
    }
    let (working, balances) = (Cell::new(true), [const { Cell::new(0_i64) }; ACCOUNTS]);
    let transfers = (0..CLIENTS).map(async |client| {
        let changes = [(2 * client, -1), ((2 * client + distance) % ACCOUNTS, 1)];
        let ops =
            changes.map(|(id, n)| json!({"collection": "users", "id": id.to_string(), "add": {"n": n}}));
        while working.get() {
            succeeds(http.post("/v1:transact", &json!({"ops": ops}))).await?;
            for (id, n) in changes {
                balances[id].set(balances[id].get() + n);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        anyhow::Ok(())
    });
    let reads = async {
        while working.get() {
            succeeds(http.get("/v1/users/0")).await?;
            check_eq!(succeeds(http.get("/v1/users:count")).await?["count"], ACCOUNTS);
            check_eq!(
                succeeds(http.get("/v1/users")).await?["items"].as_array().map(Vec::len),
                Some(ACCOUNTS)
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        anyhow::Ok(())
    };
    let work = async {
        until(HEAL_LIMIT, "transfers", || async {
            ensure!(balances.iter().any(|balance| balance.get() != 0));
            Ok(())
        })
        .await?;
        Box::pin(work).await.map(|()| working.set(false))
    };
    tokio::try_join!(try_join_all(transfers), reads, work)?;
    for (account, balance) in balances.iter().enumerate() {
        check_eq!(
            succeeds(http.get(&format!("/v1/users/{account}"))).await?["n"],
            balance.get(),
            "account {account}"
        );
    }
    Ok(())
}
