//! Counts and aggregates read each shard at one moment, so transfers within a shard never show in their totals.

use std::cell::Cell;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, Options};
use jepsen_tests::http::Http;
use serde_json::{Value, json};

use super::{indexed, members, read};

/// Enough for many chunks. Aggregates with a group for each also take several requests.
const ACCOUNTS: usize = 2200;
const WRITERS: usize = 2;
/// Each read is repeated until so many of its runs have overlapped a transfer.
const OVERLAPS: usize = 2;

/// The accounts of one tenant, or of a whole collection.
struct Bank<'a> {
    http: &'a Http,
    tenant: Option<&'a str>,
}

impl Bank<'_> {
    fn put(&self, account: usize, is_rich: bool) -> Value {
        let document = json!({"balance": if is_rich { 2 } else { 0 }, "note": format!("{account:0>1000}")});
        match self.tenant {
            Some(id) => json!({"id": id, "sort": account.to_string(), "document": document}),
            None => json!({"id": account.to_string(), "document": document}),
        }
    }

    /// Of each pair of accounts, exactly one is rich.
    async fn open(&self) -> Result<()> {
        let scope = if self.tenant.is_some() { "partition" } else { "collection" };
        let index = json!({"fields": [{"field": "balance", "type": "number"}], "scope": scope});
        indexed(self.http, "bank", &index).await?;
        let writes = (0..ACCOUNTS).map(|account| json!({"put": self.put(account, account < ACCOUNTS / 2)}));
        for writes in writes.collect::<Vec<_>>().chunks(100) {
            let reply = self.http.post("/v1/bank:batchWrite", &json!({"writes": writes})).expect(200).await?;
            ensure!(members(&reply.json()?, "status").iter().all(|status| status == 201), "{reply}");
        }
        Ok(())
    }

    /// Moves the money of ten pairs in one transaction.
    async fn transfer(&self, turn: usize) -> Result<()> {
        let op = |account: usize, is_rich: bool| {
            let mut op = self.put(account, is_rich);
            (op["collection"], op["put"]) = (json!("bank"), op["document"].take());
            op.as_object_mut().map(|op| op.remove("document"));
            op
        };
        let ops = (turn * 10..turn * 10 + 10).flat_map(|number| {
            let (pair, is_back) = (number % (ACCOUNTS / 2), (number / (ACCOUNTS / 2)) % 2 == 1);
            [op(pair, is_back), op(pair + ACCOUNTS / 2, !is_back)]
        });
        self.http.post("/v1:transact", &json!({"ops": Vec::from_iter(ops)})).expect(200).await.map(drop)
    }

    /// The total balance, as each way of reading finds it.
    async fn total(&self, way: usize) -> Result<Option<u64>> {
        let path = self.tenant.map_or_else(|| "/v1/bank".to_owned(), |id| format!("/v1/bank/{id}"));
        let select = json!({"total": {"sum": "balance"}});
        let counted = ["balance=2", "balance>0 AND note!=null", "balance=2 OR balance>5"];
        let body = match way {
            0 => json!({"select": select}),
            1 => json!({"select": select, "groupBy": ["note"], "filter": "balance >= 0"}),
            2 => json!({"select": select, "filter": "balance < 1 OR balance > 1"}),
            _ => {
                let Some(filter) = counted.get(way - 3).filter(|_| self.tenant.is_none()) else {
                    return Ok(None);
                };
                let path = format!("{path}:count?filter={}", jepsen_tests::http::segment(filter));
                return Ok(Some(2 * read(self.http, &path, "count").await?.as_u64().context("no count")?));
            }
        };
        let reply = self.http.post(&format!("{path}:aggregate"), &body).header("borough-timeout-ms", "60000");
        let groups = members(&reply.expect(200).await?.json()?, "values");
        Ok(Some(groups.iter().filter_map(|values| values["total"].as_u64()).sum()))
    }

    async fn run(&self) -> Result<()> {
        self.open().await?;
        let (begun, done, is_reading) = (Cell::new(0), Cell::new(0), Cell::new(true));
        let write = async || {
            while is_reading.get() {
                self.transfer(begun.replace(begun.get() + 1)).await?;
                done.set(done.get() + 1);
            }
            anyhow::Ok(())
        };
        let reader = async {
            let (mut way, mut overlaps) = (0, 0);
            loop {
                let before = done.get();
                let Some(total) = self.total(way).await? else { break };
                check_eq!(total, ACCOUNTS as u64, "way {way}");
                overlaps += usize::from(done.get() > before);
                if overlaps == OVERLAPS {
                    (way, overlaps) = (way + 1, 0);
                }
            }
            is_reading.set(false);
            anyhow::Ok(())
        };
        tokio::try_join!(try_join_all((0..WRITERS).map(|_| write())), reader).map(drop)
    }
}

pub async fn within_a_tenant(http: &Http) -> Result<()> {
    Box::pin(Bank { http, tenant: Some("acme") }.run()).await?;
    // Later cases check every collection.
    http.delete("/admin/v1/collections/bank").expect(204).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn totals_are_exact_on_one_shard() -> Result<()> {
    let cluster = Cluster::start(Options { shards: 1, ..Options::steady() }).await?;
    Box::pin(Bank { http: &cluster.http(), tenant: None }.run()).await.with_context(|| cluster.logs(10))
}
