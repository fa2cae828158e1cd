//! Restores to moments between cuts, compared with what the cluster held at those moments.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use borough_backup::{Point, Storage, read_documents};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{Shell, encrypted, one_node};
use crate::events::subscriptions::Queue;

const WALLETS: u32 = 8;
const COLLECTIONS: [&str; 3] = ["wallets", "lists", "cards"];

fn now_ms() -> Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis().try_into()?)
}

/// A time after all writes so far, and before all later ones. The servers share this machine's clock.
pub async fn moment() -> Result<u64> {
    let time_ms = now_ms()? + 1;
    sleep(Duration::from_millis(3)).await;
    Ok(time_ms)
}

async fn state(shell: &Shell) -> Result<Vec<String>> {
    let mut state = Vec::new();
    for name in COLLECTIONS {
        state.push(shell.export(name).await?);
    }
    Ok(state)
}

pub async fn define(http: &Http, shell: &Shell) -> Result<()> {
    for name in COLLECTIONS {
        http.create_collection(name, &json!({"sortKey": name != "wallets"})).await?;
    }
    shell.ok("reference create cards list --field list --to lists --on-delete cascade --wait").await?;
    shell.ok("index create cards code --field code --unique --wait").await?;
    for id in 0..WALLETS {
        http.put(&format!("/v1/wallets/{id}"), &json!({"balance": 0})).expect(201).await?;
    }
    Ok(())
}

async fn transfer(http: &Http, rng: &mut StdRng) -> Result<()> {
    let payer = rng.random_range(0..WALLETS);
    let add = |id: u32, amount: i64| json!({"collection": "wallets", "id": id.to_string(), "add": {"balance": amount}});
    let ops = [add(payer, -1), add((payer + rng.random_range(1..WALLETS)) % WALLETS, 1)];
    http.post("/v1:transact", &json!({"ops": ops})).send().await.map(drop)
}

/// Some of these are refused, for a missing list or a taken code.
async fn write_at_random(http: &Http, rng: &mut StdRng) -> Result<()> {
    let (tenant, list, card) = (rng.random_range(0..3), rng.random_range(0..2), rng.random_range(0..4));
    let (list_path, card_path) = (format!("/v1/lists/{tenant}/{list}"), format!("/v1/cards/{tenant}/{card}"));
    let document = json!({"list": list.to_string(), "code": rng.random_range(0..12).to_string()});
    let request = match rng.random_range(0..10) {
        0..3 => http.put(&list_path, &json!({"card": card})),
        3 => http.delete(&list_path),
        4..6 => http.put(&card_path, &document),
        6 => http.put(&format!("{card_path}?ttl=3600s"), &document),
        _ => return transfer(http, rng).await,
    };
    request.send().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_moment_of_a_history_is_restored() -> Result<()> {
    let source = Box::pin(Cluster::start(Options { nodes: 1, replicas: 1, shards: 3, ..Options::steady() }));
    let (source, target) = &tokio::try_join!(source, Box::pin(one_node()))?;
    let from = Shell::new(source, "moments");
    let (to, http, rng) = (Shell::new(target, &from.backup), &source.http(), &mut StdRng::seed_from_u64(1));
    Box::pin(define(http, &from)).await?;
    let too_early = moment().await?;
    from.ok("backup run --to @").await?;
    let mut states = BTreeMap::new();
    for step in [
        "cluster split 0 --wait",
        "backup run --to @",
        "cluster merge 1 --wait",
        "collection delete cards --yes",
    ] {
        for _ in 0..30 {
            write_at_random(http, rng).await?;
        }
        states.insert(moment().await?, state(&from).await?);
        from.ok(step).await?;
    }
    let (&last, expected) = states.last_key_value().context("no state")?;
    to.fails(&format!("restore --from @ --at {last}"), "does not have the changes since backup 2").await?;
    from.fails(&format!("restore --from @ --at {too_early}"), "before the first backup").await?;
    from.fails("restore --from @ --at 2999-01-01", "in the future").await?;
    from.says(&format!("restore --from @ --at {last} --collection cards"), "restored the state of").await?;
    ensure!(from.export("cards").await?.contains("record"), "the deleted collection is empty");
    from.says("backup list --from @", "can restore any time from").await?;
    check_eq!(from.cuts().await?.len(), 4, "the restore backs up the moment and its result");
    check_eq!(Some(&from.export("lists").await?), expected.get(1));
    for (time_ms, expected) in states {
        to.says(&format!("restore --from @ --at {time_ms} --replace"), "restored the state of").await?;
        check_eq!(state(&to).await?, expected, "at {time_ms}");
    }
    to.ok("cluster check --indexes").await?;
    Box::pin(definitions(source, target)).await
}

/// Within a chain and across a bridge, with encryption.
async fn definitions(source: &Cluster, target: &Cluster) -> Result<()> {
    let (key, _) = encrypted::keygen(source, "moments.key").await?;
    let from = Shell::new(source, "definitions").with("BOROUGH_KEY_FILE", key);
    let (source_http, http) = (&source.http(), &target.http());
    let to = from.with("BOROUGH_ROUTER", http.base());
    from.ok("backup run --to @").await?;
    for (name, next) in [("brief", "backup run --to @"), ("bridged", "backup run --to @ --full")] {
        let queue = Queue::new(source_http, name, json!({})).await?;
        queue.add("a", 1).await?;
        let plain = moment().await?;
        from.ok(&format!("index create {name} n --field n:number --unique --wait")).await?;
        queue.add("b", 2).await?;
        let indexed = moment().await?;
        from.ok(&format!("subscription seek {name} --time now")).await?;
        let sought = moment().await?;
        queue.wait_at_most("events", 0).await?;
        from.ok(&format!("collection delete {name} --yes")).await?;
        from.ok(next).await?;
        for (time_ms, has_index, jobs) in [(plain, false, 1), (indexed, true, 2), (sought, true, 0)] {
            to.ok(&format!("restore --from @ --at {time_ms} --collection {name} --replace")).await?;
            let index = http.get(&format!("/admin/v1/collections/{name}/indexes/n"));
            index.expect(if has_index { 200 } else { 404 }).await?;
            check_eq!(Queue::at(http, name).backlog("events").await?, jobs, "at {time_ms}");
        }
    }
    from.ok("backup verify --from @ --deep").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_restore_discards_the_history_of_any_location() -> Result<()> {
    let cluster = one_node().await?;
    let (near, far) = (Shell::new(&cluster, "near"), Shell::new(&cluster, "far"));
    near.ok(r#"put users 1 {"v":"night"}"#).await?;
    near.ok("backup run --to @").await?;
    far.ok("backup run --to @").await?;
    near.ok(r#"put users 1 {"v":"noon"}"#).await?;
    let noon = moment().await?;
    near.ok("delete users 1").await?;
    near.ok("restore --from @ --replace").await?;
    let between = moment().await?;
    far.says("backup run --to @", "incremental").await?;
    // The restore has backed its result up only to its own location.
    far.fails(&format!("restore --from @ --at {between} --replace"), "no backup covers").await?;
    near.ok(&format!("restore --from @ --at {between} --collection users --as copy")).await?;
    near.says("get copy 1", "night").await?;
    for shell in [&far, &near] {
        shell.ok(&format!("restore --from @ --at {noon} --collection users --as copy --replace")).await?;
        shell.says("get copy 1", "noon").await?;
    }
    far.says("backup run --to @", "incremental").await?;
    far.ok("restore --from @ --collection copy --as again").await?;
    far.says("get again 1", "noon").await?;
    near.keeps_others("restore --from @ --replace", "skipping backup 2").await?;
    near.says("get users 1", "night").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restoring_one_collection_keeps_the_others_covered() -> Result<()> {
    let cluster = one_node().await?;
    let shell = Shell::new(&cluster, "others");
    shell.ok("collection create flags").await?;
    // More cuts than a listing shows.
    for _ in 0..24 {
        shell.ok("backup run --to @").await?;
    }
    let listed = shell.says("backup list --from @", "are not shown").await?;
    check_eq!(listed.matches("can restore any time").count(), 1, "{listed}");
    let early = moment().await?;
    shell.ok("collection create newer").await?;
    shell.keeps_others(&format!("restore --from @ --at {early}"), "collection newer is not in").await?;
    shell.ok("backup run --to @").await?;

    let elsewhere = Shell::new(&cluster, "elsewhere");
    elsewhere.ok("backup run --to @ --one-off").await?;
    elsewhere.ok("restore --from @ --collection flags --replace").await?;
    until(HEAL_LIMIT, "a warning", || shell.says("doctor", "is still recorded")).await?;
    shell.ok(r#"put users 1 {"v":"later"}"#).await?;
    let later = moment().await?;
    shell.ok("delete users 1").await?;
    for next in ["backup run --to @", "get users 1"] {
        let line = format!("restore --from @ --at {later} --partition 1 --yes");
        shell.says(&format!("{line} --collection users"), "restored 1").await?;
        shell.fails(&line, "not compared: collection flags").await?;
        shell.fails(&format!("restore --from @ --at {later} --replace"), "no backup covers").await?;
        shell
            .fails(&format!("restore --from @ --at {later} --collection flags --as f"), "lacks collection")
            .await?;
        shell.ok(next).await?;
        shell.ok("delete users 1").await?;
    }
    shell.ok(&format!("restore --from @ --at {later} --collection users --replace")).await?;
    shell.says("get users 1", "later").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moment_between_two_restores_has_only_what_the_changes_lead_to() -> Result<()> {
    let cluster = one_node().await?;
    let (near, far) = (Shell::new(&cluster, "near"), Shell::new(&cluster, "far"));
    near.ok("collection create flags").await?;
    near.ok("backup run --to @").await?;
    far.ok("backup run --to @").await?;
    near.ok(r#"put flags 1 {"v":"mistake"}"#).await?;
    near.ok("restore --from @ --collection flags --replace").await?;
    near.ok(r#"put users 1 {"v":"between"}"#).await?;
    let between = moment().await?;
    for line in [
        "collection delete flags --yes",
        "collection delete users --yes",
        "restore --from @ --collection users",
    ] {
        near.ok(line).await?;
    }
    let flags = format!("restore --from @ --at {between} --collection flags");
    far.fails(&flags, "lacks collection").await?;
    near.ok(&flags).await?;
    cluster.http().get("/v1/flags/1").expect(404).await?;
    for shell in [&near, &far] {
        shell.ok(&format!("restore --from @ --at {between} --collection users --as copy --replace")).await?;
        shell.says("get copy 1", "between").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_moment_has_half_of_a_transfer() -> Result<()> {
    let cluster = Cluster::start(Options { nodes: 1, replicas: 1, shards: 4, ..Options::steady() }).await?;
    let (shell, http) = (Shell::new(&cluster, "transfers"), &cluster.http());
    Box::pin(define(http, &shell)).await?;
    shell.ok("backup run --to @").await?;
    let (first_ms, is_done) = (moment().await?, &AtomicBool::new(false));
    let writer = async |seed| {
        let mut rng = StdRng::seed_from_u64(seed);
        for _ in (0..40).take_while(|_| !is_done.load(Relaxed)) {
            transfer(http, &mut rng).await?;
        }
        is_done.store(true, Relaxed);
        anyhow::Ok(())
    };
    futures::future::try_join_all((0..6).map(writer)).await?;
    let last_ms = moment().await?;
    shell.ok("backup run --to @").await?;
    let (storage, mut states) = (Storage::directory(&shell.backup)?, Vec::new());
    for time_ms in (0..=100).map(|step| first_ms + (last_ms - first_ms) * step / 100) {
        let mut balances = Vec::new();
        for record in read_documents(&storage, Point::Moment(time_ms)).await?.into_values() {
            balances.extend(serde_json::from_slice::<Value>(&record.body)?["balance"].as_i64());
        }
        ensure!(balances.iter().sum::<i64>() == 0, "{balances:?} at {time_ms}");
        states.push(balances);
    }
    states.dedup();
    ensure!(states.len() > 5, "{states:?}");
    Ok(())
}
