//! Runs the `borough` binary under test, isolated from the caller's `BOROUGH_*` settings.

use std::io::Write as _;
use std::path::Path;
use std::process::{Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail};
pub use borough_launch::process::is_alive as alive;
use borough_launch::process::{Launch, Logs};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::HEAL_LIMIT;
use crate::cluster::binary;

static OWN_GROUPS: AtomicBool = AtomicBool::new(false);

/// Whatever is started from now on has a process group of its own: for a program that ends its processes when it is interrupted,
/// as a terminal no longer tells them. In the program's group, a stopped process is hung up by the system as soon as the shell
/// that began the program in the background has ended.
pub fn start_in_own_groups() {
    OWN_GROUPS.store(true, Ordering::Relaxed);
}

/// How to run `binary`, or else the build under test. Only nodes inherit a setting: `BOROUGH_ENGINE`.
pub(crate) fn launch(
    binary: Option<&Path>,
    is_node: bool,
    dir: &Path,
    env: &[(String, String)],
) -> anyhow::Result<Launch> {
    let names = std::env::vars_os().map(|(name, _)| name);
    let settings = names.filter(|name| name.to_string_lossy().starts_with("BOROUGH_"));
    Ok(Launch {
        binary: match binary {
            Some(other) => other.to_owned(),
            None => binary::path()?.to_owned(),
        },
        env: env.iter().cloned().chain([("NO_COLOR".to_owned(), "1".to_owned())]).collect(),
        env_removed: settings.filter(|name| !(is_node && name == "BOROUGH_ENGINE")).collect(),
        dir: dir.to_owned(),
        logs: Logs::Separate,
        own_group: OWN_GROUPS.load(Ordering::Relaxed),
    })
}

fn is_node(args: &[String]) -> bool {
    args.first().is_some_and(|command| command == "node")
}

/// Runs `borough` to its end, with `input` on its standard input, for at most `limit`.
///
/// # Errors
/// When it cannot be started or does not end in time (it is killed then).
pub async fn run(
    args: &[String],
    env: &[(String, String)],
    input: &[u8],
    limit: Duration,
) -> anyhow::Result<Output> {
    let mut child = launch(None, is_node(args), Path::new("."), env)?
        .command(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("start borough {}", args.join(" ")))?;
    let pid = Pid::from_raw(i32::try_from(child.id())?);
    let stdin = child.stdin.take();
    let input = input.to_vec();
    let waiting = tokio::task::spawn_blocking(move || {
        if let Some(mut stdin) = stdin {
            // A command that does not read its input closes it: not our concern.
            let _ = stdin.write_all(&input);
        }
        child.wait_with_output()
    });
    match tokio::time::timeout(limit, waiting).await {
        Ok(output) => {
            output.context("wait for borough")?.with_context(|| format!("run borough {}", args.join(" ")))
        }
        Err(_) => {
            let _ = kill(pid, Signal::SIGKILL);
            bail!("borough {} did not exit within {limit:?}", args.join(" "))
        }
    }
}

/// [`run`] with borrowed arguments, no input and [`HEAL_LIMIT`].
///
/// # Errors
/// As [`run`].
pub async fn run_plain(args: &[&str]) -> anyhow::Result<Output> {
    let args: Vec<String> = args.iter().map(|&arg| arg.to_owned()).collect();
    run(&args, &[], b"", HEAL_LIMIT).await
}

/// A command of the binary under test that runs in the background and is killed when dropped.
#[derive(Debug)]
pub struct Process {
    inner: borough_launch::process::Process,
}

deref!(Process, inner: borough_launch::process::Process);

impl Process {
    /// Starts `borough args`; its output goes to `NAME.out` and `NAME.err` in `dir`. An earlier process's
    /// log is kept as `NAME.NUMBER.err`.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start(name: &str, dir: &Path, args: &[String], env: &[(String, String)]) -> anyhow::Result<Self> {
        Self::start_as(None, name, dir, args, env)
    }

    /// [`Process::start`] of another build.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start_as(
        binary: Option<&Path>,
        name: &str,
        dir: &Path,
        args: &[String],
        env: &[(String, String)],
    ) -> anyhow::Result<Self> {
        let launch = launch(binary, is_node(args), dir, env)?;
        Ok(Self { inner: borough_launch::process::Process::spawn(name, &launch, args)? })
    }
}

#[cfg(test)]
mod tests {
    use nix::unistd::getpgid;

    use super::*;

    #[test]
    fn what_is_stopped_is_not_hung_up_with_the_shell_of_the_harness() {
        start_in_own_groups();
        let dir = tempfile::tempdir().unwrap();
        let sleep = Some(Path::new("sleep"));
        let process = Process::start_as(sleep, "sleep", dir.path(), &["60".to_owned()], &[]).unwrap();
        let pid = Pid::from_raw(process.pid().try_into().unwrap());
        assert_eq!(getpgid(Some(pid)).unwrap(), pid);
    }
}
