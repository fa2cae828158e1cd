//! A query's result depends neither on the indexes nor on how its documents store their keys.

use anyhow::{Result, ensure};
use borough_proto::rest::error::ProblemType;
use futures::TryStreamExt as _;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, indexes};
use jepsen_tests::http::Http;
use serde_json::{Value, json};

use super::search::{pages, query};
use super::{indexed, load, members, read, walk};
use crate::commands::transfer::borough;

const TICKETS: u64 = 100;

/// The sort keys of all pages.
async fn sorts(http: &Http, path: &str, body: &Value) -> Result<Vec<Value>> {
    Ok(pages(http, path, body.clone()).await?.iter().map(|item| item["sort"].clone()).collect())
}

pub async fn partitions(http: &Http) -> Result<()> {
    http.create_collection("tickets", &json!({"sortKey": true})).await?;
    let put = |n: u64| {
        let ticket = json!({"closed": n % 2 == 1, "due": (n > 2).then_some(n)});
        json!({"put": {"id": "acme", "sort": format!("{n:02}"), "document": ticket}})
    };
    let writes: Vec<_> = (0..TICKETS).map(put).collect();
    http.post("/v1/tickets:batchWrite", &json!({"writes": writes})).expect(200).await?;
    http.put("/v1/tickets/other/10", &json!({"closed": false})).expect(201).await?;

    let newest = json!({"filter": "closed != true", "orderBy": "due desc", "pageSize": 5, "explain": true});
    let oldest = json!({"orderBy": "due", "pageSize": 40});
    let before = [sorts(http, "tickets/acme", &newest).await?, sorts(http, "tickets/acme", &oldest).await?];
    check_eq!([before[0].len(), before[1].len()], [50, 100]);
    let by_due = json!({"fields": [{"field": "due", "type": "number"}], "scope": "partition"});
    indexes::create(http, "tickets", "byDue", &by_due).await?;
    check_eq!(sorts(http, "tickets/acme", &newest).await?, before[0]);
    check_eq!(sorts(http, "tickets/acme", &oldest).await?, before[1]);
    check_eq!(walk(http, "/v1/tickets/acme?orderBy=due", "sort").await?, before[1]);
    let plan = query(http, "tickets/acme", &newest).await?["plan"].clone();
    check_eq!(plan, json!({"index": "byDue", "shards": 1, "rowsRead": 10}));

    ranges(http).await?;
    filters_on_one_id(http).await
}

async fn ranges(http: &Http) -> Result<()> {
    for (body, expected) in [
        (json!({"start": "10", "end": "13", "pageSize": 2}), json!(["10", "11", "12"])),
        (json!({"end": "02", "orderBy": "sort desc", "pageSize": 1}), json!(["01", "00"])),
        (
            json!({"start": "96", "filter": "due < 99", "orderBy": "due desc", "pageSize": 2}),
            json!(["98", "97", "96"]),
        ),
        (json!({"end": ""}), json!([])),
        (json!({"start": "13", "end": "10"}), json!([])),
    ] {
        check_eq!(json!(sorts(http, "tickets/acme", &body).await?), expected, "{body}");
    }
    let mut range = json!({"start": "10", "end": "13", "explain": true});
    check_eq!(query(http, "tickets/acme", &range).await?["plan"]["rowsRead"], 3);
    range["scan"] = json!(true);
    http.post("/v1/tickets:query", &range).refused(ProblemType::BadParameter).await?;
    let counted =
        borough(http, "aggregate tickets --partition acme --start 10 --end 13 --select count", "", 0).await?;
    check_eq!(counted.out, "{\"group\":{},\"values\":{\"count\":3}}\n");
    Ok(())
}

async fn filters_on_one_id(http: &Http) -> Result<()> {
    let late = json!({"filter": r#"id = "acme" AND due > 97"#, "pageSize": 1});
    check_eq!(sorts(http, "tickets", &late).await?, ["98", "99"]);
    check_eq!(query(http, "tickets", &json!({"filter": r#"id = "none""#})).await?["items"], json!([]));
    check_eq!(walk(http, "/v1/tickets?id=acme&pageSize=40", "sort").await?.len(), 100);
    check_eq!(walk(http, "/v1/tickets?id=acme&due=10", "sort").await?, ["10"]);
    check_eq!(walk(http, "/v1/tickets?id=other&orderBy=due", "sort").await?, ["10"]);
    http.get("/v1/tickets?id=acme&limit=1").refused(ProblemType::BadParameter).await?;
    check_eq!(read(http, r#"/v1/tickets:count?filter=id="acme" AND closed=true"#, "count").await?, 50);
    check_eq!(
        borough(http, "count tickets --partition acme --filter closed=false", "", 0).await?.out,
        "50\n"
    );

    // A stored id wins, so its partition cannot answer for it.
    http.create_collection("replies", &json!({"sortKey": true})).await?;
    http.put("/v1/replies/acme/1", &json!({"id": "r1"})).expect(201).await?;
    let mut own = json!({"filter": r#"id = "r1""#});
    http.post("/v1/replies:query", &own).refused(ProblemType::NoIndex).await?;
    own["scan"] = json!(true);
    check_eq!(sorts(http, "replies", &own).await?, ["1"]);

    // One such item fails only the queries that would miss it.
    http.put("/v1/replies/r1/2", &json!({})).expect(201).await?;
    http.put("/v1/replies/other/3", &json!({})).expect(201).await?;
    check_eq!(sorts(http, "replies", &own).await?.len(), 2);
    own["scan"] = json!(false);
    let refusal = http.post("/v1/replies:query", &own).refused(ProblemType::NoIndex).await?;
    ensure!(refusal.detail.contains(r#""acme"/"1""#), "{}", refusal.detail);
    for path in ["/v1/replies?id=r1", r#"/v1/replies:count?filter=id="r1""#] {
        http.get(path).refused(ProblemType::NoIndex).await?;
    }
    check_eq!(query(http, "replies", &json!({"filter": r#"id = "other""#})).await?["warnings"], Value::Null);
    one_item_stores_an_id(http).await?;
    many_items_store_ids(http).await
}

async fn one_item_stores_an_id(http: &Http) -> Result<()> {
    http.create_collection("jottings", &json!({"sortKey": true})).await?;
    for batch in 0..6 {
        let put = |n| json!({"put": {"id": "acme", "sort": format!("{batch}-{n}"), "document": {}}});
        http.post("/v1/jottings:batchWrite", &json!({"writes": Vec::from_iter((0..100).map(put))}))
            .expect(200)
            .await?;
    }
    let bolt = json!({"filter": r#"id = "bolt""#});
    http.post("/v1/jottings:query", &bolt).expect(200).await?;
    http.put("/v1/jottings/acme/last", &json!({"id": "bolt"})).expect(201).await?;
    http.post("/v1/jottings:query", &bolt).refused(ProblemType::NoIndex).await.map(drop)
}

async fn many_items_store_ids(http: &Http) -> Result<()> {
    http.create_collection("drafts", &json!({"sortKey": true})).await?;
    for tenant in 0..24 {
        let put = |n| json!({"collection": "drafts", "sort": format!("{n}"), "put": {"id": format!("t{tenant}-{n}")}});
        let ops = json!({"ops": (0..300).map(put).collect::<Vec<_>>()});
        http.post(&format!("/v1/partitions/tenant{tenant}:transact"), &ops).expect(200).await?;
    }
    for id in ["ann", "t7-299"] {
        http.put(&format!("/v1/drafts/{id}/a"), &json!({})).expect(201).await?;
    }
    for (id, status) in [("ann", 200), ("nobody", 200), ("t7-299", 400), ("t8-299", 400)] {
        let filter = format!("id = \"{id}\"");
        http.post("/v1/drafts:query", &json!({"filter": filter})).expect(status).await?;
        let count = json!({"filter": filter, "select": {"n": {"count": true}}});
        http.post("/v1/drafts:aggregate", &count).expect(status).await?;
        http.get(&format!("/v1/drafts:count?filter={filter}")).expect(status).await?;
    }
    Ok(())
}

/// The oldest index of a field decides, also in a copy that an export or a dump makes.
pub async fn letter_case(http: &Http) -> Result<()> {
    let by_name = json!({"fields": [{"field": "name", "ignoreCase": true}], "unique": true});
    let mut of_ascii = by_name.clone();
    of_ascii["folding"] = json!("ascii");
    indexed(http, "handles", &of_ascii).await?;
    load(http, "handles", ["jürgen", "JÜRGEN"].map(|name| json!({"name": name, "n": 1}))).await?;
    let repeated = http.put(&indexes::path("handles", "main"), &by_name).expect(200).await?.json()?;
    check_eq!(repeated["folding"], "ascii");
    let by_both =
        json!({"fields": [{"field": "name", "ignoreCase": true}, {"field": "n", "type": "number"}]});
    indexes::create(http, "handles", "newer", &by_both).await?;

    let exported = borough(http, "export handles --full", "", 0).await?.out;
    borough(http, "import handles-imported -", &exported, 0).await?;
    let dumped = borough(http, "apply --dump --prefix handles-", "", 0).await?.out;
    borough(http, "apply - --prefix handles-applied-", &dumped, 0).await?;
    for copy in ["handles-imported", "handles-applied-imported"] {
        for (name, folding) in [("main", "ascii"), ("newer", "unicode")] {
            check_eq!(read(http, &indexes::path(copy, name), "folding").await?, folding, "{copy}");
        }
    }

    for matches in [1, 2] {
        for (order_by, scan) in [("", false), ("n", false), ("name", false), ("", true)] {
            let body = json!({"filter": r#"name = "Jürgen""#, "orderBy": order_by, "scan": scan});
            check_eq!(pages(http, "handles", body.clone()).await?.len(), matches, "{body}");
        }
        check_eq!(walk(http, "/v1/handles?name=J%C3%BCrgen&orderBy=n", "id").await?.len(), matches);
        if matches == 1 {
            http.delete(&indexes::path("handles", "main")).expect(204).await?;
        }
    }

    indexed(http, "nicknames", &by_name).await?;
    http.put("/v1/nicknames/1", &json!({"name": "jürgen"})).expect(201).await?;
    for name in ["JÜRGEN", "ju\u{308}rgen"] {
        http.put("/v1/nicknames/2", &json!({"name": name})).refused(ProblemType::UniqueViolation).await?;
    }
    http.put("/v1/nicknames/2", &json!({"name": "jurgen"})).expect(201).await.map(drop)
}

/// Documents without the ordered field come first, on every way to a query, and cost no sort.
pub async fn missing_fields(cluster: &Cluster) -> Result<()> {
    let http = &cluster.http();
    let due = |n: u64| if n == 0 { json!({}) } else { json!({"due": (n > 2).then_some(n)}) };
    let dues = |documents: &[Value]| Vec::from_iter(documents.iter().map(|one| one["due"].as_u64()));
    let ascending = dues(&Vec::from_iter((0..10).map(due)));
    let descending = Vec::from_iter(ascending.iter().rev().copied());
    for scope in ["collection", "global"] {
        let name = &format!("dues-{scope}");
        let index = json!({"fields": [{"field": "due", "type": "number"}], "scope": scope, "unique": true});
        http.create_collection(name, &json!({})).await?;
        load(http, name, (0..10).map(due)).await?;
        indexes::create(http, name, "byDue", &index).await?;
        for (order_by, expected) in [("due", &ascending), ("due desc", &descending)] {
            let mut body = json!({"orderBy": order_by, "pageSize": 2, "totalSize": true, "explain": true});
            let posted = pages(http, name, body.clone()).await?;
            check_eq!(&dues(&Vec::from_iter(posted.iter().map(|item| item["document"].clone()))), expected);
            let listed = walk(http, &format!("/v1/{name}?orderBy={order_by}&pageSize=2"), "due").await?;
            check_eq!(&Vec::from_iter(listed.iter().map(Value::as_u64)), expected);
            body["skip"] = json!(9);
            let last = query(http, name, &body).await?;
            check_eq!((members(&last, "id").len(), &last["totalSize"]), (1, &json!(10)));
            ensure!(last["plan"]["index"] == "byDue" && last["plan"]["sorted"] != true, "{last}");
        }
        let client = http.rust_client().direct(cluster.seeds()).build()?;
        let direct = client.collection::<Value>(name).search().order_by("due").page_size(2).stream();
        let direct: Vec<_> = direct.map_ok(|item| item.value).try_collect().await?;
        check_eq!(dues(&direct), ascending);
        // Later cases back up and check every collection.
        http.delete(&format!("/admin/v1/collections/{name}")).expect(204).await?;
    }
    Ok(())
}

pub async fn ids(http: &Http) -> Result<()> {
    http.create_collection("invoices", &json!({})).await?;
    let spelled = |n: usize| [json!({"id": n}), json!({"id": n.to_string()}), json!({})][n % 3].clone();
    load(http, "invoices", (0..12).map(spelled)).await?;
    let highest = json!({"select": {"id": {"max": "id"}}, "strict": true});
    let found = http.post("/v1/invoices:aggregate", &highest).expect(200).await?.json()?;
    check_eq!(found["items"][0]["values"]["id"], "11");

    http.put("/v1/invoices/0a", &json!({})).expect(201).await?;
    let all: Vec<_> = (0..12).map(|n| json!(n.to_string())).chain([json!("0a")]).collect();
    page_by_id(http, "invoices", true, &all).await?;
    let range = json!({"filter": r#"id >= "1" AND id < "4""#, "orderBy": "id", "scan": true});
    check_eq!(members(&query(http, "invoices", &range).await?, "id"), ["1", "10", "11", "2", "3"]);

    indexed(http, "vouchers", &json!({"fields": [{"field": "id"}]})).await?;
    load(http, "vouchers", (0..12).map(|_| json!({}))).await?;
    http.put("/v1/vouchers/0a", &json!({})).expect(201).await?;
    page_by_id(http, "vouchers", false, &all).await?;
    check_eq!(walk(http, "/v1/vouchers?orderBy=id&pageSize=5", "id").await?, all);
    check_eq!(walk(http, "/v1/vouchers?id=10", "id").await?, ["10"]);
    check_eq!(read(http, "/v1/vouchers:count?filter=id%3E=%229%22", "count").await?, 1);

    // A bound at the far end keeps the ids as text, also with the index.
    let as_text = ["2", "11", "10", "1"];
    for scan in [false, true] {
        let body =
            json!({"filter": r#"id >= "1" AND id < "3""#, "orderBy": "id desc", "scan": scan, "pageSize": 3});
        let found: Vec<_> =
            pages(http, "vouchers", body).await?.iter().map(|item| item["id"].clone()).collect();
        check_eq!(found, as_text);
    }
    let range = "/v1/vouchers?filter=id%3E=%221%22%20AND%20id%3C%223%22&orderBy=id%20desc&pageSize=3";
    check_eq!(walk(http, range, "id").await?, as_text);
    // So does an inclusive one, which matches the same ids as without the order.
    for scan in [false, true] {
        let from = json!({"filter": r#"id >= "8""#, "orderBy": "id", "scan": scan});
        check_eq!(members(&query(http, "vouchers", &from).await?, "id"), ["8", "9"]);
        let up_to = json!({"filter": r#"id <= "2""#, "orderBy": "id desc", "scan": scan});
        check_eq!(members(&query(http, "vouchers", &up_to).await?, "id"), ["2", "11", "10", "1", "0a", "0"]);
    }

    http.put("/v1/vouchers/20250301", &json!({})).expect(201).await?;
    ensure!(read(http, "/v1/vouchers?filter=id%3E%222027%22&orderBy=id", "warnings").await?.is_array());
    http.create_collection("lines", &json!({"sortKey": true})).await?;
    http.put("/v1/lines/1/2", &json!({"id": 1, "sort": 2})).expect(201).await?;
    http.put("/v1/lines/1/10", &json!({"sort": 10})).expect(201).await?;
    http.create_collection("stale-copies", &json!({"sortKey": true})).await?;
    indexes::create(
        http,
        "stale-copies",
        "bySort",
        &json!({"fields": [{"field": "sort"}], "scope": "partition"}),
    )
    .await?;
    let by_both = json!({"fields": [{"field": "sort"}, {"field": "n"}], "scope": "partition"});
    indexes::create(http, "stale-copies", "byBoth", &by_both).await?;
    for (key, note) in
        [("1/b", json!({})), ("1/c", json!({})), ("2/b", json!({})), ("2/c", json!({"sort": "a"}))]
    {
        http.put(&format!("/v1/stale-copies/{key}"), &note).expect(201).await?;
    }
    http.create_collection("steps", &json!({"sortKey": true})).await?;
    let by_number = json!({"fields": [{"field": "sort", "type": "number"}], "scope": "partition"});
    indexes::create(http, "steps", "bySort", &by_number).await?;
    for (key, number) in [("1/9", 9), ("1/10", 10), ("2/09", 9), ("2/10", 10)] {
        http.put(&format!("/v1/steps/{key}"), &json!({"sort": number})).expect(201).await?;
    }
    check_eq!(sorts(http, "steps/1", &json!({"orderBy": "sort"})).await?, ["9", "10"]);
    check_eq!(sorts(http, "steps/1", &json!({"orderBy": "sort", "scan": true})).await?, ["10", "9"]);
    for (path, body, is_doubtful) in [
        ("steps/1", json!({"orderBy": "sort"}), true),
        ("steps/1", json!({"filter": "sort >= 0", "orderBy": "sort"}), false),
        ("steps/2", json!({"orderBy": "sort"}), false),
        ("stale-copies/2", json!({"orderBy": "sort, n"}), false),
        ("stale-copies/1", json!({"orderBy": "sort desc"}), false),
        ("stale-copies/2", json!({"orderBy": "sort desc"}), true),
        ("vouchers", json!({"filter": r#"id > "2027""#, "orderBy": "id"}), true),
        ("vouchers", json!({"filter": r#"id > "2025-01-01""#, "orderBy": "id"}), true),
        ("vouchers", json!({"filter": r#"id > "9""#, "orderBy": "id"}), false),
        ("lines/1", json!({"orderBy": "sort", "strict": true}), true),
        ("lines/1", json!({"filter": "sort > 0", "orderBy": "sort"}), false),
        ("lines", json!({"orderBy": "id", "scan": true}), true),
    ] {
        check_eq!(query(http, path, &body).await?["warnings"].is_array(), is_doubtful, "{body}");
    }

    let update = json!({"add": {"n": 1}, "if": r#"id > 9 AND id < "9""#});
    http.post("/v1/invoices/11:update", &update).expect(200).await?;
    // This one stores its id as a number.
    let update = json!({"add": {"n": 1}, "if": r#"id > "10""#});
    http.post("/v1/invoices/3:update", &update).expect(200).await.map(drop)
}

async fn page_by_id(http: &Http, collection: &str, scan: bool, all: &[Value]) -> Result<()> {
    let mut body = json!({"orderBy": "id", "scan": scan, "pageSize": 5});
    for expected in all.chunks(5).chain([&all[..0]]) {
        check_eq!(members(&query(http, collection, &body).await?, "id"), expected, "{body}");
        body["filter"] = json!(format!("id > {}", json!(expected.last())));
    }
    Ok(())
}
