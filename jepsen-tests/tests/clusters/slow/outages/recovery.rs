//! A node that stops at any step of a transaction or backfill leaves no partial transaction, duplicate or blocked value.

mod fixture;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_proto::rest::error::ProblemType;
use futures::future::try_join_all;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::indexes;
use jepsen_tests::fault::breakpoint::Breakpoint;
use jepsen_tests::http::{Call, Http};
use jepsen_tests::wait::until;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use fixture::{Fixture, LIMIT};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_are_atomic_wherever_the_coordinator_crashes() -> Result<()> {
    let mut fixture = Fixture::start(None).await?;
    for point in ["prepared", "committed", "one-resolved"] {
        transfer_crashes(&mut fixture, point).await.context(point)?;
    }
    indexes::verify(&fixture.cluster).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unique_values_have_one_owner_after_crashes() -> Result<()> {
    let mut fixture = Fixture::start(None).await?;
    backfill_crashes(&mut fixture).await?;
    for point in ["claimed", "committed"] {
        sign_up_crashes(&mut fixture, point).await.context(point)?;
    }
    value_moves_from_a_locked_document(&mut fixture).await?;
    batches_compete(&fixture.cluster.http()).await?;
    indexes::verify(&fixture.cluster).await
}

fn unique_email() -> Value {
    json!({"fields": [{"field": "email"}], "unique": true})
}

fn sign_up<'a>(http: &'a Http, id: &str, email: &str) -> Call<'a> {
    http.put(&format!("/v1/users/{id}"), &json!({"email": email}))
}

/// A transfer from an account on the coordinator to one on each other node.
struct Transfer {
    http: Http,
    ids: [String; 3],
}

impl Transfer {
    const AMOUNTS: [i64; 3] = [-2, 1, 1];

    /// Opens the accounts and runs the transfer until the coordinator stops at `point`.
    async fn until(fixture: &mut Fixture, point: &str) -> Result<Self> {
        let ids = [fixture.coordinator, fixture.participant, fixture.meta].map(|host| host.id(point));
        let transfer = Self { http: fixture.cluster.http(), ids };
        for id in &transfer.ids {
            transfer.http.put(&format!("/v1/users/{id}"), &json!({"balance": 0})).expect(201).await?;
        }
        ensure!(fixture.interrupt(point, transfer.request()).await?, "the crash point was not reached");
        Ok(transfer)
    }

    fn request(&self) -> Call<'_> {
        let add = |(id, amount)| json!({"collection": "users", "id": id, "add": {"balance": amount}});
        let ops: Value = self.ids.iter().zip(Self::AMOUNTS).map(add).collect();
        self.http.post("/v1:transact", &json!({"ops": ops})).key(&self.ids[0])
    }

    async fn expect_applied(&self, times: i64) -> Result<()> {
        for (id, amount) in self.ids.iter().zip(Self::AMOUNTS) {
            let account = self.http.get(&format!("/v1/users/{id}")).expect(200).await?.json()?;
            check_eq!(account.get("balance"), Some(&json!(amount * times)), "the balance of {id}");
        }
        Ok(())
    }

    /// The participant cannot know the outcome, so it must neither read nor write its account.
    async fn expect_locked(&self, timeout_ms: &str) -> Result<()> {
        let path = format!("/v1/users/{}", self.ids[1]);
        let requests = [self.http.get(&path), self.http.patch(&path, &json!({"visited": true}))];
        for answer in
            try_join_all(requests.map(|it| it.header("borough-timeout-ms", timeout_ms).send())).await?
        {
            ensure!(matches!(answer.status, 503 | 504), "the lock was ignored: {answer}");
        }
        Ok(())
    }
}

async fn transfer_crashes(fixture: &mut Fixture, point: &str) -> Result<()> {
    let transfer = Transfer::until(fixture, point).await?;
    let untouched = format!("/v1/users/{}", fixture.participant.id(&format!("untouched-{point}")));
    transfer.http.put(&untouched, &json!({})).expect(201).await?;
    transfer.http.get(&untouched).expect(200).await?;
    if point != "one-resolved" {
        transfer.expect_locked("300").await?;
        let locked = format!("/v1/users/{}", transfer.ids[1]);
        let patch = || transfer.http.patch(&locked, &json!({})).header("borough-timeout-ms", "300");
        // On a busy machine the deadline may pass before the refusal arrives.
        until(LIMIT, "503 contended", || patch().refused(ProblemType::Contended)).await?;
    }
    fixture.restart(fixture.coordinator).await?;
    let committed = point != "prepared";
    transfer.expect_applied(committed.into()).await?;
    fixture.wait_recovered(if committed { "committed" } else { "aborted" }).await?;
    transfer.request().expect(200).await?;
    transfer.expect_applied(1).await
}

async fn sign_up_crashes(fixture: &mut Fixture, point: &str) -> Result<()> {
    let http = &fixture.cluster.http();
    // An email that hashes to the coordinator's own shard needs no transaction.
    for email in (0..50).map(|number| format!("{point}{number}")) {
        let (first, second) = (fixture.coordinator.id(&email), fixture.participant.id(&email));
        if !fixture.interrupt(point, sign_up(http, &first, &email)).await? {
            continue;
        }
        fixture.restart(fixture.coordinator).await?;
        let (status, owner, loser) =
            if point == "committed" { (409, &first, &second) } else { (201, &second, &first) };
        sign_up(http, &second, &email).expect(status).await?;
        http.get(&format!("/v1/users/{loser}")).expect(404).await?;
        let found = http.get(&format!("/v1/users?email={email}")).expect(200).await?.json()?;
        check_eq!(found.get("items"), Some(&json!([{"id": owner, "email": email}])));
        return Ok(());
    }
    anyhow::bail!("the crash point was not reached")
}

/// A transaction passes on an email that its first document gets from a committed but unresolved transaction.
async fn value_moves_from_a_locked_document(fixture: &mut Fixture) -> Result<()> {
    let http = &fixture.cluster.http();
    let put =
        |id: &str, email: Option<&str>| json!({"collection": "users", "id": id, "put": {"email": email}});
    for email in ["moved0", "moved1", "moved2"] {
        let [team, from, to] =
            [fixture.coordinator, fixture.participant, fixture.meta].map(|host| host.id(email));
        let first = http.post("/v1:transact", &json!({"ops": [put(&team, None), put(&from, Some(email))]}));
        ensure!(fixture.interrupt("committed", first).await?, "the crash point was not reached");
        let second = http.post("/v1:transact", &json!({"ops": [put(&from, None), put(&to, Some(email))]}));
        let resume = async {
            // Lets the second transaction reach the lock. It must succeed whether or not it has.
            tokio::time::sleep(Duration::from_millis(200)).await;
            fixture.node(fixture.coordinator)?.signal(Signal::SIGCONT)
        };
        tokio::try_join!(second.expect(200), resume)?;
    }
    Ok(())
}

/// Signs up users in one batch, and returns how many got their email.
async fn sign_up_all(http: &Http, prefix: &str, emails: impl Iterator<Item = usize>) -> Result<usize> {
    let put = |(at, email)| json!({"put": {"id": format!("{prefix}-{at}"), "document": {"email": format!("u{email}")}}});
    let writes: Value = emails.enumerate().map(put).collect();
    let answer =
        http.post("/v1/users:batchWrite", &json!({"writes": writes})).header("borough-timeout-ms", "60000");
    let body = answer.expect(200).await?.json()?;
    let items = body.get("items").and_then(Value::as_array).context("no items")?;
    let count = |status: u16| items.iter().filter(|item| item.get("status") == Some(&json!(status))).count();
    ensure!(count(201) + count(409) == items.len(), "{body}");
    Ok(count(201))
}

async fn backfill_crashes(fixture: &mut Fixture) -> Result<()> {
    // More than one backfill step on each shard.
    const USERS: usize = 1000;
    let http = &fixture.cluster.http();
    for first in (0..USERS).step_by(100) {
        check_eq!(sign_up_all(http, &format!("old-{first}"), first..first + 100).await?, 100);
    }
    let breakpoint = Breakpoint::set(fixture.node(fixture.coordinator)?, "backfill-step")?;
    http.put(&indexes::path("users", "email"), &unique_email()).expect(202).await?;
    ensure!(breakpoint.hit_during(tokio::time::sleep(LIMIT)).await, "the backfill did not start");
    fixture.restart(fixture.coordinator).await?;
    indexes::wait_ready(http, "users", "email").await?;
    check_eq!(http.document("/v1/users:count?filter=email%3E%22%22").await?, Some(json!({"count": USERS})));
    check_eq!(sign_up_all(http, "new", (0..USERS).step_by(USERS / 100)).await?, 0);
    Ok(())
}

/// Concurrent batches want the same emails, each twice and in different orders.
async fn batches_compete(http: &Http) -> Result<()> {
    let batch = |step: usize| async move {
        sign_up_all(http, &format!("rival-{step}"), (0..22).map(move |at| 10_000 + at * step % 11)).await
    };
    check_eq!(try_join_all((1..7).map(batch)).await?.iter().sum::<usize>(), 11);
    Ok(())
}

/// Each scenario must pass, and must fail when the nodes have a planted defect.
mod long {
    use super::*;

    /// Time for a node to do something that it must not do.
    const IDLE: Duration = Duration::from_secs(4);

    async fn detects(
        defects: &[&str],
        error: &str,
        scenario: impl AsyncFn(&mut Fixture) -> Result<()>,
    ) -> Result<()> {
        let mut fixture = Fixture::start(None).await?;
        scenario(&mut fixture).await?;
        indexes::verify(&fixture.cluster).await?;
        drop(fixture);
        for defect in defects {
            let result = scenario(&mut Fixture::start(Some(defect)).await?).await;
            let found = format!("{:#}", result.err().with_context(|| format!("{defect} was not detected"))?);
            ensure!(found.contains(error), "{defect}: expected {error:?} in: {found}");
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: starts several clusters"]
    async fn locks_outlast_timeouts_and_restarts() -> Result<()> {
        let defects = ["commit-by-guess", "forget-reservation", "read-past-reservation"];
        detects(&defects, "the lock was ignored", async |fixture| {
            let transfer = Transfer::until(fixture, "committed").await?;
            transfer.expect_locked("8000").await?;
            // After a clean stop, the lock comes from the engine instead of the log.
            fixture.node(fixture.participant)?.terminate().await?;
            fixture.restart(fixture.participant).await?;
            transfer.expect_locked("1000").await?;
            fixture.node(fixture.coordinator)?.signal(Signal::SIGCONT)?;
            transfer.expect_applied(1).await
        })
        .await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: starts several clusters"]
    async fn a_commit_record_is_kept_while_a_participant_is_down() -> Result<()> {
        detects(&["forget-decision-early"], "the balance of", async |fixture| {
            let transfer = Transfer::until(fixture, "committed").await?;
            fixture.node(fixture.participant)?.kill()?;
            fixture.node(fixture.coordinator)?.signal(Signal::SIGCONT)?;
            tokio::time::sleep(3 * IDLE).await;
            fixture.restart(fixture.coordinator).await?;
            fixture.restart(fixture.participant).await?;
            transfer.expect_applied(1).await
        })
        .await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: starts several clusters"]
    async fn a_unique_backfill_waits_for_prepared_documents() -> Result<()> {
        detects(&["build-skips-reserved"], "expected 409", async |fixture| {
            let http = &fixture.cluster.http();
            let body = json!({"ops": [
                {"collection": "users", "id": fixture.coordinator.id("team"), "put": {}},
                {"collection": "users", "id": fixture.participant.id("ada"), "put": {"email": "ada"}},
            ]});
            ensure!(fixture.interrupt("committed", http.post("/v1:transact", &body)).await?);
            http.put(&indexes::path("users", "email"), &unique_email()).expect(202).await?;
            tokio::time::sleep(IDLE).await;
            fixture.restart(fixture.coordinator).await?;
            indexes::wait_ready(http, "users", "email").await?;
            sign_up(http, "other", "ada").expect(409).await.map(drop)
        })
        .await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: starts several clusters"]
    async fn an_expired_document_loses_its_value_before_it_is_swept() -> Result<()> {
        detects(&["expired-owner-counts"], "after expiry", async |fixture| {
            let http = &fixture.cluster.http();
            indexes::create(http, "users", "email", &unique_email()).await?;
            for email in (0..10).map(|number| format!("u{number}")) {
                let path = format!("/v1/users/{email}");
                http.put(&format!("{path}?ttl=1s"), &json!({"email": email})).expect(201).await?;
                until(LIMIT, "the document to expire", || http.get(&path).expect(404)).await?;
                sign_up(http, &format!("next-{email}"), &email).expect(201).await.context("after expiry")?;
                sign_up(http, &email, &email).expect(409).await.context("after expiry")?;
            }
            Ok(())
        })
        .await
    }
}
