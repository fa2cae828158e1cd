//! The process's limit on open files. Shells and systemd usually set a soft limit of 1024, far below the hard limit.

use nix::sys::resource::Resource::RLIMIT_NOFILE;
use nix::sys::resource::{getrlimit, rlim_t, setrlimit};
use tracing::warn;

/// Enough for a node with little data. fjall needs more as it grows, which the condition `open_files_high` reports.
pub const NODE_FILES_MIN: rlim_t = 2048;
/// macOS reports an unlimited hard limit but may reject a soft limit above this.
const FALLBACK: rlim_t = 10_240;

/// Raises the soft limit to the hard limit, which needs no privilege.
pub fn raise_limit() {
    let raised = getrlimit(RLIMIT_NOFILE).and_then(|(soft, hard)| {
        setrlimit(RLIMIT_NOFILE, hard, hard)
            .or_else(|_| setrlimit(RLIMIT_NOFILE, FALLBACK.clamp(soft, hard), hard))
    });
    if let Err(error) = raised {
        warn!(%error, "failed to raise the open-file limit");
    }
}

/// Warns if a node is likely to run out of file descriptors.
pub fn check_node_limit() {
    if let Ok((limit, _)) = getrlimit(RLIMIT_NOFILE)
        && limit < NODE_FILES_MIN
    {
        warn!(
            limit,
            needed = NODE_FILES_MIN,
            "open-file limit is low for a node; raise the hard limit (ulimit -Hn, LimitNOFILE)"
        );
    }
}
