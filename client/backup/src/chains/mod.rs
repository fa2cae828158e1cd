//! The chains in a backup location: finding, choosing, writing and deleting their cuts.

pub(crate) mod by_time;
pub(crate) mod chain;
mod moment;
pub(crate) mod plan;
pub(crate) mod retention;
pub(crate) mod writer;
