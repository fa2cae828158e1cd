//! Filters, ordering, paging and counts.

use anyhow::{Context as _, Result, ensure};
use borough_proto::rest::error::ProblemType;
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::http::Http;
use serde_json::json;

use super::{indexed, load, members, read, walk};

pub async fn run(http: &Http) -> Result<()> {
    let mut cases = Cases::new();
    cases.run("ranges and orders page through every match once", ranges(http)).await;
    cases.run("GET and :count serve what :query serves from an index", partly_indexed(http)).await;
    cases.run("partition scope", partitions(http)).await;
    cases.finish()
}

async fn ranges(http: &Http) -> Result<()> {
    indexed(http, "goods", &json!({"fields": [{"field": "tenant"}, {"field": "price", "type": "number"}]}))
        .await?;
    let tenant = |price| if price < 100 { "a" } else { "ab" };
    load(http, "goods", (-20..120).map(|price| json!({"tenant": tenant(price), "price": price}))).await?;
    for (filter, prices) in [
        ("", -20..100),
        ("price>=-3 AND price<20", -3..20),
        ("price>9.5 AND price<=1e1", 10..11),
        ("price>5 AND price<5", 0..0),
    ] {
        let query = format!("tenant=a&filter={filter}");
        check_eq!(read(http, &format!("/v1/goods:count?{query}"), "count").await?, prices.len());
        check_eq!(
            walk(http, &format!("/v1/goods?{query}&pageSize=7"), "price").await?,
            prices.clone().collect::<Vec<_>>()
        );
        check_eq!(
            walk(http, &format!("/v1/goods?{query}&pageSize=50&orderBy=price desc"), "price").await?,
            prices.rev().collect::<Vec<_>>()
        );
    }
    check_eq!(read(http, "/v1/goods:count", "count").await?, 140);
    http.patch("/v1/goods/0", &json!({"price": 500})).expect(200).await?;
    http.delete("/v1/goods/1").expect(204).await?;
    check_eq!(walk(http, "/v1/goods?tenant=a&price=500", "id").await?, ["0"]);
    check_eq!(walk(http, "/v1/goods?tenant=a&filter=price<-17", "id").await?, ["2"]);
    check_eq!(read(http, "/v1/goods:count", "count").await?, 139);
    let token = read(http, "/v1/goods?tenant=a&pageSize=1", "nextPageToken").await?;
    http.get(&format!("/v1/goods?tenant=ab&pageToken={}", token.as_str().context("no token")?))
        .refused(ProblemType::BadPageToken)
        .await?;
    Ok(())
}

async fn partly_indexed(http: &Http) -> Result<()> {
    indexed(http, "wares", &json!({"fields": [{"field": "tenant"}, {"field": "n", "type": "number"}]}))
        .await?;
    let ware = |n: u64| {
        let (tenant, color) =
            (if n < 30 { "acme" } else { "other" }, if n % 10 == 1 { "red" } else { "blue" });
        json!({"tenant": tenant, "color": color, "n": n, "rank": 100 - n})
    };
    load(http, "wares", (0..40).map(ware)).await?;
    // The two branches overlap, and their common matches must count once.
    let either = r#"filter=(tenant="acme" AND n>27) OR (tenant>="acme" AND rank<72 AND rank>68)"#;
    for (query, ascending) in [
        (r#"filter=tenant="acme" AND color="red""#, &[1_u64, 11, 21][..]),
        (r#"tenant=acme&filter=color="red""#, &[1, 11, 21]),
        ("tenant=other&filter=rank=69", &[31]),
        (r#"filter=id IN ("1", "2", "31") AND color!="blue""#, &[1, 31]),
        (either, &[28, 29, 30, 31]),
    ] {
        check_eq!(
            read(http, &format!("/v1/wares:count?{query}"), "count").await?,
            ascending.len(),
            "{query}"
        );
        let mut found = walk(http, &format!("/v1/wares?{query}&pageSize=1"), "n").await?;
        found.sort_by_key(serde_json::Value::as_u64);
        check_eq!(found, ascending, "{query}");
        let sorted = walk(http, &format!("/v1/wares?{query}&pageSize=2&orderBy=rank desc"), "n").await?;
        check_eq!(sorted, ascending, "{query}");
    }
    for path in ["/v1/wares", "/v1/wares:count"] {
        http.get(&format!(r#"{path}?filter=color="red""#)).refused(ProblemType::NoIndex).await?;
    }
    Ok(())
}

pub async fn nulls(http: &Http) -> Result<()> {
    indexed(
        http,
        "sparse",
        &json!({"fields": [{"field": "flags.on", "type": "boolean"}, {"field": "n", "type": "number"}]}),
    )
    .await?;
    let on = |n: Option<u64>| json!({"flags": {"on": true}, "n": n});
    load(http, "sparse", [on(None), on(Some(1 << 53)), on(Some((1 << 53) + 1)), json!({"n": 1}), json!({})])
        .await?;
    for (query, ids) in [
        ("orderBy=flags.on", &["4", "3", "0", "1", "2"][..]),
        ("flags.on=true&filter=n<9007199254740993", &["1"]),
        ("flags.on=true&filter=n=null", &["0"]),
        ("filter=flags.on=null AND n>0", &["3"]),
    ] {
        check_eq!(walk(http, &format!("/v1/sparse?{query}"), "id").await?, ids, "{query}");
    }
    for n in 0..10 {
        http.put(
            &format!("/v1/sparse/large{n}"),
            &json!({"flags": {"on": false}, "n": n, "text": "x".repeat(1_000_000)}),
        )
        .expect(201)
        .await?;
    }
    let page = http.get("/v1/sparse?flags.on=false").expect(200).await?.json()?;
    check_eq!(members(&page, "n"), (0..9).collect::<Vec<_>>());
    ensure!(page["nextPageToken"].is_string(), "a page that ends at 8 MiB has a token");
    Ok(())
}

async fn partitions(http: &Http) -> Result<()> {
    indexed(http, "staff", &json!({"fields": [{"field": "login"}], "unique": true, "scope": "partition"}))
        .await?;
    for (key, login, status) in
        [("acme/1", "b", 201), ("acme/2", "a", 201), ("acm/1", "a", 201), ("acme/3", "a", 409)]
    {
        http.put(&format!("/v1/staff/{key}"), &json!({"login": login})).expect(status).await?;
    }
    check_eq!(walk(http, "/v1/staff/acme?orderBy=login&pageSize=1", "sort").await?, ["2", "1"]);
    check_eq!(walk(http, "/v1/staff/acme?login=a", "sort").await?, ["2"]);
    http.get("/v1/staff?login=a").refused(ProblemType::NoIndex).await?;
    http.get("/v1/staff/acme?login=a&reverse=true").refused(ProblemType::BadParameter).await?;
    Ok(())
}
