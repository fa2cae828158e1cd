//! Starts and restarts of processes, also in a bad environment and after an operator's mistakes.

pub mod dev_startup;
pub mod identity;
pub mod operating_system;
pub mod operator_faults;
pub mod readiness;
pub mod serve_faults;
pub mod slow_start;
pub mod stored_cluster;
mod word_rebuild;
