//! Idempotency keys where they meet other things: a small disk, both transports, recreated and restored collections.

#![expect(clippy::indexing_slicing, reason = "a field that JSON lacks is null, not a panic")]

use anyhow::{Context as _, Result, ensure};
use borough_client::{Client, Error, Outcome};
use borough_proto::limits::DEADLINE_MAX;
use borough_proto::rest::error::ProblemType;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::run_plain;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, Preload, reshard};
use jepsen_tests::fault::preload;
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

/// Above the reserve by so little that a shard has only its smallest room for keys, 16 MiB.
pub const FREE_BYTES: u64 = 257 << 20;

fn clients(cluster: &Cluster) -> Result<[Client; 2]> {
    Ok([
        cluster.http().rust_client().build()?,
        Client::builder().direct(cluster.seeds()).deadline(DEADLINE_MAX).build()?,
    ])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_disk_drops_bodies_and_refuses_the_heaviest_caller_but_keeps_every_key() -> Result<()> {
    let preload = Some(Preload { library: preload::library()?.to_owned(), journal: false });
    let cluster =
        Cluster::start(Options { nodes: 1, replicas: 1, shards: 1, preload, ..Options::steady() }).await?;
    let (http, node) = (cluster.http(), cluster.nodes.first().context("no node")?);
    node.shim()?.set(Word::FreeBytes, FREE_BYTES)?;
    http.put("/v1/users/payer", &json!({"balance": 100})).expect(201).await?;
    let pay = || http.post("/v1/users/payer:add", &json!({"add": {"balance": -10}})).key("payment");
    let etag = pay().expect(200).await?.etag()?;

    http.put("/v1/users/large", &json!({"text": "x".repeat(1_000_000), "views": 0})).expect(201).await?;
    let view = json!({"add": {"views": 1}});
    let batch = json!({"writes": [{"add": {"id": "large", "add": {"views": 1}}}]});
    http.post("/v1/users:batchWrite", &batch).key("batch").expect(200).await?;
    let transaction = json!({"ops": [{"collection": "users", "add": {"views": 1}}]});
    http.post("/v1/partitions/large:transact", &transaction).key("transaction").expect(200).await?;
    let bytes = node.metric("borough_idempotency_bytes").await?.context("no metric")?;
    ensure!(bytes < 1000.0, "responses without a document take {bytes} bytes");

    let returning = json!({"ops": [{"collection": "users", "update": {"orCreate": {}}, "return": true}]});
    let open = || http.post("/v1/partitions/opened:transact", &returning).key("open");
    open().expect(200).await?;
    let create = || http.post("/v1/users/created:update", &json!({"orCreate": {}})).key("create");
    create().expect(201).await?;
    for number in 0..20 {
        http.post("/v1/users/large:add", &view).key(&format!("view-{number}")).expect(200).await?;
    }
    let again = until(HEAL_LIMIT, "the payment's body is dropped", || async {
        let again = pay().expect(200).await?;
        check_eq!(again.header("borough-body"), Some("dropped"));
        Ok(again)
    })
    .await?;
    check_eq!((again.etag()?, again.body.len()), (etag.clone(), 0));
    until(HEAL_LIMIT, "the documents of updates are dropped", || async {
        let (opened, created) = (open().expect(200).await?, create().expect(201).await?);
        check_eq!([&opened, &created].map(|again| again.header("borough-body")), [Some("dropped"); 2]);
        ensure!(opened.json()?.pointer("/items/0/document").is_none() && created.body.is_empty(), "{opened}");
        Ok(())
    })
    .await?;
    for client in clients(&cluster)? {
        let error = client.raw("users").add("payer", "balance", -10).idempotency_key("payment").await.err();
        let error = error.context("the dropped document was returned")?;
        ensure!(
            matches!(&error, Error::BodyDropped { etag: told, .. } if told.as_str() == etag),
            "{error:?}"
        );
        check_eq!(error.outcome(), Outcome::Applied);
    }

    let heavy = refused_caller(&http).await?;
    let as_heavy = [("authorization", heavy.as_str())];
    let refusal = http.put("/v1/users/0", &json!({})).key("one more").headers(&as_heavy).expect(503).await?;
    ensure!(refusal.problem(503)?.detail.contains("fair share") && refusal.header("retry-after").is_some());
    http.put("/v1/users/0", &json!({})).headers(&as_heavy).expect(200).await?;
    http.delete("/v1/users/0").key("delete").headers(&as_heavy).expect(204).await?;
    let deletes = json!({"writes": [{"delete": {"id": "1"}}]});
    let deleted =
        http.post("/v1/users:batchWrite", &deletes).key("deletes").headers(&as_heavy).expect(200).await?;
    check_eq!(deleted.json()?["items"][0]["status"], json!(204));
    http.put("/v1/users/light", &json!({})).key("light").expect(201).await?;
    check_eq!(pay().expect(200).await?.etag()?, etag);
    check_eq!(http.document("/v1/users/payer").await?, Some(json!({"id": "payer", "balance": 90})));
    check_eq!(node.metric("borough_idempotency_window_seconds").await?, Some(86_400.0));
    let doctor = run_plain(&["doctor", "--router", http.base()]).await?;
    ensure!(
        String::from_utf8_lossy(&doctor.stdout).contains("the callers with the most get 503"),
        "{doctor:?}"
    );

    node.shim()?.set(Word::FreeBytes, 0)?;
    let write = || http.put("/v1/users/0", &json!({})).key("one more").headers(&as_heavy).expect(201);
    until(HEAL_LIMIT, "a larger disk admits the caller again", write).await.map(drop)
}

/// Sends batches with long keys under a new token until one is refused, and returns its `Authorization` header.
pub async fn refused_caller(http: &Http) -> Result<String> {
    let request = json!({"name": "heavy", "rights": ["read", "write"]});
    let created = http.post("/admin/v1/tokens", &request).expect(201).await?.json()?;
    let bearer = format!("Bearer {}", created["token"].as_str().context("no token")?);
    let writes: Vec<_> = (0..100).map(|id| json!({"put": {"id": id.to_string(), "document": {}}})).collect();
    let batch = json!({"writes": writes});
    for number in 0..5000 {
        let call = http.post("/v1/users:batchWrite", &batch).key(&format!("{number:0256}"));
        let answer = call.header("authorization", &bearer).send().await?;
        if String::from_utf8_lossy(&answer.body).contains("fair share") {
            ensure!(number > 200, "refused after {number} batches");
            return Ok(bearer);
        }
    }
    anyhow::bail!("the caller was never refused")
}

/// One write of each kind under keys that start with `prefix`. Returns the ids and ETags: a generated id may get
/// the same ETag in another shard.
async fn write_all(client: &Client, prefix: &str) -> Vec<Result<String, Error>> {
    let (orders, key) = (client.collection::<Value>("orders"), |kind: &str| format!("{prefix}-{kind}"));
    let (id, document) = (prefix, json!({"n": 0}));
    let batch = orders.batch_write().add(id, "n", 1).idempotency_key(key("batch"));
    let transaction = client.transact().add(("orders", id), "n", 1).put(("users", id), &document);
    let partition = client.partition(id).transact().add("orders", "n", 1);
    let results = [
        orders.put(id, &document).idempotency_key(key("put")).await.map(|done| (done.id, done.etag)),
        orders
            .patch(id, &json!({"m": 1}))
            .idempotency_key(key("patch"))
            .await
            .map(|done| (done.id, done.etag)),
        orders.add(id, "n", 1).idempotency_key(key("add")).await.map(|done| (done.id, done.etag)),
        orders.create(&document).idempotency_key(key("create")).await.map(|done| (done.id, done.etag)),
        batch.await.and_then(|mut items| items.remove(0)).map(|done| (done.id, done.etag)),
        transaction
            .idempotency_key(key("transact"))
            .commit()
            .await
            .map(|mut done| done.remove(0))
            .map(|done| (done.id, done.etag)),
        partition
            .idempotency_key(key("partition"))
            .commit()
            .await
            .map(|mut done| done.remove(0))
            .map(|done| (done.id, done.etag)),
    ];
    results.into_iter().map(|done| done.map(|(id, etag)| format!("{id} {}", etag.as_str()))).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_holds_across_transports_and_restores_but_not_for_a_recreated_collection() -> Result<()> {
    let cluster = Cluster::start(Options { nodes: 1, replicas: 1, shards: 2, ..Options::steady() }).await?;
    let (http, [rest, direct]) = (cluster.http(), clients(&cluster)?);
    http.create_collection("orders", &json!({})).await?;
    let succeed =
        async |client, prefix| write_all(client, prefix).await.into_iter().collect::<Result<Vec<_>, _>>();
    let first = succeed(&rest, "a").await?;
    check_eq!(succeed(&direct, "a").await?, first);
    check_eq!(succeed(&direct, "b").await?, succeed(&rest, "b").await?);

    let (backup, node) = (cluster.dir().join("backup").display().to_string(), cluster.seeds().remove(0));
    let run = async |args: &[&str]| {
        let output = run_plain(&[args, &["--nodes", &node]].concat()).await?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    };
    run(&["backup", "run", "--to", &backup]).await?;
    http.delete("/admin/v1/collections/orders").expect(204).await?;
    http.create_collection("orders", &json!({})).await?;
    for result in write_all(&rest, "a").await {
        ensure!(matches!(&result, Err(Error::IdempotencyKeyReused(_))), "{result:?}");
    }
    let refused =
        http.put("/v1/orders/a", &json!({"n": 0})).key("a-put").refused(ProblemType::IdempotencyKeyReused);
    ensure!(refused.await?.detail.contains("created again"));
    check_eq!(http.document("/v1/orders/a").await?, None);

    run(&["restore", "--from", &backup, "--collection", "orders", "--replace"]).await?;
    check_eq!(until(HEAL_LIMIT, "the retries", || async { Ok(succeed(&rest, "a").await?) }).await?, first);
    check_eq!(http.document("/v1/orders/a").await?.context("not restored")?["n"], json!(4));

    // Each of these is undone, except the transaction's write to `users`. A split must not change that.
    let restore = ["restore", "--from", &backup, "--cut", "1", "--collection", "orders", "--replace"];
    for (client, prefix) in [(&rest, "c"), (&direct, "d")] {
        let undone = succeed(client, prefix).await?;
        run(&restore).await?;
        reshard::run(&http, cluster.status().await?.shards[0].id, false).await?;
        for (number, (retry, old)) in write_all(client, prefix).await.into_iter().zip(undone).enumerate() {
            match retry {
                Err(error @ Error::IdempotencyKeyReused(_)) if number == 5 => {
                    ensure!(error.to_string().contains("only some of its collections"), "{error}");
                }
                retry => ensure!(number != 5 && retry? != old, "write {number} was replayed"),
            }
        }
        check_eq!(
            http.document(&format!("/v1/orders/{prefix}")).await?.context("not written")?["n"],
            json!(3)
        );
        check_eq!(succeed(client, "a").await?, first);
    }
    Ok(())
}
