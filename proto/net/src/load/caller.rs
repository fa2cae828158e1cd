//! Names the caller on whose behalf a task calls the nodes, so that a leader can divide a shard's time among callers.
//!
//! The name travels in `DataRequest.caller`. It grants nothing, and never reaches a log.

/// Direct clients, which all count as one caller.
pub const UNNAMED: u64 = 0;
/// A node's own work, which never waits behind callers.
pub const NODE: u64 = u64::MAX;

/// The first byte of an end user's name.
const END_USER: u64 = 0xE5;
const HASH_BITS: u32 = 56;

/// The name of the caller with this hash. It tells routers and nodes whether that is an end user.
pub fn name(hash: u64, of_end_user: bool) -> u64 {
    let rest = hash & ((1 << HASH_BITS) - 1);
    if of_end_user { (END_USER << HASH_BITS) | rest } else { rest }
}

pub(crate) fn is_end_user(caller: u64) -> bool {
    caller >> HASH_BITS == END_USER
}

tokio::task_local! {
    static CURRENT: u64;
}

/// Runs `work` so that its calls to nodes name `caller`.
pub fn scope<F: Future>(caller: u64, work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(caller, work)
}

pub(crate) fn current() -> u64 {
    CURRENT.try_with(|caller| *caller).unwrap_or(UNNAMED)
}
