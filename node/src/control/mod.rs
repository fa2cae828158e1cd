//! The control plane: creates the cluster, finds the meta leader, and carries out what `placement` decides.

mod admission;
pub mod bootstrap;
pub mod drive;
pub mod meta_leader;
pub mod operate;
pub mod reconfigure;
pub mod reports;
