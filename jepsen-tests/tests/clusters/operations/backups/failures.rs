//! Damaged files, vanished storage and interrupted commands.

use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use anyhow::{Context as _, Result, ensure};
use borough_backup::{BackupOptions, Event, Phase, RestoreOptions, Storage, Worker, connect, restore};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::Process;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, binary};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use rand::distr::{Alphanumeric, SampleString as _};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::{Shell, printed};

pub async fn damage(cluster: &Cluster) -> Result<()> {
    let shell = Shell::new(cluster, "damage");
    shell.fails("backup verify --from @", "check the path").await?;
    for line in ["backup run --to @", "put users a {}", "backup run --to @", "put users b {}"] {
        shell.ok(line).await?;
    }
    let chain = shell.backup.join(shell.cuts().await?[0]["chain"].as_str().context("chain")?);
    let file = fs::read_dir(chain.join("changes"))?.last().context("no changes")??;
    fs::File::options().write(true).open(file.path())?.set_len(10)?;
    let problem = format!("{}: truncated", file.file_name().display());
    let before = shell.ok("export --all").await?;
    shell.fails("backup verify --from @", &problem).await?;
    shell.fails("restore --from @ --replace", &problem).await?;
    check_eq!(shell.ok("export --all").await?, before);
    ensure!(shell.says("backup run --to @", &problem).await?.contains("full backup"));
    shell.says("backup run --to @ --full-every 1ms --keep 1d", "full backup").await?;
    check_eq!(shell.cuts().await?.len(), 4);
    for keep in ["6m", "6M", "1h30m", "6m30s"] {
        shell
            .exits(&format!("backup run --to @ --keep {keep}"), 2, "6min, and months in days, as in 180d")
            .await?;
    }
    shell.ok("backup run --to @ --keep 6min --one-off").await?;
    shell.says("backup run --to @ --full --keep 1ms --one-off", "deleted chain").await?;
    check_eq!(shell.cuts().await?.len(), 1);
    shell.ok("backup verify --from @").await.map(drop)
}

/// Runs the backups in a mount namespace, on a disk that holds only a few chains.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: fills a small file system"]
async fn a_full_disk_recovers_by_deleting_expired_chains() -> Result<()> {
    const SCRIPT: &str = r#"mount -t tmpfs -o size=1m none "$1" || exit 0
        while "$0" backup run --to "$1" --full; do :; done
        cat /dev/zero > "$1/filler"
        ! "$0" backup run --to "$1" --full --keep 1d || exit 1
        "$0" backup run --to "$1" --full --keep 1ms && "$0" backup verify --from "$1""#;
    let cluster = super::one_node().await?;
    let (shell, http) = (Shell::new(&cluster, "small"), cluster.http());
    http.put("/v1/users/large", &json!({"text": noise(300_000)})).expect(201).await?;
    fs::create_dir(&shell.backup)?;
    let mut command = tokio::process::Command::new("unshare");
    command.args(["-rm", "sh", "-c", SCRIPT]).arg(binary::path()?).arg(&shell.backup).envs(shell.env);
    let output = command.output().await?;
    let said = String::from_utf8([output.stdout, output.stderr].concat())?;
    // Some machines allow no user namespaces.
    let has_run = said.contains("full backup");
    ensure!(!has_run || (output.status.success() && said.contains("checked 1 backup ")), "{said}");
    Ok(())
}

/// Text that compresses little.
pub fn noise(bytes: usize) -> String {
    Alphanumeric.sample_string(&mut rand::rng(), bytes)
}

/// The files that name the chains' cluster are lost, one after the other.
pub async fn foreign(owner: &Cluster, other: &Cluster) -> Result<()> {
    let shell = Shell::new(owner, "foreign");
    let mistaken = Shell::new(other, &shell.backup);
    for _ in 0..2 {
        shell.ok("backup run --to @ --one-off").await?;
    }
    let cuts = shell.cuts().await?;
    let chain = |cut: usize| shell.backup.join(cuts[cut]["chain"].as_str().unwrap_or_default());
    fs::remove_file(chain(1).with_extension("json"))?;
    mistaken.fails("backup run --to @ --keep 1ms", "its own directory").await?;
    fs::remove_file(chain(0).with_extension("json"))?;
    mistaken.ok("backup run --to @ --keep 1ms --one-off").await?;
    shell.ok("restore --from @ --cut 2 --collection users --as kept").await.map(drop)
}

pub async fn subscribed(cluster: &Cluster) -> Result<()> {
    let shell = Shell::new(cluster, "subscribed");
    for line in
        ["collection create jobs", "subscription create mailer --collection jobs", "backup run --to @"]
    {
        shell.ok(line).await?;
    }
    shell.fails("restore --from @ --collection jobs", "used by subscription mailer").await?;
    shell.says("restore --from @ --collection jobs --replace", "restored subscription mailer").await?;
    shell
        .says("restore --from @ --collection jobs --replace --no-subscriptions", "mailer used a replaced")
        .await?;
    shell.ok("subscription create mailer --collection users").await?;
    shell.fails("restore --from @ --collection jobs", "mailer already exists for another collection").await?;
    shell.ok("subscription delete mailer").await?;

    shell.ok("collection create failed-jobs --sort-key").await?;
    shell.ok("backup run --to @").await?;
    let options = json!({"collection": "jobs", "deadLetters": "failed-jobs", "maxAttempts": 2});
    cluster.http().put("/admin/v1/subscriptions/mailer", &options).expect(201).await?;
    let restore = "restore --from @ --collection failed-jobs --replace";
    let (create, option) =
        ("subscription create mailer --collection jobs", "--dead-letters failed-jobs --max-attempts 2");
    ensure!(shell.fails(restore, option).await?.contains(&format!("{create} --no-dead-letters")));
    shell.says("subscription show mailer", "failed-jobs").await?;
    shell.ok(&format!("{create} --no-dead-letters")).await?;
    shell.ok(restore).await?;
    shell.ok(&format!("{create} {option}")).await?;
    shell.ok("subscription delete mailer").await.map(drop)
}

pub async fn vanished(cluster: &Cluster) -> Result<()> {
    let (shell, away) = (Shell::new(cluster, "vanished"), cluster.dir().join("away"));
    let line = shell.words("backup run --to @ --every 300ms --keep 200ms --metrics-listen 127.0.0.1:0");
    let mut worker = Process::start("backup", cluster.dir(), &line, &shell.env)?;
    printed(&worker, "incremental", 1).await?;
    fs::rename(&shell.backup, &away)?;
    printed(&worker, "its disk is mounted", 1).await?;
    fs::create_dir(&shell.backup)?;
    printed(&worker, "backups have vanished", 1).await?;
    shell.ok("put users meanwhile {}").await?;
    let cuts = worker.stdout().lines().count();
    // This fails unless the job has left the directory empty.
    fs::rename(&away, &shell.backup)?;
    printed(&worker, "incremental", cuts + 1).await?;
    let log = worker.stderr();
    let url = log.lines().find_map(|line| line.strip_prefix("metrics: ")?.strip_suffix("/metrics"));
    let page = String::from_utf8(Http::new(url.context("no URL")?)?.get("/metrics").expect(200).await?.body)?;
    ensure!(page.contains("\nborough_backup_full_total 1\n") && !page.contains("failures_total 0"), "{page}");
    crate::manual::ensure_metrics_are_documented(&page)?;
    ensure!(worker.terminate(HEAL_LIMIT).await?.success());
    shell.ok("restore --from @ --collection users --as survivors").await?;
    shell.ok("get survivors meanwhile").await.map(drop)
}

pub async fn unmounted(cluster: &Cluster) -> Result<()> {
    let shell = Shell::new(cluster, "unmounted");
    shell.says("backup run --to @", "created the directory").await?;
    ensure!(!shell.ok("backup run --to @ --one-off").await?.contains("its mount"));
    fs::remove_dir_all(&shell.backup)?;
    fs::create_dir(&shell.backup)?;
    shell.fails("backup run --to @", "where backup 2 was stored").await?;
    // What a full backup leaves if the disk is unmounted meanwhile.
    fs::create_dir(shell.backup.join("000003-20260301T000000Z-00000000"))?;
    shell.fails("backup run --to @", "where backup 2 was stored").await?;
    until(HEAL_LIMIT, "a warning", || shell.says("doctor", "backups have vanished")).await?;
    fs::remove_dir_all(&shell.backup)?;
    let line = "backup run --to @ --full --one-off --json";
    for line in shell.says(line, r#""notice","message":"created the directory"#).await?.lines() {
        serde_json::from_str::<serde_json::Value>(line)?;
    }
    Ok(())
}

/// One partition that fills more than a file. Each document is a batch of a restore.
const LARGE_DOCUMENTS: usize = 14;

pub async fn interrupted(cluster: &Cluster) -> Result<()> {
    let (shell, http) = (Shell::new(cluster, "interrupted"), cluster.http());
    http.create_collection("large", &json!({"sortKey": true})).await?;
    for sort in 0..LARGE_DOCUMENTS {
        let body = format!(r#"{{"text":"{}"}}"#, "x".repeat(900_000 + sort));
        let put = http.call(jepsen_tests::http::Method::PUT, &format!("/v1/large/a/{sort}"));
        put.body("application/json", body).expect(201).await?;
    }
    fs::create_dir(&shell.backup)?;
    let (storage, nodes) =
        (Storage::directory(&shell.backup)?, connect(cluster.seeds(), None, None, HEAL_LIMIT)?);

    // Part 1 stops before it has copied anything, and part 2 works alone.
    let stop = CancellationToken::new();
    let observer = |event| {
        if let Event::Phase(Phase::Documents, _) = event {
            stop.cancel();
        }
    };
    let mut worker = Worker::new(&nodes.client, &storage, BackupOptions::default(), &observer);
    ensure!(stop.run_until_cancelled(worker.run()).await.transpose()?.is_none());
    worker.release().await;
    shell.says("backup run --to @ --part 2/2", "(files: 2)").await?;
    shell.fails("restore --from @", "no finished backup").await?;
    shell.ok("delete large a --sort 0").await?;
    shell.says("backup run --to @ --part 1/2", "resuming the full backup").await?;

    let mut options = RestoreOptions::default();
    (options.collection, options.rename) = (Some("large".into()), Some("resumed".into()));
    let (stop, sent) = (CancellationToken::new(), AtomicUsize::new(0));
    let observer = |event| {
        if let Event::Records(count) = event
            && sent.fetch_add(count, Relaxed) > LARGE_DOCUMENTS / 2
        {
            stop.cancel();
        }
    };
    let attempt = || Box::pin(restore(&nodes.client, &storage, &options, &observer));
    ensure!(stop.run_until_cancelled(attempt()).await.transpose()?.is_none());
    http.get("/v1/resumed/a/1").expect(503).await?;
    for other in ["--collection users", "--collection large --enforce-references"] {
        let finish = "--cut 1 --collection large --as resumed`";
        shell.fails(&format!("restore --from @ {other} --as resumed"), finish).await?;
    }
    shell.says("backup run --to @", "backup 2 at ").await?;
    let elsewhere = Shell::new(cluster, "damage");
    elsewhere.says("backup run --to @ --full --keep 1ms", "lacks collection resumed").await?;
    check_eq!(elsewhere.cuts().await?.len(), 2);
    check_eq!(attempt().await?.cut, 1);
    // There is one removal, and each of the two slices may repeat one batch.
    ensure!(sent.load(Relaxed) <= LARGE_DOCUMENTS + 3, "the restore started over: {sent:?}");
    for sort in 0..LARGE_DOCUMENTS {
        let read = async |name: &str| {
            let found =
                http.get(&format!("/v1/{name}/a/{sort}")).expect(if sort == 0 { 404 } else { 200 }).await?;
            anyhow::Ok(found.etag().ok().map(|etag| (etag, found.body)))
        };
        ensure!(read("resumed").await? == read("large").await?, "document {sort} differs");
    }
    Ok(())
}
