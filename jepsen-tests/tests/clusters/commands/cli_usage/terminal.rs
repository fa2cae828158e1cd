//! Commands on a pseudo-terminal.

use std::fs::File;
use std::io::{Read, Write};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::binary;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::pty::{Winsize, openpty};
use tokio::process::Command;

use super::{LIMIT, borough, fails_with};

/// Ends each frame of `--watch`.
const ERASE_BELOW: &str = "\x1b[J";

/// Runs a command in a window of 80 columns until it exits or has drawn two frames, and checks the width of
/// its output. Returns the exit code and the output.
async fn on_terminal(router: &str, line: &str, rows: u16, typed: &str) -> Result<(Option<i32>, String)> {
    let pty = openpty(&Winsize { ws_row: rows, ws_col: 80, ws_xpixel: 0, ws_ypixel: 0 }, None)?;
    fcntl(&pty.master, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    let mut command = Command::new(binary::path()?);
    command.args(line.split(' ')).env_clear().env("BOROUGH_ROUTER", router).kill_on_drop(true);
    let mut child =
        command.stdin(pty.slave.try_clone()?).stdout(pty.slave.try_clone()?).stderr(pty.slave).spawn()?;
    let (mut master, mut bytes) = (File::from(pty.master), Vec::new());
    master.write_all(typed.as_bytes())?;
    let finished = tokio::time::timeout(LIMIT, async {
        loop {
            let status = child.try_wait()?;
            let _would_block = master.read_to_end(&mut bytes);
            let text = String::from_utf8_lossy(&bytes).into_owned();
            if status.is_some() || text.matches(ERASE_BELOW).count() >= 2 {
                return anyhow::Ok((status.and_then(|status| status.code()), text));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    let (code, text) =
        finished.await.with_context(|| format!("{line}: {}", String::from_utf8_lossy(&bytes)))??;
    // The answer was echoed before the prompt, so no line break follows the prompt.
    let mut lines = text.lines().flat_map(|line| line.split_inclusive("[y/N] "));
    ensure!(lines.all(|line| console::measure_text_width(line) <= 80), "too wide:\n{text}");
    Ok((code, text))
}

pub async fn shows(router: &str, line: &str, expected: &str) -> Result<()> {
    let (code, text) = on_terminal(router, line, 24, "").await?;
    ensure!(code == Some(0) && text.contains(expected), "{line}: {text}");
    Ok(())
}

pub async fn status(router: &str) -> Result<()> {
    let (code, text) = on_terminal(router, "cluster status", 24, "").await?;
    ensure!(code == Some(0) && text.contains("4 shards, all healthy"), "{text}");
    check_eq!(text.matches("healthy").count(), 1, "{text}");
    let (_, text) = on_terminal(router, "cluster status --shards", 24, "").await?;
    check_eq!(text.matches("healthy").count(), 5, "{text}");
    let (_, text) = on_terminal(router, "cluster status --shards --watch", 10, "").await?;
    for frame in text.split(ERASE_BELOW).take(2) {
        ensure!(frame.contains("\x1b[H") && frame.matches('\n').count() < 10, "it scrolls: {frame:?}");
        ensure!(frame.contains("1 node, up") && frame.contains("more lines"), "{frame:?}");
    }
    check_eq!(on_terminal(router, "cluster check", 24, "").await?.0, Some(0));
    let piped = borough(router, "cluster status", &[], 0).await?;
    ensure!(piped.contains("┆ 0x0000000000000000 ┆") && !piped.contains("all healthy"), "{piped}");
    Ok(())
}

pub async fn delete(router: &str) -> Result<()> {
    borough(router, "collection create drafts", &[], 0).await?;
    for typed in ["\n", "n\n", "\x04"] {
        let (code, text) = on_terminal(router, "collection delete drafts", 24, typed).await?;
        ensure!(code == Some(1) && text.contains("[y/N]"), "{typed:?}: {text}");
        borough(router, "collection get drafts", &[], 0).await?;
    }
    for (line, typed) in [("collection delete drafts", "Yes\n"), ("collection delete drafts --yes", "")] {
        borough(router, "collection create drafts", &[], 0).await?;
        let (code, text) = on_terminal(router, line, 24, typed).await?;
        check_eq!(code, Some(0), "{text}");
        fails_with(router, "collection get drafts", "no such collection").await?;
    }
    Ok(())
}
