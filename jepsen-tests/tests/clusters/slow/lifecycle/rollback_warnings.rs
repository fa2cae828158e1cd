//! Each command that ends rollback says so, on the cluster that release 0.2 stored.

use std::cell::RefCell;
use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough::local_cluster::{node_dir, read_runtime};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::{Process, run_plain};
use jepsen_tests::wait::until;
use nix::sys::signal::Signal;

const LIMIT: Duration = Duration::from_secs(90);

/// Two copies of the stored cluster would find each other at its stored ports, and the nodes of one would exit.
/// The lock is a file's, because CI runs some tests in processes of their own.
pub async fn lock_stored_cluster() -> Result<File> {
    let file = File::create(Path::new(env!("CARGO_TARGET_TMPDIR")).join("stored-cluster.lock"))?;
    tokio::task::spawn_blocking(move || file.lock().map(|()| file)).await?.context("lock the stored cluster")
}

#[tokio::test]
async fn a_command_warns_if_it_has_raised_the_format() -> Result<()> {
    expect(&[
        ("collection create plain --router ROUTER", &[]),
        (r#"update plain 1 {"orCreate":{}} --router ROUTER"#, &["from 2 to 3"]),
        ("update plain 1 {} --router ROUTER", &[]),
        ("cluster upgrade --router ROUTER", &["from 3 to 8"]),
        ("cluster upgrade --router ROUTER", &[]),
    ])
    .await
}

/// The collection has a quota.
#[tokio::test]
async fn so_does_one_that_calls_only_nodes() -> Result<()> {
    expect(&[("restore --from BACKUP --collection small --nodes NODE", &["from 2 to 3"])]).await
}

pub fn unpack(release: &str, engine: &str, dir: &Path) -> Result<()> {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("compat/{release}/{engine}.tar.xz"));
    let mut python = Command::new("python3");
    let status = python.args(["-m", "tarfile", "-e"]).arg(archive).arg(dir.join(release)).status()?;
    ensure!(status.success(), "{status}");
    Ok(())
}

/// Runs each command, and compares the rises that it reports.
async fn expect(commands: &[(&str, &[&str])]) -> Result<()> {
    let _alone = lock_stored_cluster().await?;
    let dir = tempfile::tempdir()?;
    ["0.2", "0.3"].iter().try_for_each(|release| unpack(release, "sled", dir.path()))?;
    let [data, backup] = ["0.2/sled", "0.3/backup"].map(|path| dir.path().join(path).display().to_string());
    let args = ["dev", "--port", "0", "--engine", "sled", "--data-dir", &data].map(str::to_owned);
    let mut dev = Process::start("dev", dir.path(), &args, &[])?;
    let router = dev.line("ready: ", LIMIT).await?;
    let node = read_runtime(&node_dir(Path::new(&data), 1)).context("no node")?.addr;
    for &(line, expected) in commands {
        let args = line.split(' ').map(|word| match word {
            "ROUTER" => router.as_str(),
            "NODE" => node.as_str(),
            "BACKUP" => backup.as_str(),
            word => word,
        });
        let (args, reported) = (args.collect::<Vec<_>>(), RefCell::new(Vec::new()));
        // The format rises only once every node has reported its version.
        until(LIMIT, "the command", || async {
            let output = run_plain(&args).await?;
            let (out, err) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
            let rises = err
                .lines()
                .filter_map(|line| line.strip_prefix("warning: the data format rose ")?.split(',').next());
            reported.borrow_mut().extend(rises.map(str::to_owned));
            ensure!(output.status.success() && !out.contains("warning"), "{line}: {out}{err}");
            Ok(())
        })
        .await?;
        check_eq!(reported.into_inner(), expected, "{line}");
    }
    dev.signal(Signal::SIGTERM)?;
    dev.wait_end(LIMIT).await.map(drop)
}
