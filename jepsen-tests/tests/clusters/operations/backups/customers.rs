//! One command repairs a field in every customer of a shop that stays open.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::HEAL_LIMIT;
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::moments::moment;
use super::{Shell, encrypted, one_node};
use crate::events::subscriptions::Queue;

const CUSTOMERS: u64 = 2000;

fn customer(number: u64) -> Value {
    let (id, email) = (number.to_string(), format!("{number}@example.com"));
    json!({"id": id, "email": email, "address": format!("{number} High Street"), "password": "first"})
}

async fn write_all(http: &Http, status: u16, write: fn(u64) -> Value) -> Result<()> {
    for writes in Vec::from_iter((0..CUSTOMERS).map(write)).chunks(100) {
        let answer = http.post("/v1/customers:batchWrite", &json!({"writes": writes})).expect(200).await?;
        let replies = answer.json()?["items"].as_array().cloned().context("no items")?;
        ensure!(replies.iter().all(|reply| reply["status"] == status), "{answer}");
    }
    Ok(())
}

async fn read_all(http: &Http) -> Result<BTreeMap<u64, Value>> {
    let (mut customers, mut next) = (BTreeMap::new(), String::new());
    loop {
        let page = http.get(&format!("/v1/customers?pageSize=1000{next}")).expect(200).await?.json()?;
        for customer in page["items"].as_array().context("no items")? {
            customers.insert(customer["id"].as_str().context("no id")?.parse()?, customer.clone());
        }
        let Some(token) = page["nextPageToken"].as_str() else { return Ok(customers) };
        next = format!("&pageToken={token}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_field_is_repaired_while_sign_ups_and_password_changes_continue() -> Result<()> {
    let cluster = &one_node().await?;
    let (private, public) = encrypted::keygen(cluster, "key").await?;
    let (shell, http) = (&Shell::new(cluster, "shop"), &cluster.http());
    shell.ok("collection create customers").await?;
    shell.ok("index create customers email --field email --unique").await?;
    write_all(http, 201, |number| json!({"put": {"id": number.to_string(), "document": customer(number)}}))
        .await?;
    shell.ok("subscription create welcome --collection customers --type created").await?;
    shell.ok("subscription create notify --collection customers --type replaced --type merged").await?;
    shell.ok("subscription create search --collection customers").await?;
    shell.ok(&format!("backup run --to @ --key-file {public}")).await?;

    let mut expected = BTreeMap::from_iter((0..CUSTOMERS).map(|number| (number, customer(number))));
    let (visits, is_done) = (&AtomicU64::new(0), &AtomicBool::new(false));
    // Each visit is a sign-up and a password change.
    let shop = async {
        let mut rng = StdRng::seed_from_u64(1);
        while !is_done.load(Relaxed) {
            let new = CUSTOMERS + visits.load(Relaxed);
            http.put(&format!("/v1/customers/{new}"), &customer(new)).expect(201).await?;
            expected.insert(new, customer(new));
            let (old, password) = (rng.random_range(0..new), format!("password {new}"));
            http.patch(&format!("/v1/customers/{old}"), &json!({"password": password})).expect(200).await?;
            expected.entry(old).and_modify(|customer| customer["password"] = json!(password));
            visits.fetch_add(1, Relaxed);
            sleep(Duration::from_millis(10)).await;
        }
        anyhow::Ok(())
    };
    let more_visits = async || {
        let enough = visits.load(Relaxed) + 20;
        until(HEAL_LIMIT, "visits", || async {
            (visits.load(Relaxed) >= enough).then_some(()).context("too few")
        })
        .await
    };
    let accident = async {
        more_visits().await?;
        let start = moment().await?;
        write_all(
            http,
            200,
            |number| json!({"patch": {"id": number.to_string(), "merge": {"address": "undefined"}}}),
        )
        .await?;
        more_visits().await?;
        let end = moment().await?;
        more_visits().await?;
        let before = visits.load(Relaxed);
        let flags = format!("--at {start} --until {end} --collection customers --fields address");
        shell.ok(&format!("restore --from @ --key-file {private} {flags} --yes")).await?;
        ensure!(visits.load(Relaxed) > before, "nothing was written during the restore");
        is_done.store(true, Relaxed);
        anyhow::Ok(())
    };
    tokio::try_join!(Box::pin(shop), Box::pin(accident))?;

    let (found, visits) = (read_all(http).await?, visits.load(Relaxed));
    check_eq!(found.len(), expected.len());
    for (number, customer) in &expected {
        check_eq!(found.get(number), Some(customer));
    }
    // Only the subscription to all changes has heard of the repair.
    for (name, events) in
        [("welcome", visits), ("notify", visits + CUSTOMERS), ("search", 2 * (visits + CUSTOMERS))]
    {
        check_eq!(Queue::at(http, name).backlog("events").await?, events, "the backlog of {name}");
    }
    Ok(())
}
