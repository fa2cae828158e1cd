//! A long `skip`, of which the nodes send only samples, ends where pages would.

use anyhow::Result;
use jepsen_tests::check_eq;
use jepsen_tests::http::Http;
use serde_json::json;

use super::search::{pages, query};
use super::{indexed, load, members};

const DOCUMENTS: usize = 2400;

pub async fn run(http: &Http) -> Result<()> {
    indexed(http, "skipped", &json!({"fields": [{"field": "n", "type": "number"}]})).await?;
    load(http, "skipped", (0..DOCUMENTS).map(|n| json!({"n": n * 7 % DOCUMENTS, "third": n % 3}))).await?;
    for (filter, order_by, count) in [
        ("n >= 0", "n", DOCUMENTS),
        ("n >= 0 AND third != 1", "n desc", DOCUMENTS / 3 * 2),
        ("third != 1", "", DOCUMENTS / 3 * 2),
    ] {
        let mut body =
            json!({"filter": filter, "orderBy": order_by, "scan": order_by.is_empty(), "pageSize": 1000});
        let all = pages(http, "skipped", body.clone()).await?;
        check_eq!(all.len(), count, "{body}");
        for skip in [300, 1024, 1025, 1337, count - 2, count, count + 500] {
            (body["skip"], body["pageSize"]) = (json!(skip), json!(3));
            let expected: Vec<_> = all.iter().skip(skip).take(3).map(|item| item["id"].clone()).collect();
            check_eq!(members(&query(http, "skipped", &body).await?, "id"), expected, "{body}");
        }
    }
    Ok(())
}
