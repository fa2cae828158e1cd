//! `borough sink` between a real cluster and receivers on loopback.

#![expect(clippy::indexing_slicing, reason = "a field that JSON lacks is null, not a panic")]

mod kafka;
mod receiver;

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::Process;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, STOP_LIMIT};
use jepsen_tests::wait::until;
use serde_json::json;
use tokio::net::TcpSocket;

use crate::events::watch::write_round;
use receiver::{HANG, Receiver};

const IDS: usize = 20;

/// A cluster with the subscription `out` on `users`.
async fn start() -> Result<Cluster> {
    let cluster = Cluster::start(Options { nodes: 1, replicas: 1, shards: 2, ..Options::steady() }).await?;
    let options = json!({"collection": "users", "retryDelay": "0s"});
    cluster.http().put("/admin/v1/subscriptions/out", &options).expect(201).await?;
    Ok(cluster)
}

fn worker(cluster: &Cluster, name: &str, config: &str) -> Result<Process> {
    worker_with_lease(cluster, name, "3s", config)
}

fn worker_with_lease(cluster: &Cluster, name: &str, lease: &str, config: &str) -> Result<Process> {
    let file = cluster.dir().join(format!("{name}.toml"));
    std::fs::write(&file, format!("lease = '{lease}'\n{config}"))?;
    let args = ["sink", "run", "--config", &file.to_string_lossy(), "--router", cluster.router.http.base()]
        .map(str::to_owned);
    Process::start(name, cluster.dir(), &args, &[])
}

async fn logged(worker: &Process, text: &str) -> Result<()> {
    until(HEAL_LIMIT, text, || async {
        ensure!(worker.stderr().contains(text), "{}", worker.log_tail(5));
        Ok(())
    })
    .await
}

/// It refuses connections, and nobody else can take it.
fn closed_port() -> Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.bind("127.0.0.1:0".parse()?)?;
    Ok(socket)
}

/// From now on, the first failed attempt makes an event a dead letter.
async fn allow_one_attempt(cluster: &Cluster) -> Result<()> {
    cluster.http().put("/admin/v1/collections/letters", &json!({"sortKey": true})).expect(201).await?;
    let one_attempt = json!({"collection": "users", "deadLetters": "letters", "maxAttempts": 1});
    cluster.http().put("/admin/v1/subscriptions/out", &one_attempt).expect(200).await.map(drop)
}

/// Runs a worker until it has failed twice for each of `ids` with this `cause`, which one attempt would not allow.
async fn outlast(cluster: &Cluster, config: &str, cause: &str, ids: usize) -> Result<()> {
    // A lease that ends on a slow machine would cost the only attempt.
    let mut worker = worker_with_lease(cluster, &cause.replace(' ', "-"), "10m", config)?;
    until(HEAL_LIMIT, cause, || async {
        let log = worker.stderr();
        let failures = |id| {
            log.lines().filter(|line| line.contains(cause) && line.contains(&format!("id=\"{id}\""))).count()
        };
        ensure!((0..ids).all(|id| failures(id) >= 2), "{}", worker.log_tail(5));
        Ok(())
    })
    .await?;
    ensure!(worker.terminate(STOP_LIMIT).await?.success());
    Ok(())
}

async fn drained(cluster: &Cluster) -> Result<()> {
    until(HEAL_LIMIT, "an empty backlog", || async {
        let status = cluster.http().get("/admin/v1/subscriptions/out").expect(200).await?.json()?;
        check_eq!(status["backlog"]["events"], 0);
        Ok(())
    })
    .await
}

/// Checks that every id got the rounds 0 to 2 in order, apart from duplicates.
fn check_rounds(deliveries: impl IntoIterator<Item = (String, u64)>) -> Result<()> {
    let mut rounds = BTreeMap::<_, Vec<_>>::new();
    for (id, round) in deliveries {
        let seen = rounds.entry(id).or_default();
        if !seen.contains(&round) {
            seen.push(round);
        }
    }
    check_eq!(Vec::from_iter(rounds.into_values()), [[0, 1, 2]; IDS]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhooks_lose_nothing_to_a_failing_receiver_or_a_killed_worker() -> Result<()> {
    let cluster = start().await?;
    let (http, receiver) = (&cluster.http(), Receiver::start(cluster.dir()).await?);
    let config = |url: &str| {
        format!(
            "[[webhook]]\nsubscription = 'out'\nurl = '{url}/MARKER'\nsecret-file = 'secret'\nconcurrency = 4\n"
        )
    };
    for (from, to, code, text) in
        [("'out'", "'absent'", 1, "sink absent stopped"), ("url", "uri", 78, "line 4")]
    {
        let mut refused = worker(&cluster, "refused", &config(&receiver.http).replace(from, to))?;
        check_eq!(refused.wait_end(HEAL_LIMIT).await?.code(), Some(code));
        logged(&refused, text).await?;
    }

    write_round(http, "users", IDS, 0).await?;
    logged(&worker(&cluster, "untrusting", &config(&receiver.https))?, "set `ca`").await?;
    let mut first = worker(&cluster, "first", &config(&receiver.http))?;
    logged(&first, "answered 500 Internal Server Error; look for the cause").await?;
    receiver.log().status = 307;
    logged(&first, "redirects are not followed").await?;

    // The first worker dies in the middle of a delivery, after the second has joined.
    receiver.log().status = HANG;
    until(HEAL_LIMIT, "a delivery in progress", || async {
        ensure!(receiver.log().hanging > 0);
        Ok(())
    })
    .await?;
    write_round(http, "users", IDS, 1).await?;
    receiver.log().status = 204;
    let mut second = worker(&cluster, "second", &(config(&receiver.https) + "ca = 'receiver.crt'"))?;
    logged(&second, "sink started").await?;
    write_round(http, "users", IDS, 2).await?;
    first.kill()?;
    drained(&cluster).await?;

    ensure!(second.terminate(STOP_LIMIT).await?.success());
    ensure!(!first.stderr().contains("MARKER"), "the URL's path was logged");
    let log = receiver.log();
    check_eq!(log.faults, [""; 0]);
    check_rounds(log.accepted.clone())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outages_cost_no_attempt_and_410_stops_only_its_own_sink() -> Result<()> {
    let cluster = start().await?;
    let http = &cluster.http();
    allow_one_attempt(&cluster).await?;
    http.put("/admin/v1/subscriptions/old", &json!({"collection": "users"})).expect(201).await?;
    let (busy, gone) = (Receiver::start(cluster.dir()).await?, Receiver::start(cluster.dir()).await?);
    gone.log().status = 410;
    let [out, old] = [("out", &busy.http), ("old", &gone.http)].map(|(name, url)| {
        format!("[[webhook]]\nsubscription = '{name}'\nurl = '{url}/MARKER'\nsecret-file = 'secret'\n")
    });
    http.put("/v1/users/0", &json!({"round": 0})).expect(201).await?;
    let closed = closed_port()?;
    let unreachable = out.replace(&busy.http, &format!("http://{}", closed.local_addr()?));
    outlast(&cluster, &unreachable, "no response from", 1).await?;
    busy.log().status = 502;
    outlast(&cluster, &out, "502 Bad Gateway", 1).await?;
    busy.log().status = 429;

    // A stop during a pause costs no attempt either.
    let mut stopped = worker_with_lease(&cluster, "stopped", "10m", &out)?;
    logged(&stopped, "pausing, as the receiver asks").await?;
    ensure!(stopped.terminate(STOP_LIMIT).await?.success());
    busy.log().deferred.clear();

    let mut sinks = worker_with_lease(&cluster, "sinks", "10m", &(out + &old))?;
    logged(&sinks, "stopping the sink: the receiver answered 410").await?;
    for next in [503, 204] {
        let before = busy.log().deferred.len();
        until(HEAL_LIMIT, "two deferred requests", || async {
            ensure!(busy.log().deferred.len() >= before + 2);
            Ok(())
        })
        .await?;
        busy.log().status = next;
    }
    drained(&cluster).await?;
    check_eq!(busy.log().accepted.clone(), [("0".to_owned(), 0)]);
    ensure!(busy.log().deferred.windows(2).all(|pair| (pair[1] - pair[0]).as_secs() >= 1));

    busy.log().status = 500;
    http.put("/v1/users/1", &json!({"round": 0})).expect(201).await?;
    drained(&cluster).await?;
    let letters = http.get("/v1/letters").expect(200).await?.json()?;
    check_eq!((&letters["items"][0]["id"], letters["items"].get(1)), (&json!("1"), None));

    busy.log().status = 410;
    http.put("/v1/users/2", &json!({"round": 0})).expect(201).await?;
    check_eq!(sinks.wait_end(HEAL_LIMIT).await?.code(), Some(1));
    let status = http.get("/admin/v1/subscriptions/old").expect(200).await?.json()?;
    check_eq!(status["backlog"]["events"], 3);
    Ok(())
}

/// In a sorted collection, and with one slot, the event must also make way for the one that shows its guilt.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_event_that_crashes_the_receiver_behind_a_gateway_becomes_a_dead_letter() -> Result<()> {
    let cluster = Cluster::start(Options { nodes: 1, replicas: 1, shards: 1, ..Options::steady() }).await?;
    let (http, receiver) = (&cluster.http(), Receiver::start(cluster.dir()).await?);
    for name in ["items", "letters"] {
        http.put(&format!("/admin/v1/collections/{name}"), &json!({"sortKey": true})).expect(201).await?;
    }
    let options =
        json!({"collection": "items", "deadLetters": "letters", "maxAttempts": 2, "retryDelay": "0s"});
    http.put("/admin/v1/subscriptions/out", &options).expect(201).await?;
    for id in ["bad", "good"] {
        http.put(&format!("/v1/items/{id}/1"), &json!({"round": 0})).expect(201).await?;
    }
    receiver.log().status = 204;
    receiver.log().crashing = Some("bad");
    let config = format!(
        "[[webhook]]\nsubscription = 'out'\nurl = '{}/MARKER'\nsecret-file = 'secret'\nconcurrency = 1\n",
        receiver.http
    );
    let _sink = worker_with_lease(&cluster, "sink", "10m", &config)?;
    drained(&cluster).await?;
    check_eq!(receiver.log().accepted.clone(), [("good".to_owned(), 0)]);
    let letters = http.get("/v1/letters").expect(200).await?.json()?;
    check_eq!((&letters["items"][0]["id"], letters["items"].get(1)), (&json!("bad"), None));
    Ok(())
}
