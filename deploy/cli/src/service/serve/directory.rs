//! The data directory of `borough serve`: its layout, its lock, and the state that later starts continue from.

use std::fmt::Display;
use std::fs::{self, File, Permissions, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use borough_launch::shell::quoted;
use borough_launch::{ca, git};
use serde::{Deserialize, Serialize};

use super::certs::Certs;
use crate::exit::Failure;
use crate::text;

const STATE: &str = "serve.toml";
const PENDING: &str = "installing";
const NODE: &str = "node";
const PRIVATE_DIR: u32 = 0o700;

/// What the next start has to finish.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// The only stage in which a cluster is created.
    Creating,
    /// A database that began on loopback gets its admin token, and becomes guarded.
    Securing,
    Joining,
    Member,
}

impl Stage {
    /// Whether the CA and the admin token may still be made.
    pub fn is_founding(self) -> bool {
        matches!(self, Self::Creating | Self::Securing)
    }
}

/// The content of `serve.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct State {
    pub stage: Stage,
    /// `None`: loopback, without TLS.
    pub address: Option<String>,
    pub port: u16,
    pub seeds: Vec<String>,
    /// The id of the invitation that it joined with.
    pub invitation: Option<String>,
}

/// An absolute path, which need not exist.
#[derive(Debug, Clone)]
pub struct Directory(PathBuf);

/// The node's own directory if `path` is a directory of `serve`, or else `path`.
pub fn node_dir(path: &Path) -> PathBuf {
    if path.join(STATE).exists() && path.join(NODE).is_dir() { path.join(NODE) } else { path.to_owned() }
}

impl Directory {
    /// # Errors
    /// For a path that settings and files of variables cannot hold.
    pub fn new(path: &Path) -> Result<Self, Failure> {
        let unusable = |why: &dyn Display| Failure::DataDir(format!("data directory {path:?}: {why}"));
        let absolute = std::path::absolute(path).map_err(|error| unusable(&error))?;
        if absolute.to_str().is_none_or(|text| text.contains(char::is_control)) {
            return Err(unusable(&"its path must be UTF-8, without control characters"));
        }
        Ok(Self(absolute.components().collect()))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn node(&self) -> PathBuf {
        self.0.join(NODE)
    }

    pub fn certs(&self) -> Certs {
        Certs(self.0.join("certs"))
    }

    pub fn backup(&self) -> PathBuf {
        self.0.join("backup")
    }

    pub fn admin_env(&self) -> PathBuf {
        self.0.join("admin.env")
    }

    /// An invitation or renewal that is not completely installed yet.
    pub(super) fn pending(&self) -> PathBuf {
        self.0.join(PENDING)
    }

    pub fn error(&self, detail: impl Display) -> Failure {
        Failure::DataDir(format!("data directory {}: {detail:#}", self.0.display()))
    }

    /// How to get a certificate for `address` into this directory.
    pub(super) fn renewal_advice(&self, address: &str) -> String {
        let dir = format!("--data-dir {}", quoted(&self.0.to_string_lossy()));
        let invite = format!("borough invite {address} --renew --out FILE");
        let first = if self.certs().has_ca_key() {
            format!("`{invite} {dir}`")
        } else {
            format!("`{invite}` where the CA's key is")
        };
        format!("run {first}, and then here `borough serve --address {address} --install FILE {dir}`")
    }

    /// Locks the directory itself, so that nothing is written. `None` if it does not exist.
    pub(super) fn lock(&self) -> Result<Option<File>, Failure> {
        let file = match File::open(&self.0) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(|error| self.error(error))?,
        };
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Err(self.taken()),
            Err(TryLockError::Error(error)) => Err(self.error(format!("cannot lock it: {error}"))),
        }
    }

    fn taken(&self) -> Failure {
        // The other one may be about to end, so a supervisor must try again.
        Failure::Failed(anyhow::anyhow!(
            "data directory {}: another `borough serve` is using it; stop that one, or choose another --data-dir",
            self.0.display()
        ))
    }

    /// Creates and locks a directory that did not exist when this start looked.
    pub(super) fn create(&self) -> Result<File, Failure> {
        let created = fs::create_dir_all(&self.0).and_then(|()| ca::sync_parent(&self.0));
        created.map_err(|error| self.error(format!("cannot create it: {error}")))?;
        let lock = self.lock()?;
        let is_new = !self.pending().exists() && self.state()?.is_none();
        lock.filter(|_| is_new).ok_or_else(|| self.taken())
    }

    pub(super) fn make_private(&self) -> Result<(), Failure> {
        match fs::set_permissions(&self.0, Permissions::from_mode(PRIVATE_DIR)) {
            // A volume may belong to root and be writable by a group. The secrets in it are private by themselves.
            Err(error) if error.kind() != ErrorKind::PermissionDenied => Err(self.error(error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// `None` for a directory that is missing or empty.
    ///
    /// # Errors
    /// If it holds something else.
    pub fn state(&self) -> Result<Option<State>, Failure> {
        let path = self.0.join(STATE);
        if !path.exists() {
            return self.check_empty().map(|()| None);
        }
        let text = text::read_file(&path).map_err(|error| self.error(error))?;
        toml::from_str(&text).map(Some).map_err(|error| {
            self.error(format!(
                "{STATE} is damaged or from a newer version: {}. Settings belong in another file, for --config",
                error.message()
            ))
        })
    }

    fn check_empty(&self) -> Result<(), Failure> {
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            entries => entries.map_err(|error| self.error(error))?,
        };
        // A start that was killed in its first write leaves a temporary file.
        let is_leftover = |name: &str| {
            name.ends_with(".tmp")
                && name.split('.').next().is_some_and(|stem| ["serve", PENDING].contains(&stem))
        };
        let names = entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
        // `.gitignore` is written first, and `rm DIR/*` leaves it.
        let is_content = |name: &str| !["lost+found", git::IGNORE_FILE].contains(&name) && !is_leftover(name);
        let names: Vec<_> = names.filter(|name| is_content(name)).collect();
        let has = |wanted: &str| names.iter().any(|name| name == wanted);
        let Some(first) = names.iter().min() else { return Ok(()) };
        Err(self.error(if has("incarnation") {
            "it belongs to `borough node`; start it with that command, or choose another --data-dir. To move its cluster, \
             follow \"Move to serve\" in the manual"
                .to_owned()
        } else if has("dev.json") || has("node-1") {
            "it belongs to `borough dev`; start it with that command, or choose another --data-dir".to_owned()
        } else if has(NODE) && self.node().join("incarnation").exists() {
            format!("it has a node's data, but {STATE} is missing; put that file back")
        } else {
            format!("it has other files, such as {first:?}; choose a new or empty directory with --data-dir")
        }))
    }

    pub(super) fn record(&self, state: &State) -> Result<(), Failure> {
        let text = toml::to_string(state).map_err(|error| self.error(error))?;
        let text =
            format!("# Written by `borough serve`. Settings belong in another file, for --config.\n{text}");
        ca::write(&self.0.join(STATE), &text, ca::PRIVATE).map_err(|error| self.error(error))
    }
}

/// Creates a folder that only its owner can enter, unless it exists.
pub(super) fn create_private(path: &Path) -> anyhow::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    let created = fs::DirBuilder::new().recursive(true).mode(PRIVATE_DIR).create(path);
    created.and_then(|()| ca::sync_parent(path)).with_context(|| format!("cannot create {}", path.display()))
}

/// Writes a file unless it has this content already, so that an ordinary start writes nothing.
pub(super) fn update(path: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
    if fs::read(path).is_ok_and(|found| found == text.as_bytes()) {
        Ok(())
    } else {
        ca::write(path, text, mode)
    }
}
