//! The crate `borough-placement`, and the Raft state machine that applies its catalog commands.

pub(crate) mod catalog_machine;
pub(crate) mod history;

pub use borough_placement::*;
