//! `borough cluster check --indexes`: each shard's leader compares its index rows, claims and counts with its documents.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use borough_launch::plain_http::Http;
use borough_proto::cluster::replicas::{IndexCheck, ShardIndexCheck};
use borough_proto::rest::http_api::{NodeStatus, ShardStatus};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::{HASH_LIMIT, LIST_LIMIT, PROBE_EVERY, list, unresponsive};
use crate::cli::CheckArgs;
use crate::commands::client;
use crate::exit::print;
use crate::terminal::{self, new_table};

/// `None` until a leader has reported on the shard.
type Results = BTreeMap<u32, Option<ShardIndexCheck>>;

pub async fn check(args: &CheckArgs) -> Result<()> {
    let router = client(&args.target)?.admin();
    let mut status = router.status().await?;
    let http = Http::new();
    let mut results: Results = status.shards.iter().map(|shard| (shard.id, None)).collect();
    let mut errors = ask_all(&http, &status.nodes, &mut results).await;
    let retrying = Instant::now();
    while results.values().any(Option::is_none) && retrying.elapsed() < Duration::from_secs(args.wait_seconds)
    {
        sleep(PROBE_EVERY).await;
        // A failure is ignored, because the known nodes may be enough even while there is no meta leader.
        if let Ok(Ok(now)) = timeout(LIST_LIMIT, router.status()).await {
            status = now;
            follow(&status.shards, &mut results);
        }
        errors = ask_all(&http, &status.nodes, &mut results).await;
    }
    print(&table(&results))?;
    conclude(&results, &errors)
}

/// Replaces the unchecked shards that were split or merged with their successors.
fn follow(shards: &[ShardStatus], results: &mut Results) {
    let (ids, before) = (shards.iter().map(|shard| shard.id).collect::<BTreeSet<_>>(), results.len());
    results.retain(|shard, result| result.is_some() || ids.contains(shard));
    if results.len() < before {
        for id in ids {
            results.entry(id).or_default();
        }
    }
}

/// Returns the errors of nodes that did not report.
async fn ask_all(http: &Http, nodes: &[NodeStatus], results: &mut Results) -> Vec<String> {
    let members = nodes.iter().filter(|node| node.state != "removed");
    let mut errors = Vec::new();
    for (node, answer) in
        join_all(members.map(async |node| (node.id, ask(http, node, HASH_LIMIT).await))).await
    {
        match answer {
            Ok(check) => {
                for shard in check.shards {
                    results.entry(shard.shard).or_default().get_or_insert(shard);
                }
            }
            Err(error) => errors.push(format!("; node {node}: {error:#}")),
        }
    }
    errors
}

/// The node reads its shards one after another, and responds after the last.
async fn ask(http: &Http, node: &NodeStatus, replica_limit: Duration) -> Result<IndexCheck> {
    let (admin, held) = list(http, node).await?;
    let limit = replica_limit.saturating_mul(u32::try_from(held.replicas.len().max(1)).unwrap_or(u32::MAX));
    let url = format!("http://{admin}/debug/indexes");
    let body = tokio::select! {
        body = http.get(&url, limit) => body?,
        error = unresponsive(http, &admin) => return Err(error.into()),
    };
    serde_json::from_slice(&body).with_context(|| format!("{admin} sent an invalid report"))
}

fn table(results: &Results) -> String {
    let mut table = new_table(&["shard", "documents", "rows", "result"], 1..3);
    for (shard, result) in results {
        table.add_row(match result {
            None => [shard.to_string(), String::new(), String::new(), "not checked".to_owned()],
            Some(ShardIndexCheck { documents, rows, problems, .. }) => {
                let verdict = if problems.is_empty() { "consistent".to_owned() } else { problems.join("\n") };
                [shard.to_string(), documents.to_string(), rows.to_string(), verdict]
            }
        });
    }
    match terminal::size() {
        Some(size) => terminal::fit(table, size.columns),
        None => format!("{table}\n"),
    }
}

fn conclude(results: &Results, errors: &[String]) -> Result<()> {
    let broken = results.values().flatten().filter(|check| !check.problems.is_empty());
    let broken: Vec<_> = broken.map(|check| check.shard.to_string()).collect();
    ensure!(broken.is_empty(), "indexes differ from the documents in shards: {}", broken.join(", "));
    let missing: Vec<_> =
        results.iter().filter(|(_, result)| result.is_none()).map(|(shard, _)| shard.to_string()).collect();
    ensure!(missing.is_empty(), "shards not checked: {}{}", missing.join(", "), errors.concat());
    Ok(())
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use axum::{Json, Router};
    use borough_proto::cluster::replicas::{ReplicaList, ReplicaReport};
    use tokio_util::task::TaskTracker;

    use super::*;
    use crate::commands::cluster::check::tests::serve;

    #[tokio::test]
    async fn a_node_gets_time_for_each_of_its_replicas() {
        const REPLICA_LIMIT: Duration = Duration::from_millis(50);
        let replicas =
            || async { Json(ReplicaList { node: 1, replicas: vec![ReplicaReport::default(); 1000] }) };
        let indexes = || async {
            sleep(REPLICA_LIMIT * 3).await;
            Json(IndexCheck { shards: Vec::new() })
        };
        let pages =
            Router::new().route("/debug/replicas", get(replicas)).route("/debug/indexes", get(indexes));
        let admin_addr = serve(pages, &TaskTracker::new()).await;
        let node = NodeStatus { id: 1, admin_addr, ..NodeStatus::default() };
        ask(&Http::new(), &node, REPLICA_LIMIT).await.unwrap();
    }

    #[test]
    fn a_shard_that_was_split_is_checked_in_its_parts() {
        let mut results = Results::from([(0, Some(ShardIndexCheck::default())), (1, None)]);
        follow(&[0, 2, 3].map(|id| ShardStatus { id, ..ShardStatus::default() }), &mut results);
        assert_eq!(conclude(&results, &[]).unwrap_err().to_string(), "shards not checked: 2, 3");
    }

    #[test]
    fn a_problem_or_an_unchecked_shard_fails_the_check() {
        let mut results = Results::from([(0, Some(ShardIndexCheck::default())), (1, None)]);
        assert_eq!(conclude(&results, &[]).unwrap_err().to_string(), "shards not checked: 1");
        results.insert(
            1,
            Some(ShardIndexCheck {
                shard: 1,
                problems: vec!["a row is missing".to_owned()],
                ..Default::default()
            }),
        );
        assert!(conclude(&results, &[]).unwrap_err().to_string().ends_with("documents in shards: 1"));
        assert!(table(&results).contains("a row is missing"));
    }
}
