//! Other products' servers, started on loopback for the tests in `servers` modules.

use std::io::{Seek as _, Write as _};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use jepsen_tests::cluster::HEAL_LIMIT;
use jepsen_tests::wait::until;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const NOBODY: u32 = 65534;

pub struct Server(pub Child);

impl Drop for Server {
    fn drop(&mut self) {
        // Both servers shut down promptly on SIGINT, and PostgreSQL stops its children.
        let _ = kill(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGINT);
        let _ = self.0.wait();
    }
}

pub fn free_port() -> Result<String> {
    Ok(std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.port().to_string())
}

pub fn stdout(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("run {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// PostgreSQL from Debian's package, with an empty database.
pub struct Postgres {
    /// Dropped before its directory.
    server: Option<Server>,
    dir: tempfile::TempDir,
    bin: PathBuf,
    port: String,
    is_root: bool,
}

impl Postgres {
    pub async fn start() -> Result<Self> {
        let versions = std::fs::read_dir("/usr/lib/postgresql").context("install the package postgresql")?;
        let bins = versions.flatten().map(|version| version.path().join("bin"));
        let bin =
            bins.filter(|bin| bin.join("initdb").exists()).max().context("install the package postgresql")?;
        // PostgreSQL refuses to run as root, and its user must be able to reach the directory.
        let (dir, port) = (tempfile::tempdir_in("/tmp")?, free_port()?);
        let is_root = dir.path().metadata()?.uid() == 0;
        if is_root {
            std::os::unix::fs::chown(&dir, Some(NOBODY), Some(NOBODY))?;
        }
        let mut this = Self { server: None, dir, bin, port, is_root };
        stdout(this.program("initdb").args([
            "--no-sync",
            "--auth=trust",
            "--username=postgres",
            "--encoding=UTF8",
        ]))?;
        this.server = Some(Server(
            this.program("postgres")
                .args(["-h", "127.0.0.1", "-k", "", "-F"])
                .stderr(Stdio::null())
                .spawn()?,
        ));
        until(HEAL_LIMIT, "PostgreSQL to start", || async { this.sql("SELECT 1") }).await?;
        Ok(this)
    }

    /// Runs statements and returns their rows without headers.
    pub fn sql(&self, sql: &str) -> Result<String> {
        let mut script = tempfile::tempfile()?;
        script.write_all(sql.as_bytes())?;
        script.rewind()?;
        stdout(
            self.program("psql")
                .args(["-XAtq", "-v", "ON_ERROR_STOP=1", "-h", "127.0.0.1", "-U", "postgres"])
                .stdin(script),
        )
    }

    fn program(&self, name: &str) -> Command {
        let mut command = Command::new(self.bin.join(name));
        command
            .env_clear()
            .env("PGDATA", self.dir.path().join("data"))
            .env("PGPORT", &self.port)
            .current_dir(&self.dir);
        if self.is_root {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }
}
