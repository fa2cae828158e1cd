//! Names the caller on whose behalf a task calls the nodes, so that a leader can divide a shard's time among callers.
//!
//! The name travels in `DataRequest.caller`. It grants nothing, and never reaches a log.

/// Direct clients, and routers and nodes before release 0.6. They all count as one caller.
pub const UNNAMED: u64 = 0;
/// A node's own work, which never waits behind callers.
pub const NODE: u64 = u64::MAX;

tokio::task_local! {
    static CURRENT: u64;
}

/// Runs `work` so that its calls to nodes name `caller`.
pub fn scope<F: Future>(caller: u64, work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(caller, work)
}

pub(super) fn current() -> u64 {
    CURRENT.try_with(|caller| *caller).unwrap_or(UNNAMED)
}
