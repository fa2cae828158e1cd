//! Other products' servers, started on loopback for the tests in `servers` modules.

use std::io::{BufRead as _, BufReader, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

pub struct Server(pub Child);

impl Drop for Server {
    fn drop(&mut self) {
        // Redis and MinIO shut down promptly on SIGINT.
        let _ = kill(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGINT);
        let _ = self.0.wait();
    }
}

pub fn stdout(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("run {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// PostgreSQL with an empty database, run by `launch/postgres.py`.
pub struct Postgres {
    launcher: Child,
    psql: PathBuf,
    port: String,
}

impl Postgres {
    pub fn start() -> Result<Self> {
        let mut launcher = Command::new("python3")
            .args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/launch/postgres.py")])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("run python3")?;
        let mut line = String::new();
        BufReader::new(launcher.stdout.take().context("no stdout")?).read_line(&mut line)?;
        let (port, programs) = line.trim_end().split_once(' ').context("PostgreSQL did not start")?;
        Ok(Self { launcher, psql: Path::new(programs).join("psql"), port: port.to_owned() })
    }

    /// Runs statements and returns their rows without headers.
    pub fn sql(&self, sql: &str) -> Result<String> {
        let mut script = tempfile::tempfile()?;
        script.write_all(sql.as_bytes())?;
        script.rewind()?;
        stdout(
            Command::new(&self.psql)
                .env_clear()
                .args(["-XAtq", "-v", "ON_ERROR_STOP=1", "-h", "127.0.0.1", "-U", "postgres"])
                .args(["-p", self.port.as_str()])
                .stdin(script),
        )
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // `wait` closes the launcher's stdin, so it stops the server and deletes its files.
        let _ = self.launcher.wait();
    }
}
