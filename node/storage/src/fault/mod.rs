//! Faults that tests inject into any layer of a node. Each needs a Cargo feature, so a default build contains none.

pub mod crash;
pub mod defect;

/// Whether this build has any of them.
#[doc(hidden)]
pub const IS_BUILT_IN: bool = cfg!(any(feature = "crash-points", feature = "defects"));
