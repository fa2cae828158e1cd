//! Whose data a directory holds: a lock for the running process and the identity it was given.
//!
//! A directory belongs to one node id of one cluster for ever; anything else is refused with a
//! sentence that says what to do.
//!
//! The files of a data directory belong together, so nobody may restore or delete only some of them:
//!
//! | Path | Content |
//! |---|---|
//! | `log/` | The segments of the write-ahead log, which all replicas share |
//! | `engine/` | Documents and shard state. `ENGINE` names the first engine, and `CONVERTED` a later one |
//! | `identity.json`, `incarnation` | The ids of the cluster and the node, and the directory's random id |
//! | `runs.json` | The directory's last 100 starts, by which a copy is detected |
//! | `seeds.json` | The `join` addresses of the last admitted start |
//! | `given-settings.json` | The names and origins of the settings of recent starts |
//! | `starts` | The number of starts in a row after which the node has not run properly |
//! | `replicas.json`, `damaged.json` | The replicas that the directory has held, and the damaged ones |
//! | `leases` | Marks a node that has run with leader leases |
//! | `damaged-*/` | A log or engine that was moved aside until its replicas are rebuilt |
//! | `peak-sizes.json` | Each replica's largest size since it last freed space |
//! | `scrubbed`, `scrubbing.json`, `compared.json` | The progress of the scrub |
//! | `map.bin` | The last known cluster map |
//! | `certificates.bin` | The known certificates, on a node with TLS |
//! | `LOCK`, `runtime.json` | The running process's lock, id and addresses |

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use borough_proto::{NodeId, wire};
use serde::{Deserialize, Serialize};

use crate::keeper::Keeper;
pub use crate::keeper::LOCK;

/// The new node must join first: the old one cannot be removed while no other can take its replicas.
pub const REPLACE_NODE: &str = "replace the node: if `borough doctor` shows that every shard has a quorum \
    without it, start it with an empty directory, and once it has joined under a new id, run \
    `borough cluster remove ID` with its old id. Keep the old directory until then";
pub const LOG_DIR: &str = "log";
pub const ENGINE_DIR: &str = "engine";
const IDENTITY: &str = "identity.json";
const INCARNATION: &str = "incarnation";
const RUNTIME: &str = "runtime.json";

/// What the directory was given when it joined.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Identity {
    pub cluster_id: String,
    pub node: NodeId,
}

impl Identity {
    /// A probe that names this node as the one that asks.
    pub fn probe(&self) -> wire::Probe {
        wire::Probe { cluster_id: self.cluster_id.clone(), node: self.node.get(), addr: String::new() }
    }
}

/// Reads the identity of the directory at `path` without locking it.
pub fn peek(path: &Path) -> Option<Identity> {
    serde_json::from_slice(&fs::read(path.join(IDENTITY)).ok()?).ok()
}

/// Whether the directory at `path` has been given an identity, even if that is damaged now.
pub fn exists(path: &Path) -> bool {
    path.join(IDENTITY).exists()
}

/// Whether it is certain that no process has locked the directory at `path`.
pub fn is_unused(path: &Path) -> bool {
    File::open(path.join(LOCK)).is_ok_and(|lock| lock.try_lock_shared().is_ok())
}

/// Closes the data directory `dir` to other users. A directory that is shared like `/tmp`, or belongs to another user
/// like some volumes, stays as it is, and the data in it is closed instead.
///
/// # Errors
/// When a mode cannot be read, or cannot be changed for another reason than a lack of permission.
pub fn make_private(dir: &Path) -> io::Result<()> {
    const STICKY: u32 = 0o1000;
    if fs::metadata(dir)?.permissions().mode() & STICKY == 0 && close_to_others(dir)? {
        return Ok(());
    }
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if matches!(&*name, LOG_DIR | ENGINE_DIR | "map.bin") || name.starts_with("damaged-") {
            close_to_others(&entry.path())?;
        }
    }
    Ok(())
}

/// False if this user may not change the mode.
fn close_to_others(path: &Path) -> io::Result<bool> {
    let mode = fs::metadata(path)?.permissions().mode() & 0o7777;
    let private = mode & !0o077;
    if private == mode {
        return Ok(true);
    }
    match fs::set_permissions(path, Permissions::from_mode(private)) {
        Ok(()) => Ok(true),
        Err(error)
            if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported) =>
        {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Where the running node listens, for tools on the same machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Runtime {
    pub pid: u32,
    pub addr: String,
    pub admin: String,
}

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("data directory {}: {detail}", path.display())]
pub struct DataDirError {
    pub path: PathBuf,
    pub detail: String,
}

/// A locked data directory. The lock ends with the process.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    lock: Lock,
    /// Random, made once: a join that is resent gets the same node id.
    pub incarnation: String,
}

/// Unlocks the directory when it is dropped, although the log and the engine may still share its keeper.
#[derive(Debug)]
struct Lock(Arc<Keeper>);

impl Drop for Lock {
    fn drop(&mut self) {
        self.0.release();
    }
}

impl DataDir {
    /// Creates the directory if need be, locks it and makes it private.
    ///
    /// # Errors
    /// [`DataDirError`] when another process has it or it cannot be written.
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        let fail = |detail: String| DataDirError { path: path.to_owned(), detail };
        fs::create_dir_all(path).map_err(|error| fail(format!("create it: {error}")))?;
        let lock = Lock(Arc::new(Keeper::lock(path).map_err(fail)?));
        make_private(path).map_err(|error| fail(format!("make it private: {error}")))?;
        lock.0.keep(&path.join(INCARNATION));
        lock.0.keep(&path.join(IDENTITY));
        let mut dir = Self { path: path.to_owned(), lock, incarnation: String::new() };
        dir.incarnation = match fs::read_to_string(path.join(INCARNATION)) {
            Ok(text) => text.trim().to_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let made = uuid::Uuid::new_v4().to_string();
                dir.write(INCARNATION, made.as_bytes())?;
                made
            }
            Err(error) => return Err(fail(format!("read {INCARNATION}: {error}"))),
        };
        Ok(dir)
    }

    /// Makes the incarnation `INVITATION/RANDOM`, unless the directory has joined. A cluster admits only one incarnation
    /// of each invitation.
    ///
    /// # Errors
    /// [`DataDirError`] when it cannot be written.
    pub fn use_invitation(&mut self, invitation: &str) -> Result<(), DataDirError> {
        if self.identity()?.is_none()
            && borough_proto::cluster::membership::invitation_of(&self.incarnation) != Some(invitation)
        {
            let made = format!("{invitation}/{}", uuid::Uuid::new_v4());
            self.write(INCARNATION, made.as_bytes())?;
            self.incarnation = made;
        }
        Ok(())
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn keeper(&self) -> &Arc<Keeper> {
        &self.lock.0
    }

    /// The identity it was given, if it ever joined.
    ///
    /// # Errors
    /// [`DataDirError`] when the file is there and cannot be read.
    pub fn identity(&self) -> Result<Option<Identity>, DataDirError> {
        let text = match fs::read(self.path.join(IDENTITY)) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(self.error(format!("read {IDENTITY}: {error}"))),
        };
        serde_json::from_slice(&text).map(Some).map_err(|error| {
            self.error(format!(
                "{IDENTITY} is damaged ({error}); rewrite it with the ids from `borough cluster status`, or empty the directory to join as a new node"
            ))
        })
    }

    /// Keeps the identity, durably.
    ///
    /// # Errors
    /// [`DataDirError`] when it cannot be written.
    pub fn keep_identity(&self, identity: &Identity) -> Result<(), DataDirError> {
        let text = serde_json::to_vec(identity).map_err(|error| self.error(error.to_string()))?;
        self.write(IDENTITY, &text)
    }

    /// Says where the node listens.
    ///
    /// # Errors
    /// [`DataDirError`] when it cannot be written.
    pub fn keep_runtime(&self, runtime: &Runtime) -> Result<(), DataDirError> {
        let text = serde_json::to_vec(runtime).map_err(|error| self.error(error.to_string()))?;
        self.write(RUNTIME, &text)
    }

    /// Takes back what [`Self::keep_runtime`] said: the node has ended gracefully.
    pub fn forget_runtime(&self) {
        if let Err(error) = self.keeper().remove(&self.path.join(RUNTIME)) {
            tracing::debug!(%error, "failed to remove runtime.json");
        }
    }

    /// A file's content, `None` when there is none.
    ///
    /// # Errors
    /// [`DataDirError`] when it cannot be read.
    pub fn read(&self, name: &str) -> Result<Option<Vec<u8>>, DataDirError> {
        self.keeper().keep(&self.path.join(name));
        match fs::read(self.path.join(name)) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(self.error(format!("read {name}: {error}"))),
        }
    }

    /// Replaces a file at once: a crash leaves the old content or the new one, whole.
    ///
    /// # Errors
    /// [`DataDirError`] when it cannot be written.
    pub fn write(&self, name: &str, bytes: &[u8]) -> Result<(), DataDirError> {
        let new = self.path.join(format!("{name}.new"));
        let write = || -> io::Result<()> {
            let mut file = File::create(&new)?;
            file.write_all(bytes)?;
            file.sync_all()?;
            self.keeper().replace(&new, &self.path.join(name))?;
            // Sync the directory too, or a crash loses the new name (I3).
            File::open(&self.path)?.sync_all()
        };
        write().map_err(|error| self.error(format!("write {name}: {error}")))
    }

    /// An error that names this directory.
    pub fn error(&self, detail: String) -> DataDirError {
        DataDirError { path: self.path.clone(), detail }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_existing_directory_becomes_private_or_else_its_data_does() {
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o7777;
        for (before, expected) in [(0o755, (0o700, 0o755)), (0o1777, (0o1777, 0o700))] {
            let temp = tempfile::tempdir().unwrap();
            let log = temp.path().join(LOG_DIR);
            fs::create_dir(&log).unwrap();
            fs::set_permissions(&log, Permissions::from_mode(0o755)).unwrap();
            fs::set_permissions(temp.path(), Permissions::from_mode(before)).unwrap();
            DataDir::open(temp.path()).unwrap();
            assert_eq!((mode(temp.path()), mode(&log)), expected);
        }
    }

    #[test]
    fn a_directory_in_use_is_refused_and_keeps_its_incarnation() {
        let temp = tempfile::tempdir().unwrap();
        let first = DataDir::open(temp.path()).unwrap();
        let error = DataDir::open(temp.path()).unwrap_err();
        assert!(error.to_string().contains("another process"), "{error}");
        assert!(crate::disk::may_pass(&error.to_string()), "{error}");
        let incarnation = first.incarnation.clone();
        drop(first);
        assert_eq!(DataDir::open(temp.path()).unwrap().incarnation, incarnation);
    }

    #[test]
    fn the_identity_is_kept_and_damage_is_told() {
        let temp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(temp.path()).unwrap();
        assert_eq!(dir.identity().unwrap(), None);
        let identity = Identity { cluster_id: "c".to_owned(), node: NodeId(7) };
        dir.keep_identity(&identity).unwrap();
        assert_eq!(dir.identity().unwrap(), Some(identity));
        fs::write(temp.path().join(IDENTITY), b"{").unwrap();
        assert!(dir.identity().unwrap_err().to_string().contains("damaged"));
    }
}
