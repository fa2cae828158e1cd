//! The log's errors, and what the caller can do about each.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use borough_proto::ReplicaId;

/// Corruption: bytes on disk that differ from what was written and cannot be a torn tail (I10).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// The affected replica. `None` if that is unknown, in which case the whole log is suspect.
    pub replica: Option<ReplicaId>,
    pub path: PathBuf,
    /// Offset in the file, in bytes.
    pub offset: u64,
    pub detail: String,
}

impl Damage {
    pub(super) fn new(path: &Path, offset: u64, detail: impl Into<String>) -> Self {
        Self { replica: None, path: path.to_owned(), offset, detail: detail.into() }
    }

    pub(super) fn of(mut self, replica: ReplicaId) -> Self {
        self.replica = Some(replica);
        self
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at offset {}: {}", self.path.display(), self.offset, self.detail)?;
        match self.replica {
            Some(replica) => write!(f, " (replica {replica})"),
            None => Ok(()),
        }
    }
}

/// Errors of the log. They are cloneable because one failed flush fails many submissions.
#[derive(Debug, Clone, thiserror::Error)]
pub enum WalError {
    #[error("{operation} {}: {source}", path.display())]
    Io {
        operation: &'static str,
        path: PathBuf,
        #[source]
        source: Arc<io::Error>,
    },
    /// Corruption before the tail. If it names a replica, that replica must be removed and rebuilt from its
    /// peers under a new id. Otherwise every replica in this log must be.
    #[error("log damaged before its tail: {0}")]
    Damaged(Damage),
    /// The replica was removed from this log.
    #[error("replica {0} was removed from the log")]
    Removed(ReplicaId),
    /// The log accepts no more writes.
    #[error("the log is closed")]
    Closed,
    /// A flush failed or hung; whether what was queued is durable is unknown. Never retried.
    #[error("the log failed: {0}")]
    Failed(Arc<str>),
}

impl WalError {
    pub(super) fn io(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { operation, path, source: Arc::new(source) }
    }
}
