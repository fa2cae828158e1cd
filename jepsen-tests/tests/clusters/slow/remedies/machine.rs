//! The remedies of `borough doctor --data-dir`, which checks a node's machine.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use borough_client::{Level, Report};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::binary;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT};
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::fault::preload::{self, Shim};
use jepsen_tests::wait::until;

/// The check, a part of its remedy, a shell command that causes the problem, and one that follows the remedy.
/// The doctor is run by `$RUN`, for the directory `$DIR` and the file `node.toml`.
const CASES: &[[&str; 4]] = &[
    ["open files", "raise the hard limit", "ulimit -n 1024", "ulimit -Sn 1024; ulimit -Hn 2048"],
    ["settings", "unset it", "export BOROUGH_ZOME=a", "unset BOROUGH_ZOME"],
    ["settings", "correct the setting", "echo 'zome = \"a\"' >node.toml", "sed -i s/zome/zone/ node.toml"],
    [
        "settings",
        "correct the file",
        "echo 'cluster-tls = { ca = \"ca.crt\", cert = \"node.crt\", key = \"node.key\" }' >node.toml",
        "$BIN cert ca --dir . >&2 && $BIN cert node --dir . >&2",
    ],
    [
        "settings",
        "change one of the two settings",
        "echo 'placement = { rebalance = false, settle = \"1s\" }' >node.toml",
        "sed -i s/false/true/ node.toml",
    ],
    ["free space", "check the path", "DIR=$DIR/absent", ":"],
    ["free space", "grow the volume", "DIR=$SMALL; RUN=$PRELOADED", "DIR=$SMALL; RUN=$PRELOADED"],
    ["fsync", "an SSD that it does not share", "DIR=$SMALL; RUN=$PRELOADED", ":"],
    // Root may write anywhere, unless it gives that right up.
    [
        "fsync",
        "run this as the node's user",
        "chmod 500 $DIR; [ $UID != 0 ] || RUN='setpriv --bounding-set -dac_override'",
        "chmod 700 $DIR",
    ],
    ["data directory", "only from its current directory", "cp $LIVE/{LOCK,identity.json} $DIR", "DIR=$LIVE"],
];

struct Machine<'a> {
    cluster: &'a Cluster,
    /// In memory, so that its fsyncs are fast.
    fast: &'a Path,
    /// On a slow disk, whose free space `shim` sets.
    small: &'a Path,
    shim: Shim,
}

impl Machine<'_> {
    async fn doctor(&self, setup: &str) -> Result<Report> {
        let script = format!("{setup}; exec $RUN $BIN doctor --json --data-dir $DIR --config node.toml");
        let preloaded = self.shim.env().into_iter().map(|(name, value)| format!(" {name}={value}"));
        let output = tokio::process::Command::new("bash")
            .args(["-c", &script])
            .current_dir(self.fast)
            .env_clear()
            .envs(std::env::vars_os().filter(|(name, _)| name == "PATH"))
            .env("BOROUGH_ROUTER", self.cluster.router.http.base())
            .env("BIN", binary::path()?)
            .env("DIR", self.fast.join("data"))
            .env("SMALL", self.small)
            .env("LIVE", &self.cluster.nodes.first().context("no node")?.data_dir)
            .env("PRELOADED", format!("env{}", preloaded.collect::<String>()))
            .output()
            .await?;
        serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))
    }

    async fn follow(&self, [check, remedy, cause, cure]: [&str; 4]) -> Result<()> {
        std::fs::write(self.fast.join("node.toml"), "")?;
        self.shim.set(Word::SyncDelayMs, if check == "fsync" { 11 } else { 0 })?;
        self.shim.set(Word::FreeBytes, 300 << 20)?;
        let report = self.doctor(cause).await?;
        ensure!(report.findings.iter().any(|it| it.check == check && it.fix.contains(remedy)), "{report:?}");
        self.shim.set(Word::FreeBytes, 10 << 30)?;
        until(HEAL_LIMIT, check, || async {
            let report = self.doctor(cure).await?;
            let level = report.findings.iter().find(|it| it.check == check).map(|it| it.level);
            check_eq!(level, Some(Level::Ok), "{report:?}");
            Ok(())
        })
        .await
    }
}

pub async fn remedies(cluster: &Cluster) -> Result<()> {
    let (fast, small) = (tempfile::tempdir_in("/dev/shm")?, cluster.dir().join("small"));
    for dir in [&fast.path().join("data"), &small] {
        std::fs::create_dir(dir)?;
    }
    let shim = Shim::create(preload::library()?, &cluster.dir().join("small-faults"), &small, false)?;
    let machine = Machine { cluster, fast: fast.path(), small: &small, shim };
    for &case in CASES {
        machine.follow(case).await.with_context(|| format!("{case:?}"))?;
    }
    Ok(())
}
