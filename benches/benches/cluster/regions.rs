//! What requests cost in round trips, on three zones with a delay between them and the leaders in the first.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use borough_launch::local_cluster::{LocalCluster, Zones};
use borough_proto::rest::http_api::headers;
use futures::future::try_join_all;
use reqwest::{Client, RequestBuilder, Response};
use serde_json::json;

use crate::READY_WITHIN;
use crate::requests::{create_index, median};

/// The argument that keeps the leaders in the first zone.
pub const LEADER_ZONES: &str = "--set=placement.leader-zones=a";
const DOCUMENTS: usize = 64;
const CALLERS: usize = 6;
/// Between the stale reads of one caller.
const STALE_PAUSE: Duration = Duration::from_millis(10);

#[derive(Debug, clap::Args)]
pub struct Args {
    /// One-way delay between zones.
    #[arg(long, default_value = "35ms", value_parser = delay)]
    delay: Duration,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
}

impl Args {
    pub fn zones(&self) -> Result<Zones> {
        Zones::new(3, self.delay)
    }
}

fn delay(text: &str) -> Result<Duration, &'static str> {
    let millis = text.trim_end_matches("ms").parse::<u64>().ok().filter(|ms| (1..=1000).contains(ms));
    millis.map(Duration::from_millis).ok_or("expected 1ms to 1000ms")
}

/// Builds a request from a router's URL, the caller's number and the number of its earlier requests.
type Request<'a> = &'a dyn Fn(&str, usize, usize) -> RequestBuilder;

pub async fn run(cluster: &LocalCluster, args: &Args) -> Result<()> {
    let far = cluster.zone_routers().nth(1).context("there is no second zone")?;
    let routers = [('a', cluster.router_url()), (far.0, far.1.url())];
    let (client, time, round_trip) =
        (crate::http().build()?, Duration::from_secs(args.seconds), 2 * args.delay);
    let documents = prepare(cluster, &client).await?;
    let largest = documents.chunk_by(|a, b| a.0 == b.0).max_by_key(|shard| shard.len());
    let one_shard: Vec<usize> = largest.unwrap_or_default().iter().map(|(_, id)| *id).collect();
    let halves = documents.iter().zip(documents.iter().skip(DOCUMENTS / 2));
    let pairs: Vec<[usize; 2]> = halves.filter(|(a, b)| a.0 != b.0).map(|(a, b)| [a.1, b.1]).collect();
    ensure!(!pairs.is_empty(), "transactions need at least two shards");

    let document = |url: &str, caller: usize| format!("{url}/v1/users/{}", in_turn(&one_shard, caller));
    let put: Request<'_> = &|url, caller, n| client.put(document(url, caller)).json(&json!({"n": n}));
    let get: Request<'_> = &|url, caller, _| client.get(document(url, caller));
    let transact: Request<'_> = &|url, _, n| {
        let op = |id: usize| json!({"collection": "users", "id": id.to_string(), "add": {"n": 1}});
        let ops = in_turn(&pairs, n).map(op);
        client.post(format!("{url}/v1:transact")).json(&json!({"ops": ops}))
    };
    let fresh = || rand::random::<u64>().to_string();
    let keyed: Request<'_> =
        &|url, caller, n| transact(url, caller, n).header(headers::IDEMPOTENCY_KEY, fresh());
    let create: Request<'_> =
        &|url, _, _| client.put(format!("{url}/v1/unique/{}", fresh())).json(&json!({"email": fresh()}));
    let stale = |request: RequestBuilder| request.header("cache-control", "max-stale=5");
    let stale_get: Request<'_> = &|url, _, n| stale(client.get(format!("{url}/v1/users/{}", n % DOCUMENTS)));
    let batch = json!({"ids": (0..16).map(|id: usize| id.to_string()).collect::<Vec<_>>()});
    let stale_batch: Request<'_> =
        &|url, _, _| stale(client.post(format!("{url}/v1/users:batchGet")).json(&batch));
    let stale_list: Request<'_> = &|url, _, _| stale(client.get(format!("{url}/v1/users")));

    println!("medians in round trips of {round_trip:?}, from the leaders' zone and from another");
    for (name, request, callers, pause) in [
        ("PUT with pauses", put, 1, 2 * round_trip),
        ("PUT back to back", put, 1, Duration::ZERO),
        ("PUT, six writers on one shard", put, CALLERS, Duration::ZERO),
        ("GET back to back", get, 1, Duration::ZERO),
        ("GET, six readers", get, CALLERS, Duration::ZERO),
        ("two-shard transaction", transact, 1, Duration::ZERO),
        ("the same with Idempotency-Key", keyed, 1, Duration::ZERO),
        ("create with a unique value", create, 1, Duration::ZERO),
        ("stale GET", stale_get, 1, STALE_PAUSE),
        ("stale :batchGet", stale_batch, 1, STALE_PAUSE),
        ("stale listing", stale_list, 1, STALE_PAUSE),
    ] {
        print!("{name:30}");
        for (_, url) in &routers {
            let samples = measure(url, request, callers, pause, time).await.context(name)?;
            let seconds = median(samples.iter().map(|(took, _)| took.as_secs_f64()));
            print!("{:8.2} ({:5.1} ms)", seconds / round_trip.as_secs_f64(), seconds * 1e3);
        }
        println!();
    }

    let nodes = cluster.status().await?.nodes;
    for (zone, url) in &routers {
        let samples = measure(url, stale_get, CALLERS, STALE_PAUSE, 2 * time).await?;
        let is_local = |id: u64| nodes.iter().any(|node| node.id == id && node.zone == zone.to_string());
        let local = samples.iter().filter(|(_, node)| node.is_some_and(is_local)).count();
        let percent = 100.0 * local as f64 / samples.len() as f64;
        println!("zone {zone}: {percent:.1} % of {} sustained max-stale reads were local", samples.len());
    }
    Ok(())
}

fn in_turn<T: Copy + Default>(items: &[T], turn: usize) -> T {
    items.get(turn % items.len().max(1)).copied().unwrap_or_default()
}

/// Writes the documents and waits for the leaders to be in the first zone. Returns each shard and id, by shard.
async fn prepare(cluster: &LocalCluster, client: &Client) -> Result<Vec<(u64, usize)>> {
    let url = &cluster.router_url();
    client
        .put(format!("{url}/admin/v1/collections/unique"))
        .json(&json!({}))
        .send()
        .await?
        .error_for_status()?;
    create_index(cluster, "unique", &[json!({"field": "email"})], true).await?;
    let started = Instant::now();
    loop {
        let status = cluster.status().await?;
        let is_first = |id: u64| status.nodes.iter().any(|node| node.id == id && node.zone == "a");
        if status.shards.iter().all(|shard| shard.leader.is_some_and(is_first)) {
            break;
        }
        ensure!(started.elapsed() < READY_WITHIN, "the leaders did not move to the first zone");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let puts = (0..DOCUMENTS).map(|id| async move {
        let put = client.put(format!("{url}/v1/users/{id}")).json(&json!({"n": 0}));
        let response = put.send().await?.error_for_status()?;
        anyhow::Ok((number(&response, headers::SHARD).context("the response names no shard")?, id))
    });
    let mut documents = try_join_all(puts).await?;
    documents.sort_unstable();
    Ok(documents)
}

fn number(response: &Response, header: &str) -> Option<u64> {
    response.headers().get(header)?.to_str().ok()?.parse().ok()
}

/// Runs a closed loop for `time`. Returns the latency of each request, and the node that answered it.
async fn measure(
    url: &str,
    request: Request<'_>,
    callers: usize,
    pause: Duration,
    time: Duration,
) -> Result<Vec<(Duration, Option<u64>)>> {
    let end = Instant::now() + time;
    let callers = (0..callers).map(|caller| async move {
        // Callers that start together would stay in step and share their round trips.
        tokio::time::sleep(Duration::from_millis(11 * caller as u64)).await;
        let mut samples = Vec::new();
        while Instant::now() < end {
            let started = Instant::now();
            let response = request(url, caller, samples.len()).send().await?.error_for_status()?;
            let node = number(&response, headers::NODE);
            response.bytes().await?;
            samples.push((started.elapsed(), node));
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
        }
        anyhow::Ok(samples)
    });
    Ok(try_join_all(callers).await?.concat())
}
