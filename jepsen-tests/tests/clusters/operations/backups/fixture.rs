//! Checked-in backups that every later version must restore. A new format gets new folders.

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
use crate::events::subscriptions::{Queue, numbers};
use crate::external::stdout;

/// In the folder of an encrypted backup. It protects nothing else.
const KEY: &str = "test.key";
const FIRST_ENCRYPTED: u32 = 3;
/// From format 4 on.
const REFERENCE: &str = "/admin/v1/collections/threads/references/parent";

fn folder(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("data/backup-format-{name}"))
}

fn with_key(shell: Shell) -> Shell {
    let key = shell.backup.join(KEY);
    if key.exists() { shell.with("BOROUGH_KEY_FILE", key.display()) } else { shell }
}

pub async fn restore(cluster: &Cluster) -> Result<()> {
    let http = &cluster.http();
    let encrypted = (FIRST_ENCRYPTED..=VERSION).map(|format| format!("{format}-encrypted"));
    for name in (1..=VERSION).map(|format| format.to_string()).chain(encrypted) {
        // A copy, because a restore marks the chain that it reads.
        let shell = Shell::new(cluster, format!("fixture-{name}"));
        stdout(Command::new("cp").arg("-R").arg(folder(&name)).arg(&shell.backup))?;
        let expected: Value = serde_json::from_slice(&fs::read(shell.backup.join("expected.json"))?)?;
        with_key(shell).keeps_others("restore --from @ --replace", "restored backup 2").await?;
        check_eq!(state(http).await?, expected);
        if name != "1" {
            check_eq!(numbers(&Queue::at(http, "outbox").take(2).await?), [2, 3]);
        }
        if !name.starts_with(['1', '2', '3']) {
            check_eq!(http.get(REFERENCE).expect(200).await?.json()?["state"], "enforced");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes into the repository: run once for each new backup format"]
async fn write() -> Result<()> {
    Box::pin(write_one(&VERSION.to_string())).await?;
    Box::pin(write_one(&format!("{VERSION}-encrypted"))).await
}

async fn write_one(name: &str) -> Result<()> {
    let cluster = one_node().await?;
    let shell = Shell::new(&cluster, folder(name));
    ensure!(!shell.backup.exists(), "this format already has a fixture");
    if name.ends_with("-encrypted") {
        fs::create_dir(&shell.backup)?;
        Shell::new(&cluster, shell.backup.join(KEY)).ok("backup keygen --out @").await?;
        fs::remove_file(shell.backup.join(format!("{KEY}.pub")))?;
        // This key protects nothing, and the fixture is useless without it.
        fs::remove_file(shell.backup.join(".gitignore"))?;
    }
    let (shell, http) = (&with_key(shell), &cluster.http());
    populate(http, shell).await?;
    let queue = Queue::new(http, "outbox", json!({"deadLetters": "outbox-dead"})).await?;
    for n in [1, 2] {
        queue.add("a", n).await?;
    }
    shell.ok("backup run --to @").await?;
    change(http, shell).await?;
    shell.ok("collection rules notes --set written=text!=null").await?;
    shell.ok("index create drafts open --field title --where closed=null --wait").await?;
    http.create_collection("threads", &json!({"sortKey": true})).await?;
    let parent = json!({"field": "parent", "to": "threads", "onDelete": "cascade"});
    check_eq!(http.put(REFERENCE, &parent).expect(202).await?.json()?["state"], "enforced");
    queue.acknowledge(&queue.take(1).await?).await?;
    queue.add("a", 3).await?;
    shell.ok("backup run --to @").await?;
    Ok(fs::write(shell.backup.join("expected.json"), format!("{:#}\n", state(http).await?))?)
}
