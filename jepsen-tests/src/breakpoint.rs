//! Stops a node with SIGSTOP at one of its crash points (`node/src/fault/crash.rs`).

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;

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
