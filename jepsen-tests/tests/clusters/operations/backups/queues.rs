//! Subscriptions and their unacknowledged events in backups.

use anyhow::{Context as _, Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::Shell;
use crate::events::subscriptions::{Queue, each, numbers};

/// Leases the whole backlog, and returns it by id. The events of an id stay in the order of their delivery.
async fn backlog(queue: &Queue<'_>) -> Result<Vec<Value>> {
    let mut items = queue.take(queue.backlog("events").await? as usize).await?;
    items.sort_by_key(|item| item["event"]["subject"].to_string());
    Ok(items)
}

/// What a restore keeps of events.
fn kept(items: &[Value]) -> Vec<Vec<Value>> {
    ["id", "type", "time", "sequence", "etag", "data"]
        .map(|member| each(items, &format!("/event/{member}")))
        .into()
}

async fn definition(http: &Http) -> Result<Value> {
    let mut shown = http.get("/admin/v1/subscriptions/tasks").expect(200).await?.json()?;
    shown["backlog"] = json!([shown["backlog"]["events"], shown["backlog"]["oldest"]]);
    Ok(shown)
}

pub async fn every_cut(source: &Cluster, target: &Cluster) -> Result<()> {
    let from = Shell::new(source, "queues");
    let (to, old, new) = (Shell::new(target, &from.backup), &source.http(), &target.http());
    let options = json!({"deadLetters": "tasks-dead", "maxAttempts": 2, "whenFull": "refuse"});
    let (queue, restored) = (Queue::new(old, "tasks", options).await?, Queue::at(new, "tasks"));
    from.ok("collection changes tasks both").await?;
    queue.add("done", 0).await?;
    let done = queue.take(1).await?;
    queue.acknowledge(&done).await?;
    for n in 0..12 {
        queue.add(&(n % 6).to_string(), n).await?;
    }
    let first = backlog(&queue).await?;
    from.says("backup run --to @", "full backup").await?;

    // A seek brings back an acknowledged event. Then two ids are done, one event fails for good, and one is new.
    from.ok("subscription seek tasks --time oldest").await?;
    let again = backlog(&queue).await?;
    check_eq!(queue.acknowledge(&again[..5]).await?, [200; 5]);
    queue.extend(&again[5..6], "0s").await?;
    queue.extend(&queue.take(1).await?, "0s").await?;
    queue.wait_at_most("events", 7).await?;
    from.ok("cluster merge 0 --wait").await?;
    queue.add("new", 12).await?;
    let second = [&again[6..], &queue.take(1).await?].concat();
    let defined = definition(old).await?;
    from.says("backup run --to @", "incremental").await?;
    check_eq!(queue.acknowledge(&second).await?, [200; 8]);
    from.says("backup verify --from @ --deep", "0 problems").await?;
    check_eq!(from.cuts().await?[1]["subscriptions"], json!(["tasks"]));

    to.keeps_others("restore --from @ --replace", "restored subscription tasks").await?;
    check_eq!(definition(new).await?, defined);
    check_eq!(to.export("tasks-dead").await?, from.export("tasks-dead").await?);
    restored.add("new", 13).await?;
    let items = backlog(&restored).await?;
    check_eq!(kept(&items[..8]), kept(&second));
    check_eq!((numbers(&items[8..]), each(&items, "/attempt")), (vec![json!(13)], vec![json!(1); 9]));

    to.ok("restore --from @ --cut 1 --collection tasks --replace").await?;
    check_eq!(definition(new).await?["deadLetters"], "tasks-dead");
    check_eq!(kept(&backlog(&restored).await?), kept(&first));

    // The original's change records are still there, at the positions of the copy's events.
    from.says("restore --from @ --cut 1 --collection tasks --as redo", "subscription tasks.redo").await?;
    let pull = json!({"subscription": "tasks.redo", "wait": "20s"});
    let pulled = old.post("/v1/redo:pull", &pull).expect(200).await?.json()?;
    let event_source = pulled["items"][0]["event"]["source"].as_str().context("no event")?;
    ensure!(event_source.ends_with("/collections/redo"), "{pulled}");
    check_eq!(
        [Queue::at(old, "tasks.redo").backlog("events").await?, queue.backlog("events").await?],
        [12, 0]
    );
    Ok(())
}

pub async fn expiry(cluster: &Cluster) -> Result<()> {
    let (shell, http) = (Shell::new(cluster, "timers"), &cluster.http());
    let queue = Queue::new(http, "timers", json!({})).await?;
    shell.ok("collection changes timers both").await?;
    shell.ok(r#"put timers a {"n":1} --ttl 2s"#).await?;
    // On a slow machine the document expires before the cut, which must give the same events.
    shell.ok("backup run --to @").await?;
    until(HEAL_LIMIT, "the expiry", || http.get("/v1/timers/a").expect(404)).await?;
    shell.ok("restore --from @ --collection timers --replace").await?;
    for (kind, previous) in [("created", Value::Null), ("expired", json!(1))] {
        let items = queue.take(1).await?;
        check_eq!(items[0]["event"]["type"], format!("borough.document.{kind}"));
        check_eq!(items[0]["event"]["data"]["previous"]["n"], previous);
        queue.acknowledge(&items).await?;
    }
    check_eq!(queue.backlog("events").await?, 0);
    Ok(())
}

pub async fn delayed(cluster: &Cluster) -> Result<()> {
    let (shell, http) = (Shell::new(cluster, "alarms"), &cluster.http());
    let queue = Queue::new(http, "alarms", json!({"notBefore": "at"})).await?;
    let later = json!({"at": "2999-01-01T00:00:00Z"});
    http.put("/v1/alarms/paged", &later).expect(201).await?;
    shell.ok("backup run --to @").await?;
    http.put("/v1/alarms/logged", &later).expect(201).await?;
    queue.add("due", 1).await?;
    let due = queue.take(1).await?;
    shell.says("backup run --to @", "incremental").await?;
    shell.ok("restore --from @ --collection alarms --replace").await?;
    check_eq!((kept(&queue.take(1).await?), queue.backlog("waiting").await?), (kept(&due), 2));
    // Later changes still find the jobs.
    http.delete("/v1/alarms/paged").expect(204).await?;
    queue.add("logged", 2).await?;
    check_eq!((numbers(&queue.take(1).await?), queue.backlog("waiting").await?), (vec![json!(2)], 0));
    Ok(())
}

/// The shards open the restored subscriptions one by one, while the restore already backs up its result.
pub async fn just_restored(cluster: &Cluster) -> Result<()> {
    let (shell, http) = (Shell::new(cluster, "opened"), &cluster.http());
    let names = Vec::from_iter((0..12).map(|number| format!("opened-{number}")));
    http.create_collection("opened", &json!({})).await?;
    for name in &names {
        http.put(&format!("/admin/v1/subscriptions/{name}"), &json!({"collection": "opened"}))
            .expect(201)
            .await?;
    }
    for id in 0..6 {
        http.put(&format!("/v1/opened/{id}"), &json!({})).expect(201).await?;
    }
    shell.ok("backup run --to @").await?;
    for _ in 0..2 {
        shell.ok("restore --from @ --at now --collection opened --replace").await?;
    }
    for name in &names {
        check_eq!(Queue::at(http, name).backlog("events").await?, 6, "{name}");
    }
    http.delete("/admin/v1/collections/opened").expect(204).await.map(drop)
}
