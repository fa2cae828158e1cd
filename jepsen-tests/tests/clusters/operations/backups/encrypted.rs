//! Encrypted backups: what their files reveal, and the commands with right, wrong and missing keys.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use borough_backup::format::data::{decompress, parse};
use borough_backup::format::{VERSION, decode_json, encode_json};
use borough_backup::{BackupOptions, Event, Phase, Storage, StorageOptions, Worker, connect};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{Shell, moment, one_node};
use crate::external::stdout;

const MARKER: &str = "zq7marker";

/// Generates a key. Returns the files of its private and its public key.
pub async fn keygen(cluster: &Cluster, name: &str) -> Result<(String, String)> {
    let file = cluster.dir().join(name);
    Shell::new(cluster, &file).says("backup keygen --out @", "created key").await?;
    Ok((file.display().to_string(), format!("{}.pub", file.display())))
}

fn files(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        found.extend(if path.is_dir() { files(&path)? } else { vec![path] });
    }
    Ok(found)
}

fn has_marker(bytes: &[u8]) -> bool {
    String::from_utf8_lossy(bytes).contains(MARKER)
}

/// Every file is an age file, or JSON without the marker, a cursor or a subscription's definition in base64.
fn check_files(folder: &Path) -> Result<()> {
    // An interrupted write may still be renaming its temporary file.
    for path in files(folder)?.into_iter().filter(|path| !path.to_string_lossy().contains('#')) {
        let (name, bytes) = (path.display().to_string(), fs::read(&path)?);
        ensure!(!has_marker(name.as_bytes()) && !has_marker(&bytes), "{name} has the marker");
        if name.ends_with(".age") {
            ensure!(bytes.starts_with(b"age-encryption.org/v1\n"), "{name} is not encrypted");
        } else {
            let json: Value = serde_json::from_slice(&bytes).with_context(|| name.clone())?;
            let content = &json["content"];
            ensure!(content["next"].is_null() && content["subscriptions"][0].is_null(), "{name}: {json}");
        }
    }
    Ok(())
}

/// Puts the marker into names, definitions, ids, bodies, indexed values, events and a keyed response.
async fn populate(cluster: &Cluster, shell: &Shell) -> Result<()> {
    let http = cluster.http();
    http.create_collection(MARKER, &json!({})).await?;
    for line in [
        format!("collection rules {MARKER} --set {MARKER}={MARKER}!=null"),
        format!("index create {MARKER} {MARKER} --field {MARKER} --where {MARKER}2=null --wait"),
        format!("subscription create {MARKER} --collection {MARKER}"),
    ] {
        shell.ok(&line).await?;
    }
    let (path, body) = (format!("/v1/{MARKER}/{MARKER}"), json!({MARKER: MARKER}));
    http.put(&path, &body).key(MARKER).expect(201).await?;
    // One partition that fills more than a file, so that its range has a cursor.
    http.create_collection("bulky", &json!({"sortKey": true})).await?;
    let body = format!(r#"{{"text":"{}"}}"#, "x".repeat(900_000));
    for sort in 0..14 {
        let put = http.call(jepsen_tests::http::Method::PUT, &format!("/v1/bulky/{MARKER}/{sort}"));
        put.body("application/json", body.clone()).expect(201).await?;
    }
    Ok(())
}

/// Stops a full backup once it has written the first file of the large partition and gone on reading.
async fn interrupt(cluster: &Cluster, folder: &Path, public: &str) -> Result<()> {
    let mut options = StorageOptions::default();
    (options.create, options.key_files) = (true, vec![public.into()]);
    let storage = Storage::open(folder.to_str().context("path")?, &options)?;
    let (nodes, stop) = (connect(cluster.seeds(), None, None, HEAL_LIMIT)?, CancellationToken::new());
    let is_bulky = |file: &PathBuf| fs::metadata(file).is_ok_and(|found| found.len() > 8000);
    let has_data = || files(folder).is_ok_and(|all| all.iter().any(is_bulky));
    let observer = |event| match event {
        Event::Records(_) if has_data() => stop.cancel(),
        Event::Phase(Phase::Changes, _) => stop.cancel(),
        _ => {}
    };
    let mut worker = Worker::new(&nodes.client, &storage, BackupOptions::default(), &observer);
    ensure!(stop.run_until_cancelled(Box::pin(worker.run())).await.transpose()?.is_none());
    worker.release().await;
    Ok(())
}

/// Moves the positions in `field` of a JSON file ahead, so that a job that trusted them would skip changes.
fn skip_ahead(file: &Path, field: &str) -> Result<()> {
    let mut content: Value = decode_json(field, &fs::read(file)?)?;
    content[field] = json!([[u64::MAX, 1_u64 << 40]]);
    Ok(fs::write(file, encode_json(VERSION, &content)?)?)
}

fn pin(printed: &str) -> Result<&str> {
    printed.split_once(", pin ").and_then(|(_, rest)| rest.get(..64)).context("no pin")
}

pub async fn keys(source: &Cluster, target: &Cluster) -> Result<()> {
    let ((old, old_public), (new, new_public)) = (keygen(source, "old").await?, keygen(source, "new").await?);
    let from = Shell::new(source, "encrypted");
    let (job, to) = (from.with("BOROUGH_KEY_FILE", &old_public), Shell::new(target, &from.backup));
    populate(source, &from).await?;
    Box::pin(interrupt(source, &from.backup, &old_public)).await?;
    check_files(&from.backup)?;
    from.fails("backup run --to @", "no key was given").await?;
    let first = job.says("backup run --to @", "resuming the full backup").await?;
    from.ok(&format!(r#"put {MARKER} later {{"{MARKER}":"a"}}"#)).await?;
    job.says("backup run --to @", "incremental").await?;
    check_files(&from.backup)?;
    check_eq!(from.cuts().await?[1]["sealed"], true);
    from.with("BOROUGH_KEY_FILE", &old).says("backup list --from @ --json", MARKER).await?;
    job.says("backup verify --from @", "only checksums").await?;

    let restore = format!("restore --from @ --collection {MARKER} --no-subscriptions");
    let pinned = format!("{restore} --key-file {old} --pin {}", pin(&first)?);
    to.fails(&restore, "no private key").await?;
    to.fails(&format!("{restore} --key-file {new}"), "not the given").await?;
    to.fails(&pinned, "does not match --pin").await?;
    target.http().get(&format!("/admin/v1/collections/{MARKER}")).expect(404).await?;
    to.says(&format!("{pinned} --cut 1"), "restored backup 1").await?;
    to.says(&format!("get {MARKER} {MARKER}"), MARKER).await?;

    from.ok("collection delete bulky --yes").await?;
    let rotate = format!("backup run --to @ --key-file {new_public}");
    from.says(&rotate, "encrypted to key").await?;
    let listed = from.says(&format!("backup list --from @ --json --key-file {new}"), MARKER).await?;
    ensure!(listed.contains(r#""sealed":true"#), "{listed}");
    from.fails(&format!("backup verify --from @ --key-file {new}"), "only the checksums of chain").await?;
    from.says(&format!("{rotate} --keep 1ms"), "deleted chain").await?;
    to.fails(&format!("{restore} --replace --key-file {old}"), "not the given").await?;
    to.ok(&format!("{restore} --replace --key-file {old} --key-file {new}")).await?;
    to.ok(&format!("get {MARKER} later")).await?;
    // With both keys, a restore still backs up, but only to the chain's key.
    from.ok(&format!(r#"put {MARKER} recent {{"{MARKER}":"b"}}"#)).await?;
    let both = format!("{restore} --replace --key-file {old} --key-file {new} --at {}", moment().await?);
    let said = from.says(&both, "saved the latest changes").await?;
    ensure!(!said.contains("cannot"), "{said}");
    from.ok(&format!("get {MARKER} recent")).await?;
    from.says(&rotate, "incremental").await?;
    from.says(&format!("backup verify --from @ --deep --key-file {new}"), "0 problems").await?;

    let newest = async || {
        let cut = from.cuts().await?.pop().context("cut")?;
        let chain = from.backup.join(cut["chain"].as_str().context("chain")?);
        let number = cut["cut"].as_u64().context("number")?;
        anyhow::Ok((chain.with_extension("json"), chain.join(format!("cuts/{number:06}.json"))))
    };
    skip_ahead(&newest().await?.0, "start")?;
    from.says(&rotate, "changed since it was written").await?;
    skip_ahead(&newest().await?.1, "positions")?;
    from.says(&format!("{rotate} --keep 1ms"), "changed since it was written").await?;

    let file = newest().await?.0;
    let mut head: Value = decode_json("head", &fs::read(&file)?)?;
    head["keys"] = json!([]);
    fs::write(&file, encode_json(VERSION, &head)?)?;
    from.fails("backup run --to @", "no key was given").await?;
    fs::remove_file(file)?;
    from.fails("backup run --to @", "no key was given").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs age 1.3 or later: .ci/full s3"]
async fn the_age_tool_makes_keys_and_decrypts_the_files() -> Result<()> {
    let cluster = one_node().await?;
    let (shell, foreign) = (Shell::new(&cluster, "backup"), cluster.dir().join("foreign"));
    stdout(Command::new("age-keygen").args(["-pq", "-o"]).arg(&foreign))?;
    let (own, public) = keygen(&cluster, "own").await?;
    shell.ok(&format!("put users {MARKER} {{}}")).await?;
    shell.ok(&format!("backup run --to @ --key-file {public} --key-file {}", foreign.display())).await?;
    shell
        .with("BOROUGH_KEY_FILE", foreign.display())
        .says("backup verify --from @ --deep", "0 problems")
        .await?;
    let (all, plain) = (files(&shell.backup)?, cluster.dir().join("plain"));
    for key in [Path::new(&own), foreign.as_path()] {
        let mut ids = Vec::new();
        for file in all.iter().filter(|file| file.extension() == Some("age".as_ref())) {
            stdout(Command::new("age").args(["-d", "-i"]).arg(key).arg("-o").arg(&plain).arg(file))?;
            ids.extend(parse(decompress(&fs::read(&plain)?)?)?.into_iter().map(|record| record.id));
        }
        ensure!(ids.iter().any(|id| id == MARKER), "{ids:?}");
    }
    let cut = all.iter().find(|file| file.ends_with("cuts/000001.json")).context("no cut")?;
    let json: Value = serde_json::from_slice(&fs::read(cut)?)?;
    fs::write(&plain, json["content"]["sealed"].as_str().context("sealed")?)?;
    let script = r#"base64 -d "$0" | age -d -i "$1""#;
    ensure!(stdout(Command::new("sh").args(["-c", script]).arg(&plain).arg(&own))?.contains(r#""users""#));
    Ok(())
}
