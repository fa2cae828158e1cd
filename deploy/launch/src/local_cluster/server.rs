//! A node or router that can be started repeatedly: its command line, and how to tell that it is listening.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use borough_net::tls;
use nix::errno::Errno;
use nix::sys::signal::Signal;
use tokio::time::Instant;

use super::layout::{Identity, read_identity, read_runtime};
use super::port::Port;
use crate::process::{Launch, POLL, Process};

/// Limit for each startup step: listening, initialising the cluster, joining it.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time between SIGTERM and SIGKILL.
const STOP_GRACE: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Node,
    Router,
}

/// A node or router, running or not. Changed settings apply from the next start.
#[derive(Debug)]
pub struct Server {
    name: String,
    role: Role,
    pub launch: Launch,
    pub port: Port,
    /// The address that others connect to: that of `port`, or of a proxy in front of it.
    pub addr: String,
    /// Node addresses for `--join` or `--nodes`.
    pub seeds: Vec<String>,
    /// Extra arguments.
    pub args: Vec<String>,
    /// Makes it use TLS, and a cluster that is created on it guarded.
    pub secure: Option<super::Secure>,
    /// Unused by routers.
    pub data_dir: PathBuf,
    /// A node's admin port; `None` lets the system pick one at each start.
    pub admin_port: Option<Port>,
    /// A node's admin address, once it is listening.
    pub admin: String,
    /// Makes a node run a router on this address.
    pub embedded_router: Option<String>,
    /// The latest process. It stays here after exiting, until the owner has dealt with the exit.
    pub process: Option<Process>,
    /// Whether the latest process was seen listening.
    pub listening: bool,
}

impl Server {
    /// A stopped server whose data directory and logs are in `launch.dir`, under `name`.
    pub fn new(role: Role, name: &str, launch: Launch, port: Port) -> Self {
        Self {
            name: name.to_owned(),
            role,
            addr: port.addr(),
            data_dir: launch.dir.join(name),
            launch,
            port,
            seeds: Vec::new(),
            args: Vec::new(),
            secure: None,
            admin_port: None,
            admin: String::new(),
            embedded_router: None,
            process: None,
            listening: false,
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// The URL of a router, or of a node's embedded router.
    pub fn url(&self) -> String {
        let addr = self.embedded_router.as_ref().unwrap_or(&self.addr);
        format!("{}://{addr}", if self.secure.is_some() { "https" } else { "http" })
    }

    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Process::pid)
    }

    pub fn running(&self) -> bool {
        self.process.is_some()
    }

    /// # Errors
    /// When it is not running.
    pub fn process(&mut self) -> Result<&mut Process> {
        self.process.as_mut().with_context(|| format!("{} is not running", self.name))
    }

    /// # Errors
    /// When it is not running.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.process.as_ref().with_context(|| format!("{} is not running", self.name))?.signal(signal)
    }

    /// # Errors
    /// When it has not joined a cluster.
    pub fn identity(&self) -> Result<Identity> {
        read_identity(&self.data_dir).with_context(|| format!("{} has not joined a cluster", self.name))
    }

    /// Starts the process without waiting for it.
    ///
    /// # Errors
    /// When it is already running or cannot be executed.
    pub fn spawn(&mut self) -> Result<()> {
        ensure!(!self.running(), "{} is already running", self.name);
        self.process =
            Some(Process::spawn(&self.name, &self.launch_with_cache_sizes(), &self.command_line())?);
        self.listening = false;
        Ok(())
    }

    /// Local nodes share the machine, so their caches have a fixed size unless a variable or a flag sets another.
    fn launch_with_cache_sizes(&self) -> Launch {
        let mut launch = self.launch.clone();
        for name in ["BOROUGH_CACHE_BYTES", "BOROUGH_ENGINE_CACHE_BYTES"] {
            let inherited = std::env::var_os(name).is_some() && !launch.env_removed.contains(&name.into());
            if self.role == Role::Node && !inherited && launch.env.iter().all(|(set, _)| set != name) {
                launch.env.push((name.to_owned(), super::CACHE_BYTES.to_string()));
            }
        }
        launch
    }

    fn command_line(&self) -> Vec<OsString> {
        let (mut args, seeds_flag): (Vec<OsString>, _) = match self.role {
            Role::Node => (vec!["node".into(), "--data-dir".into(), self.data_dir.clone().into()], "--join"),
            Role::Router => (vec!["router".into()], "--nodes"),
        };
        let mut flag = |name: &str, value: &str| args.extend([name.into(), value.into()]);
        flag("--listen", &self.port.addr());
        flag("--die-with-parent", &std::process::id().to_string());
        if !self.seeds.is_empty() {
            flag(seeds_flag, &self.seeds.join(","));
        }
        if self.role == Role::Node {
            flag(
                "--admin-listen",
                self.admin_port.as_ref().map(Port::addr).as_deref().unwrap_or("127.0.0.1:0"),
            );
            if self.addr != self.port.addr() {
                flag("--advertise", &self.addr);
            }
        }
        if let Some(addr) = &self.embedded_router {
            flag("--router-listen", addr);
            args.extend(self.secure.iter().flat_map(super::Secure::embedded_router_args).map(OsString::from));
        }
        let role = if self.role == Role::Node { tls::Role::Node } else { tls::Role::Router };
        args.extend(self.secure.iter().flat_map(|secure| secure.args(role)).map(OsString::from));
        args.extend(self.args.iter().map(OsString::from));
        args
    }

    /// Starts the process and waits until it is listening.
    ///
    /// # Errors
    /// When it fails or times out. The message includes the end of its log, and the process is killed.
    pub async fn start(&mut self) -> Result<()> {
        self.spawn()?;
        self.wait_for("start listening", Self::poll_listening).await
    }

    /// Starts a new node and waits until the cluster has assigned its id.
    pub(super) async fn join(&mut self) -> Result<()> {
        self.start().await?;
        self.wait_for("join the cluster", |node| Ok(node.identity().is_ok())).await
    }

    async fn wait_for(&mut self, step: &str, done: fn(&mut Self) -> Result<bool>) -> Result<()> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        let error = loop {
            match self.check_startup().and_then(|()| done(self)) {
                Ok(true) => return Ok(()),
                Ok(false) if Instant::now() < deadline => tokio::time::sleep(POLL).await,
                Ok(false) => break self.failure(&format!("did not {step} within {STEP_TIMEOUT:?}")),
                Err(error) => break error,
            }
        };
        self.process = None;
        Err(error)
    }

    /// Whether the process is listening yet.
    ///
    /// # Errors
    /// When it has exited.
    pub fn poll_listening(&mut self) -> Result<bool> {
        self.check_alive()?;
        match self.role {
            Role::Router => self.listening = self.process()?.find_line("listening: ").is_some(),
            Role::Node => {
                // A killed process leaves its file behind.
                if let Some(runtime) =
                    read_runtime(&self.data_dir).filter(|file| Some(file.pid) == self.pid())
                {
                    (self.admin, self.listening) = (runtime.admin, true);
                }
            }
        }
        Ok(self.listening)
    }

    pub(super) fn check_alive(&mut self) -> Result<()> {
        match self.process()?.ended()? {
            Some(status) => Err(self.failure(&format!("exited ({status})"))),
            None => Ok(()),
        }
    }

    /// Fails if waiting is pointless. A server without file descriptors keeps retrying instead of exiting.
    pub(super) fn check_startup(&mut self) -> Result<()> {
        self.check_alive()?;
        let log = self.process()?.stderr();
        if let Some(line) = log.lines().find(|line| line.contains(Errno::EMFILE.desc())) {
            bail!("{} ran out of file descriptors; raise the limit with `ulimit -n`\n{line}", self.name);
        }
        Ok(())
    }

    /// An error that names this server and includes the end of its log.
    pub(super) fn failure(&self, what: &str) -> anyhow::Error {
        let log = self.process.as_ref().map(|process| process.log_tail(20)).unwrap_or_default();
        anyhow!("{} {what}\n{}", self.name, log.trim_end())
    }

    /// Stops it gracefully, or kills it after a grace period. Does nothing if it is not running.
    pub async fn shut_down(&mut self) {
        if let Some(mut process) = self.process.take()
            && let Err(error) = process.terminate(STOP_GRACE).await
        {
            tracing::warn!("{error:#}; killing it");
        }
    }
}
