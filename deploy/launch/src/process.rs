//! A child process whose output goes to log files.
//!
//! Signals are sent only before the child is reaped, so they never reach a process that reused its pid.
//! Dropping a [`Process`] kills and reaps it.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::Instant;

/// Interval between checks on a child that is starting or stopping.
pub(crate) const POLL: Duration = Duration::from_millis(10);

/// How to run a program, apart from its arguments.
#[derive(Debug, Clone, Default)]
pub struct Launch {
    pub binary: PathBuf,
    /// Added to the inherited environment.
    pub env: Vec<(String, String)>,
    /// Removed from the inherited environment.
    pub env_removed: Vec<OsString>,
    /// Directory for the logs.
    pub dir: PathBuf,
    pub logs: Logs,
    /// Gives the child its own process group, so Ctrl-C reaches only the parent.
    pub own_group: bool,
}

/// Where a child's output goes.
#[derive(Debug, Clone, Copy, Default)]
pub enum Logs {
    /// Both streams are appended to `NAME.log`.
    #[default]
    Combined,
    /// `NAME.out` and `NAME.err`. An earlier `NAME.err` is renamed to `NAME.NUMBER.err`.
    Separate,
}

impl Launch {
    /// The command, without redirected output.
    pub fn command(&self, args: &[impl AsRef<OsStr>]) -> Command {
        let mut command = Command::new(&self.binary);
        for name in &self.env_removed {
            command.env_remove(name);
        }
        command.args(args).envs(self.env.iter().cloned());
        if self.own_group {
            command.process_group(0);
        }
        command
    }

    /// The files for stdout and stderr.
    fn prepare_logs(&self, name: &str) -> Result<[PathBuf; 2]> {
        let path = |suffix: &str| self.dir.join(format!("{name}.{suffix}"));
        match self.logs {
            Logs::Combined => Ok([path("log"), path("log")]),
            Logs::Separate => {
                let stderr = path("err");
                let mut numbered = (1_u32..).map(|number| path(&format!("{number}.err")));
                if stderr.exists()
                    && let Some(free) = numbered.find(|path| !path.exists())
                {
                    std::fs::rename(&stderr, free).with_context(|| format!("rename {}", stderr.display()))?;
                }
                Ok([path("out"), stderr])
            }
        }
    }
}

/// The part of a log file that one process wrote.
#[derive(Debug)]
struct Log {
    path: PathBuf,
    start: u64,
}

impl Log {
    fn open(path: PathBuf) -> Result<(Self, File)> {
        let file = File::options().create(true).append(true).open(&path);
        let file = file.with_context(|| format!("open {}", path.display()))?;
        Ok((Self { path, start: file.metadata()?.len() }, file))
    }

    /// Empty if the file cannot be read.
    fn read(&self) -> String {
        let read = || -> io::Result<String> {
            let (mut file, mut bytes) = (File::open(&self.path)?, Vec::new());
            file.seek(SeekFrom::Start(self.start))?;
            file.read_to_end(&mut bytes)?;
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        };
        read().unwrap_or_default()
    }
}

/// A child process that has been started.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    reaped: bool,
    stdout: Log,
    stderr: Log,
}

impl Process {
    /// Starts a process with empty input. `name` is used for its logs and in messages.
    ///
    /// # Errors
    /// When its logs cannot be opened or the binary cannot be executed.
    pub fn spawn(name: &str, launch: &Launch, args: &[impl AsRef<OsStr>]) -> Result<Self> {
        let [stdout, stderr] = launch.prepare_logs(name)?;
        let ((stdout, out), (stderr, err)) = (Log::open(stdout)?, Log::open(stderr)?);
        let mut command = launch.command(args);
        command.stdin(Stdio::null()).stdout(out).stderr(err);
        let child = spawn(command).with_context(|| format!("start {name} ({})", launch.binary.display()))?;
        Ok(Self { name: name.to_owned(), child, reaped: false, stdout, stderr })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Its standard output so far.
    pub fn stdout(&self) -> String {
        self.stdout.read()
    }

    /// Its standard error so far.
    pub fn stderr(&self) -> String {
        self.stderr.read()
    }

    pub fn log_path(&self) -> &Path {
        &self.stderr.path
    }

    /// The last lines of its log under a heading, for error messages.
    pub fn log_tail(&self, lines_max: usize) -> String {
        let log = self.stderr();
        let tail: Vec<&str> = log.lines().skip(log.lines().count().saturating_sub(lines_max)).collect();
        format!("--- end of {} (pid {}):\n{}\n", self.log_path().display(), self.pid(), tail.join("\n"))
    }

    /// Its exit status, once it has exited.
    ///
    /// # Errors
    /// When the system call fails.
    pub fn ended(&mut self) -> Result<Option<ExitStatus>> {
        let status = self.child.try_wait().with_context(|| format!("wait for {}", self.name))?;
        self.reaped = status.is_some();
        Ok(status)
    }

    /// Sends a signal. On Linux, SIGSTOP blocks until every thread has stopped.
    ///
    /// # Errors
    /// When it is known to have exited.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        ensure!(!self.reaped, "cannot send {signal} to {}: it has exited", self.name);
        let pid = Pid::from_raw(i32::try_from(self.pid())?);
        kill(pid, signal).with_context(|| format!("send {signal} to {}", self.name))?;
        // One thread receives the signal. Until it gets a CPU, the others keep serving requests.
        #[cfg(target_os = "linux")]
        if signal == Signal::SIGSTOP {
            use nix::sys::wait::{Id, WaitPidFlag as Flag, waitid};
            waitid(Id::Pid(pid), Flag::WSTOPPED | Flag::WEXITED | Flag::WNOWAIT)
                .with_context(|| format!("wait for {} to stop", self.name))?;
        }
        Ok(())
    }

    /// Sends SIGKILL and reaps it.
    ///
    /// # Errors
    /// When a system call fails.
    pub fn kill(&mut self) -> Result<()> {
        self.child.kill().and_then(|()| self.child.wait()).with_context(|| format!("kill {}", self.name))?;
        self.reaped = true;
        Ok(())
    }

    /// Sends SIGTERM and waits for it to exit.
    ///
    /// # Errors
    /// When it is still running after `limit`.
    pub async fn terminate(&mut self, limit: Duration) -> Result<ExitStatus> {
        if self.ended()?.is_none() {
            self.signal(Signal::SIGTERM)?;
            // A paused process would never handle the signal.
            self.signal(Signal::SIGCONT)?;
        }
        self.wait_end(limit).await
    }

    /// Waits for it to exit.
    ///
    /// # Errors
    /// When it is still running after `limit`.
    pub async fn wait_end(&mut self, limit: Duration) -> Result<ExitStatus> {
        let deadline = Instant::now() + limit;
        loop {
            if let Some(status) = self.ended()? {
                return Ok(status);
            }
            ensure!(Instant::now() < deadline, "{} did not exit within {limit:?}", self.name);
            tokio::time::sleep(POLL).await;
        }
    }

    /// Waits for a line of standard output that starts with `prefix`, and returns the rest of it.
    ///
    /// # Errors
    /// When the process exits first, or after `limit`.
    pub async fn line(&mut self, prefix: &str, limit: Duration) -> Result<String> {
        let deadline = Instant::now() + limit;
        let when = loop {
            match (self.ended()?, self.find_line(prefix)) {
                (_, Some(rest)) => return Ok(rest),
                (Some(status), None) => break format!("before it exited ({status})"),
                (None, None) if Instant::now() >= deadline => break format!("within {limit:?}"),
                (None, None) => tokio::time::sleep(POLL).await,
            }
        };
        bail!("{} did not print {prefix:?} {when}\n{}", self.name, self.log_tail(20))
    }

    /// [`Self::line`] without waiting.
    pub(crate) fn find_line(&self, prefix: &str) -> Option<String> {
        let output = self.stdout();
        let (complete, _) = output.rsplit_once('\n')?;
        complete.lines().find_map(|line| line.strip_prefix(prefix)).map(|rest| rest.trim().to_owned())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _already_gone = self.kill();
    }
}

type Order = (Command, SyncSender<io::Result<Child>>);

/// Spawns from one thread that lives as long as this process: the kernel's parent-death signal
/// ([`die_with_parent`]) goes out when the *thread* ends that spawned, and runtime threads come and go.
fn spawn(command: Command) -> io::Result<Child> {
    static SPAWNER: OnceLock<SyncSender<Order>> = OnceLock::new();
    let spawner = SPAWNER.get_or_init(|| {
        let (sender, orders) = sync_channel::<Order>(16);
        std::thread::spawn(move || {
            for (mut command, answer) in orders {
                let _nobody_waits = answer.send(command.spawn());
            }
        });
        sender
    });
    let gone = || io::Error::other("the thread that starts child processes has exited");
    let (answer, child) = sync_channel(1);
    spawner.send((command, answer)).map_err(|_| gone())?;
    child.recv().map_err(|_| gone())?
}

/// Called first thing by a child: the kernel kills it when its parent dies, even by `kill -9` and
/// even when it is paused. False when `parent` is gone already.
#[cfg(target_os = "linux")]
pub fn die_with_parent(parent: u32) -> bool {
    let armed = nix::sys::prctl::set_pdeathsig(Signal::SIGKILL).is_ok();
    // After arming: a parent that died before would never be noticed.
    armed && u32::try_from(nix::unistd::getppid().as_raw()) == Ok(parent)
}

/// Without a parent-death signal, children are ended by their parent's own shutdown only.
#[cfg(not(target_os = "linux"))]
pub fn die_with_parent(parent: u32) -> bool {
    u32::try_from(nix::unistd::getppid().as_raw()) == Ok(parent)
}

/// Whether a process that is not our child is alive (a zombie is not).
pub fn is_alive(pid: u32) -> bool {
    let stat = Path::new("/proc").join(pid.to_string()).join("stat");
    match std::fs::read_to_string(stat) {
        // The state follows the command's name, which may itself hold parentheses.
        Ok(stat) => {
            let state = stat.rsplit_once(')').and_then(|(_, rest)| rest.trim_start().chars().next());
            !matches!(state, None | Some('Z' | 'X'))
        }
        Err(_) if Path::new("/proc/self").exists() => false,
        Err(_) => i32::try_from(pid).is_ok_and(|pid| kill(Pid::from_raw(pid), None).is_ok()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(20);

    fn shell(dir: &Path, logs: Logs, script: &str) -> Process {
        let env = vec![("GREETING".to_owned(), "hello".to_owned())];
        let launch = Launch { binary: "/bin/sh".into(), env, dir: dir.to_owned(), logs, ..Launch::default() };
        Process::spawn("shell", &launch, &["-c", script]).unwrap()
    }

    #[tokio::test]
    async fn earlier_output_is_kept_but_not_attributed_to_a_new_process() {
        for (logs, kept) in [(Logs::Combined, "shell.log"), (Logs::Separate, "shell.1.err")] {
            let dir = tempfile::tempdir().unwrap();
            let mut first = shell(dir.path(), logs, "echo first >&2; echo said $GREETING");
            assert_eq!(first.line("said", LIMIT).await.unwrap(), "hello");
            let mut second = shell(dir.path(), logs, "echo second >&2; exit 3");
            let error = second.line("said", LIMIT).await.unwrap_err().to_string();
            assert!(error.contains("exit status: 3"), "{error}");
            assert_eq!(second.stderr(), "second\n");
            assert!(std::fs::read_to_string(dir.path().join(kept)).unwrap().contains("first"));
        }
    }

    #[tokio::test]
    async fn a_process_that_ignores_sigterm_is_killed_when_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let mut process = shell(dir.path(), Logs::Combined, "trap '' TERM; echo ready; exec /bin/sleep 1000");
        process.line("ready", LIMIT).await.unwrap();
        process.terminate(Duration::from_millis(50)).await.unwrap_err();
        let pid = process.pid();
        assert!(is_alive(pid));
        drop(process);
        assert!(!is_alive(pid));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn sigstop_has_taken_effect_when_the_call_returns() {
        let dir = tempfile::tempdir().unwrap();
        let process = shell(dir.path(), Logs::Combined, "while :; do :; done");
        for signal in [Signal::SIGSTOP, Signal::SIGSTOP, Signal::SIGCONT].repeat(50) {
            process.signal(signal).unwrap();
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", process.pid())).unwrap();
            assert_eq!(stat.contains(") T "), signal == Signal::SIGSTOP, "{stat}");
        }
    }

    #[tokio::test]
    async fn a_paused_process_stops_gracefully_and_gets_no_signal_afterwards() {
        let dir = tempfile::tempdir().unwrap();
        let script = "trap 'exit 7' TERM; echo ready; while :; do :; done";
        let mut process = shell(dir.path(), Logs::Combined, script);
        process.line("ready", LIMIT).await.unwrap();
        process.signal(Signal::SIGSTOP).unwrap();
        assert_eq!(process.terminate(LIMIT).await.unwrap().code(), Some(7));
        assert!(process.signal(Signal::SIGCONT).unwrap_err().to_string().contains("has exited"));
    }
}
