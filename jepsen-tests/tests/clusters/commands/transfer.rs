//! `borough export` and `borough import` against real clusters.

use std::time::Duration;

use anyhow::{Result, ensure};
use borough_client::http_api::{IndexDefinition, IndexField};
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::run;
use jepsen_tests::cluster::{Cluster, Options};
use jepsen_tests::http::Http;
use serde_json::json;

mod existing;
mod indexes;
mod memory;
mod references;
mod round_trip;
mod servers;

const LIMIT: Duration = Duration::from_secs(180);

pub struct Printed {
    pub out: String,
    pub err: String,
}

impl Printed {
    pub fn says(self, text: &str) -> Result<Self> {
        ensure!(self.err.contains(text), "expected {text:?} in: {}", self.err);
        Ok(self)
    }
}

/// Runs a command with `input` on stdin and checks its exit code.
pub async fn borough(http: &Http, command: &str, input: &str, code: i32) -> Result<Printed> {
    let args: Vec<_> = command.split(' ').chain(["--router", http.base()]).map(str::to_owned).collect();
    let output = run(&args, &[], input.as_bytes(), LIMIT).await?;
    let (out, err) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
    check_eq!(output.status.code(), Some(code), "{command}: {err}");
    Ok(Printed { out, err })
}

async fn single_node() -> Result<Cluster> {
    Cluster::start(Options { nodes: 1, replicas: 1, shards: 2, ..Options::steady() }).await
}

async fn expires(http: &Http, path: &str) -> Result<Option<String>> {
    Ok(http.get(path).expect(200).await?.header("borough-expires").map(str::to_owned))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_and_import() -> Result<()> {
    let cluster = Cluster::start(Options { shards: 2, ..Options::steady() }).await?;
    let http = cluster.http();
    let mut cases = Cases::new();
    cases.run("random collections round-trip byte for byte", round_trip::random_collections(&http)).await;
    cases.run("expiry times are exact under concurrent writes", concurrent_expiry(&http)).await;
    cases.run("a plain export warns and never collapses silently", plain_export(&http)).await;
    cases.run("a backup is restored in part or under another name", partial_restore(&http)).await;
    cases.run("rows are counted and errors are capped", counts(&cluster)).await;
    cases.run("a backfill keeps newer writes and is verified", backfill(&http)).await;
    cases.run("an export names the settings that it omits", omitted_settings(&http)).await;
    cases.run("a table takes its types from the collection", indexes::types(&http)).await;
    cases.run("unique values go as if rows were written one by one", indexes::input_order(&http)).await;
    cases.run("a token without `admin` hands unique values over", indexes::without_admin(&cluster)).await;
    cases.run("only --replace overwrites a different document or row", existing::documents(&http)).await;
    cases.run("only an unfinished import changes options unasked", existing::options(&http)).await;
    cases.run("generated ids survive a rerun", generated_ids(&http)).await;
    cases.run("references are restored, and rows come in any order", references::any_order(&http)).await;
    cases.finish()
}

async fn concurrent_expiry(http: &Http) -> Result<()> {
    let rows: String = (0..2000_u64).map(|id| format!("{id},{}\n", 4_102_444_800_000 + id)).collect();
    let rows = format!("id,at\n{rows}");
    borough(http, "import timed - --expires at --batch 1 --concurrency 64", &rows, 0)
        .await?
        .says("2,000 rows")?;
    borough(http, "import timed - --expires at --verify", &rows, 0).await?.says("2,000 equal")?;
    check_eq!(expires(http, "/v1/timed/7").await?.as_deref(), Some("2100-01-01T00:00:00.007Z"));
    let record = json!({"id": "7", "expires": "2001-01-01T00:00:00Z", "document": {}});
    http.post("/v1/timed:batchWrite", &json!({"writes": [{"restore": {"record": record}}]}))
        .expect(200)
        .await?;
    http.put("/v1/timed/8", &json!({"at": 4_102_444_800_008_u64})).expect(200).await?;
    let verified = borough(http, "import timed - --expires at --verify", &rows, 1).await?;
    verified.says("\"7\" is missing")?.says("\"8\" has a different expiry time")?;
    Ok(())
}

async fn plain_export(http: &Http) -> Result<()> {
    http.create_collection("orders", &json!({"sortKey": true})).await?;
    http.put("/v1/orders/1/a?ttl=3600s", &json!({})).expect(201).await?;
    http.put("/v1/orders/1/b", &json!({})).expect(201).await?;
    let export =
        borough(http, "export orders", "", 0).await?.says("--sort sort")?.says("omits 1 expiry time")?;
    check_eq!(export.out, "{\"id\":\"1\",\"sort\":\"a\"}\n{\"id\":\"1\",\"sort\":\"b\"}\n");
    borough(http, "import orders2 -", &export.out, 1).await?.says("--sort sort")?;
    borough(http, "import orders2 - --sort sort", &export.out, 0).await?.says("2 created")?;
    let export = borough(http, "export orders --sort at", "", 0).await?;
    borough(http, "import orders3 -", &export.out, 1).await?.says("1 rejected")?.says("--sort")?;
    check_eq!(borough(http, "export orders3", "", 0).await?.err, "");
    http.put("/v1/orders3/2", &json!({})).expect(201).await?;
    check_eq!(borough(http, "export orders3 --partition 2", "", 0).await?.out, "{\"id\":\"2\"}\n");
    check_eq!(borough(http, "export orders3 --partition 3", "", 0).await?.out, "");
    let full = borough(http, "export orders3 --partition 2 --full", "", 0).await?.out;
    ensure!(full.contains(r#"{"record":{"id":"2","#) && full.contains(r#""documents":1}"#), "{full}");
    borough(http, "export absent --partition 2", "", 1).await?.says("absent")?;
    Ok(())
}

async fn omitted_settings(http: &Http) -> Result<()> {
    http.create_collection("jobs", &json!({"changes": {"images": "after"}})).await?;
    http.create_collection("idle", &json!({})).await?;
    let by_state = IndexDefinition::new([IndexField::string("state")]);
    let client = http.rust_client().build()?;
    client.admin().put_index("jobs", "byState", &by_state).await?;
    borough(http, "subscription create mailer --collection jobs", "", 0).await?;
    borough(http, "export jobs", "", 0).await?.says("omits the `changes` option and 1 index;")?;
    for command in ["export jobs", "export jobs --full", "export --all"] {
        borough(http, command, "", 0).await?.says("omits subscriptions and their backlogs (mailer)")?;
    }
    for command in ["export idle", "export idle --full"] {
        check_eq!(borough(http, command, "", 0).await?.err, "");
    }
    Ok(())
}

async fn partial_restore(http: &Http) -> Result<()> {
    http.create_collection("carts", &json!({"defaultTtl": "3600s"})).await?;
    // The largest document, and one that doubles when it is escaped.
    let largest = format!("{{{}}}", "\n".repeat((1 << 20) - 2));
    http.call(reqwest::Method::PUT, "/v1/carts/1").body("application/json", largest).expect(201).await?;
    let all = borough(http, "export --all", "", 0).await?.out;
    borough(http, "import carts - --replace", &all, 0).await?.says("1 row: 0 created, 1 replaced")?;
    borough(http, "import absent -", &all, 1).await?.says("no collection named absent")?;
    let one = borough(http, "export carts --full", "", 0).await?.out;
    http.create_collection("baskets", &json!({})).await?;
    borough(http, "import hampers - --keep-options", &one, 1).await?.says("no such collection")?;
    borough(http, "import baskets - --keep-options", &one, 0).await?.says("1 created")?;
    borough(http, "import baskets -", &one, 1).await?.says("defaultTtl = null")?;
    borough(http, "import baskets - --keep-options=false", &one, 0).await?.says("1 already present")?;
    ensure!(borough(http, "export baskets --full", "", 0).await?.out == one.replace("carts", "baskets"));
    let cut: String = one.split_inclusive('\n').take(3).collect();
    let truncated = borough(http, "import baskets -", &cut, 1).await?;
    truncated.says("truncated")?.says("indexes, rules and quotas were not created")?;
    borough(http, "import --all -", "", 1).await?.says("--all needs")?;
    Ok(())
}

async fn counts(cluster: &Cluster) -> Result<()> {
    let http = &cluster.http();
    let rows = format!("id,n\n1,a\n2,b\n1,c\n{}", ",x\n".repeat(25));
    check_eq!(
        borough(http, "import counted - --dry-run --replace", &rows, 1)
            .await?
            .says("3 valid")?
            .out
            .lines()
            .count(),
        3
    );
    borough(http, "import counted -", "[{\"id\":1},", 1).await?.says("not closed")?;
    borough(http, "import counted -", "{}", 1).await?.says("1 rejected")?;
    http.get("/admin/v1/collections/counted").expect(404).await?;
    let errors = cluster.dir().join("errors");
    let import =
        borough(http, &format!("import counted - --replace --errors {}", errors.display()), &rows, 1).await?;
    check_eq!(import.err.lines().filter(|line| line.starts_with("line ")).count(), 20);
    import.says("5 more errors")?.says("28 rows: 2 created, 1 replaced, 25 rejected")?;
    check_eq!(std::fs::read_to_string(errors)?.lines().count(), 25);
    check_eq!(http.document("/v1/counted/1").await?, Some(json!({"id": 1, "n": "c"})));
    Ok(())
}

async fn generated_ids(http: &Http) -> Result<()> {
    let import = "import visits - --generate-ids";
    borough(http, import, "page,zip\na,1\na,1\nb,2,3\n", 1)
        .await?
        .says("2 created, 0 replaced, 1 rejected")?;
    let corrected = "page,zip\nb,2\na,1\na,1\n";
    borough(http, import, corrected, 0)
        .await?
        .says("1 created, 0 replaced, 0 rejected, 2 already present")?
        .says("imported before")?;
    borough(http, &format!("{import} --verify"), corrected, 0).await?.says("3 equal")?;
    borough(http, &format!("{import}=tuesday"), corrected, 0).await?.says("3 created")?;
    let stored = borough(http, "export visits", "", 0).await?.out;
    check_eq!(stored.lines().count(), 6);
    let preview = borough(http, &format!("{import} --dry-run"), corrected, 0).await?.out;
    check_eq!(preview.lines().filter(|line| stored.contains(line)).count(), 3, "{preview}");
    Ok(())
}

async fn backfill(http: &Http) -> Result<()> {
    http.create_collection("moved", &json!({})).await?;
    http.put("/v1/moved/1", &json!({"b": 2.5, "a": "x"})).expect(201).await?;
    http.put("/v1/moved/2", &json!({"deleted": true})).expect(201).await?;
    let rows = "id,a,b\n1,x,2.50\n2,y,3\n3,z,4\n";
    borough(http, "import moved - --verify", rows, 1).await?.says("1 equal, 1 different, 1 missing")?;
    borough(http, "import moved - --if-absent", rows, 0)
        .await?
        .says("1 created")?
        .says("2 already present")?;
    borough(http, "import moved - --verify", rows, 1).await?.says("2 equal, 1 different, 0 missing")?;
    Ok(())
}
