//! What `IN` costs relative to a query of one value, and `:update` relative to a PUT.

use anyhow::{Result, ensure};
use borough_benches::options::Options;
use borough_launch::local_cluster::LocalCluster;
use serde_json::{Value, json};

use crate::requests::{compare, create_index, load, put, request};

/// Each query picks one group of authors, and asks for one or all of them.
const GROUPS: u64 = 4;
const AUTHORS_PER_GROUP: u64 = 50;
const ARTICLES_PER_AUTHOR: u64 = 50;
const PAGE_SIZE: u64 = 20;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    #[arg(long, default_value_t = 64)]
    connections: usize,
    /// Number of documents that the writes change.
    #[arg(long, default_value_t = 10_000)]
    keys: u64,
}

/// Writes articles of about 300 bytes, indexed by author and time.
async fn write_articles(cluster: &LocalCluster) -> Result<()> {
    let (client, router) = (crate::http().build()?, cluster.router_url());
    let collection = format!("{router}/admin/v1/collections/articles");
    client.put(collection).json(&json!({})).send().await?.error_for_status()?;
    let fields = [json!({"field": "author"}), json!({"field": "created", "type": "number"})];
    create_index(cluster, "articles", &fields, false).await?;
    for number in 0..GROUPS * AUTHORS_PER_GROUP {
        // `{key}` in a request template stands for `load-N`.
        let author = format!("load-{}-{}", number % GROUPS, number / GROUPS);
        let write = |article: u64| {
            let document =
                json!({"author": author, "created": rand::random::<u32>(), "text": "x".repeat(240)});
            json!({"put": {"id": format!("{author}-{article}"), "document": document}})
        };
        let body = json!({"writes": (0..ARTICLES_PER_AUTHOR).map(write).collect::<Vec<_>>()});
        let sent = client.post(format!("{router}/v1/articles:batchWrite")).json(&body).send().await?;
        let response = sent.text().await?;
        let created = response.matches("\"status\":201").count() as u64;
        ensure!(created == ARTICLES_PER_AUTHOR, "writing articles failed: {response}");
    }
    Ok(())
}

/// Asks for the newest articles that match `filter`. There are more than a page of them.
fn newest(filter: &str) -> Value {
    json!({
        "method": "POST",
        "path": "/v1/articles:query",
        "headers": {"Content-Type": "application/json"},
        "body": {"filter": filter, "orderBy": "created desc", "pageSize": PAGE_SIZE},
        "expect": "\"nextPageToken\"",
    })
}

/// Compares the queries, then the writes.
pub async fn run(cluster: &LocalCluster, args: &Args) -> Result<()> {
    let Args { seconds, rounds, connections, keys } = *args;
    let options = Options { seconds, connections, keys, warm_up: 0.0, ..Options::default() };
    let replace = put("/v1/users/{key}", "{key}");
    write_articles(cluster).await?;
    load(cluster, &replace, &options)?.preload().await?;
    println!("medians of {rounds} rounds: p50 with 1 connection, CPU and rate with {connections}");

    let authors: Vec<_> = (0..AUTHORS_PER_GROUP).map(|author| format!("\"{{key}}-{author}\"")).collect();
    let queries = [
        (":query, one value", newest("author = \"{key}-0\"")),
        (":query, IN of 50 values", newest(&format!("author IN ({})", authors.join(",")))),
    ];
    compare(cluster, &queries, &Options { keys: GROUPS, ..options.clone() }, rounds).await?;

    let update = |body: Value| request("POST", "/v1/users/{key}:update", &body);
    let conditional =
        json!({"merge": {"visit": "{random}"}, "add": {"visits": 1}, "if": "email = \"{key}\""});
    let writes = [
        ("PUT", replace),
        (":update, add and orCreate", update(json!({"add": {"visits": 1}, "orCreate": {"document": {}}}))),
        (":update, merge, add and if", update(conditional)),
    ];
    compare(cluster, &writes, &options, rounds).await
}
