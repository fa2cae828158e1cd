//! Word search, through its indexes and by a scan.

use anyhow::{Context as _, Result, ensure};
use borough_proto::rest::error::ProblemType;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::indexes;
use jepsen_tests::http::{Http, segment};
use serde_json::{Value, json};

use super::search::{pages, query};
use crate::commands::transfer::borough;

pub async fn run(http: &Http) -> Result<()> {
    http.create_collection("helpdesk", &json!({"sortKey": true})).await?;
    for (n, (subject, body)) in [
        ("Printer", "the café login logs out"),
        ("CAFE log", "東京都"),
        ("Cafe\u{301} logic", "京都"),
        ("Lunch", "a log of the cafe"),
        ("Tea", "no log"),
    ]
    .into_iter()
    .enumerate()
    {
        let ticket = json!({"n": n, "subject": subject, "body": body});
        http.put(&format!("/v1/helpdesk/acme/{n}"), &ticket).expect(201).await?;
    }
    let search = |text: &str| format!("WORDS(subject, body) MATCH {}", json!(text));
    let problem = http
        .post("/v1/helpdesk:query", &json!({"filter": search("x")}))
        .refused(ProblemType::NoIndex)
        .await?;
    ensure!(problem.detail.contains(r#""type":"words""#), "{}", problem.detail);
    borough(http, "index create helpdesk all --field subject:words --field body:words --wait", "", 0).await?;
    let fields = json!([{"field": "subject", "type": "words"}, {"field": "body", "type": "words"}]);
    indexes::create(http, "helpdesk", "own", &json!({"fields": fields, "scope": "partition"})).await?;

    for (filter, order_by, expected) in [
        (search("cafe log"), "MATCH desc", vec![1, 3, 2, 0]),
        (search("L"), "", vec![0, 1, 2, 3, 4]),
        (search("log"), "sort desc", vec![4, 3, 2, 1, 0]),
        (search("東京都"), "", vec![1]),
        (search("都"), "n desc", vec![2, 1]),
        (search("?"), "", vec![]),
        (format!("{} AND NOT {}", search("log"), search("cafe")), "", vec![4]),
        (format!("{} OR {}", search("tea"), search("no lo")), "n", vec![4]),
    ] {
        for (path, scan) in [("helpdesk", false), ("helpdesk/acme", false), ("helpdesk", true)] {
            let mut body = json!({"filter": filter, "orderBy": order_by, "scan": scan, "pageSize": 2});
            let items = pages(http, path, body.clone()).await?;
            let mut found: Vec<u64> =
                items.iter().filter_map(|item| item["document"]["n"].as_u64()).collect();
            if order_by.is_empty() {
                found.sort_unstable();
            }
            check_eq!(found, expected, "{path}: {body}");
            body["totalSize"] = json!(true);
            check_eq!(query(http, path, &body).await?["totalSize"], expected.len(), "{path}: {body}");
        }
    }

    let filter = segment(&search("cafe l"));
    check_eq!(
        http.get(&format!("/v1/helpdesk:count?filter={filter}")).expect(200).await?.json()?["count"],
        4
    );
    for path in ["helpdesk", "helpdesk/acme"] {
        let url = format!("/v1/{path}?filter={filter}&pageSize=3");
        let first = http.get(&url).expect(200).await?.json()?;
        let token = segment(first["nextPageToken"].as_str().context("no token")?);
        let second = http.get(&format!("{url}&pageToken={token}")).expect(200).await?.json()?;
        let items = [&first, &second].into_iter().filter_map(|page| page["items"].as_array()).flatten();
        let mut found: Vec<u64> = items.filter_map(|item| item["n"].as_u64()).collect();
        found.sort_unstable();
        check_eq!(found, vec![0_u64, 1, 2, 3], "{path}");
    }

    let client = http.rust_client().build()?;
    let tickets = || client.sorted::<Value>("helpdesk").search_partition("acme");
    let best = tickets().matches(["subject", "body"], "\"Café\" log").order_by_descending("MATCH");
    let page = best.explain().page().await?;
    check_eq!(page.items.first().context("no match")?.value["n"], 1);
    check_eq!(page.plan.and_then(|plan| plan.index), Some("own".to_owned()));
    let warnings = tickets().matches(["Subject"], "tea").page().await?.warnings;
    ensure!(warnings.iter().any(|warning| warning.contains("subject")), "{warnings:?}");
    Ok(())
}
