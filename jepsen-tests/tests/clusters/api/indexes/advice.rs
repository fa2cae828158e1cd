//! Advice about indexes works as it is given, and any router lists the costly queries of all.

use anyhow::{Context as _, Result, ensure};
use borough_proto::rest::error::{Problem, ProblemType};
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::{index_path, indexed, load, members, wait_for};
use crate::commands::transfer::borough;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn works_as_given() -> Result<()> {
    let cluster = Cluster::start(Options { shards: 4, ..Options::steady() }).await?;
    let (http, mut cases) = (&cluster.http(), Cases::new());
    cases.run("a suggested index has the stored types", stored_types(http)).await;
    cases.run("an index that could not be built is not suggested", impossible(http)).await;
    cases.run("a blocked build offers the right type first", blocked(http)).await;
    cases.run("one stray value is blamed on its document", stray(http)).await;
    cases.run("every router lists the queries of all", statistics(&cluster)).await;
    cases.run("a caller learns only of what it may read", rights(http)).await;
    cases.finish().with_context(|| cluster.logs(10))
}

async fn flats(http: &Http, collection: &str) -> Result<()> {
    http.create_collection(collection, &json!({})).await?;
    let flat = |n: u64| {
        let sold = (n == 777).then_some(true);
        json!({"id": n, "city": "Rome", "price": n, "area": n, "a,b": n, "sold": sold, "tags": ["a"], "place": {"floor": n}})
    };
    load(http, collection, (0..1000).map(flat)).await
}

async fn refusal(http: &Http, collection: &str, query: &Value) -> Result<Problem> {
    http.post(&format!("/v1/{collection}:query"), query).refused(ProblemType::NoIndex).await
}

/// Runs the `borough index create` in `text`.
async fn follow(http: &Http, text: &str) -> Result<()> {
    let start = text.find("index create ").with_context(|| text.to_owned())?;
    let command = text.get(start..).and_then(|rest| rest.split(['`', '\n']).next()).unwrap_or_default();
    borough(http, &command.replace('\'', ""), "", 0).await.map(drop)
}

async fn stored_types(http: &Http) -> Result<()> {
    flats(http, "flats").await?;
    for query in [
        json!({"filter": r#"city = "Rome""#, "orderBy": "price desc"}),
        json!({"filter": "area > 3", "orderBy": "price"}),
        json!({"orderBy": "id"}),
        json!({"orderBy": "sold"}),
        json!({"filter": r#"city = "Rome" OR place.floor > 3"#}),
    ] {
        let problem = refusal(http, "flats", &query).await?;
        ensure!(!problem.detail.contains("guessed"), "{}", problem.detail);
        let name = problem.suggested_name.as_ref().with_context(|| problem.detail.clone())?;
        let path = format!("/admin/v1/collections/flats/indexes/{name}");
        let created = http.put(&path, &json!(problem.suggested_index)).expect(202).await?.json()?;
        check_eq!(created["warnings"], Value::Null);
        wait_for(http, &path, "state", "ready").await?;
        let page = http.post("/v1/flats:query", &query).expect(200).await?.json()?;
        ensure!(!members(&page, "id").is_empty(), "{query}: {page}");
    }
    for (order, field) in [("price", "price:number"), (r#".["a,b"]"#, r#".["a,b"]:number"#)] {
        let command = format!("query flats --order-by {order} --limit 1");
        follow(http, &borough(http, &command, "", 1).await?.says(field)?.err).await?;
        ensure!(borough(http, &command, "", 0).await?.out.contains(r#""price":0"#));
    }
    let unequal = refusal(http, "flats", &json!({"filter": "rooms != 3", "orderBy": "price"})).await?;
    ensure!(unequal.detail.contains("can use index byPrice if you add"), "{}", unequal.detail);
    let folded = refusal(http, "flats", &json!({"filter": r#"street ILIKE "via%""#})).await?;
    ensure!(
        folded.caveat.as_ref().is_some_and(|text| text.contains("all queries ignore case")),
        "{folded:?}"
    );
    Ok(())
}

async fn impossible(http: &Http) -> Result<()> {
    flats(http, "rooms").await?;
    http.put("/v1/rooms/long", &json!({"p": "p".repeat(600), "q": "q".repeat(600)})).expect(201).await?;
    for (query, reason) in [
        (json!({"filter": r#"price = "7""#}), r#""price" is a number in the documents"#),
        (json!({"filter": r#"tags = "a""#}), "write tags:VALUE"),
        (json!({"orderBy": "place"}), "such as objects"),
        (json!({"orderBy": "p, q"}), "together exceed"),
    ] {
        let problem = refusal(http, "rooms", &query).await?;
        ensure!(problem.detail.contains(reason) && !problem.detail.contains("PUT"), "{}", problem.detail);
        check_eq!(problem.suggested_index, None);
    }
    Ok(())
}

async fn blocked(http: &Http) -> Result<()> {
    const OFFER: &str =
        r#""price" is a number in the documents, not a string, so the index needs the type number"#;
    flats(http, "houses").await?;
    let created = http
        .put(&index_path("houses"), &json!({"fields": [{"field": "city"}, {"field": "price"}]}))
        .expect(202)
        .await?;
    check_eq!(created.json()?["warnings"], json!([format!("the build cannot finish: {OFFER}")]));
    let operation = wait_for(http, created.need("location")?, "waits", "1000 documents need repair").await?;
    ensure!(operation["waits"].as_str().is_some_and(|waits| waits.starts_with(OFFER)), "{operation}");
    until(HEAL_LIMIT, "the query and the status to give the reason", || async {
        let problem =
            http.get("/v1/houses?city=Rome&orderBy=price").refused(ProblemType::IndexBuilding).await?;
        ensure!(problem.detail.contains(OFFER) && !problem.detail.contains("houses/"), "{}", problem.detail);
        let status = http.get("/admin/v1/cluster").expect(200).await?.json()?;
        ensure!(status["conditions"].to_string().contains("needs the type number"), "{status}");
        Ok(())
    })
    .await?;
    let scan = json!({"filter": r#"city = "Rome""#, "orderBy": "price", "scan": true});
    http.post("/v1/houses:query", &scan).expect(200).await?;
    let listed = borough(http, "cluster queries", "", 0).await?.out;
    ensure!(listed.contains(OFFER), "{listed}");
    let suggested = refusal(http, "houses", &json!({"filter": "price > 990"})).await?;
    check_eq!(json!(suggested.suggested_index)["fields"][0]["type"], json!("number"));
    let branches = json!({"filter": r#"(city = "Rome" AND price = "7") OR id = "3""#});
    http.post("/v1/houses:query", &branches).refused(ProblemType::IndexBuilding).await?;
    let said = borough(http, "index create houses main --field city --field price --wait", "", 1).await?.err;
    let (offered, blamed) = (said.rfind(OFFER), said.rfind("has the wrong type"));
    ensure!(offered.is_some() && offered < blamed, "{said}");
    Ok(())
}

/// The stray value is the only one of its shard.
async fn stray(http: &Http) -> Result<()> {
    http.create_collection("huts", &json!({})).await?;
    load(http, "huts", [json!({"price": "free"}), json!({"price": 1}), json!({"price": 2})]).await?;
    let index = json!({"fields": [{"field": "price", "type": "number"}]});
    let created = http.put(&index_path("huts"), &index).expect(202).await?;
    until(HEAL_LIMIT, "the data to be blamed", || async {
        let operation = http.get(created.need("location")?).expect(200).await?.json()?;
        ensure!(
            operation["waits"].as_str().is_some_and(|waits| waits.starts_with("1 document")),
            "{operation}"
        );
        Ok(())
    })
    .await
}

/// From here on, the cluster requires tokens.
async fn rights(http: &Http) -> Result<()> {
    http.create_collection("bills", &json!({"sortKey": true})).await?;
    let reference = json!({"field": "flat", "to": "flats"});
    http.put("/admin/v1/collections/bills/references/flat", &reference).expect(202).await?;
    for (key, total) in [("b/1", json!(1)), ("b/2", json!(2)), ("c/1", json!(true))] {
        http.put(&format!("/v1/bills/{key}"), &json!({"total": total})).expect(201).await?;
    }
    let token = async |options: &str| {
        anyhow::Ok(borough(http, &format!("token create {options}"), "", 0).await?.out.trim().to_owned())
    };
    let tenant = token("tenant --right read --partition a").await?;
    let owner = token("owner --right read --partition b").await?;
    let stray = token("stray --right read --partition c").await?;
    let writer = token("writer --right write --collection bills").await?;
    let reader = token("reader --right read").await?;
    let admin = token("admin --right admin").await?;
    let require = http.post("/admin/v1/auth:require", &json!({}));
    require.header("authorization", &format!("Bearer {admin}")).expect(204).await?;

    let usable = async |token: &str| {
        let call =
            http.get("/admin/v1/whoami?collections=true").header("authorization", &format!("Bearer {token}"));
        anyhow::Ok(call.expect(200).await?.json()?["collections"].take())
    };
    check_eq!(usable(&tenant).await?, json!([]));
    check_eq!(usable(&writer).await?, json!([{"name": "bills", "sortKey": true}]));
    check_eq!(usable(&reader).await?[0]["references"][0]["to"], json!("flats"));
    for (token, kind) in [(&tenant, "string"), (&reader, "number")] {
        let call = http.get("/v1/bills/a?orderBy=total").header("authorization", &format!("Bearer {token}"));
        let problem = call.refused(ProblemType::NoIndex).await?;
        check_eq!(json!(problem.suggested_index)["fields"][0]["type"], json!(kind));
    }

    let send = |token: &str| format!("Bearer {token}");
    for (token, id) in [(&tenant, "a"), (&owner, "b"), (&tenant, "a")] {
        let scan = json!({"orderBy": "total", "scan": true});
        http.post(&format!("/v1/bills/{id}:query"), &scan)
            .header("authorization", &send(token))
            .expect(200)
            .await?;
    }
    let listed = http
        .get("/admin/v1/query-shapes")
        .header("authorization", &send(&admin))
        .expect(200)
        .await?
        .json()?;
    let mut shapes =
        listed["items"].as_array().into_iter().flatten().filter(|one| one["collection"] == "bills");
    ensure!(shapes.any(|one| one["suggestedIndex"]["fields"][0]["type"] == "number"), "{listed}");

    let index = json!({"scope": "partition", "fields": [{"field": "total"}]});
    http.put(&index_path("bills"), &index).header("authorization", &send(&admin)).expect(202).await?;
    for (token, id, reason) in
        [(&tenant, "a", "do not fit"), (&owner, "b", "type number"), (&stray, "c", "do not fit")]
    {
        until(HEAL_LIMIT, "the reason why the build is blocked", || async {
            let call =
                http.get(&format!("/v1/bills/{id}?orderBy=total")).header("authorization", &send(token));
            let detail = &call.refused(ProblemType::IndexBuilding).await?.detail;
            ensure!(detail.contains(reason) && !detail.contains("need repair"), "{detail}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn statistics(cluster: &Cluster) -> Result<()> {
    let (http, other) = (&cluster.http(), cluster.start_router("other", &[]).await?);
    indexed(http, "sales", &json!({"fields": [{"field": "shop"}]})).await?;
    load(http, "sales", (0..50).map(|n| json!({"shop": "a", "total": n}))).await?;
    for router in [http, &other.http] {
        let report = json!({"filter": r#"shop = "a""#, "select": {"sum": {"sum": "total"}}});
        router.post("/v1/sales:aggregate", &report).expect(200).await?;
    }
    other.http.get("/v1/sales?shop=a&orderBy=total").expect(200).await?;
    until(HEAL_LIMIT, "the other router's queries", || async {
        let listed = http.get("/admin/v1/query-shapes").expect(200).await?.json()?;
        let of_sales =
            listed["items"].as_array().into_iter().flatten().filter(|one| one["collection"] == "sales");
        let mut found =
            Vec::from_iter(of_sales.map(|one| json!([one["requests"], one["index"], one["suggestedName"]])));
        found.sort_by_key(Value::to_string);
        check_eq!(found, [json!([1, "main", "byShopTotal"]), json!([2, "main", null])]);
        Ok(())
    })
    .await?;
    let printed = borough(http, "cluster queries", "", 0).await?.out;
    follow(http, printed.lines().find(|line| line.contains("create sales")).unwrap_or(&printed)).await?;
    let query = json!({"filter": r#"shop = "a""#, "orderBy": "total", "explain": true});
    let page = http.post("/v1/sales:query", &query).expect(200).await?.json()?;
    check_eq!(page["plan"]["index"], json!("byShopTotal"));
    ensure!(!borough(http, "cluster queries", "", 0).await?.out.contains("create sales"));
    Ok(())
}
