//! Commands as the first process of a container.

use std::process::Stdio;

use anyhow::{Context, Result};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::binary;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::time::timeout;

use super::LIMIT;

#[tokio::test]
#[ignore = "needs unshare and user namespaces"]
async fn signals_end_a_command_that_runs_as_pid_1() -> Result<()> {
    for (signal, code) in [(Signal::SIGINT, 130), (Signal::SIGTERM, 143)] {
        let router = TcpListener::bind("127.0.0.1:0").await?;
        let mut unshare = Command::new("unshare")
            .args(["--user", "--pid", "--kill-child"])
            .arg(binary::path()?)
            .args(["cluster", "status", "--watch", "--router", &format!("http://{}", router.local_addr()?)])
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        let _connection = timeout(LIMIT, router.accept()).await.context("the command did not start")??;
        let parent = unshare.id().context("unshare has exited")?;
        let child = std::fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"))?;
        kill(Pid::from_raw(child.trim().parse()?), signal)?;
        let status = timeout(LIMIT, unshare.wait()).await.context("the signal was ignored")??;
        check_eq!(status.code(), Some(code));
    }
    Ok(())
}
