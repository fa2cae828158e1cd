//! Lets root work in a directory as the user who owns it.
//!
//! The service can then read whatever is written there, also after a kill, and its links lead root nowhere else.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use nix::unistd::{Gid, Uid, getegid, geteuid, setegid, seteuid, setgid, setuid};

/// `None` unless this process is root's and `dir` is somebody else's.
fn other_owner(dir: &Path) -> Option<(Uid, Gid)> {
    let metadata = dir.metadata().ok().filter(|metadata| geteuid().is_root() && metadata.uid() != 0)?;
    Some((Uid::from_raw(metadata.uid()), Gid::from_raw(metadata.gid())))
}

fn cannot(user: Uid, dir: &Path) -> String {
    format!("cannot act as user {user}, who owns {}", dir.display())
}

/// Becomes the owner of `dir` for the rest of the process.
pub(super) fn adopt(dir: &Path) -> Result<()> {
    let Some((user, group)) = other_owner(dir) else { return Ok(()) };
    #[cfg(target_os = "linux")]
    nix::unistd::setgroups(&[group]).with_context(|| cannot(user, dir))?;
    setgid(group).and_then(|()| setuid(user)).with_context(|| cannot(user, dir))?;
    tracing::info!("running as user {user}, who owns {}", dir.display());
    Ok(())
}

/// Does `work` as the owner of `dir`.
///
/// # Errors
/// That of `work`, or of changing the user.
pub fn act_as<T>(dir: &Path, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let Some((user, group)) = other_owner(dir) else { return work() };
    let own_group = getegid();
    setegid(group).and_then(|()| seteuid(user)).with_context(|| cannot(user, dir))?;
    let result = work();
    seteuid(Uid::from_raw(0)).and_then(|()| setegid(own_group)).context("cannot act as root again")?;
    result
}
