//! What a restore in place does to watchers, subscriptions and delayed jobs.

use anyhow::{Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::Cluster;
use serde_json::{Value, json};

use super::{Shell, moment};
use crate::events::subscriptions::{Queue, each, numbers};

pub async fn events(cluster: &Cluster) -> Result<()> {
    let (shell, http) = (Shell::new(cluster, "marks"), &cluster.http());
    let copy = Queue::new(http, "paid", json!({})).await?;
    shell.ok("subscription create receipts --collection paid --type created").await?;
    let receipts = Queue::at(http, "receipts");
    shell.ok("backup run --to @").await?;
    copy.add("a", 1).await?;
    let line = format!("restore --from @ --partition a --collection paid --yes --at {}", moment().await?);

    shell.ok("delete paid a").await?;
    let printed = shell.says(&line, "subscription paid gets 1 event").await?;
    ensure!(
        printed.contains("subscription receipts is limited by type, and does not get 1 event"),
        "{printed}"
    );
    let marks = [Value::Null, Value::Null, json!(true)];
    check_eq!(each(&copy.take(3).await?, "/event/restored"), marks);
    shell.says("watch paid --from oldest --limit 3", r#""restored":true"#).await?;
    shell.ok("subscription seek receipts --time oldest").await?;
    check_eq!(receipts.backlog("events").await?, 1);

    shell.ok("delete paid a").await?;
    shell.says(&format!("{line} --all-subscriptions"), "subscription receipts gets 1 event").await?;
    check_eq!(receipts.backlog("events").await?, 2);
    Ok(())
}

pub async fn delayed_jobs(cluster: &Cluster) -> Result<()> {
    const NEVER: u64 = 4_000_000_000_000;
    let (shell, http) = (Shell::new(cluster, "delayed"), &cluster.http());
    let queue = Queue::new(http, "due", json!({"notBefore": "n"})).await?;
    let past = moment().await? - 1000;
    for id in ["ran-deleted", "ran-moved", "ran-edited"] {
        queue.add(id, past).await?;
    }
    queue.acknowledge(&queue.take(3).await?).await?;
    queue.add("runs-later", past).await?;
    let held = queue.take(1).await?;
    queue.add("cancelled", past).await?;
    shell.ok("backup run --to @").await?;
    queue.add("moved", past).await?;
    queue.add("waits", NEVER).await?;

    let start_ms = moment().await?;
    queue.acknowledge(&held).await?;
    for id in ["ran-deleted", "runs-later", "cancelled", "waits"] {
        shell.ok(&format!("delete due {id}")).await?;
    }
    for id in ["ran-moved", "ran-edited", "moved", "mistaken"] {
        queue.add(id, NEVER).await?;
    }
    let line = format!("restore --from @ --collection due --yes --at {start_ms} --until {}", moment().await?);
    http.patch("/v1/due/ran-edited", &json!({"note": "stays"})).expect(200).await?;
    let printed =
        shell.says(&line, "subscription due: 3 delayed jobs will run with the restored documents").await?;
    ensure!(printed.contains("subscription due: 3 delayed jobs will be cancelled"), "{printed}");

    let mut jobs = queue.take(2).await?;
    jobs.sort_by_key(|job| job["event"]["subject"].to_string());
    check_eq!(each(&jobs, "/event/subject"), ["cancelled", "moved"]);
    check_eq!(numbers(&jobs), [past; 2]);
    check_eq!([queue.backlog("events").await?, queue.backlog("waiting").await?], [2, 1]);
    Ok(())
}
