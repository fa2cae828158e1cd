//! The crate `borough-placement`, and the Raft state machine that applies its catalog commands.

pub mod catalog_machine;
pub mod history;

pub use borough_placement::*;
