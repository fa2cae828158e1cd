//! Stops a node, or holds its start, at one of its crash points (`node/storage/src/fault/crash.rs`).

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;

use crate::cluster::Node;

/// An armed crash point. The node removes the file when it gets there.
#[derive(Debug)]
pub struct Breakpoint(PathBuf);

impl Breakpoint {
    /// Arms `point` on `node`.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn set(node: &Node, point: &str) -> anyhow::Result<Self> {
        let dir = node.data_dir.join("crash-points");
        let file = dir.join(format!("{point}.stop"));
        let written = std::fs::create_dir_all(&dir).and_then(|()| std::fs::write(&file, ""));
        written.with_context(|| format!("write {}", file.display()))?;
        Ok(Self(file))
    }

    /// Returns whether the node reaches the point before `work` ends. If it does not, the point is disarmed.
    pub async fn hit_during(self, work: impl Future) -> bool {
        let hit = async {
            while self.0.exists() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::select! {
            () = hit => {}
            _ = work => {}
        }
        std::fs::remove_file(&self.0).is_err()
    }
}

/// Keeps a node opening its replicas until this is dropped. They read from a pipe, which stands for a slow disk.
#[derive(Debug)]
pub struct HeldStart {
    path: PathBuf,
    pipe: File,
}

impl HeldStart {
    /// Starts `node`. Its later starts are held too.
    ///
    /// # Errors
    /// When the pipe cannot be made, or as [`Node::spawn`].
    pub fn spawn(node: &mut Node) -> anyhow::Result<Self> {
        let dir = node.data_dir.join("crash-points");
        let path = dir.join("replica-opening.pipe");
        std::fs::create_dir_all(&dir)?;
        nix::unistd::mkfifo(&path, Mode::S_IRWXU)?;
        let pipe =
            File::options().read(true).write(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(&path)?;
        node.spawn()?;
        Ok(Self { path, pipe })
    }

    /// Gives the node bytes to read while `work` runs. At other times its start makes no progress.
    pub async fn advancing<T>(&self, work: impl Future<Output = T>) -> T {
        let (mut work, bytes) = (Box::pin(work), vec![0; 64 << 10]);
        loop {
            let _may_be_full = (&self.pipe).write(&bytes);
            if let Ok(done) = tokio::time::timeout(Duration::from_millis(10), &mut work).await {
                return done;
            }
        }
    }
}

impl Drop for HeldStart {
    fn drop(&mut self) {
        let _may_be_gone = std::fs::remove_file(&self.path);
    }
}
