//! A checked-in backup that every later version must restore. A new format gets a new folder.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use borough_backup::format::VERSION;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::Cluster;
use serde_json::{Value, json};

use super::round_trip::{change, populate, state};
use super::{Shell, one_node};
use crate::external::stdout;
use crate::subscriptions::{Queue, numbers};

fn folder(format: u32) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("data/backup-format-{format}"))
}

pub async fn restore(cluster: &Cluster) -> Result<()> {
    let http = &cluster.http();
    for format in 1..=VERSION {
        // A copy, because a restore marks the chain that it reads.
        let shell = Shell::new(cluster, format!("fixture-{format}"));
        stdout(Command::new("cp").arg("-R").arg(folder(format)).arg(&shell.backup))?;
        let expected: Value = serde_json::from_slice(&fs::read(shell.backup.join("expected.json"))?)?;
        shell.says("restore --from @ --replace", "restored cut 2").await?;
        check_eq!(state(http).await?, expected);
    }
    check_eq!(numbers(&Queue::at(http, "outbox").take(2).await?), [2, 3]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes into the repository: run once for each new backup format"]
async fn write() -> Result<()> {
    let cluster = one_node().await?;
    let (shell, http) = (&Shell::new(&cluster, folder(VERSION)), &cluster.http());
    ensure!(!shell.backup.exists(), "this format already has a fixture");
    populate(http, shell).await?;
    let queue = Queue::new(http, "outbox", json!({"deadLetters": "outbox-dead"})).await?;
    for n in [1, 2] {
        queue.add("a", n).await?;
    }
    shell.ok("backup run --to @").await?;
    change(http, shell).await?;
    // A cut has the newest format only if it needs it.
    shell.ok("collection rules notes --set written=text!=null").await?;
    shell.ok("index create drafts open --field title --where closed=null --wait").await?;
    queue.acknowledge(&queue.take(1).await?).await?;
    queue.add("a", 3).await?;
    shell.ok("backup run --to @").await?;
    Ok(fs::write(shell.backup.join("expected.json"), format!("{:#}\n", state(http).await?))?)
}
