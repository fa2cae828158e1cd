//! `:update`, the options of transaction operations, and `:deleteAll`.

use anyhow::{Context as _, Result, ensure};
use borough_client::{Client, Edit, Error};
use borough_proto::limits::{DEADLINE_MAX, DOCUMENT_BYTES_MAX, RETURNED_BYTES_MAX};
use borough_proto::rest::error::ProblemType;
use futures::future::try_join_all;
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::Cluster;
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::{indexed, members, read, unique_email};
use crate::commands::transfer::borough;
use crate::events::watch::{drain, record};

pub async fn run(cluster: &Cluster) -> Result<()> {
    let (http, mut cases) = (&cluster.http(), Cases::new());
    cases.run("updates: fifty first hits admit exactly ten", limiter(http)).await;
    cases.run("updates: conditions, keys, unique values and batches", documents(http)).await;
    cases.run("updates: dotted paths, set and ttl=none", dotted_paths(http)).await;
    cases.run("updates: options in a transaction across shards", transactions(cluster)).await;
    cases.run("updates: an erasure reaches the responses in other shards", erasures(http)).await;
    cases.run("updates: commands", commands(http)).await;
    cases.finish()
}

/// The cases with thousands of documents, or megabytes, in one request.
pub async fn run_large(cluster: &Cluster) -> Result<()> {
    let (http, mut cases) = (&cluster.http(), Cases::new());
    cases.run("updates: a unique array index follows its elements", arrays(http)).await;
    cases.run("updates: a transaction of 1,000 operations", large_transactions(http)).await;
    cases.run("updates: returned documents are bounded", returned_bytes(cluster)).await;
    cases.run("updates: deleting a partition keeps indexes and feeds right", deletions(http)).await;
    let builder = || http.rust_client();
    for (mode, client) in
        [("rest", builder().build()?), ("nodes", builder().direct(cluster.seeds()).build()?)]
    {
        let name = format!("edits-{mode}");
        let calls = async {
            http.create_collection(&name, &json!({"sortKey": true})).await?;
            client_calls(&client, &name).await
        };
        cases.run(&format!("updates: the client, through {mode}"), calls).await;
    }
    cases.finish()
}

async fn limiter(http: &Http) -> Result<()> {
    let hit = json!({"add": {"hits": 1}, "atMost": {"hits": 10}, "orCreate": {"ttl": "3600s"}});
    let answers = try_join_all((0..50).map(|_| http.post("/v1/users/limiter:update", &hit).send())).await?;
    let count = |status| answers.iter().filter(|answer| answer.status == status).count();
    check_eq!([201, 200, 409].map(count), [1, 9, 40]);
    let expires = http.get("/v1/users/limiter").expect(200).await?.need("borough-expires")?.to_owned();
    let mut hits = Vec::new();
    for answer in answers.iter().filter(|answer| answer.status < 300) {
        check_eq!(answer.need("borough-expires")?, expires);
        hits.push(answer.json()?["hits"].as_u64().context("no hits")?);
    }
    hits.sort_unstable();
    check_eq!(hits, Vec::from_iter(1..=10_u64));
    Ok(())
}

async fn documents(http: &Http) -> Result<()> {
    indexed(http, "subscribers", &unique_email()).await?;
    let update = |id: &str, changes: Value| http.post(&format!("/v1/subscribers/{id}:update"), &changes);
    let join = json!({"append": {"log": ["joined"]}, "orCreate": {"document": {"email": "a"}}});
    let first = update("1", join.clone()).key("join").expect(201).await?;
    check_eq!(first.json()?, json!({"id": "1", "email": "a", "log": ["joined"]}));
    update("1", json!({"add": {"n": 1}})).key("add").expect(200).await?;
    http.post("/v1/subscribers/1:add", &json!({"add": {"n": 1}})).key("add").expect(422).await?;
    check_eq!(update("1", join.clone()).key("join").expect(201).await?.json()?, first.json()?);
    update("2", join).refused(ProblemType::UniqueViolation).await?;
    update("2", json!({})).refused(ProblemType::DocumentNotFound).await?;
    update("2", json!({"orCreate": {}})).header("if-match", "*").expect(412).await?;
    for (changes, status, field) in [
        (json!({"if": "email = \"b\"", "merge": {"email": "c"}}), 412, "if"),
        (json!({"if": "email ="}), 400, "if"),
        (json!({"add": {"n": 1}, "append": {"email": [1]}}), 422, "email"),
        (json!({"add": {"n": 1}, "merge": {"n": 1}}), 400, "add.n"),
        (json!({"orCreate": []}), 400, "orCreate"),
        (json!({"unset": {}}), 400, "unset"),
        (json!({"set": {".log[1]": 1}}), 422, ".log[1]"),
    ] {
        check_eq!(update("1", changes).send().await?.problem(status)?.field.as_deref(), Some(field));
    }
    let writes = json!({"writes": [
        {"update": {"id": "1", "merge": {"email": "b"}, "if": "log:\"joined\" AND n IN (1, 2)"}},
        {"update": {"id": "1", "append": {"log": ["late"]}, "if": "email = \"a\""}},
        {"update": {"id": "1", "append": {"log": ["moved"]}}},
        {"update": {"id": "3", "merge": {"email": "c"}, "orCreate": {}}},
        {"update": {"id": "4", "atMost": {"n": 1}}},
    ]});
    let reply = http.post("/v1/subscribers:batchWrite", &writes).expect(200).await?.json()?;
    check_eq!(members(&reply, "status"), [200, 412, 200, 201, 400]);
    check_eq!(reply["items"][4]["problem"]["field"], "writes[4].update.atMost.n");
    check_eq!(read(http, "/v1/subscribers?email=b", "items").await?[0]["log"], json!(["joined", "moved"]));
    Ok(())
}

async fn dotted_paths(http: &Http) -> Result<()> {
    indexed(http, "trolleys", &json!({"fields": [{"field": ".items[].sku", "array": true}]})).await?;
    let cart =
        json!({"items": [{"sku": "a", "qty": 1}, {"sku": "b"}], "hits": {"x.org": 1}, "note": {"a": 1}});
    http.put("/v1/trolleys/1?ttl=3600s", &cart).expect(201).await?;
    let changes = json!({
        "set": {".items[1].sku": "c", "note": {"b": null}},
        "add": {".hits[\"x.org\"]": 1},
        "if": ".items[0].qty = 1 AND .items[].sku:\"b\"",
    });
    let changed = http.post("/v1/trolleys/1:update?ttl=none", &changes).expect(200).await?;
    check_eq!(changed.need("borough-expires").is_ok(), false);
    check_eq!(changed.json()?["note"], json!({"b": null}));
    let query = json!({"filter": ".items[].sku:\"c\"", "fields": [".items[].sku", ".hits[\"x.org\"]"]});
    let page = http.post("/v1/trolleys:query", &query).expect(200).await?.json()?;
    check_eq!(
        page["items"][0]["document"],
        json!({"items": [{"sku": "a"}, {"sku": "c"}], "hits": {"x.org": 2}})
    );
    for query in [
        json!({"filter": ".items[].sku != \"a\"", "scan": true}),
        json!({"orderBy": ".items[].sku", "scan": true}),
    ] {
        http.post("/v1/trolleys:query", &query).refused(ProblemType::BadParameter).await?;
    }
    Ok(())
}

async fn large_transactions(http: &Http) -> Result<()> {
    indexed(http, "berths", &unique_email()).await?;
    let transact = |body: &Value| http.post("/v1:transact", body);
    let all = |op: fn(String) -> Value| json!({"ops": Vec::from_iter((0..1000).map(|n| op(n.to_string())))});
    let puts = all(|id| json!({"collection": "berths", "id": id, "put": {"email": id}}));
    let mut refused = puts.clone();
    refused["ops"][999]["ifMatch"] = json!("*");
    check_eq!(transact(&refused).send().await?.problem(412)?.op, Some(999));
    // The second is a repeat.
    for _ in 0..2 {
        let reply = transact(&puts).key("berths").expect(200).await?.json()?;
        check_eq!(members(&reply, "status"), vec![201; 1000]);
    }
    let mut gets = all(|id| json!({"collection": "berths", "id": id, "get": true}));
    // An absent document calls for a locked read.
    gets["ops"][0]["id"] = json!("absent");
    let reply = transact(&gets).expect(200).await?.json()?;
    check_eq!(reply["items"][0]["status"], 404);
    check_eq!(reply["items"][999]["document"]["email"], "999");
    Ok(())
}

async fn arrays(http: &Http) -> Result<()> {
    indexed(http, "handles", &json!({"fields": [{"field": "names", "array": true}], "unique": true})).await?;
    let update = |id: &str, changes: Value| http.post(&format!("/v1/handles/{id}:update"), &changes);
    let claim = |id: &str, names: Value| update(id, json!({"addToSet": {"names": names}, "orCreate": {}}));
    claim("1", json!(["a", "b"])).expect(201).await?;
    claim("2", json!(["c", "b"])).refused(ProblemType::UniqueViolation).await?;
    claim("1", json!([7])).refused(ProblemType::IndexValue).await?;
    update("1", json!({"remove": {"names": ["b"]}})).expect(200).await?;
    claim("2", json!(["c", "b"])).expect(201).await?;
    http.post("/v1/handles/1:deleteAll", &json!({})).expect(200).await?;
    claim("2", json!(["a"])).expect(200).await?;
    let found = read(http, "/v1/handles?filter=names:%22a%22", "items").await?;
    check_eq!(found, json!([{"id": "2", "names": ["c", "b", "a"]}]));
    // Together they have more than 10,000 unique values.
    let put = |op: usize| {
        let names: Vec<_> = (0..20).map(|name| format!("{op}-{name}")).collect();
        json!({"collection": "handles", "put": {"names": names}})
    };
    let many = json!({"ops": Vec::from_iter((0..501).map(put))});
    let transact = http.post("/v1/partitions/3:transact", &many);
    check_eq!(transact.refused(ProblemType::TooLarge).await?.field.as_deref(), Some("ops"));
    http.get("/v1/handles/3").expect(404).await?;
    Ok(())
}

/// One id in each of four shards.
async fn spread(cluster: &Cluster, prefix: &str) -> Result<Vec<String>> {
    Ok(cluster.ids_by_shard(prefix, 1).await?.into_values().flatten().collect())
}

async fn transactions(cluster: &Cluster) -> Result<()> {
    let (http, ids) = (&cluster.http(), spread(cluster, "note").await?);
    indexed(http, "notes", &unique_email()).await?;
    let transact = |actions: &[Value]| {
        let mut ops = actions.to_vec();
        for (op, id) in ops.iter_mut().zip(&ids) {
            (op["collection"], op["id"]) = (json!("notes"), json!(id));
        }
        http.post("/v1:transact", &json!({"ops": ops}))
    };
    let create = json!({"update": {"add": {"n": 1}, "orCreate": {}}, "return": true});
    let taken = json!({"put": {"email": "a"}, "ifExists": true, "return": true});
    let actions = [create.clone(), json!({"put": {"email": "a"}, "return": true}), create, taken];
    let first = transact(&actions).key("notes").expect(200).await?.json()?;
    check_eq!(members(&first, "status"), [201, 201, 201, 404]);
    check_eq!(
        json!(members(&first, "document")),
        json!([{"id": ids[0], "n": 1}, {"id": ids[1], "email": "a"}, {"id": ids[2], "n": 1}, null])
    );
    let ending_with = |condition: &str| {
        let delete = json!({"delete": true, "if": condition, "return": true});
        transact(&[json!({"add": {"n": 1}}), json!({"check": true, "return": true}), delete])
    };
    let problem = ending_with("n > 1").refused(ProblemType::PreconditionFailed).await?;
    check_eq!((problem.op, problem.field.as_deref()), (Some(2), Some("if")));
    let reply = ending_with("n = 1").expect(200).await?.json()?;
    check_eq!(members(&reply, "status"), [200, 200, 204]);
    check_eq!(
        json!(members(&reply, "document")),
        json!([null, {"id": ids[1], "email": "a"}, {"id": ids[2], "n": 1}])
    );
    check_eq!(transact(&actions).key("notes").expect(200).await?.json()?, first);

    transact(&[json!({"get": true, "if": "n = 2"})]).expect(200).await?;
    transact(&[json!({"get": true, "if": "n = 1"})]).expect(412).await?;
    for action in [
        json!({"update": {"if": "n = 2"}, "if": "n = 2"}),
        json!({"update": {"orCreate": {}}, "ifExists": true}),
        json!({"update": {}, "delete": true}),
        json!({"update": {}, "get": true}),
    ] {
        check_eq!(transact(&[action]).refused(ProblemType::BadRequest).await?.op, Some(0));
    }
    Ok(())
}

async fn returned_bytes(cluster: &Cluster) -> Result<()> {
    let (http, ids) = (&cluster.http(), spread(cluster, "large").await?);
    http.create_collection("pages", &json!({"sortKey": true})).await?;
    let (large, mut ops) = (json!({"text": "x".repeat(DOCUMENT_BYTES_MAX - 100)}), Vec::new());
    for (sort, id) in ids.iter().cycle().take(9).enumerate() {
        http.put(&format!("/v1/pages/{id}/{sort}"), &large).expect(201).await?;
        ops.push(json!({"collection": "pages", "id": id, "sort": sort.to_string(), "delete": true, "return": true}));
    }
    let transact = |ops: &[Value]| http.post("/v1:transact", &json!({"ops": ops}));
    check_eq!(transact(&ops).refused(ProblemType::TooLarge).await?.limit, Some(RETURNED_BYTES_MAX as u64));
    // The first 33 of 101 reads find a large document.
    let get =
        |n: usize| json!({"collection": "pages", "sort": if n < 33 { "0" } else { "absent" }, "get": true});
    let gets = json!({"ops": Vec::from_iter((0..101).map(get))});
    let read_all = http.post(&format!("/v1/partitions/{}:transact", ids[0]), &gets);
    let problem = read_all.refused(ProblemType::BadRequest).await?;
    ensure!(problem.detail.contains("can return at most"), "{problem:?}");
    let reply = transact(&ops[..8]).expect(200).await?.json()?;
    ensure!(members(&reply, "document").iter().all(|document| document["text"] == large["text"]));
    Ok(())
}

async fn deletions(http: &Http) -> Result<()> {
    indexed(http, "owners", &unique_email()).await?;
    indexed(http, "remarks", &json!({"fields": [{"field": "tag"}], "scope": "partition"})).await?;
    http.create_collection("vault", &json!({"requirePreconditions": true})).await?;
    let put = |id: &str, sort: usize| json!({"put": {"id": id, "sort": sort.to_string(), "document": {"tag": "t"}}});
    let writes: Vec<_> = (0..1050).map(|sort| put("gone", sort)).chain([put("stays", 0)]).collect();
    for writes in writes.chunks(100) {
        http.post("/v1/remarks:batchWrite", &json!({"writes": writes})).expect(200).await?;
    }
    http.put("/v1/owners/gone", &json!({"email": "a"})).expect(201).await?;
    http.put("/v1/vault/gone", &json!({})).header("if-none-match", "*").expect(201).await?;
    let token = record(http, "remarks").await?;

    let delete = |scope: &str| http.post(&format!("/v1/{scope}/gone:deleteAll"), &json!({}));
    for scope in ["vault", "partitions"] {
        ensure!(delete(scope).refused(ProblemType::PreconditionRequired).await?.detail.contains("vault"));
    }
    http.post("/v1/remarks/gone:deleteAll", &json!({"filter": "tag = 1"})).expect(400).await?;
    delete("remarks").header("if-match", "*").expect(400).await?;
    for _ in 0..2 {
        let step = delete("remarks").key("first").expect(200).await?.json()?;
        check_eq!(step, json!({"deleted": 1000, "done": false}));
    }
    http.delete("/v1/vault/gone").header("if-match", "*").expect(204).await?;
    check_eq!(delete("partitions").expect(200).await?.json()?, json!({"deleted": 51, "done": true}));
    check_eq!(delete("remarks").expect(200).await?.json()?, json!({"deleted": 0, "done": true}));

    check_eq!(read(http, "/v1/remarks/gone?tag=t", "items").await?, json!([]));
    check_eq!(read(http, "/v1/remarks:count", "count").await?, 1);
    check_eq!(read(http, "/v1/remarks/gone:size", "bytes").await?, 0);
    http.put("/v1/owners/next", &json!({"email": "a"})).expect(201).await?;
    let (events, _) = drain(http, "/v1/remarks:watch?", &token).await?;
    check_eq!(events.len(), 1050);
    ensure!(events.iter().all(|event| event["type"].as_str().is_some_and(|kind| kind.contains("deleted"))));
    Ok(())
}

async fn erasures(http: &Http) -> Result<()> {
    indexed(http, "patients", &unique_email()).await?;
    let token = record(http, "patients").await?;
    http.put("/v1/patients/erased", &json!({"email": "secret"})).expect(201).await?;
    // The shard of the first operation stores the response.
    let transact = async |number: u32| {
        let ops = json!([
            {"collection": "patients", "id": format!("other-{number}"), "put": {}},
            {"collection": "patients", "id": "erased", "update": {"add": {"visits": 1}}, "return": true},
        ]);
        let key = format!("visit-{number}");
        let reply = http.post("/v1:transact", &json!({"ops": ops})).key(&key).expect(200).await?.json()?;
        anyhow::Ok(reply.to_string().contains("secret"))
    };
    for number in 0..4 {
        ensure!(transact(number).await?);
    }
    let erase = || http.post("/v1/patients/erased:deleteAll", &json!({"erase": true})).key("erase");
    while erase().expect(200).await?.json()?["done"] != true {}
    for number in 0..4 {
        ensure!(!transact(number).await?);
    }
    until(DEADLINE_MAX, "the router has dropped the erased events", || async {
        let (events, _) = drain(http, "/v1/patients:watch?", &token).await?;
        let own = events.iter().filter(|event| event["subject"] == "erased");
        check_eq!(
            Vec::from_iter(own.map(|event| event["type"].as_str())),
            [Some("borough.document.deleted")]
        );
        Ok(())
    })
    .await?;

    http.put("/v1/patients/erased", &json!({"email": "secret"})).expect(201).await?;
    check_eq!(erase().expect(200).await?.json()?, json!({"deleted": 1, "done": true}));
    check_eq!(
        borough(http, "delete-all erased --collection patients --erase", "", 0).await?.out,
        "{\"deleted\":1}\n"
    );
    Ok(())
}

async fn commands(http: &Http) -> Result<()> {
    let changes = r#"{"addToSet":{"tags":["a"]},"orCreate":{}}"#;
    check_eq!(
        borough(http, "update users typed -", changes, 0).await?.out,
        "{\"id\":\"typed\",\"tags\":[\"a\"]}\n"
    );
    borough(http, "update users typed -", r#"{"tags":[]}"#, 1).await?.says("unknown field")?;
    borough(http, "delete-all typed", "", 2).await?.says("--collection")?;
    check_eq!(borough(http, "delete-all typed --all-collections", "", 0).await?.out, "{\"deleted\":1}\n");
    check_eq!(borough(http, "delete-all typed --collection users", "", 0).await?.out, "{\"deleted\":0}\n");
    Box::pin(commands_by_filter(http)).await
}

async fn commands_by_filter(http: &Http) -> Result<()> {
    borough(http, "collection create scores --sort-key", "", 0).await?;
    for key in ["a/1", "a/2", "a/3", "b/1"] {
        http.put(&format!("/v1/scores/{key}"), &json!({"n": 1})).expect(201).await?;
    }
    let raise = r#"{"add":{"n":1},"atMost":{"n":2}}"#;
    let raised = borough(http, "update-many scores --partition a --start 2 --ttl 1h -", raise, 0).await?;
    check_eq!(raised.out, "{\"updated\":2}\n");
    let refused = borough(http, "update-many scores --partition a --end 3 -", raise, 1).await?;
    refused.says("stopped at a/2 after changing 1 documents")?;

    borough(http, "delete-many scores", "", 2).await?.says("--filter")?;
    borough(http, "delete-many scores --scan --filter=", "", 1).await?.says("--filter is empty")?;
    borough(http, "delete-many scores --filter n=2", "", 1).await?.says("add --scan")?;
    borough(http, "delete-many scores --scan --filter stauts!=1", "", 1).await?.says("stauts")?;
    check_eq!(borough(http, "delete-many scores --scan --filter n=2", "", 0).await?.out, "{\"deleted\":3}\n");
    let lenient = borough(http, "delete-many scores --scan --filter stauts!=1 --strict=false", "", 0).await?;
    check_eq!(lenient.out, "{\"deleted\":1}\n");
    Ok(())
}

async fn client_calls(client: &Client, name: &str) -> Result<()> {
    let items = client.sorted::<Value>(name);
    let edit = || Edit::new().add("n", 1).at_most(2).add_to_set("tags", ["a"]).or_create(&json!({"by": 7}));
    let created = items.update(name, "1", edit()).await?.value;
    check_eq!(created, json!({"id": name, "sort": "1", "by": 7, "n": 1, "tags": ["a"]}));
    let denied = items.update(name, "1", edit().only_if("by = 8")).await;
    ensure!(matches!(denied, Err(Error::PreconditionFailed { .. })), "{denied:?}");
    let results = items.batch_write().update((name, "1"), edit()).update((name, "1"), edit()).await?;
    ensure!(matches!(&results[..], [Ok(_), Err(Error::OutOfBounds { .. })]), "{results:?}");

    let change = Edit::new().merge(&json!({"by": null})).remove("tags", ["a"]).append("log", [1, 1]);
    let transaction =
        client.partition(name).transact().update((name, "1"), change).only_if("n = 2").returning();
    let results =
        transaction.delete((name, "2")).if_exists().returning().put((name, "3"), &json!({})).commit().await?;
    let changed = json!({"id": name, "sort": "1", "n": 2, "tags": [], "log": [1, 1]});
    check_eq!(results[0].document::<Value>()?, Some(changed));
    check_eq!(Vec::from_iter(results.iter().map(|result| result.skipped)), [false, true, false]);

    check_eq!(items.delete_all(name).erase().await?, 2);
    for sorts in Vec::from_iter(0..1001).chunks(100) {
        let put = |batch: borough_client::BatchWrite<Value>, sort: &i32| {
            batch.put((name, sort.to_string()), &json!({}))
        };
        sorts.iter().fold(items.batch_write(), put).await?;
    }
    check_eq!(client.partition(name).delete_all().idempotency_key(name).await?, 1001);
    Ok(())
}
