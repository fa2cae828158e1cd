//! A router's `zone` and `placement.leader-zones`, while a zone fails and returns.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use borough_launch::proxy::{End, Rule};
use borough_proto::health::conditions::Kind;
use borough_proto::rest::http_api::{ClusterDetails, headers};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, Preload, Router, reshard};
use jepsen_tests::fault::preload;
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::http::{Call, Http};
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use crate::operations::monitoring::env;

const STALE: (&str, &str) = ("cache-control", "max-stale=60");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_and_leaders_stay_in_their_zones_and_return_after_a_failure() -> Result<()> {
    let env = env(&[("BOROUGH_PLACEMENT__LEADER_ZONES", "typo,d,b"), ("BOROUGH_PLACEMENT__SETTLE", "1s")]);
    let zones = ["a", "b", "c", "d"].map(str::to_owned).to_vec();
    let mut cluster =
        Cluster::start(Options { nodes: 4, shards: 4, env, zones, ..Options::default() }).await?;
    let (in_b, in_d) = (node_in(&cluster, "b").await?, node_in(&cluster, "d").await?);
    let seeds = cluster.seeds();
    let near_b = Router::start_with(cluster.dir(), "near-b", &seeds, &["--set", "zone=b"]).await?;
    let near_d = Router::start_with(cluster.dir(), "near-d", &seeds, &["--set", "zone=d"]).await?;
    let lost = Router::start_with(cluster.dir(), "lost", &seeds, &["--set", "zone=typo"]).await?;

    let http = cluster.http();
    http.create_collection("users", &json!({})).await?;
    let index = json!({"fields": [{"field": "n", "type": "number"}], "scope": "global"});
    let created = http.put("/admin/v1/collections/users/indexes/byNumber", &index).send().await?;
    ensure!(created.status < 300, "{created}");
    let ids: Vec<String> = cluster.ids_by_shard("user", 1).await?.into_values().flatten().collect();
    for id in &ids {
        http.put(&format!("/v1/users/{id}"), &json!({"n": 1})).expect(201).await?;
    }
    wait_led_by(&cluster, in_d, &[in_b, in_d]).await?;
    wait_local(&near_b.http, &ids, in_b).await?;
    wait_local(&near_d.http, &ids, in_d).await?;

    // A zone that no node has is reported and ignored.
    let details: ClusterDetails =
        serde_json::from_slice(&http.get("/admin/v1/cluster").expect(200).await?.body)?;
    let unknown = details.conditions.iter().flatten().filter(|found| found.is(Kind::LEADER_ZONE_UNKNOWN));
    let unknown: Vec<_> = unknown.map(|found| (found.check.as_str(), found.subject.as_str())).collect();
    check_eq!(unknown, [("zones", "zone typo")]);
    read_all(&lost.http, &ids).await?;
    let log = std::fs::read_to_string(cluster.dir().join("lost.err"))?;
    ensure!(log.contains("no node is in this router's zone"), "{log}");

    cluster.node_mut(in_d)?.kill()?;
    wait_led_by(&cluster, in_b, &[in_b]).await?;
    read_all(&near_d.http, &ids).await?;

    cluster.node_mut(in_d)?.launch().await?;
    wait_led_by(&cluster, in_d, &[in_b, in_d]).await?;
    wait_local(&near_d.http, &ids, in_d).await?;
    cluster.ends_are_explained()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_return_to_three_zones_after_a_long_outage() -> Result<()> {
    let env = env(&[
        ("BOROUGH_PLACEMENT__LEADER_ZONES", "c,b"),
        ("BOROUGH_PLACEMENT__SETTLE", "1s"),
        ("BOROUGH_RAFT__SUSPECT_AFTER", "2s"),
        ("BOROUGH_RAFT__DOWN_AFTER", "8s"),
    ]);
    let zones = ["a", "b", "c", "a"].map(str::to_owned).to_vec();
    let mut cluster =
        Cluster::start(Options { nodes: 4, shards: 2, env, zones, ..Options::default() }).await?;
    let (in_b, in_c) = (node_in(&cluster, "b").await?, node_in(&cluster, "c").await?);
    let survivors: Vec<u64> =
        cluster.status().await?.nodes.iter().map(|node| node.id).filter(|id| *id != in_c).collect();
    wait_led_by(&cluster, in_c, &[in_b, in_c]).await?;

    cluster.node_mut(in_c)?.kill()?;
    wait_led_by(&cluster, in_b, &survivors).await?;

    cluster.node_mut(in_c)?.launch().await?;
    wait_led_by(&cluster, in_c, &[in_b, in_c]).await?;
    until(HEAL_LIMIT, "one replica in each zone", || async {
        for shard in cluster.status().await?.shards {
            ensure!(shard.replicas.len() == 3, "{shard:?}");
            ensure!(shard.replicas.contains(&in_b) && shard.replicas.contains(&in_c), "{shard:?}");
        }
        Ok(())
    })
    .await?;
    cluster.ends_are_explained()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_leave_a_full_node_and_return_when_it_has_room() -> Result<()> {
    let env = env(&[("BOROUGH_PLACEMENT__LEADER_ZONES", "a,c")]);
    let zones = ["a", "b", "c"].map(str::to_owned).to_vec();
    let preload = Some(Preload { library: preload::library()?.to_owned(), journal: false });
    let mut cluster =
        Cluster::start(Options { shards: 2, env, zones, preload, ..Options::default() }).await?;
    let (in_a, in_c) = (node_in(&cluster, "a").await?, node_in(&cluster, "c").await?);
    wait_led_by(&cluster, in_a, &[]).await?;

    cluster.node_mut(in_a)?.shim()?.set(Word::FreeBytes, 200 << 20)?;
    wait_led_by(&cluster, in_c, &[]).await?;
    let http = cluster.http();
    until(HEAL_LIMIT, "a write", || http.put("/v1/users/1", &json!({})).key("once").expect(201)).await?;

    cluster.node_mut(in_a)?.shim()?.set(Word::FreeBytes, 100 << 30)?;
    wait_led_by(&cluster, in_a, &[]).await?;
    http.get("/v1/users/1").expect(200).await?;
    cluster.ends_are_explained()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_finds_unique_values_in_its_zone_and_never_misses_one_it_has_read() -> Result<()> {
    let env = env(&[("BOROUGH_PLACEMENT__LEADER_ZONES", "a")]);
    let zones = ["a", "b", "c"].map(str::to_owned).to_vec();
    let options = Options { shards: 3, env, zones, links: true, ..Options::default() };
    let mut cluster = Cluster::start(options).await?;
    let (in_a, in_b) = (node_in(&cluster, "a").await?, node_in(&cluster, "b").await?);
    let near = Router::start_with(cluster.dir(), "near", &cluster.seeds(), &["--set", "zone=b"]).await?;
    let (http, near) = (&cluster.http(), &near.http);
    let index = json!({"fields": [{"field": "email", "type": "string"}], "unique": true});
    let created = http.put("/admin/v1/collections/users/indexes/byEmail", &index).send().await?;
    ensure!(created.status < 300, "{created}");
    wait_led_by(&cluster, in_a, &[]).await?;
    for router in [http, near] {
        until(HEAL_LIMIT, "the index", || router.get("/v1/users?email=none").expect(200)).await?;
    }
    let ids: Vec<String> = cluster.ids_by_shard("user", 1).await?.into_values().flatten().collect();
    let [former, owner] = [0, 1].map(|shard| format!("/v1/users/{}", ids[shard]));
    let (moved, new) =
        (&claimed_in_first_shard(http, "moved").await?, &claimed_in_first_shard(http, "new").await?);
    near.put(&former, &json!({"email": moved, "former": true, "text": "x".repeat(1_000_000)}))
        .expect(201)
        .await?;
    let own = &claimed_in_first_shard(http, "own").await?;
    let written = near.put(&owner, &json!({"email": own})).expect(201).await?;
    let counted = near.get("/v1/users:count").expect(200).await?;
    let (writer, everywhere) = (written.need(headers::SESSION)?, counted.need(headers::SESSION)?);
    for (session, email, owner) in
        [(writer, own, &ids[1..2]), (everywhere, moved, &ids[..1]), (everywhere, new, &[])]
    {
        until(HEAL_LIMIT, "a lookup to be local", || async {
            let served = look_up(near, &[(headers::SESSION, session)], email, owner).await?;
            check_eq!(served, BTreeSet::from([in_b.to_string()]));
            Ok(())
        })
        .await?;
    }

    // The local node stops following, but its router still reaches every node.
    let local = cluster.node_mut(in_b)?.end.context("no proxy")?;
    let ways = (1..=3).map(End::Node).flat_map(|other| [(local, other), (other, local)]);
    let rules = ways.map(|way| (way, Rule { hold: true, ..Rule::default() }));
    let links = cluster.links.as_ref().context("no proxies")?;
    links.set(0, rules.collect());
    http.put(&former, &json!({})).expect(200).await?;
    for email in [moved, new] {
        http.put(&owner, &json!({"email": email})).expect(200).await?;
        let read = near.get(&owner).headers(&[(headers::SESSION, everywhere), ("cache-control", "no-cache")]);
        let read = read.expect(200).await?;
        let session = (headers::SESSION, read.need(headers::SESSION)?);
        for sent in [&[session][..], &[session, ("cache-control", "max-stale=600")]] {
            look_up(near, sent, email, &ids[1..2]).await.with_context(|| format!("{email}, {sent:?}"))?;
            let query = json!({"filter": format!("email = \"{email}\" AND former = true")});
            let found = near.post("/v1/users:query", &query).headers(sent).expect(200).await?;
            ensure!(found.json()?["items"] == json!([]), "the former owner was found");
        }
    }

    // The token does not name the halves of a split shard, but they hold what it has seen.
    links.set(0, Vec::new());
    let halves = reshard::run(http, 1, false).await?;
    until(HEAL_LIMIT, "the zone's router to know both halves", || async {
        let view = near.get("/admin/v1/cluster?source=router").expect(200).await?;
        let shards = serde_json::from_slice::<ClusterDetails>(&view.body)?.base.shards;
        ensure!(halves.iter().all(|half| shards.iter().any(|shard| shard.id == *half)), "{shards:?}");
        Ok(())
    })
    .await?;
    let missed = near.get(&format!("/v1/users?email={own}")).header(headers::SESSION, writer);
    let missed = missed.expect(200).await?;
    let asked: Vec<_> = missed.need(headers::SHARD)?.split(',').map(str::trim).collect();
    ensure!(halves.iter().all(|half| asked.contains(&half.to_string().as_str())), "{asked:?}");
    cluster.ends_are_explained()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_query_on_a_global_index_covers_what_its_session_read_before_a_split() -> Result<()> {
    let mut cluster = Cluster::start(Options { nodes: 1, shards: 1, ..Options::default() }).await?;
    let http = &cluster.http();
    let index = json!({"fields": [{"field": "n", "type": "number"}], "scope": "global"});
    let created = http.put("/admin/v1/collections/users/indexes/byNumber", &index).send().await?;
    ensure!(created.status < 300, "{created}");
    let read = until(HEAL_LIMIT, "the index", || http.get("/v1/users?n=1").expect(200)).await?;
    reshard::run(http, 0, false).await?;
    until(HEAL_LIMIT, "the router to know both halves", || async {
        check_eq!(http.get("/v1/users:count").expect(200).await?.need(headers::SHARD)?.split(',').count(), 2);
        Ok(())
    })
    .await?;
    for (sent, shards) in [(&[STALE][..], 1), (&[STALE, (headers::SESSION, read.need(headers::SESSION)?)], 2)]
    {
        let found = http.get("/v1/users?n=1").headers(sent).expect(200).await?;
        check_eq!(found.need(headers::SHARD)?.split(',').count(), shards, "{sent:?}");
    }
    cluster.ends_are_explained()
}

/// An unused email whose claim belongs to shard 0.
async fn claimed_in_first_shard(http: &Http, prefix: &str) -> Result<String> {
    for email in (0..100).map(|number| format!("{prefix}{number}")) {
        if http.get(&format!("/v1/users?email={email}")).expect(200).await?.need(headers::SHARD)? == "0" {
            return Ok(email);
        }
    }
    anyhow::bail!("no claim is in shard 0")
}

/// Checks that every kind of lookup finds these owners, and returns the nodes that served them.
async fn look_up(
    http: &Http,
    sent: &[(&str, &str)],
    email: &str,
    owners: &[String],
) -> Result<BTreeSet<String>> {
    let query = json!({"filter": format!("email = \"{email}\""), "fields": ["id"]});
    let listed = http.get(&format!("/v1/users?email={email}")).headers(sent).expect(200).await?;
    let queried = http.post("/v1/users:query", &query).headers(sent).expect(200).await?;
    let counted = http.get(&format!("/v1/users:count?email={email}")).headers(sent).expect(200).await?;
    for page in [listed.json()?, queried.json()?] {
        let items = page.get("items").and_then(Value::as_array).context("no items")?;
        check_eq!(json!(items.iter().map(|item| item.get("id")).collect::<Vec<_>>()), json!(owners));
    }
    check_eq!(counted.json()?, json!({"count": owners.len()}));
    let mut served = BTreeSet::new();
    for answer in [listed, queried, counted] {
        served.extend(answer.need(headers::NODE)?.split(',').map(|node| node.trim().to_owned()));
    }
    Ok(served)
}

async fn node_in(cluster: &Cluster, zone: &str) -> Result<u64> {
    let nodes = cluster.status().await?.nodes;
    Ok(nodes.iter().find(|node| node.zone == zone).context("no node in the zone")?.id)
}

/// Waits until `leader` leads every shard, and each of `holders` has a replica of every shard.
async fn wait_led_by(cluster: &Cluster, leader: u64, holders: &[u64]) -> Result<()> {
    until(HEAL_LIMIT, "the leaders to be in their zone", || async {
        for shard in cluster.status().await?.shards {
            ensure!(shard.leader == Some(leader), "{shard:?}");
            ensure!(holders.iter().all(|node| shard.replicas.contains(node)), "{shard:?}");
        }
        Ok(())
    })
    .await
}

/// Waits until `node` alone serves every kind of read. On a busy machine a hedge may win now and then.
async fn wait_local(http: &Http, ids: &[String], node: u64) -> Result<()> {
    until(HEAL_LIMIT, "reads to be local", || async {
        let mut served = read_all(http, ids).await?;
        for id in ids {
            let path = format!("/v1/users/{id}");
            let written = http.put(&path, &json!({"n": 1})).expect(200).await?;
            let read = http.get(&path).header(headers::SESSION, written.need(headers::SESSION)?);
            served.insert(read.expect(200).await?.need(headers::NODE)?.to_owned());
        }
        let listed = http.get("/v1/users:count").expect(200).await?;
        let query = http.get("/v1/users?n=1").header(headers::SESSION, listed.need(headers::SESSION)?);
        let found = query.expect(200).await?;
        check_eq!(found.json()?.get("items").and_then(Value::as_array).map(Vec::len), Some(ids.len()));
        served.extend(found.need(headers::NODE)?.split(',').map(|node| node.trim().to_owned()));
        check_eq!(served, BTreeSet::from([node.to_string()]));
        Ok(())
    })
    .await
}

/// Makes every kind of `max-stale` read, and returns the nodes that served them.
async fn read_all(http: &Http, ids: &[String]) -> Result<BTreeSet<String>> {
    let mut reads: Vec<Call<'_>> = ids.iter().map(|id| http.get(&format!("/v1/users/{id}"))).collect();
    reads.extend([
        http.post("/v1/users:batchGet", &json!({"ids": ids})),
        http.get("/v1/users"),
        http.get("/v1/users:count"),
        http.post("/v1/users:query", &json!({})),
    ]);
    let mut served = BTreeSet::new();
    for read in reads {
        let answer = read.headers(&[STALE]).expect(200).await?;
        served.extend(answer.need(headers::NODE)?.split(',').map(|node| node.trim().to_owned()));
    }
    Ok(served)
}

mod long {
    use std::time::Duration;

    use super::*;

    /// Reading one page of a split takes three round trips.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: every step waits for slow links"]
    async fn a_split_ends_on_very_slow_links() -> Result<()> {
        let env = env(&[
            ("BOROUGH_PLACEMENT__LEADER_ZONES", "a"),
            ("BOROUGH_RAFT__HEARTBEAT", "1s"),
            ("BOROUGH_RAFT__ELECTION_TIMEOUT_MIN", "3s"),
            ("BOROUGH_RAFT__ELECTION_TIMEOUT_MAX", "4s"),
        ]);
        let zones = ["a", "b", "c"].map(str::to_owned).to_vec();
        let delay = |from, to| Duration::from_millis(if from == to { 0 } else { 520 });
        let delays = (0..3).map(|from| (0..3).map(|to| delay(from, to)).collect()).collect();
        let options = Options { shards: 1, env, zones, delays, links: true, ..Options::default() };
        let cluster = Cluster::start(options).await?;
        let http = &cluster.http();
        http.put("/v1/users/1", &json!({})).expect(201).await?;
        check_eq!(reshard::run(http, 0, false).await?.len(), 2);
        until(HEAL_LIMIT, "a read", || http.get("/v1/users/1").expect(200)).await.map(drop)
    }
}
