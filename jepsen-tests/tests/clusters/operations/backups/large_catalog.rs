//! Many definitions are applied, restored and pruned in few changes of the catalog.

use anyhow::{Context as _, Result, ensure};
use borough_proto::rest::error::ProblemType;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, replicas};
use serde_json::json;

use super::{Shell, one_node};
use crate::commands::transfer::borough;

const COLLECTIONS: u64 = 100;

/// The index of the meta group's last entry.
async fn changes(cluster: &Cluster) -> Result<u64> {
    let lists = replicas::lists(cluster, false).await?;
    let meta = lists.iter().flat_map(|(_, list)| &list.replicas).find(|replica| replica.shard.is_none());
    Ok(meta.context("no catalog")?.applied_index)
}

/// One by one, each collection's definitions would take four changes or more. A busy machine makes smaller batches.
async fn in_few_changes<T>(cluster: &Cluster, work: impl Future<Output = Result<T>>) -> Result<()> {
    let before = changes(cluster).await?;
    work.await?;
    let count = changes(cluster).await? - before;
    ensure!(count < 2 * COLLECTIONS, "{count} changes of the catalog");
    Ok(())
}

fn file(members: &str) -> String {
    let tables = (0..COLLECTIONS).map(|number| format!("[collections.c{number:03}]\n{members}\n"));
    tables.chain(["[collections.users]\n".to_owned()]).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn takes_few_changes() -> Result<()> {
    let cluster = &Box::pin(one_node()).await?;
    let (http, shell) = (&cluster.http(), Shell::new(cluster, "backups"));
    let dump = async || anyhow::Ok(borough(http, "apply --dump", "", 0).await?.out);
    let full = file(
        r#"changes = { images = "both" }
maxBytes = 1000000
rules = { named = "name != null" }
indexes.a = { fields = [{ field = "a" }] }
indexes.b = { fields = [{ field = "b" }], unique = true }
indexes.c = { fields = [{ field = "c" }], scope = "global" }
references.owner = { field = "id", to = "users", onDelete = "restrict" }
"#,
    );
    in_few_changes(cluster, Box::pin(borough(http, "apply -", &full, 0))).await.context("apply")?;
    check_eq!(borough(http, "apply -", &full, 0).await?.out, "done: no changes\n");
    let defined = dump().await?;
    let document = json!({"name": "x", "b": "taken", "lines": [{"sku": "s"}]});
    for path in ["/v1/users/1", "/v1/users/2", "/v1/c050/1"] {
        http.put(path, &document).expect(201).await?;
    }

    shell.ok("backup run --to @").await?;
    in_few_changes(cluster, Box::pin(shell.ok("restore --from @ --replace"))).await.context("restore")?;
    check_eq!(dump().await?, defined);
    http.put("/v1/c050/2", &document).refused(ProblemType::UniqueViolation).await?;

    // Only the stored document shows that this path lacks its leading dot.
    let mistaken = file("indexes.d = { fields = [{ field = \"lines[0]\" }] }\n");
    borough(http, "apply -", &mistaken, 1).await?.says("cannot create index c050/d, so the later steps")?;
    http.get("/admin/v1/collections/c049/indexes/d").expect(200).await?;
    http.get("/admin/v1/collections/c051/indexes/d").expect(404).await?;

    let bare = file("changes = false\nmaxBytes = false\nrules = {}\n");
    in_few_changes(cluster, Box::pin(borough(http, "apply - --prune", &bare, 0))).await.context("prune")?;
    check_eq!(dump().await?, file(""));
    http.put("/v1/c050/2", &json!({"b": "taken"})).expect(201).await.map(drop)
}
