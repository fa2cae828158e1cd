//! References, from their definition through backups and restores.

use anyhow::{Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::json;

use super::Shell;

const TICKET: &str = "/admin/v1/collections/comments/references/ticket";

pub async fn run(cluster: &Cluster) -> Result<()> {
    let (shell, http) = (&Shell::new(cluster, "references"), &cluster.http());
    Box::pin(define(http)).await?;
    shell.ok("backup run --to @").await?;
    shell.ok("restore --from @ --replace").await?;
    check_eq!(http.get(TICKET).expect(200).await?.json()?["state"], "enforced");
    http.put("/v1/comments/acme/c", &json!({"ticket": 3})).expect(409).await?;

    http.put("/v1/tickets/acme/3", &json!({})).expect(201).await?;
    http.put("/v1/comments/acme/c", &json!({"ticket": 3})).expect(201).await?;
    shell
        .fails(
            "restore --from @ --collection tickets --replace",
            "comments/ticket stays enforced, but has orphans (1)",
        )
        .await?;
    binds(http).await?;
    lists_orphan(http, "comments/acme/c").await?;
    let file = cluster.dir().join("references.toml");
    let reference = "references.ticket = { field = 'ticket', to = 'tickets', onDelete = 'cascade', enforceAtOnce = true }";
    std::fs::write(&file, format!("[collections.comments]\nsortKey = true\n{reference}"))?;
    shell.says(&format!("apply {}", file.display()), "comments/ticket is enforced").await?;
    Box::pin(split_all(http)).await?;
    binds(http).await?;
    let later = Shell::new(cluster, "orphans");
    later.ok("backup run --to @").await?;
    later.says("restore --from @ --collection comments --replace", "stays enforced").await?;
    binds(http).await?;
    lists_orphan(http, "comments/acme/c").await?;
    http.delete("/v1/comments/acme/c").expect(204).await?;
    shows(http, TICKET, r#""enforced""#).await?;

    shell.says("restore --from @ --collection comments --as glimpse", "only serves `expand`").await?;
    http.get("/v1/glimpse/acme/a?expand=ticket").expect(200).await?;
    http.delete("/v1/tickets/acme/1").expect(204).await?;
    http.get("/v1/comments/acme/a").expect(404).await?;
    http.get("/v1/glimpse/acme/a").expect(200).await?;
    http.put("/v1/tickets/acme/1", &json!({})).expect(201).await?;

    shell.ok("restore --from @ --collection comments --as remarks --enforce-references").await?;
    shows(http, &TICKET.replace("comments", "remarks"), r#""enforced""#).await?;
    http.delete(TICKET).expect(204).await?;
    for name in ["glimpse", "remarks", "tickets"] {
        http.delete(&format!("/admin/v1/collections/{name}")).expect(204).await?;
    }
    let listed = r#""notRestored":[{"kind":"reference","name":"strays/ticket""#;
    let printed = shell.fails("restore --from @ --collection comments --as strays --json", listed).await?;
    ensure!(printed.contains("target tickets does not exist"), "{printed}");
    http.get("/v1/strays/acme/a").expect(200).await.map(drop)
}

async fn define(http: &Http) -> Result<()> {
    for name in ["tickets", "comments"] {
        http.create_collection(name, &json!({"sortKey": true})).await?;
    }
    http.put("/v1/tickets/acme/1", &json!({})).expect(201).await?;
    for (sort, ticket) in [("a", 1), ("b", 2)] {
        http.put(&format!("/v1/comments/acme/{sort}"), &json!({"ticket": ticket})).expect(201).await?;
    }
    let to = |target: &str| json!({"field": "ticket", "to": target, "onDelete": "cascade"});
    for (target, member) in [("nowhere", "to"), ("users", "onDelete")] {
        check_eq!(http.put(TICKET, &to(target)).expect(400).await?.json()?["field"], member);
    }
    http.get(TICKET).expect(404).await?;
    for (target, status) in [("tickets", 202), ("tickets", 200), ("comments", 409)] {
        http.put(TICKET, &to(target)).expect(status).await?;
    }
    lists_orphan(http, "comments/acme/b").await?;
    shows(http, "/admin/v1/findings", "reference comments/ticket is enforced only for new writes").await?;
    http.put("/v1/tickets/acme/2?ttl=60s", &json!({})).expect(400).await?;
    http.patch("/admin/v1/collections/tickets", &json!({"defaultTtl": "60s"})).expect(400).await?;
    http.delete("/admin/v1/collections/tickets").expect(409).await?;
    http.put("/v1/tickets/acme/2", &json!({})).expect(201).await?;
    shows(http, TICKET, r#""enforced""#).await
}

async fn split_all(http: &Http) -> Result<()> {
    let status = http.get("/admin/v1/cluster").expect(200).await?.json()?;
    for shard in status["shards"].as_array().into_iter().flatten() {
        let path = format!("/admin/v1/shards/{}:split", shard["id"]);
        let operation = http.post(&path, &json!({})).expect(202).await?.json()?;
        let id = operation["id"].as_str().unwrap_or_default();
        shows(http, &format!("/admin/v1/operations/{id}"), r#""state":"done""#).await?;
    }
    Ok(())
}

/// The reference refuses and cascades, and its old orphan stays writable.
async fn binds(http: &Http) -> Result<()> {
    http.put("/v1/comments/acme/d", &json!({"ticket": 4})).expect(409).await?;
    http.put("/v1/tickets/acme/4", &json!({})).expect(201).await?;
    http.put("/v1/comments/acme/d", &json!({"ticket": 4})).expect(201).await?;
    http.delete("/v1/tickets/acme/4").expect(204).await?;
    http.get("/v1/comments/acme/d").expect(404).await?;
    http.put("/v1/comments/acme/c", &json!({"ticket": 3, "seen": true})).expect(200).await.map(drop)
}

async fn lists_orphan(http: &Http, key: &str) -> Result<()> {
    shows(http, TICKET, r#""checking""#).await?;
    shows(http, "/admin/v1/operations", key).await
}

/// Waits until the resource contains `text`.
pub async fn shows(http: &Http, path: &str, text: &str) -> Result<()> {
    until(HEAL_LIMIT, text, || async {
        let answer = http.get(path).expect(200).await?;
        ensure!(String::from_utf8_lossy(&answer.body).contains(text), "{answer}");
        Ok(())
    })
    .await
}
