//! Backups in a MinIO server on loopback. Every command gets keys and an endpoint, so none can reach a cloud.

use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use borough_launch::local_cluster::Port;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::HEAL_LIMIT;
use jepsen_tests::cluster::process::Process;
use jepsen_tests::wait::until;

use super::round_trip::{change, populate, state};
use super::{Shell, one_node, printed};
use crate::external::{Server, stdout};

const KEY: &str = "borough-test";
const SECRET: &str = "borough-test-secret";

struct Minio {
    url: String,
    _server: Server,
    _dir: tempfile::TempDir,
    _port: Port,
}

impl Minio {
    async fn start() -> Result<Self> {
        let (dir, port) = (tempfile::tempdir()?, Port::pick()?);
        let addr = port.addr();
        let mut command = Command::new("minio");
        command
            .args(["server", "--quiet", "--address", &addr, "data"])
            .current_dir(&dir)
            .stdout(Stdio::null());
        command.env_clear().env("PATH", std::env::var("PATH")?).env("HOME", dir.path());
        command.envs([("MINIO_ROOT_USER", KEY), ("MINIO_ROOT_PASSWORD", SECRET)]);
        command.envs(["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"].map(|name| (name, "off")));
        let minio =
            Self { url: format!("http://{addr}"), _server: Server(command.spawn()?), _dir: dir, _port: port };
        until(HEAL_LIMIT, "MinIO", || async { minio.call("PUT", "/backups", "") }).await?;
        Ok(minio)
    }

    fn call(&self, method: &str, path: &str, body: &str) -> Result<()> {
        let digest = ring::digest::digest(&ring::digest::SHA256, body.as_bytes());
        let digest: String = digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        let mut curl = Command::new("curl");
        curl.args([
            "-fsS",
            "--noproxy",
            "*",
            "-X",
            method,
            "-d",
            body,
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
        ]);
        curl.args(["--user", &format!("{KEY}:{SECRET}"), "-H", &format!("x-amz-content-sha256: {digest}")]);
        stdout(curl.args(["-H", "x-minio-force-delete: true", &format!("{}{path}", self.url)])).map(drop)
    }

    fn set_quota(&self, bytes: u64) -> Result<()> {
        let quota = format!(r#"{{"quota":{bytes},"size":{bytes},"quotatype":"hard"}}"#);
        self.call("PUT", "/minio/admin/v3/set-bucket-quota?bucket=backups", &quota)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs MinIO"]
async fn a_bucket_that_works_fills_and_disappears() -> Result<()> {
    let (minio, cluster) = (Minio::start().await?, one_node().await?);
    let shell = &Shell { backup: "s3://backups/nightly ü+1/".into(), ..Shell::new(&cluster, "") }
        .with("AWS_ENDPOINT_URL_S3", &minio.url)
        .with("AWS_ACCESS_KEY_ID", KEY)
        .with("AWS_SECRET_ACCESS_KEY", SECRET)
        .with("AWS_SESSION_TOKEN", "");
    let (http, run) = (&cluster.http(), &format!("backup run --to @ --endpoint {}/", minio.url));
    shell.with("AWS_SECRET_ACCESS_KEY", "wrong").fails(run, "check AWS_ACCESS_KEY_ID").await?;
    shell.with("AWS_SKIP_SIGNATURE", "true").fails(run, "allow these credentials").await?;
    populate(http, shell).await?;
    shell.says(run, "full backup").await?;
    change(http, shell).await?;
    minio.set_quota(1)?;
    shell.fails(run, "raise the quota").await?;
    minio.set_quota(1 << 30)?;
    shell.says(run, "incremental").await?;
    let expected = state(http).await?;
    shell.ok(r#"put members 2 {"v":"latest"}"#).await?;
    let time_ms = super::moments::moment().await?;
    shell.ok("delete members 2").await?;
    shell.ok(&format!("restore --from @ --partition 2 --at {time_ms} --yes")).await?;
    shell.says("get members 2", "latest").await?;
    shell.ok("restore --from @ --replace").await?;
    check_eq!(state(http).await?, expected);
    shell.says(&format!("{run} --full --keep 1ms"), "deleted chain").await?;
    shell.says("backup verify --from @ --deep", "checked 1 backup ").await?;

    let line = shell.words(&format!("{run} --every 2s"));
    let mut worker = Process::start("backup", cluster.dir(), &line, &shell.env)?;
    printed(&worker, "incremental", 1).await?;
    minio.call("DELETE", "/backups", "")?;
    printed(&worker, "create the bucket", 1).await?;
    minio.call("PUT", "/backups", "")?;
    printed(&worker, "backups have vanished", 1).await?;
    shell.says(&format!("{run} --full"), ": full backup").await?;
    ensure!(worker.terminate(HEAL_LIMIT).await?.success() && !worker.stderr().contains(SECRET));
    shell.ok("backup verify --from @").await.map(drop)
}
