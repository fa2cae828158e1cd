//! Faults that tests inject into a node. Each needs a Cargo feature, so a default build contains none.

pub mod planted;
pub mod reorder;
