//! A node or router under test, and which of its exits the injected faults explain.

use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use borough_launch::local_cluster::Server;
use borough_launch::proxy::End;
use nix::sys::signal::Signal;

use super::STOP_LIMIT;
use crate::cluster::binary;
use crate::fault::preload::Shim;

/// Why a node may end by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Excuse {
    /// What was done to it.
    pub fault: &'static str,
    /// Its log must hold one of these.
    pub told_by: &'static [&'static str],
}

/// How a node that was removed tells why it ends, or does not start any more.
const REMOVED: &str = "removed from the cluster";

/// Exit code of a node whose directory cannot be used, as that of one that was removed.
pub const REFUSED: i32 = 74;

/// A server plus the state needed to tell an expected exit from a crash.
#[derive(Debug)]
pub struct Member {
    pub(super) server: Server,
    /// Its name in link rules, when links go through proxies.
    pub end: Option<End>,
    /// Another build for the next start; `None` is the build under test.
    pub binary: Option<PathBuf>,
    /// It was removed from the cluster and is never started again.
    pub retired: bool,
    /// Its removal was requested, and may have happened.
    pub leaving: bool,
    /// Faults that may make it exit, each with the number still active.
    excuses: Vec<(Excuse, u32)>,
    shim: Option<Shim>,
    /// It was sent SIGTERM.
    stopping: bool,
    /// The unexpected exit of an earlier process.
    crash: Option<String>,
}

deref!(Member, server: Server);

impl Member {
    pub(super) fn new(mut server: Server, end: Option<End>, shim: Option<Shim>) -> Self {
        let outbound = end.and_then(End::outbound);
        server.args.extend(outbound.map(|address| format!("--set=outbound-address={address}")));
        server.launch.env.extend(shim.iter().flat_map(Shim::env));
        Self {
            server,
            end,
            binary: None,
            retired: false,
            leaving: false,
            excuses: Vec::new(),
            shim,
            stopping: false,
            crash: None,
        }
    }

    /// Starts it and waits until it is listening.
    ///
    /// # Errors
    /// When it exits or times out; the message includes the end of its log.
    pub async fn launch(&mut self) -> anyhow::Result<()> {
        self.reset()?;
        self.server.start().await?;
        self.ensure_preloaded()
    }

    /// Starts it without waiting.
    ///
    /// # Errors
    /// When it is already running or cannot be executed.
    pub fn spawn(&mut self) -> anyhow::Result<()> {
        self.reset()?;
        self.server.spawn()
    }

    /// Selects the build for its first start.
    pub(super) fn use_binary(&mut self, binary: Option<PathBuf>) -> anyhow::Result<()> {
        self.binary = binary;
        self.reset()
    }

    /// Prepares for a new process.
    fn reset(&mut self) -> anyhow::Result<()> {
        ensure!(!self.running(), "{} is already running", self.name());
        self.server.launch.binary = self.binary.as_deref().unwrap_or(binary::path()?).to_owned();
        self.stopping = false;
        self.excuses.retain(|(_, active)| *active > 0);
        Ok(())
    }

    /// Whether it is listening yet.
    ///
    /// # Errors
    /// When it has exited, or its preload library did not load.
    pub fn look_bound(&mut self) -> anyhow::Result<bool> {
        let listening = self.poll_listening()?;
        if listening {
            self.ensure_preloaded()?;
        }
        Ok(listening)
    }

    pub(super) fn ensure_preloaded(&self) -> anyhow::Result<()> {
        self.shim.as_ref().zip(self.pid()).map_or(Ok(()), |(shim, pid)| shim.ensure_loaded(pid))
    }

    /// Orders for the library preloaded into it.
    ///
    /// # Errors
    /// When it runs without.
    pub fn shim(&self) -> anyhow::Result<&Shim> {
        self.shim.as_ref().with_context(|| format!("{} has no library preloaded", self.name()))
    }

    /// From now on it may end by itself, if it says why.
    pub fn excuse(&mut self, excuse: Excuse) {
        match self.excuses.iter_mut().find(|(known, _)| *known == excuse) {
            Some((_, lasting)) => *lasting += 1,
            None => self.excuses.push((excuse, 1)),
        }
    }

    /// The fault is over: it excuses the process that met it, and none that is started later.
    pub fn excuse_no_longer(&mut self, excuse: Excuse) {
        for (known, lasting) in &mut self.excuses {
            if *known == excuse {
                *lasting = lasting.saturating_sub(1);
            }
        }
    }

    /// The faults that entitle it to have ended by itself, as its log tells; none while it runs, or when it was told to end.
    ///
    /// # Errors
    /// Of the system call.
    pub fn excused_by(&mut self) -> anyhow::Result<Vec<&'static str>> {
        if self.excuses.is_empty() || self.stopping || self.retired {
            return Ok(Vec::new());
        }
        let Some(process) = self.process.as_mut() else { return Ok(Vec::new()) };
        if process.ended()?.is_none() {
            return Ok(Vec::new());
        }
        let log = process.stderr();
        Ok(self.told_by(&log))
    }

    /// The faults that `log` tells of, of those that may end it.
    fn told_by(&self, log: &str) -> Vec<&'static str> {
        let tells = |excuse: &&Excuse| excuse.told_by.iter().any(|word| log.contains(word));
        self.excuses.iter().map(|(excuse, _)| excuse).filter(tells).map(|excuse| excuse.fault).collect()
    }

    /// How this process or one before it ended, where nothing entitled it to: no order to end that it carried out in full, no
    /// removal, and no fault that its log tells of.
    ///
    /// # Errors
    /// Of the system call.
    pub fn unexplained_end(&mut self) -> anyhow::Result<Option<String>> {
        match &self.crash {
            Some(told) => Ok(Some(told.clone())),
            None => self.unexplained_end_now(),
        }
    }

    /// Whether anything entitles it to an end with that status, after it has logged that.
    fn may_end(&self, status: ExitStatus, log: &str) -> bool {
        let as_told = (self.stopping || self.retired) && status.success();
        // SIGTERM arrived before the process had installed its handler.
        let too_early = self.stopping && !self.listening && status.signal() == Some(Signal::SIGTERM as i32);
        let removed = (self.retired || self.leaving) && matches!(status.code(), Some(0 | REFUSED));
        as_told || too_early || (removed && log.contains(REMOVED)) || !self.told_by(log).is_empty()
    }

    fn unexplained_end_now(&mut self) -> anyhow::Result<Option<String>> {
        let Some(process) = self.process.as_mut() else { return Ok(None) };
        let Some(status) = process.ended()? else { return Ok(None) };
        let log = process.stderr();
        let explained = self.may_end(status, &log);
        let how =
            if self.stopping || self.retired { "did not shut down cleanly" } else { "exited unexpectedly" };
        let tail = self.process.as_ref().map(|process| process.log_tail(20)).unwrap_or_default();
        Ok((!explained).then(|| format!("{} {how}, {status}: {tail}", self.name())))
    }

    /// Whether it has ended by itself, as a fault entitles it to; then it does not run any longer.
    ///
    /// # Errors
    /// Of the system call.
    pub fn take_excused(&mut self) -> anyhow::Result<bool> {
        let excused = !self.excused_by()?.is_empty();
        if excused {
            self.process = None;
        }
        Ok(excused)
    }

    /// One that has ended by itself is left as it is: the run is to find it.
    fn ensure_explained(&mut self) -> anyhow::Result<()> {
        match self.unexplained_end_now()? {
            Some(told) => Err(anyhow::anyhow!(told)),
            None => Ok(()),
        }
    }

    /// `kill -9`.
    ///
    /// # Errors
    /// When it does not run, or has ended and nothing entitled it to.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        self.ensure_explained()?;
        self.process()?.kill()?;
        self.process = None;
        Ok(())
    }

    /// Waits for its end, which it comes to by itself.
    ///
    /// # Errors
    /// When it has not ended after `limit`.
    pub async fn wait_end(&mut self, limit: Duration) -> anyhow::Result<ExitStatus> {
        let process = self.process()?;
        let ended = process.wait_end(limit).await.with_context(|| process.log_tail(30))?;
        self.process = None;
        Ok(ended)
    }

    /// Whether it was told to end, and has perhaps not ended yet.
    pub fn stopping(&self) -> bool {
        self.stopping && self.running()
    }

    /// Whether its process has ended as it may: because it was told to, was removed, or met a fault.
    ///
    /// # Errors
    /// Of the system call.
    pub fn ended_as_it_may(&mut self) -> anyhow::Result<bool> {
        let ended = match self.process.as_mut() {
            Some(process) => process.ended()?.is_some(),
            None => true,
        };
        Ok(ended && self.unexplained_end_now()?.is_none())
    }

    /// SIGTERM, and does not wait. A second one would mean that it shall not take its time.
    ///
    /// # Errors
    /// When it does not run, or has ended and nothing entitled it to.
    pub fn stop(&mut self) -> anyhow::Result<()> {
        self.ensure_explained()?;
        if self.stopping || self.process()?.ended()?.is_some() {
            return Ok(());
        }
        self.signal(Signal::SIGTERM)?;
        self.stopping = true;
        Ok(())
    }

    /// Whether the process of this id is gone by now.
    ///
    /// # Errors
    /// Of the system call.
    pub fn look_ended(&mut self, pid: u32) -> anyhow::Result<bool> {
        let Some(process) = self.process.as_mut().filter(|process| process.pid() == pid) else {
            return Ok(true);
        };
        if process.ended()?.is_some() {
            self.crash = self.unexplained_end()?;
            self.process = None;
            return Ok(true);
        }
        Ok(false)
    }

    /// SIGTERM, and waits for the end.
    ///
    /// # Errors
    /// When it does not end in time.
    pub async fn terminate(&mut self) -> anyhow::Result<ExitStatus> {
        self.stopping = true;
        let process = self.process()?;
        let ended = process.terminate(STOP_LIMIT).await.with_context(|| process.log_tail(30));
        if ended.is_ok() {
            self.process = None;
        }
        ended
    }
}

#[cfg(test)]
mod tests {
    use borough_launch::local_cluster::{Port, Role};
    use borough_launch::process::Launch;

    use super::*;

    const ABORTED: i32 = 6;
    const TERMINATED: i32 = 15;

    fn exit(code: i32) -> ExitStatus {
        ExitStatus::from_raw(code << 8)
    }

    fn node() -> Member {
        Member::new(Server::new(Role::Node, "node-1", Launch::default(), Port::pick().unwrap()), None, None)
    }

    #[test]
    fn sigterm_requires_a_clean_exit_once_the_server_is_listening() {
        let mut node = node();
        assert!(!node.may_end(exit(0), ""), "nobody told it to");
        node.stopping = true;
        assert!(node.may_end(exit(0), "") && !node.may_end(exit(1), ""));
        let by_signal = ExitStatus::from_raw;
        assert!(node.may_end(by_signal(TERMINATED), ""), "it had no handler yet");
        assert!(!node.may_end(by_signal(ABORTED), ""));
        node.listening = true;
        assert!(!node.may_end(by_signal(TERMINATED), ""));
    }

    #[test]
    fn removal_explains_an_exit_but_not_a_crash() {
        let log = "this node was removed from the cluster: it ends";
        let mut node = node();
        assert!(!node.may_end(exit(0), log), "nobody removes it");
        node.leaving = true;
        assert!(node.may_end(exit(0), log) && node.may_end(exit(REFUSED), log));
        assert!(!node.may_end(exit(0), "") && !node.may_end(exit(101), log));
        node.retired = true;
        assert!(node.may_end(exit(0), "") && !node.may_end(ExitStatus::from_raw(ABORTED), log));
    }
}
