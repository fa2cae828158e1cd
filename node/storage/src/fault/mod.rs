//! Faults that tests inject into any layer of a node. Each needs a Cargo feature, so a default build contains none.

pub mod crash;
pub mod defect;
