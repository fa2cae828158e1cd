//! What callers and collections share: the slots for watches, and the room for change records.

use anyhow::{Result, ensure};
use borough_client::ProblemType;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Router};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::json;

use super::document;
use crate::commands::transfer::borough;
use crate::events::watch::streams::{SSE, Stream};
use crate::events::watch::{drain, record};

/// The `Authorization` header of a new token.
pub async fn token(http: &Http, arguments: &str) -> Result<String> {
    Ok(format!("Bearer {}", borough(http, &format!("token create {arguments}"), "", 0).await?.out.trim()))
}

pub async fn watches(cluster: &Cluster) -> Result<()> {
    const PATH: &str = "/v1/watched:watch";
    record(&cluster.http(), "watched").await?;
    let subscription = json!({"collection": "watched"});
    let create = cluster.router.http.put("/admin/v1/subscriptions/idle", &subscription);
    create.header("borough-timeout-ms", "30000").expect(201).await?;
    let greedy = token(&cluster.http(), "greedy --right read").await?;
    let modest = token(&cluster.http(), "modest --right read,write").await?;
    let router =
        Router::start_with(cluster.dir(), "four", &cluster.seeds(), &["--set=limits.watches-max=4"]).await?;
    let (http, mut streams) = (&router.http, Vec::new());
    for _ in 0..4 {
        streams.push(Stream::open(http, PATH, &[SSE, ("authorization", &greedy)]).await?);
    }
    http.get(PATH).header("authorization", &greedy).refused(ProblemType::Overloaded).await?;
    let mut own = Stream::open(http, PATH, &[SSE, ("authorization", &modest)]).await?;
    check_eq!(streams[3].problem().await?["status"], 503);
    http.get(PATH).header("authorization", &greedy).refused(ProblemType::Overloaded).await?;
    let pull = json!({"subscription": "idle", "wait": "30s"});
    let (pulled, ()) = tokio::try_join!(
        http.post("/v1/watched:pull", &pull).header("authorization", &modest).expect(200),
        async {
            check_eq!(streams[2].problem().await?["status"], 503);
            cluster.router.http.put("/v1/watched/1", &json!({})).expect(201).await.map(drop)
        }
    )?;
    ensure!(pulled.json()?["items"].get(0).is_some(), "{pulled}");
    check_eq!((own.events(1).await?.len(), streams[0].events(1).await?.len()), (1, 1));
    Ok(())
}

pub async fn changes(http: &Http) -> Result<()> {
    let (busy, quiet) = (record(http, "busy").await?, record(http, "quiet").await?);
    for round in 0..12 {
        ensure!(http.put("/v1/quiet/1", &json!({"round": round})).send().await?.status < 300);
        ensure!(http.put("/v1/busy/1", &document(50_000)).send().await?.status < 300);
    }
    let lost = format!("/v1/busy:watch?pageToken={busy}");
    until(HEAL_LIMIT, "the busy collection's changes to be trimmed", || http.get(&lost).expect(410)).await?;
    let (events, _) = drain(http, "/v1/quiet:watch?pageSize=5", &quiet).await?;
    let rounds: Vec<_> =
        events.iter().filter_map(|event| event["data"]["document"]["round"].as_u64()).collect();
    check_eq!(rounds, Vec::from_iter(0..12));
    Ok(())
}
