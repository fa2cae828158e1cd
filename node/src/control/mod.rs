//! The control plane: creates the cluster, finds the meta leader, and carries out what `placement` decides.

pub(crate) mod admission;
pub mod bootstrap;
pub(crate) mod clocks;
pub(crate) mod conditions;
pub mod drive;
pub(crate) mod events;
pub mod meta_leader;
pub mod operate;
pub(crate) mod reach;
pub mod reconfigure;
pub mod reports;

#[doc(hidden)]
pub use conditions::document as status_document;
