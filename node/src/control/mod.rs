//! The control plane: creates the cluster, finds the meta leader, and carries out what `placement` decides.

pub(crate) mod admission;
pub(crate) mod bootstrap;
pub(crate) mod clocks;
pub(crate) mod conditions;
pub(crate) mod drive;
pub(crate) mod events;
pub(crate) mod meta_leader;
pub(crate) mod operate;
pub(crate) mod reach;
pub(crate) mod reconfigure;
pub(crate) mod reports;

pub use conditions::document as status_document;
